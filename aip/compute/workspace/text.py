"""Implements the `read` and `edit` tools on the bytes of a file."""

from __future__ import annotations

import base64
from typing import Any

from ... import documents
from ...models.input.model_tools import PICTURE_MIMES, mime_of
from .tree import WrongCall

# The length limit of a tool's result. It is low enough that the result reaches a model without being truncated.
CHARS_MAX = 16_000
PICTURE_BYTES_MAX = 3_750_000  # The lowest image size limit among model vendors.


def as_text(data: bytes) -> str | None:
    try:
        return None if b"\0" in data else data.decode()
    except UnicodeDecodeError:
        return None


def readable(data: bytes, name: str, line: int) -> Any:
    """Return a picture as an image part, or else the text from `line` on.

    Blocks while a document is parsed. Raises `Unreadable`.
    """
    if (text := as_text(data)) is not None and not text.startswith(("%PDF-", "{\\rtf")):
        return page(text, line)
    if (mime := mime_of(data)) in PICTURE_MIMES:
        if len(data) > PICTURE_BYTES_MAX:
            raise WrongCall(
                f"{name} is too large to be shown: scale it to less than {PICTURE_BYTES_MAX:,} bytes"
            )
        return {"type": "image", "mime": mime, "data": base64.b64encode(data).decode()}
    document = documents.read(data, name)
    gaps = "".join(f"[{gap}]\n" for gap in document.left_out)
    return gaps[: CHARS_MAX // 8] + page("\n\n".join(document.pages), line)


def page(text: str, first: int) -> str:
    """Return the lines of `text` from the line number `first`, up to `CHARS_MAX` characters.

    If more lines remain, a note at the end says how to read them.
    """
    lines = text.removesuffix("\n").split("\n")
    if not text or not 1 <= first <= len(lines):
        return f"[no such line: the file has {len(lines):,}]" if text else "[the file is empty]"
    last, chars = first, len(lines[first - 1])
    while last < len(lines) and (chars := chars + len(lines[last]) + 1) <= CHARS_MAX:
        last += 1
    excerpt = "\n".join(lines[first - 1 : last])
    if len(excerpt) > CHARS_MAX:
        excerpt = f"{excerpt[:CHARS_MAX]}\n[this line has {len(excerpt) - CHARS_MAX:,} more characters: read them with a command]"
    if last < len(lines):
        return f"{excerpt}\n[lines {first} to {last} of {len(lines)}; read on with line={last + 1}]"
    return excerpt + "\n" * text.endswith("\n")


def edited(data: bytes, name: str, old: str, new: str, replace_all: bool) -> tuple[bytes, int]:
    """Return the content with `old` replaced by `new`, and the number of replacements. Raises `WrongCall`."""
    if (text := as_text(data)) is None:
        raise WrongCall(f"{name} is not text in UTF-8: change it with a command")
    if not old:
        raise WrongCall("`old` is empty: use `write` for a whole file")
    if (
        "\r" not in old + new and text.count("\r\n") == text.count("\n") > 0
    ):  # Models do not write carriage returns, so add them for a file with CRLF line endings.
        old, new = old.replace("\n", "\r\n"), new.replace("\n", "\r\n")
    if not (count := text.count(old)):
        raise WrongCall(f"{name} does not have the text of `old`: read it, and copy that part exactly")
    if not replace_all and text.find(old) != text.rfind(old):
        raise WrongCall(
            f"{name} has the text of `old` more than once: add lines around it, or set `replace_all`"
        )
    return text.replace(old, new).encode(), count
