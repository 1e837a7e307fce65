"""Reads the entries with which earlier releases have begun each attempt in a transcript."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from .versions import API_VERSION, FORMER

# From this level on, an attempt has recorded the steps of frameworks and the calls of guarded methods.
COMPLETE = 4


def is_former_attempt(data: bytes) -> bool:
    # The first byte has the length of the array, and the next two its tag.
    return data[1:3] in (b"\xa1a", b"\xa1A")


def upgraded_attempt(data: bytes) -> bytes:
    """Return the entry with today's tag, and without the version and the flags that followed its fields."""
    return msgspec.msgpack.encode(["B", *msgspec.msgpack.decode(data, type=list[Any])[1:7]])


class Origin(NamedTuple):
    """The rules under which a piece of work has begun, and how much its release has recorded."""

    version: str = API_VERSION
    level: int = COMPLETE
    has_older_requests: bool = False  # Its release may have worded requests to models otherwise.


def origin_of(first: bytes) -> Origin:
    if not is_former_attempt(first):
        return Origin()
    tag, *fields = msgspec.msgpack.decode(first, type=list[Any])
    if tag == "A":
        return Origin(fields[7], fields[6])
    # The oldest form ends with a flag for each level, and one for `aip/v2` among them.
    return Origin(FORMER[True in fields[10:11]], (fields[6:10] + fields[11:12]).count(True), True)
