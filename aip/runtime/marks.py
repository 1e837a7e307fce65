"""Marks the values whose plain data would lose something that their receiver needs (semantics D6). No I/O.

    value                              plain data       what the mark adds
    a datetime with a time zone        the instant      the offset and the zone's name
    a model with unset fields          all its fields   the names of the unset ones
    a Decimal, UUID, date or time      text             its type, for a parameter that takes other types too
    a member of an application's enum  its value        the name of its class, for the same reason

A mark is a MessagePack extension in the value's place. It never changes what rules and approvers judge: the fields, the instant
and the text. Everybody reads a time in its zone. The other marks are read only on the way to a declared type, as `Fields`,
`Text` and `Number`. These classes pass through code that forwards values, and `unmarked` removes them before they reach an
application.

Ids and digests of arguments leave the marks out, and so do not tell `Patch(a=1)` from `Patch(a=1, b=None)`. A record that
answers repeats keeps a `summary` of the marks too.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
from msgspec.msgpack import Ext

CLASSES_MAX = 4_096  # The maximum number of classes whose fields are cached.
CODE = 1
SIGN = b"\xc1aip"  # Each mark begins with these bytes, so a payload without them has no marks.
MEMBER, UNSET, ZONED = "member", "unset", "zoned"
UNMARKED = "aip.unmarked"  # The label of work whose message was stored without its marks.
# A full time with its offset, as Python and JSON write it.
TIME = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?P<seconds>(?::\d\d(?:\.\d+)?)?)(?P<offset>Z|[+-]\d\d:?\d\d)", re.ASCII
)
SCALARS = frozenset({type(None), bool, int, float, str, bytes})
# During a test, freezegun replaces `date` and `datetime` in every module by its subclasses. So these types are told by name.
_TEXT_TYPES: dict[str, type[Any]] = {
    real.__name__: real
    for kind in (Decimal, UUID, date, datetime, time, timedelta)
    for real in kind.__mro__[:-1]
    if real.__module__ in ("decimal", "uuid", "datetime")
}
_TEXT_NAMES = {kind: name for name, kind in _TEXT_TYPES.items()}


class Fields(dict[Any, Any]):
    """The fields of a model, some of which were never set."""

    __slots__ = ("unset",)
    unset: list[Any]


class Text(str):
    """The text form of a value of another type."""

    __slots__ = ("original",)
    original: Any


class Number(int):
    """The value of an enum's member."""

    original: Any


class Member(NamedTuple):
    """Stands for an enum's member as an `original`, since only a receiver that declares the class can find it."""

    kind: str
    value: str | int


class Mark:
    """A mark that the encoder has yet to write. Unlike an extension, it can be the key of a map."""

    __slots__ = ("parts",)

    def __init__(self, *parts: Any) -> None:
        self.parts = parts


_LEFT_ALONE = (Mark, bytes, bytearray, memoryview, *_TEXT_NAMES)
_ENCODED_ALIKE = (Enum, UUID, Ext, msgspec.Raw, bytearray, memoryview)
_SEQUENCES = (list, tuple, set, frozenset)


def marked(value: Any, plain: Callable[[Any], Any]) -> Any:
    """Return a copy of `value` with marks. `plain` converts the types that MessagePack lacks, as for the encoder."""
    kind = type(value)
    if kind in SCALARS:
        return value
    if isinstance(value, dict):
        fields = {
            key if type(key) is str else _marked_key(key): part
            if type(part) in SCALARS
            else marked(part, plain)
            for key, part in value.items()
        }
        if not SCALARS.issuperset(map(type, value)):
            _check_keys(value, plain)
        return Mark(UNSET, fields, value.unset) if type(value) is Fields else fields
    if name := _TEXT_NAMES.get(kind):
        if name not in ("datetime", "time"):
            return Mark(name, value, "", 0)
        is_instant = name == "datetime" and value.utcoffset() is not None
        return _marked_key(value) if is_instant else Mark(name, value, _zone_name(value), value.fold)
    if kind is Member:
        return Mark(MEMBER, *value)
    if isinstance(value, Enum) and type(value.value) in (str, int) and not kind.__module__.startswith("aip."):
        return Mark(MEMBER, kind.__name__, value.value)
    if isinstance(value, _SEQUENCES):
        return [part if type(part) in SCALARS else marked(part, plain) for part in value]
    if not hasattr(kind, "__pydantic_fields_set__"):
        if kind in (Text, Number):
            return marked(value.original, plain)
        if kind is Mark:  # This stands for a value that `to_builtins` has left alone.
            return marked(value.parts[0], plain)
        if is_dataclass(kind) or isinstance(value, msgspec.Struct) or hasattr(kind, "__attrs_attrs__"):
            return marked(msgspec.to_builtins(value, builtin_types=_LEFT_ALONE, enc_hook=Mark), plain)
        if isinstance(value, _ENCODED_ALIKE):
            return value
    return marked(noting_unset(plain(value), value), plain)


def _check_keys(fields: dict[Any, Any], plain: Callable[[Any], Any]) -> None:
    if len({msgspec.msgpack.encode(key, enc_hook=plain) for key in fields}) < len(fields):
        raise ValueError("two keys of a map have the same plain form")


def _marked_key(key: Any) -> Any:
    if (
        _TEXT_NAMES.get(type(key)) == "datetime"
        and key.utcoffset() is not None
        and (key.utcoffset() or _zone_name(key))
    ):
        return Mark(ZONED, key.isoformat(), _zone_name(key), key.fold)
    return key


def _zone_name(value: Any) -> str:
    zone = getattr(value, "tzinfo", None)
    return getattr(zone, "key", None) or getattr(zone, "zone", None) or ""  # pytz calls it `zone`.


def noting_unset(dumped: Any, value: Any) -> Any:
    """Return the dump of `value`, with `Fields` in the place of each model that has unset fields."""
    if type(dumped) in _TEXT_NAMES:
        return dumped
    kind: Any = type(value)
    names, is_root = _field_names(kind)
    if is_root:
        return noting_unset(dumped, value.root)
    if type(dumped) is dict and names:
        fields = {
            key: part
            if type(part) in SCALARS
            else noting_unset(part, getattr(value, names.get(key, str(key)), None))
            for key, part in dumped.items()
        }
        given = getattr(value, "__pydantic_fields_set__", names)
        return with_unset(fields, [key for key in dumped if key in names and names[key] not in given])
    if type(dumped) is dict and isinstance(value, dict) and dumped.keys() == value.keys():
        return {key: noting_unset(part, value[key]) for key, part in dumped.items()}
    if isinstance(dumped, list | tuple | deque) and isinstance(value, Sequence) and len(dumped) == len(value):
        return list(map(noting_unset, dumped, value, strict=True))
    return dumped


@functools.lru_cache(CLASSES_MAX)
def _field_names(kind: type) -> tuple[dict[Any, str], bool]:
    """Return the names of a model's or dataclass's fields by the keys of its dump, and whether it is a root model."""
    declared = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", {})
    aliases = {getattr(field, "serialization_alias", None) or name: name for name, field in declared.items()}
    return aliases | {name: name for name in declared}, getattr(kind, "__pydantic_root_model__", False)


def with_unset(fields: dict[Any, Any], unset: list[Any]) -> dict[Any, Any]:
    if not unset:
        return fields
    partly_set = Fields(fields)
    partly_set.unset = unset
    return partly_set


def read(parts: Any, is_exact: bool) -> Any:
    """Return the value that a mark's parts stand for. Raises `ValueError` if they are no mark."""
    match parts:
        case ["unset", dict(fields), list(unset)] if all(type(name) is str for name in unset):
            return with_unset(fields, unset) if is_exact else fields
        case ["member", str(kind), str(value) | int(value)]:
            member = Text(value) if isinstance(value, str) else Number(value)
            member.original = Member(kind, value)
            return member if is_exact else value
        case ["zoned", str(text), str(zone), 0 | 1 as fold]:
            return _in_zone(_TEXT_TYPES["datetime"].fromisoformat(text), zone, fold)
        case [str(name), str(text), str(zone), 0 | 1 as fold] if name in _TEXT_TYPES:
            if not is_exact:
                return text
            exact, original = Text(text), msgspec.convert(text, _TEXT_TYPES[name])
            exact.original = (
                _in_zone(original, zone, fold) if isinstance(original, datetime | time) else original
            )
            return exact
    raise ValueError("a value has an unknown mark")


def _in_zone(value: Any, name: str, fold: int) -> Any:
    """Put a time into the named zone. If this machine lacks the zone or has other rules for it, the time keeps its offset."""
    from zoneinfo import ZoneInfo  # Imported here, since short commands read no times.

    value = value.replace(fold=fold)
    with suppress(KeyError, OSError, ValueError):
        if name and (zoned := value.replace(tzinfo=ZoneInfo(name))).utcoffset() == value.utcoffset():
            return zoned
    return value


Summary = tuple[bytes, ...]  # It is empty if the marks are not known.


def summary(value: Any, of: bytes = b"", without: Collection[str] = ()) -> Summary:
    """Return digests of the set fields and the offsets in a value, and of the names of its zones if it has any.

    Summaries are compared only if they are `of` the same thing. `without` has the dotted paths of fields that do not count.
    """
    facts: tuple[list[str], list[str]] = [], []
    for path, fact, zone in _facts(value, ""):
        if path[1:] not in without:
            facts[0].append(f"{path} {fact}")
            facts[1].extend([f"{path} {zone}"] if zone else ())
    offsets, zones = (
        hashlib.sha256(ascii(sorted(lines)).encode()).digest()[:8] if lines else b"" for lines in facts
    )
    return (of, offsets, zones) if zones else (of, offsets)


def differ(first: Summary, second: Summary) -> bool:
    """Return whether two summaries show other marks. JSON has no names of zones, so these count only if both have them."""
    return first[:1] == second[:1] and any(left != right for left, right in zip(first, second, strict=False))


def _facts(value: Any, path: str) -> Iterator[tuple[str, object, str]]:
    """Yield the path of each set field of a model, and the path, offset and zone of each time."""
    kind: Any = type(value)
    if kind is str and (written := TIME.fullmatch(value)):
        yield path, written["offset"].replace(":", "").replace("Z", "+0000"), ""
    elif kind in SCALARS:
        return
    elif kind is Text:
        yield from _facts(value.original, path)
    elif isinstance(value, datetime | time):
        if value.tzinfo is not None:
            yield path, value.strftime("%z"), _zone_name(value)
    elif isinstance(value, (*_SEQUENCES, deque)):
        for place, item in enumerate(value):
            yield from _facts(item, path if isinstance(value, set | frozenset) else f"{path}.{place}")
    elif isinstance(value, dict):
        if isinstance(value, Fields):
            yield path, sorted(str(key) for key in value if key not in value.unset), ""
        for key, part in value.items():
            yield from _facts(part, f"{path}.{key}")
    elif hasattr(kind, "__pydantic_fields_set__"):
        for name in value.__pydantic_fields_set__:
            yield path, name, ""
            yield from _facts(getattr(value, name, None), f"{path}.{name}")
    else:
        for name in getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", ()):
            yield from _facts(getattr(value, name, None), f"{path}.{name}")


def unmarked(value: Any) -> Any:
    """Return plain data without `Fields`, `Text` and `Number`."""
    kind = type(value)
    if kind is dict or kind is Fields:
        return {key: part if type(part) in SCALARS else unmarked(part) for key, part in value.items()}
    if kind is list:
        return [part if type(part) in SCALARS else unmarked(part) for part in value]
    return str.__str__(value) if kind is Text else int(value) if kind is Number else value
