"""Canonical JSON (RFC 8785, JCS): one spelling for each value, so that hashes and signatures over it are well defined.

    type      canonical form
    objects   members sorted by the UTF-16 code units of their names, no spaces
    strings   escaped only where JSON demands it; UTF-8
    numbers   as ECMAScript prints an IEEE 754 double: the shortest digits that read back as the same number
    bytes     as base64 in a string, with the unused bits of its last letter zero (RFC 4648 section 3.5)

Some values have no canonical form: NaN, infinities, integers too large for a double, unpaired surrogates, non-string keys, and
nesting deeper than `DEPTH_MAX`. `canonical` raises `NotCanonical` for such values, and never rounds. `make_canonical` replaces
them with strings, for callers that must always record something.

rfc8785 writes only the numbers, since it has no limit on depth, refuses its own `100000000000000000000` once that is read back as
an integer, and takes five times as long for an audit entry.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping
from json.encoder import encode_basestring
from typing import Any

import rfc8785

from ...errors import UserError

# The largest integer that a double can distinguish from its neighbours (RFC 7493 section 2.2).
INTEGER_MAX = 2**53 - 1
DIGITS_MAX = 100  # The maximum number of digits kept when a large integer is written as a string.
DEPTH_MAX = 100  # Deeper values could exhaust the stack of recursive readers.


class NotCanonical(UserError):
    """The value has no canonical JSON (RFC 8785): it holds invalid text, or a number that is not finite or too large."""

    code = "user.not_canonical"


def canonical(value: Any) -> bytes:
    return _encoded(_text(value, 0))


def from_base64(text: str) -> bytes:
    """Decode base64, and raise ValueError unless it is canonical, so that a signature has only one valid encoding."""
    data = base64.b64decode(text, validate=True)
    if base64.b64encode(data).decode() != text:
        raise ValueError("the base64 text has unused bits that are not zero")
    return data


def number(value: float) -> str:
    """Format a double as ECMAScript's Number::toString does (ECMA-262 section 6.1.6.1.20)."""
    if not math.isfinite(value):
        raise NotCanonical(f"{value} is not a JSON number", hint="write null or a string")
    return rfc8785.dumps(value).decode()


def _large(value: int) -> str:
    """Format a large integer. Raise `NotCanonical` if converting it to a double and printing that would change its digits."""
    spelt = number(float(value)) if abs(value) < 10**21 else ""
    if spelt != str(value):
        raise NotCanonical(f"a double cannot hold the integer {value}", hint="write it as a string")
    return spelt


def _text(value: Any, depth: int) -> str:
    if isinstance(value, str):
        return encode_basestring(value)
    if value is None:
        return "null"
    if value is True or value is False:
        return "true" if value else "false"
    if isinstance(value, int):
        if -INTEGER_MAX <= value <= INTEGER_MAX:
            return str(int(value))
        return _large(value)
    if isinstance(value, float):
        return number(value)
    if depth >= DEPTH_MAX:
        raise NotCanonical(f"the value is nested too deeply: the limit is {DEPTH_MAX} levels")
    if isinstance(value, Mapping):
        return _object(value, depth + 1)
    if isinstance(value, list | tuple):
        return f"[{','.join([_text(item, depth + 1) for item in value])}]"
    raise NotCanonical(f"{type(value).__name__} is not a JSON type")


def _object(value: Mapping[Any, Any], depth: int) -> str:
    try:
        # Sorting by code point equals sorting by UTF-16, except that characters above U+FFFF must come before U+E000 to U+FFFF.
        names = sorted(value) if all(map(str.isascii, value)) else sorted(value, key=_utf16)
    except TypeError:
        raise NotCanonical("the name of an object's member is not a string") from None
    return f"{{{','.join([f'{encode_basestring(name)}:{_text(value[name], depth)}' for name in names])}}}"


def _utf16(name: str) -> bytes:
    return name.encode("utf-16-be", "surrogatepass")


def _encoded(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise NotCanonical("the text contains half a surrogate pair") from None


def make_canonical(value: Any, depth: int = 0) -> Any:
    """Return a copy of `value` that can be written as canonical JSON. Unsupported parts, such as NaN, become strings."""
    if isinstance(value, bool) or value is None:
        return value
    if isinstance(value, str):
        return value.encode("utf-8", "replace").decode()
    if isinstance(value, int):
        if -INTEGER_MAX <= value <= INTEGER_MAX:
            return value
        return str(value) if abs(value) < 10**DIGITS_MAX else f"{hex(value)[:DIGITS_MAX]}…"
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if depth >= DEPTH_MAX // 2:
        return "(deeper than a record may be)"
    if isinstance(value, Mapping):
        return {
            str(make_canonical(str(name))): make_canonical(item, depth + 1) for name, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [make_canonical(item, depth + 1) for item in value]
    return f"({type(value).__name__})"
