"""Helpers shared by all workbook formats for content other than cells."""

from __future__ import annotations

import re
from collections.abc import Iterator

from aip.documents.document import Document
from aip.documents.formats.drawing import Drawing
from aip.documents.formats.markup import Omissions
from aip.documents.formats.package import Package

COLUMNS_MAX = 16_384  # This is Excel's limit.
REVISION_LOG = (
    "The workbook has a log of tracked changes, which is not read. The cells have their latest values."
)

_MARGIN_CODE = re.compile(r'&(?:"[^"]*"|K[0-9A-Fa-f+-]{6}|\d+|[A-Z&])')


def workbook(mime: str, sheets: list[list[str]], omissions: Omissions) -> Document:
    """Build a document from sheets. Its text is empty if the sheets contain only their headings."""
    has_text = any(any(blocks[1:]) for blocks in sheets)
    return omissions.document(mime, (block for blocks in sheets for block in blocks) if has_text else ())


def margin(name: str, codes: str) -> str:
    """Return the header or footer of printed pages, without the codes for fonts and page numbers."""
    text = " ".join(_MARGIN_CODE.sub(lambda code: "&" if code[0] == "&&" else " ", codes).split())
    return f"[page {name}: {text}]" if text.lower() not in ("", "page", "page of") else ""


def drawings(package: Package, sheet: str, omissions: Omissions) -> Iterator[str]:
    """Yield the text of a sheet's drawings, and record its embedded objects and controls as omissions."""
    for part in package.related(sheet, "drawing"):
        yield from Drawing(package, part, omissions).blocks(package.xml(part))
    things = {
        "oleObject": "embedded object",
        "package": "embedded object",
        "ctrlProp": "form control",
        "control": "form control",
    }
    for relation in package.relations(sheet).values():
        if thing := things.get(relation.kind):
            omissions.count(thing)
