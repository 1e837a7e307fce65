"""A file within a file, such as the attachment of a mail."""

from __future__ import annotations

import re
from dataclasses import replace

from aip.documents import reader
from aip.documents.document import Document
from aip.documents.formats import attempt
from aip.documents.formats.markup import Omissions

DEPTH_MAX = 8  # Of files within files.


class _Reader(reader.Reader):
    """Parses in this process, within the limits of the outer file."""

    depth = 0

    def _parse(self, data: bytes, mime: str) -> Document | str:
        _Reader.depth += 1
        try:
            return "bomb" if _Reader.depth > DEPTH_MAX else attempt(data, mime, reader.UNPACKED_BYTES_MAX)
        finally:
            _Reader.depth -= 1


def embedded(data: bytes, name: str, omissions: Omissions) -> str:
    """The text of an inner file. What it lacks, or why it has none, goes to `omissions`."""
    try:
        return within(_Reader().read(data, name), name, omissions)
    except reader.Unreadable as error:
        omissions.say(f"C{error.message[1:]}.")
        return ""


def within(document: Document, name: str, omissions: Omissions) -> str:
    """The text of a document as a part of another, with its headings below that of the part."""
    for one in document.left_out:
        omissions.say(f"{name}{f', page {one.page}' if one.page else ''}: {one.what}")
    text = replace(document, left_out=()).text
    return text if document.mime in ("text/plain", "text/csv") else re.sub(r"(?m)^(?=#{1,4} )", "##", text)
