"""Documents cut into the passages that a search finds, and hits as citations. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import msgspec

from aip.documents.mime import PDF
from aip.documents.reader import Document

SEARCH, LIST, OPEN = "search_knowledge", "list_documents", "open_page"
PART_CHARS = 12_000  # A longer page is opened in parts, each of which fits into the result of a tool.
PASSAGE_CHARS_MAX = 1_000  # Embedding models read about as many.
OVERLAP_CHARS = 150  # So that a sentence at a cut is whole in one passage.
TITLE_CHARS_MAX = 300  # Of a heading or a table's header, which their passages repeat.

_HEADING_OR_FENCE = re.compile(r"^(?:#{1,6} +(\S.*)|```.*)", re.MULTILINE)
_TABLE_HEADER = re.compile(r"^(\|.*)\n\| ?:?---.*", re.MULTILINE)


class Passage(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    file: str
    page: int = 0  # Of a PDF, from 1.
    section: str = ""  # Of other files: the heading or the sheet.
    text: str
    weak: bool = False  # As a hit, it matches poorly.


def passages(file: str, document: Document) -> Iterator[Passage]:
    """No passage spans pages or sections. One that begins within a table repeats its header."""
    for number, page in enumerate(document.pages, 1):
        if document.mime == PDF:
            yield from (Passage(file=file, page=number, text=text) for text in _pieces(page))
            continue
        is_csv = document.mime == "text/csv"
        for section, body in [("", page)] if is_csv else _sections(page):
            header = ""
            for text in _pieces(body):
                continues = header and (is_csv or text.startswith("|")) and not _TABLE_HEADER.match(text)
                yield Passage(file=file, section=section, text=f"{header}\n{text}" if continues else text)
                headers = [header or text.partition("\n")[0]] if is_csv else _TABLE_HEADER.findall(text)
                header = headers[-1][:TITLE_CHARS_MAX] if headers else header


def _sections(text: str) -> Iterator[tuple[str, str]]:
    """The parts of Markdown with their headings. A heading without text of its own joins the next part."""
    title, start, body, is_code = "", 0, 0, False
    for found in _HEADING_OR_FENCE.finditer(text):
        is_code ^= found[1] is None
        if found[1] and not is_code:
            if text[body : found.start()].strip():
                yield title, text[start : found.start()]
                start = found.start()
            title, body = found[1][:TITLE_CHARS_MAX].strip("* "), found.end()
    yield title, text[start:]


def _pieces(text: str) -> Iterator[str]:
    start = 0
    while start < len(text):
        end = following = start + PASSAGE_CHARS_MAX
        if end < len(text):
            end = following = _break(text, end - PASSAGE_CHARS_MAX // 2, end)
            if not text.endswith(("\n\n", "|\n"), 0, end):
                following = _break(text, end - 2 * OVERLAP_CHARS, end - OVERLAP_CHARS // 2)
        if piece := text[start:end].strip():
            yield piece
        start = following


def _break(text: str, first: int, last: int) -> int:
    """The last end of a paragraph in this range; else that of a row, a sentence, a line or a word."""
    for mark in ("\n\n", "|\n", ".\n", ". ", "。", "\n", " "):
        if (at := text.rfind(mark, first, last)) >= 0:
            return at + len(mark)
    return last


def citations(tool: str, result: str) -> list[dict[str, Any]]:
    """The places in the result of a search, each with a `title` for people. Weak hits count only if all are."""
    try:
        hits = msgspec.json.decode(result, type=list[Passage]) if tool.endswith(SEARCH) else []
    except (msgspec.DecodeError, RecursionError):  # The text of an error, or a result of another tool.
        return []
    places: dict[str, dict[str, Any]] = {}
    for hit in [one for one in hits if not one.weak] or hits:
        title = ", ".join(filter(None, (hit.file, f"page {hit.page}" if hit.page else hit.section)))
        places.setdefault(title, {"title": title, **msgspec.to_builtins(hit)})
    return list(places.values())
