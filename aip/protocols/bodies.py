"""Reads request bodies, so that refusing one costs little. Every route and protocol of the gateway uses these steps.

step                   it bounds                                       because
`check_json`,          the values in a body, before it is parsed       an empty object has 3 bytes in JSON, 1 in MessagePack,
`ValueCount`                                                           and 72 in memory, or 700 as a pydantic model
`check_envelope`       the values that a protocol's SDK validates      an SDK reports every fault
`body_of`              the faults that AIP's own validation finds      `aip.base.formats.validation` says why
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from pydantic import BaseModel
from pydantic_core import from_json

from ..base.formats.validation import validated
from ..errors import InvalidPayload, UsageError
from ..runtime.marks import SIGN

VALUES_MAX = 1_000_000
CONTAINERS_MAX = 100_000  # The lists and objects among those values.
ENVELOPE_VALUES_MAX = 2_000
TOO_MANY_HINT = "send the data in several requests, or as a text or a file"

_PIECE_BYTES = 2**16
_OTHERS = bytes(set(range(256)) - set(b'[]{},"'))
# The bytes that follow the first byte of a MessagePack value, unless they are a length and the data of that length.
_FIXED_BYTES = {0xCA: 4, 0xCB: 8, 0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4}
_FIXED_BYTES |= {0xCC + n: 1 << n % 4 for n in range(8)} | {0xA0 + n: n for n in range(32)}
_FIXED_BYTES |= {0xD4 + n: 1 + (1 << n) for n in range(5)}
_LENGTH_BYTES = {first + n: 1 << n for first in (0xC4, 0xC7, 0xD9) for n in range(3)}
_CONTAINERS = frozenset((*range(0x80, 0xA0), *range(0xDC, 0xE0)))
_EXTENSIONS = frozenset((*range(0xC7, 0xCA), *range(0xD4, 0xD9)))


class NotJson(UsageError):
    """The request body is not valid JSON."""


def structure_of(data: bytes) -> bytes:
    """Return the brackets and commas of JSON that are outside its strings. The text is not parsed, and may be invalid."""
    # Two adjacent quotation marks do not change what is inside a string.
    signs = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _OTHERS).replace(b'""', b"")
    outside, quotes = bytearray(), 0
    for start in range(0, len(signs), _PIECE_BYTES):
        parts = signs[start : start + _PIECE_BYTES].split(b'"')
        outside += b"".join(parts[quotes % 2 :: 2])
        quotes += len(parts) - 1
        if len(outside) > VALUES_MAX + 2 * CONTAINERS_MAX:
            raise _too_many()
    return bytes(outside)


def check_json(data: bytes) -> None:
    """Raise `UsageError` if JSON has too many values."""

    def has_too_many(text: bytes) -> bool:
        return text.count(b",") >= VALUES_MAX or text.count(b"[") + text.count(b"{") > CONTAINERS_MAX

    if has_too_many(data) and has_too_many(structure_of(data)):
        raise _too_many()


class ValueCount:
    """Counts the values in the MessagePack of one request. A key of a map counts as a value."""

    def __init__(self) -> None:
        self.values = self.containers = 0

    def add(self, data: bytes) -> bytes:
        """Return `data`, which may be invalid. Raises `UsageError` once the request has too many values."""
        at, values, containers = 0, self.values, self.containers
        while at < len(data) and values <= VALUES_MAX and containers <= CONTAINERS_MAX:
            first, values = data[at], values + 1
            containers += first in _CONTAINERS
            start = at + 1 + _LENGTH_BYTES.get(first, 0)
            if first in _EXTENSIONS and data.startswith(SIGN, start + 1):
                at = start + 1 + len(SIGN)  # A mark holds further values.
            elif first in _LENGTH_BYTES:
                at = start + int.from_bytes(data[at + 1 : start]) + (first in _EXTENSIONS)
            else:
                at = start + _FIXED_BYTES.get(first, 0)
        self.values, self.containers = values, containers
        if values > VALUES_MAX or containers > CONTAINERS_MAX:
            raise _too_many()
        return data


def _too_many() -> UsageError:
    return UsageError(
        f"the body has too many values: the limit is {VALUES_MAX}, of which {CONTAINERS_MAX} may be lists and objects",
        hint=TOO_MANY_HINT,
    )


def check_envelope(data: bytes, free_form: Collection[str], values_max: int = ENVELOPE_VALUES_MAX) -> None:
    """Raise `UsageError` if JSON has too many values outside the members named `free_form`, which the SDK does not validate."""
    if sum(map(data.count, b",[{")) < values_max:
        return
    values = [json_of(data)]
    for value in values:
        if isinstance(value, dict):
            value = [None if name in free_form else item for name, item in value.items()]
        if isinstance(value, list):
            values += value
        if len(values) > values_max:
            outside = f" outside `{'` and `'.join(free_form)}`" if free_form else ""
            raise UsageError(
                f"the body has too many values{outside}: the limit is {values_max}",
                hint=TOO_MANY_HINT,
            )


def json_of(data: bytes) -> Any:
    """Parse a body that has passed `check_json`. Raises `NotJson`."""
    try:
        return from_json(data)
    except ValueError as error:
        raise NotJson(f"the body is not JSON: {error}") from None


def body_of[M: BaseModel](kind: type[M], value: Any, hint: str) -> M:
    """Validate a parsed body. Raises `UsageError`, whose detail `param` is the first wrong field."""
    try:
        body: M = validated(kind, value, "invalid request")
    except InvalidPayload as error:
        if "problems" not in error.details:  # A validator of the body has raised it.
            raise
        raise UsageError(error.message, hint=hint, param=error.details["problems"][0]["where"]) from None
    return body
