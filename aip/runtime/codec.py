"""Encodes and decodes message payloads. The sender encodes a payload once, and only the receiver decodes it.

In transit a payload is bytes, which cells only forward, measure and hash. It can hold JSON values, bytes and dates. Dataclasses
and pydantic models become maps, URLs and IP addresses become text, and numpy values become numbers and lists. The format is
MessagePack, which is compact and typed, and cannot carry code.

    encode_exact    for a value on its way to an application: adds what plain data would lose (`marks.py`)
    decode_exact    for code that forwards such a value, or converts it to a declared type
    decode          for everybody else
    identity        for every id or digest of a payload: its bytes without marks
"""

from __future__ import annotations

import functools
import os
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from typing import Any

import msgspec

from ..errors import InvalidPayload
from ..storage.settings import DEFAULT_LIMITS, Limits
from . import marks
from .marks import SCALARS

# Modules whose types can be rebuilt from their string form: IP addresses and networks, and pydantic's URLs.
WRITTEN_AS_TEXT = frozenset({"ipaddress", "pydantic.networks", "pydantic_core._pydantic_core"})
NIL = b"\xc0"  # The encoded form of None.
FROZEN_DATES = "freezegun.api"
KEY_CHARS_MAX = 80  # An error message shows this much of a field's name.


def plain(value: Any) -> Any:
    """Convert a value whose type MessagePack does not support to a supported type. Raises `TypeError` if that is impossible."""
    if type(value) is marks.Mark:
        return msgspec.msgpack.Ext(marks.CODE, marks.SIGN + _encoder.encode(value.parts))
    dump = getattr(value, "model_dump", None)
    if dump is not None:
        return dump(mode="python")
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, deque):
        return list(value)
    if isinstance(value, str):  # A `str` subclass, such as the `text` of LangChain's messages.
        return str.__str__(value)
    kind = type(value)
    if kind is marks.Number:
        return int(value)
    if kind.__module__ == "numpy" and hasattr(value, "tolist"):
        return _of_numpy(value)
    if kind.__module__ in WRITTEN_AS_TEXT:
        return str(value)
    if kind.__module__ == FROZEN_DATES:
        return thawed(value)
    raise TypeError(f"{kind.__module__}.{kind.__qualname__}")


def thawed(value: Any) -> Any:
    """Convert a date or time of freezegun, whose classes replace Python's during a test, to Python's own class."""
    real = next(base for base in type(value).__mro__ if base.__module__ in ("datetime", "builtins"))
    return real(*value.__reduce_ex__(4)[1])


def _of_numpy(value: Any) -> Any:
    if value.dtype.kind in "mM":  # `tolist` would give nanoseconds as bare integers.
        return list(value) if value.ndim else str(value)
    if value.dtype.kind == "f" and value.dtype.itemsize != 8:
        # Going through text keeps a float32 of 0.1 from becoming 0.10000000149.
        value = value.astype(str).astype(float)
    return value.tolist()


def read_mark(code: int, data: memoryview, is_exact: bool = False) -> Any:
    """Decode a MessagePack extension. This is the `ext_hook` of each decoder that may meet a mark."""
    if code != marks.CODE or data[: len(marks.SIGN)] != marks.SIGN:
        return msgspec.msgpack.Ext(code, bytes(data))
    return marks.read((_exact_decoder if is_exact else _decoder).decode(data[len(marks.SIGN) :]), is_exact)


read_exact_mark = functools.partial(read_mark, is_exact=True)
_encoder = msgspec.msgpack.Encoder(enc_hook=plain)
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(ext_hook=read_mark)
_exact_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(ext_hook=read_exact_mark)


def encode_exact(value: Any, limits: Limits = DEFAULT_LIMITS) -> bytes:
    return encode(value, limits, True)


def decode_exact(data: bytes) -> Any:
    return decode(data, _exact_decoder)


def encode_record(value: Any) -> bytes:
    """Encode like `encode_exact`, but without its limits. This is for a record or response that has such values in it."""
    return _encoder.encode(marks.marked(value, plain) if has_objects(value) else value)


def identity(payload: bytes) -> bytes:
    """Return a payload without its marks. Stored ids and digests were made of these bytes, also by releases without marks."""
    return _encoder.encode(decode(payload)) if marks.SIGN in payload else payload


def unmarked(value: Any) -> Any:
    """Return what `decode` would have given in place of this result of `decode_exact`."""
    return marks.unmarked(value) if has_objects(value) else value


def encode(value: Any, limits: Limits = DEFAULT_LIMITS, is_exact: bool = False) -> bytes:
    """Encode `value`. Raises `InvalidPayload`, which names the type or the limit."""
    is_plain = not has_objects(value, limits.payload_depth_max - 1)
    if not (is_plain or _shallow(value, limits.payload_depth_max)):
        raise InvalidPayload(
            f"cannot be serialised: nested deeper than {limits.payload_depth_max} levels, or contains itself",
            hint="flatten the value, or send it as text",
        )
    try:
        data = _encoder.encode(marks.marked(value, plain) if is_exact and not is_plain else value)
    except TypeError as error:
        raise InvalidPayload(
            f"cannot be serialised: {error}{field_at_fault(value, _encoder.encode)}",
            hint=hint_for(
                str(error),
                "send JSON-like values, bytes, dates, dataclasses or pydantic models; put large objects into an artifact",
            ),
        ) from None
    except (OverflowError, ValueError, RecursionError) as error:
        raise InvalidPayload(
            f"cannot be serialised: {type(error).__name__}: {error}{field_at_fault(value, _encoder.encode)}"
        ) from None
    if len(data) > limits.payload_bytes_max:
        raise InvalidPayload(
            f"value of {len(data)} bytes exceeds the limit of {limits.payload_bytes_max}",
            hint="send a reference (a path, a key, an artifact) instead of the value",
        )
    return data


def field_at_fault(value: Any, write: Callable[[Any], Any]) -> str:
    """Return words for an error message that name the innermost field of `value` that `write` refuses, or ""."""
    path: list[str] = []
    while len(path) < DEFAULT_LIMITS.payload_depth_max:
        for key, part in _parts(value):
            try:
                write(part)
            except InvalidPayload, TypeError, OverflowError, ValueError, RecursionError:
                value = part
                path.append(ascii(key).strip("'")[:KEY_CHARS_MAX])
                break
        else:
            break
    return f", in the field `{'.'.join(path)}`" if path else ""


def _parts(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, list | tuple | set | frozenset | deque):
        return enumerate(value)
    kind = type(value)
    names: Any = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", ())
    return [(name, getattr(value, name, None)) for name in names]


def hint_for(type_name: str, otherwise: str) -> str:
    """Return the cure for a value of the type `type_name`, which cannot be written."""
    if type_name.startswith("pydantic.types.Secret"):
        return "a secret is not written to disk: pass its name instead, and read it where it is used"
    return otherwise


def has_objects(value: Any, levels: int = DEFAULT_LIMITS.payload_depth_max) -> bool:
    """Return whether a value has anything but JSON's types and bytes, or is nested more than `levels` deep."""
    kind = type(value)
    if kind is dict:
        for key in value:
            if type(key) not in SCALARS:
                return True
        value = value.values()
    elif kind is not list:
        return kind not in SCALARS
    for item in value:  # noqa: SIM110 - every call passes here, and `any` would triple the cost
        if type(item) not in SCALARS and (not levels or has_objects(item, levels - 1)):
            return True
    return False


async def all_parts(
    promised: Callable[[Any], Any], parts: AsyncGenerator[Any], limits: Limits = DEFAULT_LIMITS
) -> bytes:
    """Encode a stream's `parts` as one list, after passing each through the function `promised`.

    Raises `InvalidPayload` as soon as the parts exceed the payload size limit.
    """
    encoded, size_bytes = [], 0
    async with aclosing(parts):
        async for part in parts:
            encoded.append(msgspec.Raw(encode_exact(promised(part), limits)))
            size_bytes += len(encoded[-1])
            if size_bytes > limits.payload_bytes_max:
                raise InvalidPayload(
                    f"the parts of this stream exceed {limits.payload_bytes_max} bytes, the limit of one answer",
                    hint="stream the capability's parts, instead of requesting them all in one call",
                )
    return encode(encoded, limits)


def _shallow(value: Any, levels: int) -> bool:
    """Return whether lists and maps nest at most `levels` deep. The encoder's own limit differs between Python versions."""
    kind = type(value)
    if kind is dict:
        value = value.values()
    elif kind is not list and kind is not tuple:
        return True
    if not levels:
        return False
    for item in value:
        kind = type(item)
        if (kind is dict or kind is list or kind is tuple) and not _shallow(item, levels - 1):
            return False
    return True


def decode(data: bytes, decoder: msgspec.msgpack.Decoder[Any] = _decoder) -> Any:
    """Decode a value. Raises `InvalidPayload` if the bytes are not exactly one value."""
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, RecursionError, TypeError, ValueError) as error:
        raise InvalidPayload(f"not a payload in valid MessagePack: {error}") from None


def as_json(value: Any) -> Any:
    """Convert a value to plain JSON: keys and dates as text, bytes in base64, NaN as null. Raises `InvalidPayload`."""
    from pydantic_core import to_jsonable_python

    try:
        return to_jsonable_python(value, bytes_mode="base64", inf_nan_mode="null", fallback=_link)
    # Too deeply nested objects also raise `ValueError` here: `encode` checks the depth of only lists and maps.
    except ValueError as error:
        raise InvalidPayload(f"the value cannot be written as JSON: {error}") from None


def _link(value: Any) -> Any:
    """Return a file's link, which is the form that policy rules and approvers see."""
    if type(value).__module__ != "aip.file":
        raise ValueError(f"Unable to serialize unknown type: {type(value)}")
    return value.link
