"""The result of an agent's own effect, as its record keeps it."""

from __future__ import annotations

from typing import Any

from ..settings import Limits
from . import codec


def encode_result(result: Any, limits: Limits) -> bytes:
    return codec.encode(result, limits)


def decode_result(data: bytes | None) -> Any:
    """Also reads a result that a person has given, which is plain MessagePack."""
    return codec.decode(data or b"\xc0")
