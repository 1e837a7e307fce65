"""Remembers the keys of events whose messages were deleted, so that a redelivery is still detected (semantics Q20).

An entry takes 36 bytes in a bucket's array instead of 200 in a dictionary, so a project can hold seven million.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping

from ..base.ids import key_of
from ..base.principals import TRIGGERS

_DIGEST_BYTES = 12
_ENTRY = struct.Struct(f"!{_DIGEST_BYTES}s20sI")  # The key's digest, the message id, and the expiry time.
_BUCKETS = 4_096
_SENDERS = tuple(f"client/{key_of(f'user:{kind}/')}" for kind in TRIGGERS)


def is_trigger(sender: str) -> bool:
    return sender.startswith(_SENDERS)


def _place(key: str) -> tuple[int, bytes]:
    digest = hashlib.sha256(key.encode()).digest()
    return int.from_bytes(digest[-2:]) % _BUCKETS, digest[:_DIGEST_BYTES]


class EventIds:
    def __init__(self, buckets: Mapping[int, bytes] = {}) -> None:
        self.buckets = {number: bytearray(entries) for number, entries in buckets.items()}
        self.size_bytes = sum(map(len, buckets.values()))

    def add(self, key: str, id: str, until: float) -> None:
        number, digest = _place(key)
        self.buckets.setdefault(number, bytearray()).extend(_ENTRY.pack(digest, id.encode(), int(until) + 1))
        self.size_bytes += _ENTRY.size

    def message(self, key: str) -> str:
        """Return the id of the event's latest message, or "" for an unknown event."""
        number, digest = _place(key)
        entries = self.buckets.get(number, b"")
        if (at := entries.rfind(digest)) < 0:
            return ""
        id: bytes = _ENTRY.unpack_from(entries, at)[1]
        return id.rstrip(b"\0").decode()

    def expire(self, now: float) -> None:
        """Remove expired entries. They are added roughly in expiry order, so only the start of each bucket is read."""
        for number, entries in list(self.buckets.items()):
            end = 0
            while end < len(entries) and _ENTRY.unpack_from(entries, end)[2] <= now:
                end += _ENTRY.size
            del entries[:end]
            self.size_bytes -= end
            if not entries:
                del self.buckets[number]
