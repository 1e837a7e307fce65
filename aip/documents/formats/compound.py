"""Parses the OLE compound files of Outlook and of Office before 2007. The top-level streams identify the format."""

from __future__ import annotations

import io

import olefile

from aip.documents.document import Document, Refusal
from aip.documents.formats import converted, doc, outlook, xls


def parse(data: bytes, mime: str) -> Document:
    with olefile.OleFileIO(io.BytesIO(data)) as file:
        if file.exists("EncryptedPackage"):
            raise Refusal("encrypted")
        if file.exists("__properties_version1.0"):
            return outlook.parse(file, mime)
        if file.exists("WordDocument"):
            return doc.parse(file, mime)
        for name in ("Workbook", "Book"):
            if file.exists(name):
                return xls.parse(file.openstream(name).read(), mime, file.exists("Revision Log"))
    return converted.parse(data, mime)
