"""Whole numbers on their way through protobuf, whose `Struct` has only doubles. Pure.

The SDK keeps data and metadata in a `Struct`: 1042 comes out as 1042.0, and an id of 19 digits with other digits. JSON, which
both bindings send, has neither fault. So numbers are restored wherever a value leaves protobuf, for an agent or for the wire:

    below 2**53       a double without a fraction is an integer. 2.0 becomes 2 as well: SDKs write both alike
    up to 64 bits     inside protobuf the integer is `{TAG: "its digits"}`
    larger ones       stay doubles: AIP's messages cannot carry them as integers
"""

from __future__ import annotations

import json
import re
from typing import Any

import msgspec

TAG = "aip.integer"
EXACT_BELOW = 2**53
INTEGERS = range(-(2**63), 2**64)  # Those of MessagePack.
FREE_FORM = ("data", "metadata")  # The members of A2A's objects that are a `Struct`.
_DIGITS = re.compile(r"-?[0-9]{16,20}")
_LONG = re.compile(rb"[:,\[\s]-?[0-9]{16}")
_TO_RESTORE = re.compile(rb"\.0[,}\]]|" + re.escape(TAG.encode()))


def protected(value: Any, *, is_free_form: bool = True) -> Any:
    """Plain JSON with tags for the integers that a double would change. In an object of A2A only `FREE_FORM` members get them."""
    if isinstance(value, dict):
        return {
            name: protected(one, is_free_form=is_free_form or name in FREE_FORM)
            for name, one in value.items()
        }
    if isinstance(value, list):
        return [protected(one, is_free_form=is_free_form) for one in value]
    if is_free_form and type(value) is int and _needs_tag(value):
        return {TAG: str(value)}
    return value


def restored(value: Any) -> Any:
    """Plain JSON that protobuf wrote, with its whole numbers as integers."""
    if isinstance(value, dict):
        digits = value.get(TAG) if len(value) == 1 else None
        if isinstance(digits, str) and _DIGITS.fullmatch(digits) and _needs_tag(int(digits)):
            return int(digits)
        return {name: restored(one) for name, one in value.items()}
    if isinstance(value, list):
        return [restored(one) for one in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < EXACT_BELOW:
        return int(value)
    return value


def _needs_tag(number: int) -> bool:
    return abs(number) >= EXACT_BELOW and number in INTEGERS


def protected_body(body: bytes) -> bytes:
    """A request before the SDK reads it. One that is no JSON stays as it is, for the SDK to refuse."""
    if not _LONG.search(body):
        return body
    try:
        return json.dumps(protected(json.loads(body), is_free_form=False)).encode()
    except (ValueError, RecursionError):
        return body


def restored_body(body: bytes) -> bytes:
    """JSON that the SDK wrote, before it is sent."""
    if not _TO_RESTORE.search(body):
        return body
    try:
        return msgspec.json.encode(restored(msgspec.json.decode(body)))
    except msgspec.DecodeError:  # A client's id may have half of a surrogate pair, which msgspec refuses.
        return body
