"""A file as a model gets it: the text of its pages, or one of them as a picture."""

from __future__ import annotations

from contextlib import closing

import msgspec

from aip.documents.document import SCAN, Document, LeftOut
from aip.documents.mime import PDF, TAKEN_PICTURES, mime_of
from aip.documents.reader import Reader, Unreadable

TEXT_CHARS_MAX = 8_000_000  # Two million tokens.
LINKS_MAX = 200  # The newest files, which a list and a search cover. Each can be opened.


class View(msgspec.Struct, frozen=True):
    """A picture is a document whose pages are scans. With a `problem`, neither text nor picture can be had."""

    document: Document
    picture: bytes = b""
    problem: str = ""

    @property
    def text(self) -> str:
        return self.document.text if any(self.document.pages) else ""

    @property
    def scans(self) -> list[int]:
        """The pages that have to be seen."""
        return [one.page for one in self.document.left_out if one.what == SCAN]

    @property
    def size(self) -> int:
        return sum(map(len, self.document.pages)) + len(self.picture)


class FilesCall(msgspec.Struct, frozen=True):
    """A model's call of a tool for reading, with the links of the files that it is about by their names."""

    tool: str
    links: dict[str, str]
    query: str = ""
    file: str | None = None
    page: int | None = None
    part: int | None = None
    limit: int | None = None
    start: int | None = None


def view_of(data: bytes, name: str, page: int = 0) -> View:
    """The text of a file; with a `page`, or if it has no text, that page or the first as a picture. It blocks."""
    mime = mime_of(data, name)
    try:
        with closing(Reader()) as reader:
            if not page and not mime.startswith("image/") and (found := _with_text(reader, data, name, mime)):
                return found
            picture, count = _picture(reader, data, name, mime, page or 1)
    except Unreadable as error:
        return View(Document(mime, ()), problem=_problem(error))
    return View(Document(mime, ("",) * count, tuple(LeftOut(SCAN, one + 1) for one in range(count))), picture)


def text_of(view: View, name: str) -> tuple[str, str]:
    """A file's text, and why it has none. A picture has neither."""
    if view.text or view.problem or view.document.mime.startswith("image/"):
        return view.text, view.problem
    return "", _problem(Unreadable.of(name, "scan"))


def _problem(error: Unreadable) -> str:
    return "; ".join(filter(None, (error.message, error.hint)))


def _with_text(reader: Reader, data: bytes, name: str, mime: str) -> View | None:
    try:
        view = View(reader.read(data, name))
    except Unreadable as error:
        if error.details["cause"] != "scan":
            raise
        # The user's own tool may read an office file that has only pictures.
        return (
            None
            if mime == PDF
            else View(Document(mime, ("",), (LeftOut("It has only pictures, which are not read."),)))
        )
    if view.size > TEXT_CHARS_MAX:
        raise Unreadable(f"{name} has too much text: the limit is {TEXT_CHARS_MAX:,} characters")
    return view


def _picture(reader: Reader, data: bytes, name: str, mime: str, page: int) -> tuple[bytes, int]:
    try:
        return reader.picture(data, name, page)
    except Unreadable as error:
        if mime in TAKEN_PICTURES and error.details["cause"] in ("extra", "damaged"):
            return data, 1  # The vendor's decoder may take it.
        raise
