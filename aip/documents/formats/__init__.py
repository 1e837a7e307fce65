"""One module for each format. They run in the parser's process, and each is imported for its first file.

A format has `parse(data: bytes, mime: str) -> Document`, which raises `Refusal` with a cause. Any other error means `damaged`.
"""

from __future__ import annotations

from importlib import import_module

from aip.documents.document import Document
from aip.documents.mime import PDF

_MODULES = {PDF: "pdf"}


def parse(data: bytes, mime: str) -> Document:
    document: Document = import_module(f"{__name__}.{_MODULES.get(mime, 'converted')}").parse(data, mime)
    return document
