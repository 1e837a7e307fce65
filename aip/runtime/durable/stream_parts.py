"""Gathers the parts of a stream for its record."""

from __future__ import annotations

import msgspec

from ..transcripts.transcript import TooManySteps

_encode = msgspec.msgpack.Encoder().encode
decode_parts = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Parts:
    """Collects the parts of a stream, and merges a model's text deltas into one."""

    def __init__(self, is_model: bool, size_bytes_max: int) -> None:
        self._is_model, self._size_bytes_max = is_model, size_bytes_max
        self._parts: list[msgspec.Raw] = []
        self._deltas: list[str] = []
        self._size_bytes = 0

    def add(self, part: bytes) -> bool:
        """Store a part, and return whether it is a model's final answer."""
        self._size_bytes += len(part)
        if self._size_bytes > self._size_bytes_max:
            raise TooManySteps(f"a stream of more than {self._size_bytes_max} bytes cannot be recorded")
        if self._is_model:
            value = msgspec.msgpack.decode(part)
            if isinstance(value, dict) and value.keys() == {"delta"}:
                self._deltas.append(value["delta"])
                return False
        self._parts.append(msgspec.Raw(part))
        return self._is_model

    def encoded(self) -> bytes:
        return _encode([{"delta": "".join(self._deltas)}, *self._parts] if self._deltas else self._parts)
