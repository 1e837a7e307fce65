"""Reads a file embedded in another file, such as a mail attachment."""

from __future__ import annotations

import re
from dataclasses import replace

from aip.documents import reader
from aip.documents.document import Document
from aip.documents.formats import attempt
from aip.documents.formats.markup import Omissions

DEPTH_MAX = 8  # The maximum nesting depth of embedded files.


class _InProcessReader(reader.Reader):
    """A reader that parses in the current process, under the resource limits of the outer file."""

    depth = 0

    def _parse(self, data: bytes, mime: str) -> Document | str:
        _InProcessReader.depth += 1
        try:
            return (
                "bomb"
                if _InProcessReader.depth > DEPTH_MAX
                else attempt(data, mime, reader.UNPACKED_BYTES_MAX)
            )
        finally:
            _InProcessReader.depth -= 1


def embedded(data: bytes, name: str, omissions: Omissions) -> str:
    """Return the text of an embedded file. Missing parts and read errors are recorded in `omissions`."""
    try:
        return within(_InProcessReader(omissions.is_earlier).read(data, name), name, omissions)
    except reader.Unreadable as error:
        omissions.say(f"C{error.message[1:]}.")
        return ""


def within(document: Document, name: str, omissions: Omissions) -> str:
    """Return a document's text for inclusion in another document, with its headings demoted by two levels."""
    for item in document.left_out:
        omissions.say(f"{name}{f', page {item.page}' if item.page else ''}: {item.what}")
    text = replace(document, left_out=()).text
    return text if document.mime in ("text/plain", "text/csv") else re.sub(r"(?m)^(?=#{1,4} )", "##", text)
