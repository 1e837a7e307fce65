"""Office files, by the converter anydoc."""

from __future__ import annotations

import anydoc

from aip.documents.document import Document, Refusal


def parse(data: bytes, mime: str) -> Document:
    try:
        # A file with a password hides its format, and any of the parsers reports the encryption.
        kind = anydoc.format_from_bytes(data) or "docx"
        text = anydoc.to_markdown_bytes(data, kind, ocr="reject")  # "hosted" would upload it.
    except anydoc.EncryptedError:
        raise Refusal("encrypted") from None
    except anydoc.ResourceLimitError:
        raise Refusal("bomb") from None
    return Document(mime, (text.strip(),))
