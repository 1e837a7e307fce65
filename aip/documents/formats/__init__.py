"""The parsers, one module per format. They run in the parser process, and each is imported on first use.

A format has `parse(data: bytes, mime: str) -> Document`, which raises `Refusal` with a cause. Any other error means `damaged`.

Most formats are parsed here, since the libraries anydoc and calamine change numbers, or show deleted and hidden text as valid.
Each module names the cases for its format, and lists the parts that it does not read in `left_out`.

Other converters are wrong too. undoc 0.27 and xberg 1.5 show the hidden text of a `docx`, and docling-rs 2.52 the
deleted text of a `doc`. office-oxide 0.1.15 shows text that a style hides in a `doc`, and drops check boxes and the numbers of
clauses. All four read the code 00042 in a sheet as 42, and 10³ as 103.
"""

from __future__ import annotations

import io
import zipfile
import zlib
from importlib import import_module

from aip.base.formats.text_file import NotText
from aip.documents import mime as types
from aip.documents.document import AS_CELLS, Document, Refusal
from aip.documents.formats.grid import Grid

_MODULES = {
    types.PDF: "pdf",
    types.WORD: "word",
    types.EXCEL: "xlsx",
    types.POWERPOINT: "powerpoint",
    types.HTML: "web_page",
    types.MAIL: "mail",
    types.RTF: "rtf",
    **dict.fromkeys(types.OPEN_DOCUMENTS, "open_document"),
    **dict.fromkeys(types.STREAMS.values(), "compound"),
}
_OFFICE = ("word", "xlsx", "powerpoint", "open_document", "compound", "rtf")


def parse(data: bytes, mime: str) -> Document:
    if ";page=" in mime:
        from aip.documents.formats import picture

        return picture.parse(data, mime)
    Grid.gives_cells = mime.endswith(AS_CELLS)
    mime = mime.removesuffix(AS_CELLS)
    module = import_module(f"{__name__}.{_MODULES[mime]}")
    try:
        document: Document = module.parse(data, mime)
    except Refusal, NotText, MemoryError, ModuleNotFoundError, zipfile.BadZipFile, zlib.error:
        raise
    except Exception:
        if _MODULES[mime] not in _OFFICE:
            raise
        document = import_module(f"{__name__}.converted").parse(data, mime)
        if not document.pages[0]:
            raise
    return document


def attempt(data: bytes, mime: str, unpacked_bytes_max: int) -> Document | str:
    """Parse a file. Returns the document, or the cause of the failure as a string."""
    try:
        if data.startswith(b"PK\x03\x04"):
            with zipfile.ZipFile(io.BytesIO(data)) as archive:
                if sum(entry.file_size for entry in archive.infolist()) > unpacked_bytes_max:
                    return "bomb"
        return parse(data, mime)
    except Refusal as refusal:
        return str(refusal)
    except NotText:
        return "encoding"
    except ModuleNotFoundError:
        return "extra"
    except MemoryError:
        return "memory"
    except Exception:  # noqa: BLE001  Parsers raise errors of many classes at broken input.
        return "damaged"
