"""Converts each API's citations of web pages to one common format.

A citation is `{url, title, start_index, end_index}`. The indices count characters in the answer's full text. Citations of
anything but a web page are dropped. The formats follow the types of the `openai` and `anthropic` packages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

Citation = dict[str, Any]


def pages_in(listed: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the entries of a vendor's citation list that have a URL."""
    for entry in listed if isinstance(listed, list) else ():
        page = entry.get("url_citation", entry) if isinstance(entry, Mapping) else None
        if isinstance(page, Mapping) and isinstance(page.get("url"), str):
            yield page


def citations_in(parts: Iterable[tuple[str, Any]]) -> tuple[Citation, ...]:
    """Collect the citations from pairs of a text and its vendor's citation list.

    A citation without indices covers its entire text.
    """
    citations, offset = [], 0
    for text, listed in parts:
        for page in pages_in(listed):
            start, end, title = page.get("start_index"), page.get("end_index"), page.get("title")
            if type(start) is not int or type(end) is not int:
                start, end = 0, len(text)
            citation = {"url": page["url"], "title": title if isinstance(title, str) else ""}
            citation |= {"start_index": offset + start, "end_index": offset + end}
            if isinstance(page.get("cited_text"), str):
                citation["cited_text"] = page["cited_text"]
            citations.append(citation)
        offset += len(text)
    return tuple(citations)
