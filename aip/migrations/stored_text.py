"""Decodes the attachments that were stored before data format 31, when a text did not have to declare its encoding.

A person cannot save such a file again, since a conversation refers to it by its digest. So it keeps the text that it had.
`actors/broker/files.py` knows which files these are. No other file is decoded here.
"""

from contextlib import suppress

from ..base.formats.text_file import NotText, decoded, marked_encoding, unmarked_utf16

ASSUMED = (
    "The file does not name its encoding, so Windows-1252 is assumed. If letters or signs are wrong, "
    "save it as UTF-8, in Excel as CSV UTF-8."
)
BROKEN = "Some characters are not valid Unicode, and are shown as \ufffd. Save the file as UTF-8 again."


def stored_text(data: bytes, declared: str) -> tuple[str, str]:
    """Return the text of such a file, and a warning if some characters may be wrong."""
    mark, encoding = marked_encoding(data)
    wide = "" if mark else unmarked_utf16(data)
    text = data[len(mark) :].decode(wide or encoding, "replace")
    invalid = text.count("\ufffd") - data.count("\ufffd".encode())
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    with suppress(NotText):
        return decoded(data, wide or ("" if valid and not invalid else declared)), ""
    if wide or encoding != "utf-8" or invalid <= valid:
        return text, BROKEN
    return data.decode("cp1252", "replace"), ASSUMED
