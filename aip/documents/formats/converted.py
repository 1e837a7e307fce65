"""Reads files with the anydoc converter: PowerPoint before 2007, and files too irregular for their format's own parser.

The converter drops content silently, so its text always comes with a list of what may be wrong.
"""

from __future__ import annotations

import anydoc

from aip.documents.document import Document, LeftOut, Refusal

_TEXT_LOSSES = (
    "Pictures, charts, embedded objects, text boxes, comments, headers and footers may be missing.",
    "Superscripts, symbols and tracked changes may be misread: 10³ as 103, 50 µg as 50 g or mg, deleted text as valid.",
)
_SHEET_LOSSES = (
    "Hidden and filtered rows, hidden sheets, comments, pictures and charts may be missing.",
    "Numbers are given as they are displayed: they may be rounded or scaled, or lack their minus sign.",
)


def markdown(data: bytes) -> str:
    try:
        # The format of a password-protected file cannot be detected, so pick any parser: each of them reports the encryption.
        kind = anydoc.format_from_bytes(data) or "docx"
        # Refuse OCR, because the converter's hosted OCR would upload the file.
        return anydoc.to_markdown_bytes(data, kind, ocr="reject").strip()
    except anydoc.EncryptedError:
        raise Refusal("encrypted") from None
    except anydoc.ResourceLimitError:
        raise Refusal("bomb") from None


def parse(data: bytes, mime: str) -> Document:
    losses = _SHEET_LOSSES if mime.endswith(("sheet", "excel")) else _TEXT_LOSSES
    first = "The file is in an old or irregular form, and is read only roughly. Saving it anew in a current format helps."
    return Document(mime, (markdown(data),), tuple(map(LeftOut, (first, *losses))))
