"""Decodes text files, and detects look-alike characters and misspelt names in them.

`decoded` turns the bytes of every text file into text, by one strict decode. The encoding is that of the byte order mark, or
else the one that the file or its sender declares, or else UTF-8. Anything else is rejected with a position and a hint. No
encoding is guessed, since the same bytes are valid in many code pages: `Łódź` in Windows-1250 is `£ódŸ` in Windows-1252.

Text copied from a web page, a chat or a word processor contains characters that look like spaces and quotes, but that parsers
reject. `stray` finds them in a rejected line. `nearest` suggests a known name for an unknown one.
"""

from __future__ import annotations

import codecs
import difflib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

# UTF-32 is tested before UTF-16, because its little-endian byte order mark begins with that of UTF-16.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Programs declare the first encoding of each pair and write its superset. For example, pages in "ISO-8859-1" have a € sign.
# Except for ASCII, these follow https://encoding.spec.whatwg.org/#names-and-labels.
_SUPERSETS = {
    "ascii": "utf-8",
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "tis-620": "cp874",
    "shift_jis": "cp932",
    "iso2022_jp": "iso2022_jp_ext",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "euc_kr": "cp949",
    "big5": "cp950",
}
_NO_ENCODINGS = ("idna", "punycode", "unicode-escape", "raw-unicode-escape")  # These codecs are Python's own.
_UTF8_HINT = "save the file as UTF-8"
_QUOTED = re.compile(r'"(?:[^"\\]|\\.)*"|\'[^\']*\'')
_COMMENT = re.compile(r"(^|(?<=\s))#.*")
_STRAY = (  # Each entry has the characters, their name, and a hint on how to fix them.
    ("\u00a0\u202f\u2007", "a no-break space", "write an ordinary space"),
    ("\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2008\u2009\u200a\u3000", "a wide space", "write an ordinary space"),
    ("\u200b\u200c\u200d\u2060\ufeff", "an invisible character", "delete it: the cursor stops there twice"),
    ("\u201c\u201d\u201e\u201f\u00ab\u00bb", "a typographic quote", 'write "'),
    ("\uff1a", "a wide colon", "write :"),
    ("\uff0c", "a wide comma", "write ,"),
    ("\u2018\u2019\u201a\u201b", "a typographic quote", "write '"),
)  # fmt: skip
_ANY_STRAY = re.compile(f"[{''.join(characters for characters, _, _ in _STRAY)}]")


class NotText(ValueError):
    """A file cannot be decoded as text. The error has the position, the reason and a hint."""

    def __init__(self, line: int, column: int, message: str, hint: str) -> None:
        super().__init__(message)
        self.line = line
        self.column = column
        self.message = message
        self.hint = hint


def marked_encoding(data: bytes) -> tuple[bytes, str]:
    """Return a file's byte order mark, which may be empty, and its encoding."""
    return next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", "utf-8"))


def encoding_named(label: str) -> str:
    """Return the codec for a name such as `Windows-1250` or `x-sjis`, or "" if the name is not that of an encoding."""
    try:
        name = codecs.lookup(label.lower().removeprefix("x-")).name
        "".encode(name)  # This raises for a codec such as base64.
    except LookupError, ValueError:
        return ""
    return "" if name in _NO_ENCODINGS else _SUPERSETS.get(name, name)


def unmarked_utf16(data: bytes) -> str:
    """Return the form of UTF-16 that a file without a byte order mark seems to have, or ""."""
    halves = {"utf-16-be": data[:16:2], "utf-16-le": data[1:16:2]}
    return next((name for name, half in halves.items() if len(half) > 1 and not any(half)), "")


def decoded(data: bytes, declared: str = "") -> str:
    """Decode a file's bytes and drop the byte order mark. Raises `NotText`.

    A name in `declared` that `encoding_named` does not know, such as a mail's `unknown-8bit`, declares nothing.
    """
    mark, encoding = marked_encoding(data)
    body, encoding = data[len(mark) :], encoding if mark else encoding_named(declared) or encoding
    # The zero bytes of UTF-16 are valid UTF-8, so the decode would not fail.
    if not mark and encoding == "utf-8" and unmarked_utf16(data):
        raise NotText(1, 1, "this looks like UTF-16 without its byte order mark", _UTF8_HINT)
    try:
        return body.decode(encoding)
    except UnicodeDecodeError as error:
        before = body[: error.start].decode(encoding, "replace")
        line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
        if mark not in (b"", codecs.BOM_UTF8):
            raise NotText(line, column, f"this is broken {encoding[:6].upper()}", _UTF8_HINT) from None
        raise NotText(
            line, column, f"this is not {encoding.upper()} (byte 0x{body[error.start]:02x})", _UTF8_HINT
        ) from None


@dataclass(frozen=True, slots=True)
class Stray:
    """A character that parsers reject although it looks valid, such as a curly quote. `column` counts from 1."""

    column: int
    message: str
    hint: str


def stray(line: str) -> Stray | None:
    """Return the first character in `line` that only looks valid, such as a curly quote. Strings and comments are skipped."""
    if line.startswith("```"):
        return Stray(1, "a Markdown fence (```)", "delete the lines that begin with ```")
    bare = _QUOTED.sub(lambda match: "x" * len(match[0]), line)
    bare = _COMMENT.sub("", bare)
    if "\t" in bare[: len(bare) - len(bare.lstrip())]:
        return Stray(bare.index("\t") + 1, "a tab", "indent with spaces: YAML takes no tabs")
    if (first := _ANY_STRAY.search(bare)) is None:
        return None
    name, hint = next((name, hint) for characters, name, hint in _STRAY if first[0] in characters)
    return Stray(first.start() + 1, f"{name} (U+{ord(first[0]):04X})", hint)


def stray_in(lines: Sequence[str], number: int) -> Stray | None:
    """Return the first look-alike character, such as a curly quote, in line `number` of `lines`. Lines count from 1.

    Return None if `number` is out of range. A YAML parser can report such a number, because it also breaks lines at characters
    other than the newline.
    """
    return stray(lines[number - 1]) if 0 < number <= len(lines) else None


def quoted_kind(text: str) -> type | None:
    """Return the type that a quoted text would have without its quotes, if that is a number or a boolean."""
    if re.fullmatch(r"[-+]?[0-9]+", text):
        return int
    if re.fullmatch(r"[-+]?[0-9]*\.[0-9]+", text):
        return float
    return bool if text in ("true", "false") else None


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a suggestion such as "did you mean `topic`?", or "" if no known name is similar."""
    matches = difflib.get_close_matches(name[:64], list(known)[:1_000], n=1, cutoff=0.6)
    return f"did you mean `{matches[0]}`?" if matches else ""
