"""Decodes hand-written text files, and detects look-alike characters and misspelt names in them.

Editors and programs save text as UTF-8, with or without a byte order mark, or as UTF-16 with one (Windows calls that
"Unicode"). `decoded` reads these. It rejects anything else with a position and a hint, since code pages cannot be
distinguished.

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


def decoded(data: bytes) -> str:
    """Decode a file's bytes and drop the byte order mark. Raises `NotText`."""
    mark, encoding = marked_encoding(data)
    body = data[len(mark) :]
    if not mark and any(len(half) > 1 and not any(half) for half in (data[:16:2], data[1:16:2])):
        raise NotText(1, 1, "this looks like UTF-16 without its byte order mark", _UTF8_HINT)
    try:
        return body.decode(encoding)
    except UnicodeDecodeError as error:
        before = body[: error.start].decode(encoding, "replace")
        line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
        if mark not in (b"", codecs.BOM_UTF8):
            raise NotText(line, column, f"this is broken {encoding[:6].upper()}", _UTF8_HINT) from None
        raise NotText(
            line, column, f"this is not UTF-8 (byte 0x{body[error.start]:02x})", _UTF8_HINT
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
