"""Formats text for a terminal: sanitizes untrusted text, and makes quantities human-readable.

Text from agents is untrusted. Printed as it is, it could move the cursor, set the window's title, write to the clipboard (OSC
52), forge output of `aip`, or reverse the reading direction of what follows (CVE-2021-42574). `block` and `line` therefore
make these replacements:

    input                                                                            replacement
    escape sequences (ECMA-48: CSI, OSC, DCS, SOS, PM, APC; 7-bit and 8-bit forms)   nothing
    other control characters                                                         their visible symbols (U+2400 …)
    marks that change the reading direction, lone surrogates                         U+FFFD
    tabs; in `line` also line ends                                                   a space
    text beyond the length limit                                                     an ellipsis

The result is printed as `rich.text.Text`, which interprets no markup.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping
from typing import Any

LINE_CHARS_MAX = 400  # Longer text is truncated; `-o json` prints it in full.
BLOCK_CHARS_MAX = 4_000

_STRINGS = r"(?:\x1b[\]PX^_]|[\x9d\x90\x98\x9e\x9f])[^\x07\x1b\x9c\n]*(?:\x07|\x1b\\|\x9c)?"
_CSI = r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]?"
_OTHER = r"\x1b[ -/]*[0-~]?"
_SEQUENCES = re.compile(f"{_STRINGS}|{_CSI}|{_OTHER}")
_UNSAFE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2028\u2029\u2066-\u2069\ud800-\udfff]"
)


def block(text: object, chars_max: int = BLOCK_CHARS_MAX) -> str:
    """Sanitize and truncate multi-line text for printing."""
    raw = str(text)
    cut = raw[: chars_max + 1].replace("\r\n", "\n")
    safe = _UNSAFE.sub(_picture, _SEQUENCES.sub("", cut)).replace("\t", " ")
    return safe if len(raw) <= chars_max else safe[: chars_max - 1] + "…"


def line(text: object, chars_max: int = LINE_CHARS_MAX) -> str:
    """Sanitize and truncate text for printing, and join it into one line."""
    return " ".join(block(text, chars_max).split("\n")).strip()


def piece(text: str) -> str:
    """Sanitize one chunk of a text stream for printing, without truncating it.

    Each character is handled on its own, so the result does not depend on where the stream was split: ESC becomes its control
    picture, and the rest of an escape sequence is printed as plain text. Tabs are kept.
    """
    return _UNSAFE.sub(_picture, text.replace("\r", ""))


def _picture(match: re.Match[str]) -> str:
    code = ord(match[0])
    if code < 0x20:
        return chr(0x2400 + code)
    return "␡" if code == 0x7F else "\N{REPLACEMENT CHARACTER}"


def compact_json(value: Any) -> str:
    """Encode a value as single-line JSON. Characters unsafe for a terminal are escaped, so the value stays exact."""
    return _escaped(json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=str))


def pretty_json(value: Any) -> str:
    return _escaped(json.dumps(value, ensure_ascii=False, indent=2, default=str))


def exact_json(value: Any) -> str:
    """Encode a value as single-line JSON for an approver, escaping invisible and direction-changing characters."""
    document = json.dumps(value, ensure_ascii=False)
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in document)


def _escaped(document: str) -> str:
    # Unsafe characters occur only inside JSON strings, where a \uXXXX escape is equivalent.
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def duration(seconds: float | None) -> str:
    """Format seconds as `850 ms`, `4.2 s`, `2:05` or `1:02:05`. None gives ""."""
    if seconds is None:
        return ""
    seconds = max(seconds, 0.0)
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    rounded = round(seconds)
    if rounded < 60:
        return f"{rounded} s"
    minutes, rest = divmod(rounded, 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def size(size_bytes: float) -> str:
    """Format a byte count as `812 B`, `1.5 KiB` or `640 MiB`."""
    for unit in ("B", "KiB", "MiB"):
        if size_bytes < 1024:
            return (
                f"{size_bytes:.0f} {unit}" if unit == "B" or size_bytes >= 10 else f"{size_bytes:.1f} {unit}"
            )
        size_bytes /= 1024
    return f"{size_bytes:.1f} GiB"


def count(number: int, noun: str) -> str:
    """Format a count with its noun, such as `1 task`, `12,000 tasks` or `2 processes`."""
    plural = f"{noun}es" if noun.endswith(("s", "sh")) else f"{noun}s"
    return f"{number:,} {noun if number == 1 else plural}"


def moment(at_s: float | None) -> str:
    """Format a timestamp in this machine's time zone. None gives ""."""
    return "" if at_s is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_s))


def slow_step(step: Mapping[str, Any]) -> str:
    """Describe a `SlowStep` in one line."""
    place = f" at {step['where']}" if step["where"] else ""
    limit = f"limit {duration(step['timeout_s'])}" if step["timeout_s"] else "within an effect"
    what = f"step {step['step']} of {step['agent']}.{step['capability']}{place}"
    return f"{what}, for {duration(step['age_s'])} ({limit}): aip transcript show {step['transcript']}"


def clock_time(at_s: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(at_s))


def amount(unit: str, value: int) -> str:
    from ...base.formats.amounts import figure  # Imported here to keep `aip --help` fast.

    return figure(unit, value)


def unit_name(unit: str) -> str:
    from ...base.formats import amounts

    return amounts.unit_name(unit)
