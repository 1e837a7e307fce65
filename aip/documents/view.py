"""Presents a file to a model: as the text of its pages, or as a picture of one page."""

from __future__ import annotations

from contextlib import closing

import msgspec

from aip.documents.document import SCAN, Document, LeftOut
from aip.documents.mime import PDF, TAKEN_PICTURES, mime_of
from aip.documents.reader import Reader, Unreadable

TEXT_CHARS_MAX = 8_000_000  # This is about two million tokens.
# A model can list and search at most this many files, the newest ones. It can still open older files.
LINKS_MAX = 200


class View(msgspec.Struct, frozen=True):
    """A file's content, prepared for a model.

    An image file becomes a `document` whose pages are marked as scans. If the file is unreadable, `problem` holds the reason.
    """

    document: Document
    picture: bytes = b""
    problem: str = ""

    @property
    def text(self) -> str:
        return self.document.text if any(self.document.pages) else ""

    @property
    def scans(self) -> list[int]:
        """The numbers of the pages that a model must view as pictures."""
        return [item.page for item in self.document.left_out if item.what == SCAN]

    @property
    def size(self) -> int:
        return sum(map(len, self.document.pages)) + len(self.picture)


class FilesCall(msgspec.Struct, frozen=True):
    """A model's call of a tool that reads files. `links` maps the name of each file to read to its `aip-file:` link."""

    tool: str
    links: dict[str, str]
    query: str = ""
    file: str | None = None
    page: int | None = None
    part: int | None = None
    limit: int | None = None
    start: int | None = None


def view_of(data: bytes, name: str, page: int = 0, is_earlier: bool = False) -> View:
    """Return a file's text, or a picture of `page` if given. For a file without text, return a picture of page 1.

    This function blocks. `is_earlier` is the argument of `Reader`.
    """
    mime = mime_of(data, name)
    try:
        with closing(Reader(is_earlier)) as reader:
            if not page and not mime.startswith("image/") and (view := _with_text(reader, data, name, mime)):
                return view
            picture, count = _picture(reader, data, name, mime, page or 1)
    except Unreadable as error:
        return View(Document(mime, ()), problem=_problem(error))
    return View(
        Document(mime, ("",) * count, tuple(LeftOut(SCAN, index + 1) for index in range(count))), picture
    )


def text_of(view: View, name: str) -> tuple[str, str]:
    """Return a file's text and, if it has no text, the reason why. For an image, both strings are empty."""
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
        # Accept an Office file that has only pictures, since one of the agent's own tools may be able to read it.
        return (
            None
            if mime == PDF
            else View(Document(mime, ("",), (LeftOut("It has only pictures, which are not read."),)))
        )
    if view.size > TEXT_CHARS_MAX:
        raise Unreadable(
            f"{name} has too much text: the limit is {TEXT_CHARS_MAX:,} characters", hint="split the file"
        )
    return view


def _picture(reader: Reader, data: bytes, name: str, mime: str, page: int) -> tuple[bytes, int]:
    try:
        return reader.picture(data, name, page)
    except Unreadable as error:
        if mime in TAKEN_PICTURES and error.details["cause"] in ("extra", "damaged"):
            return data, 1  # The model vendor's decoder may still accept the image.
        raise
