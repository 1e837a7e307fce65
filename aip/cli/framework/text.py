"""Text for a terminal: untrusted text made safe, and quantities as people read them.

Text from agents is untrusted. Printed as it is, it could move the cursor, set the window's title, write to the clipboard (OSC
52), forge output of `aip`, or reverse the reading direction of what follows (CVE-2021-42574). `block` and `line` therefore
replace:

    escape sequences (ECMA-48: CSI, OSC, DCS, SOS, PM, APC; 7-bit and 8-bit forms)     by nothing
    other control characters                                                         by their pictures (U+2400 …)
    marks that change the reading direction, lone surrogates                         by U+FFFD
    tabs, and line ends if one line is wanted                                        by a space
    text beyond the limit                                                            by an ellipsis

The result is printed as `rich.text.Text`, which interprets no markup.
"""

from __future__ import annotations

import json
import re
import time
from typing import Any

LINE_CHARS_MAX = 400  # `-o json` has the whole text.
BLOCK_CHARS_MAX = 4_000

_STRINGS = r"(?:\x1b[\]PX^_]|[\x9d\x90\x98\x9e\x9f])[^\x07\x1b\x9c\n]*(?:\x07|\x1b\\|\x9c)?"
_CSI = r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]?"
_OTHER = r"\x1b[ -/]*[0-~]?"
_SEQUENCES = re.compile(f"{_STRINGS}|{_CSI}|{_OTHER}")
_UNSAFE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2028\u2029\u2066-\u2069\ud800-\udfff]"
)


def block(text: object, chars_max: int = BLOCK_CHARS_MAX) -> str:
    """Text of several lines, safe to print."""
    raw = str(text)
    cut = raw[: chars_max + 1].replace("\r\n", "\n")
    safe = _UNSAFE.sub(_picture, _SEQUENCES.sub("", cut)).replace("\t", " ")
    return safe if len(raw) <= chars_max else safe[: chars_max - 1] + "…"


def line(text: object, chars_max: int = LINE_CHARS_MAX) -> str:
    """Text on one line, safe to print."""
    return " ".join(block(text, chars_max).split("\n")).strip()


def piece(text: str) -> str:
    """A piece of a stream of text, safe to print and never cut.

    Each character is treated alone, so the result is the same wherever the stream was split: ESC becomes its picture, and the
    rest of a sequence is plain text then. Tabs stay.
    """
    return _UNSAFE.sub(_picture, text.replace("\r", ""))


def _picture(match: re.Match[str]) -> str:
    code = ord(match[0])
    if code < 0x20:
        return chr(0x2400 + code)
    return "␡" if code == 0x7F else "\N{REPLACEMENT CHARACTER}"


def compact_json(value: Any) -> str:
    """JSON on one line. Unsafe characters are escaped, which keeps the value exact."""
    return _escaped(json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=str))


def pretty_json(value: Any) -> str:
    return _escaped(json.dumps(value, ensure_ascii=False, indent=2, default=str))


def exact_json(value: Any) -> str:
    """JSON on one line, for an approver. Characters that show as nothing, or move others, are escaped."""
    document = json.dumps(value, ensure_ascii=False)
    return "".join(one if one.isprintable() else json.dumps(one)[1:-1] for one in document)


def _escaped(document: str) -> str:
    # Such characters occur only within strings, where \uXXXX means the same.
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def duration(seconds: float | None) -> str:
    """`850 ms`, `4.2 s`, `2:05`, `1:02:05`; "" for None."""
    if seconds is None:
        return ""
    seconds = max(seconds, 0.0)
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    minutes, rest = divmod(whole, 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def size(size_bytes: float) -> str:
    """`812 B`, `1.5 KiB`, `640 MiB`."""
    for unit in ("B", "KiB", "MiB"):
        if size_bytes < 1024:
            return (
                f"{size_bytes:.0f} {unit}" if unit == "B" or size_bytes >= 10 else f"{size_bytes:.1f} {unit}"
            )
        size_bytes /= 1024
    return f"{size_bytes:.1f} GiB"


def count(number: int, noun: str) -> str:
    """`1 task`, `12,000 tasks`, `2 processes`."""
    plural = f"{noun}es" if noun.endswith(("s", "sh")) else f"{noun}s"
    return f"{number:,} {noun if number == 1 else plural}"


def moment(at_s: float | None) -> str:
    """A point in time, in this machine's time zone."""
    return "" if at_s is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_s))


def clock_time(at_s: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(at_s))


def amount(unit: str, value: int) -> str:
    from ...base.formats.amounts import figure  # Not for `aip --help`.

    return figure(unit, value)


def unit_name(unit: str) -> str:
    from ...base.formats import amounts

    return amounts.unit_name(unit)
