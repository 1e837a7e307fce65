"""Splits documents into searchable passages, and turns search hits into citations. No I/O."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from aip.documents.mime import PDF
from aip.documents.reader import Document

SEARCH, LIST, OPEN = "search_knowledge", "list_documents", "open_page"
PART_CHARS = 12_000  # A longer page is opened in parts of this size, so that each fits in a tool result.
PASSAGE_CHARS_MAX = 1_000  # Embedding models read about this many characters.
OVERLAP_CHARS = 150  # Passages overlap, so that a sentence at a boundary is complete in one of them.
TITLE_CHARS_MAX = 200  # The maximum length of a heading or table caption that passages repeat.
HEADER_CHARS_MAX, HEADER_ROWS_MAX = 2_000, 4  # Limits on the table header that passages repeat.

_HEADING_OR_FENCE = re.compile(
    r"^(?:(#{1,6}) +(\S.*)|```.*|(?:\A|(?<=\n\n))(\w.{0,199})\n(={3,}|-{3,})\r?$)", re.MULTILINE
)
_TABLE = re.compile(r"^(\|.*)\n\| ?:?--.*\n?((?:\|.*\n?)*+)", re.MULTILINE)
# Matches a cell with a number that is not a year.
_AMOUNT = re.compile(r"\|[^\w|]*+(?!(?:19|20)\d\d *\|)\d[\d.,]*+[^\w|]*+(?=\|)")


class Passage(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    file: str
    page: int = 0  # The page number in a PDF, counting from 1.
    part: int = 0  # The number of the part within a long page. It is set only from the second part on.
    section: str = ""  # The nearest heading, or the sheet's name.
    headings: tuple[str, ...] = ()  # The headings that lead to the section, if there are any above it.
    text: str
    weak: bool = False  # Whether this search hit matches poorly.
    left_out: str = ""  # The content missing from the file's text. It is set only on the file's first hit.


class Span(NamedTuple):
    """A passage's character range within its page, with its headings and table header."""

    page: int
    start: int
    end: int
    headings: tuple[str, ...]
    header: str  # The table's caption line and column names, if the passage begins inside a table.


class _Table(NamedTuple):
    start: int  # The offset in the page from which passages must repeat this table's header.
    end: int
    header: str


def passages(file: str, document: Document) -> Iterator[Passage]:
    """Split a document into passages, none spanning pages or sections. A passage that begins in a table repeats its header."""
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
    """Yield the span of each passage. Headings carry over to later pages, as does the header of a continued table."""
    path: dict[int, str] = {}
    before = ""
    for number, page in enumerate(document.pages, 1):
        if document.mime == "text/csv" and not _TABLE.search(page):
            tables, sections = [_Table(1, len(page), page.partition("\n")[0][:HEADER_CHARS_MAX])], None
        else:
            tables, sections = list(_tables(page, before)), _sections(page, path)
        starts = [table.start for table in tables]
        for headings, first, last in sections or [((), 0, len(page))]:
            for start, end in _pieces(page, first, last):
                table = tables[at - 1] if (at := bisect_right(starts, start)) else None
                yield Span(number, start, end, headings, table.header if table and start < table.end else "")
        before = tables[-1].header if tables and len(page) - tables[-1].end < TITLE_CHARS_MAX else ""


def _tables(page: str, before: str) -> Iterator[_Table]:
    """Yield the tables of a page. `before` is the header of the table at the end of the previous page, if any."""
    for match in _TABLE.finditer(page):
        rows, start = [match[1]], match.start()
        has_names = any(map(str.isalnum, match[1])) and not _AMOUNT.search(match[1])
        is_alike = before.rpartition("\n")[2].count("|") == match[1].count("|")
        if start < TITLE_CHARS_MAX and is_alike and not has_names:
            yield _Table(0, match.end(), before)
            continue
        # Reports often put periods and units in extra header rows.
        for row in match[2].split("\n", HEADER_ROWS_MAX)[: HEADER_ROWS_MAX - 1]:
            if not re.match(r"\| *\|", row) or _AMOUNT.search(row):
                break
            rows.append(row)
        lead = page[max(0, start - 2 * TITLE_CHARS_MAX) : start].rstrip().rpartition("\n")[2]
        leads = [lead] if 0 < len(lead) <= TITLE_CHARS_MAX and not lead.startswith(("#", "|")) else []
        header = "\n".join(leads + rows)
        if len(header) > HEADER_CHARS_MAX:
            header = f"{header[:HEADER_CHARS_MAX]}… [open the first part for the other columns]"
        yield _Table(start, start + 1, "".join(leads))
        yield _Table(start + 1, match.end(), header)


def _sections(text: str, path: dict[int, str]) -> Iterator[tuple[tuple[str, ...], int, int]]:
    """Yield (headings, start, end) for each section of a Markdown text. An empty section is merged into the next.

    `path` maps each heading level to the current heading at that level, and is updated in place.
    """
    start, body, is_code = 0, 0, False
    for match in _HEADING_OR_FENCE.finditer(text):
        title = match[2] or match[3]
        is_code ^= title is None
        if title and not is_code:
            if text[body : match.start()].strip():
                yield tuple(path.values()), start, match.start()
                start = match.start()
            level, body = len(match[1]) if match[1] else 1 + match[4].startswith("-"), match.end()
            for closed in [depth for depth in path if depth >= level]:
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
    """Return the offset of the last paragraph end in a range or, failing that, of the last row, sentence, line or word end."""
    for mark in ("\n\n", "|\n", ".\n", ". ", "。", "\n", " "):
        if (at := text.rfind(mark, first, last)) >= 0:
            return at + len(mark)
    return last


def citations(tool: str, result: str) -> list[dict[str, Any]]:
    """Return the citations in a search result, each with a readable `title`.

    A hit with the flag `weak` matches the query poorly. Such hits are cited only if there are no better ones.
    """
    try:
        hits = msgspec.json.decode(result, type=list[Passage]) if tool.endswith(SEARCH) else []
    # The result is an error message, or came from another tool.
    except msgspec.DecodeError, RecursionError:
        return []
    places: dict[str, dict[str, Any]] = {}
    for hit in [hit for hit in hits if not hit.weak] or hits:
        place = f"page {hit.page}" if hit.page else " > ".join(hit.headings) or hit.section
        title = ", ".join(filter(None, (hit.file, place)))
        places.setdefault(title, {"title": title, **msgspec.json.decode(msgspec.json.encode(hit))})
    return list(places.values())
