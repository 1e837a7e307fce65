"""Detects a file's media type from its content.

puremagic 2.3 cannot do this for bytes in memory. It takes a workbook for a Word file, does not tell the formats of Office 97
apart, and takes a table that begins with `BMW` for a picture.
"""

from __future__ import annotations

import re

from aip.base.formats.text_file import marked_encoding, unmarked_utf16

HEAD_BYTES = 8192
PDF = "application/pdf"
HTML = "text/html"
MAIL = "message/rfc822"
RTF = "application/rtf"
WORD = "application/vnd.openxmlformats-officedocument.wordprocessingml.document"
EXCEL = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"
POWERPOINT = "application/vnd.openxmlformats-officedocument.presentationml.presentation"
OPEN_DOCUMENTS = [
    f"application/vnd.oasis.opendocument.{kind}" for kind in ("text", "spreadsheet", "presentation")
]
UNKNOWN = "application/octet-stream"
HEIC = "image/heic"
TAKEN_PICTURES = ("image/png", "image/jpeg", "image/gif", "image/webp")  # Every model vendor accepts these.
_SIGNATURES = {
    rb"\x89PNG\r\n\x1a\n": "image/png",
    rb"\xff\xd8\xff": "image/jpeg",
    rb"GIF8[79]a": "image/gif",
    rb"RIFF....WEBP": "image/webp",
    rb"\0\0..ftyp(avi[fs]|m[is]f1.{4,24}avif)": "image/avif",
    rb"\0\0..ftyp(he[iv][cxms]|m[is]f1)": HEIC,
    rb"II\*\0|MM\0\*": "image/tiff",
    rb"BM....\0\0\0\0..\0\0[(8l|]\0\0\0": "image/bmp",
    rb"(\xef\xbb\xbf)?\s{0,1024}%PDF-": PDF,
    rb"\{\\rtf": RTF,
}
_ZIP_ENTRIES = {b"word/document": WORD, b"xl/workbook": EXCEL, b"ppt/presentation": POWERPOINT}
_OPEN_DOCUMENT = rb"mimetype(application/vnd\.oasis\.opendocument\.(?:text|spreadsheet|presentation))"
# Office before 2007, and any later file with a password, is a compound file with named streams.
STREAMS = {
    "__substg1.0_": "application/vnd.ms-outlook",
    "EncryptedPackage": "application/x-ole-storage",
    "PowerPoint Document": "application/vnd.ms-powerpoint",
    "WordDocument": "application/msword",
    **dict.fromkeys(("Workbook", "WORKBOOK", "Book\0", "BOOK\0"), "application/vnd.ms-excel"),
}
_TEXT_SUFFIXES = {"csv": "text/csv", "md": "text/markdown", "htm": HTML, "html": HTML, "xhtml": HTML}
_HEADERS = re.compile(r"(?:From .*\n)?(?:[!-9;-~]+:.*\n(?:[ \t].*\n)*)+")
# Tolerate a few control characters, since database exports contain some. In random bytes, one byte in 13 is a control
# character.
_STRAY_CONTROLS_MAX = 2


def mime_of(data: bytes, name: str = "") -> str:
    """Detect a file's media type from its content. `name` is used only to distinguish kinds of text."""
    for signature, mime in _SIGNATURES.items():
        if re.match(signature, data, re.DOTALL):
            return mime
    if data.startswith(b"PK\x03\x04"):
        if match := re.match(_OPEN_DOCUMENT, data[30:100]):
            return match[1].decode()
        # Search only the zip's central directory, so as not to match an embedded document. If it is missing, search everything.
        end = data.rfind(b"PK\x05\x06")
        start = max(0, end - int.from_bytes(data[end + 12 : end + 16], "little"))
        return next((mime for entry, mime in _ZIP_ENTRIES.items() if data.find(entry, start) >= 0), UNKNOWN)
    if data.startswith(b"\xd0\xcf\x11\xe0"):
        return next((mime for stream, mime in STREAMS.items() if stream.encode("utf-16-le") in data), UNKNOWN)
    # PDF viewers accept other data before the `%PDF-` header.
    if b"%PDF-" in data[:1024] and data[-1024:].rstrip().endswith(b"%%EOF"):
        return PDF
    # Text in a wrong encoding is still text, so that its refusal can name that cause.
    mark, encoding = marked_encoding(data)
    head = data[len(mark) : HEAD_BYTES].decode(unmarked_utf16(data) or encoding, "replace")
    controls = len(re.findall(r"[\x00-\x06\x0e-\x19]", head))
    if controls > min(_STRAY_CONTROLS_MAX, len(head) // 30):
        return UNKNOWN
    return _kind_of_text(
        re.sub("\r\n?", "\n", head.lstrip()), name.rpartition(".")[2].lower() if "." in name else ""
    )


def _kind_of_text(head: str, suffix: str) -> str:
    if suffix in _TEXT_SUFFIXES:
        return _TEXT_SUFFIXES[suffix]
    if match := _HEADERS.match(head):
        names = set(re.findall(r"(?m)^([\w-]+):", match[0].lower()))
        is_encoded = names & {"from", "received"} and names & {
            "mime-version",
            "content-transfer-encoding",
            "dkim-signature",
        }
        if is_encoded or suffix in ("eml", "mbox", "mht", "mhtml"):
            return MAIL
    # Many programs export HTML with an .xls or .doc suffix.
    if suffix in ("", "xls", "doc") and re.match(
        r"(?is)(?=<).{0,1000}?<(?:!doctype html|html|table[ >](?!ss:|x:))", head
    ):
        return "text/plain" if "<Workbook" in head else HTML
    return "text/plain"
