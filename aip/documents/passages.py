"""Documents cut into the passages that a search finds, and hits as citations. Pure."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from aip.documents.mime import PDF
from aip.documents.reader import Document

SEARCH, LIST, OPEN = "search_knowledge", "list_documents", "open_page"
PART_CHARS = 12_000  # A longer page is opened in parts, each of which fits into the result of a tool.
PASSAGE_CHARS_MAX = 1_000  # Embedding models read about as many.
OVERLAP_CHARS = 150  # So that a sentence at a cut is whole in one passage.
TITLE_CHARS_MAX = 200  # Of a heading, or of the line before a table, which their passages repeat.
HEADER_CHARS_MAX, HEADER_ROWS_MAX = 2_000, 4  # Of the names of a table's columns.

_HEADING_OR_FENCE = re.compile(
    r"^(?:(#{1,6}) +(\S.*)|```.*|(?:\A|(?<=\n\n))(\w.{0,199})\n(={3,}|-{3,})\r?$)", re.MULTILINE
)
_TABLE = re.compile(r"^(\|.*)\n\| ?:?--.*\n?((?:\|.*\n?)*+)", re.MULTILINE)
_AMOUNT = re.compile(
    r"\|[^\w|]*+(?!(?:19|20)\d\d *\|)\d[\d.,]*+[^\w|]*+(?=\|)"
)  # A cell with a number that is no year.


class Passage(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    file: str
    page: int = 0  # Of a PDF, from 1.
    part: int = 0  # Of a long page, from 2.
    section: str = ""  # The nearest heading, or the sheet.
    headings: tuple[str, ...] = ()  # The path to the section, if there are headings above it.
    text: str
    weak: bool = False  # As a hit, it matches poorly.
    left_out: str = ""  # As the first hit of its file: what the text of that file lacks.


class Span(NamedTuple):
    """The place of a passage in the characters of its page, with its context."""

    page: int
    start: int
    end: int
    headings: tuple[str, ...]
    header: str  # If it begins within a table: the line before that table, and the names of its columns.


class _Table(NamedTuple):
    start: int  # Of the first passage that lacks the header.
    end: int
    header: str


def passages(file: str, document: Document) -> Iterator[Passage]:
    """No passage spans pages or sections. One that begins within a table repeats its header."""
    for span in spans(document):
        yield passage(file, span, document.pages[span.page - 1][span.start : span.end], has_pages(document))


def has_pages(document: Document) -> bool:
    return document.mime == PDF or len(document.pages) > 1


def passage(file: str, span: Span, text: str, is_paged: bool) -> Passage:
    return Passage(
        file=file,
        page=span.page * is_paged,
        section=span.headings[-1] if span.headings else "",
        headings=span.headings if len(span.headings) > 1 else (),
        text=f"{span.header}\n{text}" if span.header else text,
    )


def spans(document: Document) -> Iterator[Span]:
    """Headings hold across pages, and so does the header of a table that goes on without one."""
    path: dict[int, str] = {}
    before = ""
    for number, page in enumerate(document.pages, 1):
        if document.mime == "text/csv" and not _TABLE.search(page):
            tables, sections = [_Table(1, len(page), page.partition("\n")[0][:HEADER_CHARS_MAX])], None
        else:
            tables, sections = list(_tables(page, before)), _sections(page, path)
        starts = [one.start for one in tables]
        for headings, first, last in sections or [((), 0, len(page))]:
            for start, end in _pieces(page, first, last):
                table = tables[at - 1] if (at := bisect_right(starts, start)) else None
                yield Span(number, start, end, headings, table.header if table and start < table.end else "")
        before = tables[-1].header if tables and len(page) - tables[-1].end < TITLE_CHARS_MAX else ""


def _tables(page: str, before: str) -> Iterator[_Table]:
    """`before` is the header of a table at the end of the page before."""
    for found in _TABLE.finditer(page):
        rows, start = [found[1]], found.start()
        has_names = any(map(str.isalnum, found[1])) and not _AMOUNT.search(found[1])
        is_alike = before.rpartition("\n")[2].count("|") == found[1].count("|")
        if start < TITLE_CHARS_MAX and is_alike and not has_names:
            yield _Table(0, found.end(), before)
            continue
        # Reports have periods and units in further rows.
        for row in found[2].split("\n", HEADER_ROWS_MAX)[: HEADER_ROWS_MAX - 1]:
            if not re.match(r"\| *\|", row) or _AMOUNT.search(row):
                break
            rows.append(row)
        lead = page[max(0, start - 2 * TITLE_CHARS_MAX) : start].rstrip().rpartition("\n")[2]
        leads = [lead] if 0 < len(lead) <= TITLE_CHARS_MAX and not lead.startswith(("#", "|")) else []
        header = "\n".join(leads + rows)
        if len(header) > HEADER_CHARS_MAX:
            header = f"{header[:HEADER_CHARS_MAX]}… [open the first part for the other columns]"
        yield _Table(start, start + 1, "".join(leads))
        yield _Table(start + 1, found.end(), header)


def _sections(text: str, path: dict[int, str]) -> Iterator[tuple[tuple[str, ...], int, int]]:
    """The ranges of Markdown under each heading. A heading without text of its own joins the next one.

    `path` has the open headings by their levels, and is changed.
    """
    start, body, is_code = 0, 0, False
    for found in _HEADING_OR_FENCE.finditer(text):
        title = found[2] or found[3]
        is_code ^= title is None
        if title and not is_code:
            if text[body : found.start()].strip():
                yield tuple(path.values()), start, found.start()
                start = found.start()
            level, body = len(found[1]) if found[1] else 1 + found[4].startswith("-"), found.end()
            for closed in [one for one in path if one >= level]:
                del path[closed]
            path[level] = title[:TITLE_CHARS_MAX].strip("* \r")
    yield tuple(path.values()), start, len(text)


def _pieces(text: str, start: int, last: int) -> Iterator[tuple[int, int]]:
    while start < last:
        end = following = min(start + PASSAGE_CHARS_MAX, last)
        if end < last:
            end = following = _break(text, end - PASSAGE_CHARS_MAX // 2, end)
            if not text.endswith(("\n\n", "|\n"), 0, end):
                following = _break(text, end - 2 * OVERLAP_CHARS, end - OVERLAP_CHARS // 2)
        if piece := text[start:end].lstrip():
            yield end - len(piece), end - len(piece) + len(piece.rstrip())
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
        place = f"page {hit.page}" if hit.page else " > ".join(hit.headings) or hit.section
        title = ", ".join(filter(None, (hit.file, place)))
        places.setdefault(title, {"title": title, **msgspec.json.decode(msgspec.json.encode(hit))})
    return list(places.values())
