"""Converts a tool's result for the calling model, before message encoding loses its types. Performs no I/O.

Message encoding converts times to UTC and skips pydantic's JSON serializers. A model gets pydantic's JSON instead, as it does
under pydantic-ai. Bytes and files are unchanged, since they later become images and links.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping, Set, ValuesView
from enum import Enum
from itertools import islice
from typing import Any

import msgspec
from pydantic import BaseModel, TypeAdapter
from pydantic_core import to_jsonable_python

from ..errors import InvalidPayload
from ..file import File
from ..redaction import redacted
from ..runtime import codec
from ..runtime.agent_error import sendable
from ..storage.settings import DEFAULT_LIMITS

ITEMS_MAX = 1_000_000  # The maximum number of items read from an iterator, which may be endless.
_BINARY = (bytes, bytearray, memoryview, File)
_ANY: TypeAdapter[Any] = TypeAdapter(Any)


def for_model(result: Any) -> Any:
    """Convert a tool's result to JSON values without secrets for a model, but keep bytes and files. Raises `InvalidPayload`."""
    try:
        return redacted(_converted(result))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidPayload(
            f"the result cannot be serialised: {error}",
            hint="return JSON-like values, bytes, dates, dataclasses or pydantic models",
        ) from None


def without_numpy(value: Any, levels: int = DEFAULT_LIMITS.payload_depth_max) -> Any:
    """Convert numpy values to Python values.

    Otherwise the return type check would read numpy integers as floats and round them.
    """
    kind = type(value)
    if levels and kind is dict:
        return {without_numpy(key, 0): without_numpy(item, levels - 1) for key, item in value.items()}
    if levels and kind in (list, tuple, set):
        return kind(without_numpy(item, levels - 1) for item in value)
    return codec.plain(value) if kind.__module__ == "numpy" and hasattr(value, "tolist") else value


def _converted(value: Any) -> Any:
    if value is None or type(value) in (float, bool) or isinstance(value, _BINARY):
        return value
    if type(value) is str:
        return sendable(value)
    if type(value) is int:
        # MessagePack integers have at most 64 bits.
        return value if -(2**63) <= value < 2**64 else str(value)
    if isinstance(value, Mapping):
        return {_key(key): _converted(item) for key, item in value.items()}
    if isinstance(value, list | tuple | Set | deque | ValuesView):
        return [_converted(item) for item in value]
    return _converted(_simpler(value))


def _simpler(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Iterator):
        if len(items := list(islice(value, ITEMS_MAX + 1))) > ITEMS_MAX:
            raise ValueError(f"an iterator has more than {ITEMS_MAX} items")
        return items
    if isinstance(value, BaseModel) and type(value).model_dump is not BaseModel.model_dump:
        return codec.plain(value)  # Use the overridden `model_dump`, which may hide fields on purpose.
    if hasattr(value, "__pydantic_serializer__"):
        fields = _ANY.dump_python(value, by_alias=True)
        if _has_binary(fields):
            return fields
        return _ANY.dump_python(value, mode="json", by_alias=True, fallback=_builtins)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, msgspec.Struct | str):
        return _builtins(value)
    return float(value) if isinstance(value, float) else to_jsonable_python(value, fallback=_builtins)


def _builtins(value: Any) -> Any:
    return msgspec.to_builtins(value, builtin_types=(bytes, bytearray, memoryview), enc_hook=codec.plain)


def _key(key: Any) -> Any:
    if type(key) in (str, int):
        return _converted(key)
    return next(iter(to_jsonable_python({key: None}, bytes_mode="base64", fallback=codec.plain)))


def _has_binary(value: Any) -> bool:
    if isinstance(value, dict | list | tuple | Set | deque):
        return any(map(_has_binary, value.values() if isinstance(value, dict) else value))
    return isinstance(value, _BINARY)
