"""Preserves integers that pass through protobuf, whose `Struct` has only doubles. Does no I/O.

The SDK keeps data and metadata in a `Struct`: 1042 comes out as 1042.0, and a 19-digit id loses precision. The JSON that A2A
sends has neither problem. So integers are restored whenever a value is converted from protobuf, for an agent or for sending:

    size            treatment
    below 2**53     any double without a fraction becomes an integer. That includes 2.0, since SDKs write 2 and 2.0 alike
    up to 64 bits   the integer passes through protobuf as the object `{TAG: "DIGITS"}`
    larger          the number stays a double, since AIP's messages cannot carry such an integer
"""

from __future__ import annotations

import json
import re
from typing import Any

import msgspec

TAG = "aip.integer"
EXACT_BELOW = 2**53
INTEGERS = range(-(2**63), 2**64)  # The range of integers that MessagePack supports.
FREE_FORM = ("data", "metadata")  # The members of A2A's objects that are a `Struct`.
_DIGITS = re.compile(r"-?[0-9]{16,20}")
_LONG = re.compile(rb"[:,\[\s]-?[0-9]{16}")
_TO_RESTORE = re.compile(rb"\.0[,}\]]|" + re.escape(TAG.encode()))


def protected(value: Any, *, is_free_form: bool = True) -> Any:
    """Replace each integer that a double would round with the object `{TAG: "DIGITS"}`.

    Pass `is_free_form=False` if `value` is an A2A protocol object. Then only integers inside its `data` and `metadata` members
    are replaced.
    """
    if isinstance(value, dict):
        return {
            name: protected(item, is_free_form=is_free_form or name in FREE_FORM)
            for name, item in value.items()
        }
    if isinstance(value, list):
        return [protected(item, is_free_form=is_free_form) for item in value]
    if is_free_form and type(value) is int and _needs_tag(value):
        return {TAG: str(value)}
    return value


def restored(value: Any) -> Any:
    """Convert tags and whole doubles in JSON from protobuf back to integers."""
    if isinstance(value, dict):
        digits = value.get(TAG) if len(value) == 1 else None
        if isinstance(digits, str) and _DIGITS.fullmatch(digits) and _needs_tag(int(digits)):
            return int(digits)
        return {name: restored(item) for name, item in value.items()}
    if isinstance(value, list):
        return [restored(item) for item in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < EXACT_BELOW:
        return int(value)
    return value


def _needs_tag(number: int) -> bool:
    return abs(number) >= EXACT_BELOW and number in INTEGERS


def protected_body(body: bytes) -> bytes:
    """Tag the large integers in a request body before the SDK reads it. Invalid JSON is left for the SDK to refuse."""
    if not _LONG.search(body):
        return body
    try:
        return json.dumps(protected(json.loads(body), is_free_form=False)).encode()
    except ValueError, RecursionError:
        return body


def restored_body(body: bytes) -> bytes:
    """Return an outgoing JSON body with the numbers that protobuf stored as doubles or tags converted back to integers."""
    if not _TO_RESTORE.search(body):
        return body
    try:
        return msgspec.json.encode(restored(msgspec.json.decode(body)))
    except msgspec.DecodeError:  # The body may echo a request id with a lone surrogate.
        return body
