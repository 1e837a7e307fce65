"""The web pages that an answer cites, from the form of each API into one. Pure.

A citation is `{url, title, start_index, end_index}`; the indices count characters of the answer's whole text. Citations of
anything but a web page are left out. Sources: the types of the `openai` and `anthropic` packages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

Citation = dict[str, Any]


def pages_in(listed: Any) -> Iterator[Mapping[str, Any]]:
    """The entries of a vendor's list that have a URL."""
    for one in listed if isinstance(listed, list) else ():
        page = one.get("url_citation", one) if isinstance(one, Mapping) else None
        if isinstance(page, Mapping) and isinstance(page.get("url"), str):
            yield page


def citations_in(parts: Iterable[tuple[str, Any]]) -> tuple[Citation, ...]:
    """`parts` has each text of an answer with the vendor's list for it. A citation without indices is of that whole text."""
    found, offset = [], 0
    for text, listed in parts:
        for page in pages_in(listed):
            start, end, title = page.get("start_index"), page.get("end_index"), page.get("title")
            if type(start) is not int or type(end) is not int:
                start, end = 0, len(text)
            citation = {"url": page["url"], "title": title if isinstance(title, str) else ""}
            citation |= {"start_index": offset + start, "end_index": offset + end}
            if isinstance(page.get("cited_text"), str):
                citation["cited_text"] = page["cited_text"]
            found.append(citation)
        offset += len(text)
    return tuple(found)
