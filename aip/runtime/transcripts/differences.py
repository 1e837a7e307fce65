"""Finds the places at which a value that was read back differs from the value that was written. No I/O.

States and messages are plain data, which pydantic validates again. That can change a value without an error:

    written                                         read back
    Account(number="1") in Card | Account           Card(number="1")
    Gift(sku="a", to="bob") in list[Item]           Item(sku="a")
    Price(cents=1200), whose validator adds tax     Price(cents=1440)
    09:00 in Europe/Zurich, in a state              08:00 in UTC

The comparison is stricter than `==`, since it also compares types, time zones and the digits of decimals.
"""

from __future__ import annotations

import dataclasses
import typing
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from types import UnionType
from typing import Any, NamedTuple

from typing_extensions import is_typeddict

from . import record_fit

Path = tuple[str | int, ...]

_SCALARS = frozenset({type(None), bool, int, str, bytes})
_NUMBERS = (float, Decimal)


class Difference(NamedTuple):
    path: Path  # The keys of `parts_of` that lead to the place.
    owners: tuple[Any, ...]  # The written objects and containers to which these keys belong.
    written: Any
    read: Any

    @property
    def is_other_class(self) -> bool:
        """Whether a model or dataclass has come back as another one."""
        kinds = {type(self.written), type(self.read)}
        return len(kinds) == 2 and all(map(has_fields, kinds))

    @property
    def place(self) -> str:
        """Name the field, without positions and keys, which may be many and may name people."""
        names = [
            str(key) for owner, key in zip(self.owners, self.path, strict=True) if has_fields(type(owner))
        ]
        return ".".join([type(self.owners[0] if self.owners else self.written).__name__, *names])

    @property
    def change(self) -> str:
        """Describe the difference without the values, which may be secret."""
        written, read = type(self.written).__name__, type(self.read).__name__
        return "as another value" if written == read else f"as {read} instead of {written}"


@record_fit.cached_for_class
def has_fields(kind: type) -> bool:
    """Return whether a class is a pydantic model or a dataclass."""
    return hasattr(kind, "model_construct") or dataclasses.is_dataclass(kind)


@record_fit.cached_for_class
def adapter_of(kind: type) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


def parts_of(value: Any) -> dict[Any, Any] | None:
    """Return the fields of an object by name, or the items of a sequence or dict; None for any other value.

    An item's key is its position, unless it has a text as its key in a dict.
    """
    read = _reader_of(type(value))
    return read(value) if read else None


@record_fit.cached_for_class
def _reader_of(kind: type) -> Callable[[Any], dict[Any, Any]] | None:
    if issubclass(kind, dict):
        return lambda value: {
            key if type(key) is str else at: item for at, (key, item) in enumerate(value.items())
        }
    if issubclass(kind, list | tuple | deque):
        return lambda value: dict(enumerate(value))
    if not has_fields(kind):
        return None
    names = record_fit.fields_of(kind).keys()
    if not hasattr(kind, "model_construct"):
        return lambda value: {name: getattr(value, name) for name in names if hasattr(value, name)}

    def of_model(value: Any) -> dict[Any, Any]:
        fields, extra, private = vars(value), value.__pydantic_extra__, value.__pydantic_private__
        if fields.keys() == names and not (extra or private):
            return dict(fields)
        # `fields` may also hold the values of cached properties.
        return (
            dict(extra or ()) | {name: fields[name] for name in names if name in fields} | dict(private or ())
        )

    return of_model


def objects_in(value: Any) -> list[Any]:
    """Return the models and dataclasses in a value, at any depth."""
    objects, waiting = {}, [value]
    while waiting:
        if id(value := waiting.pop()) not in objects:
            objects[id(value)] = value
            waiting += [part for part in (parts_of(value) or {}).values() if _reader_of(type(part))]
    return [found for found in objects.values() if has_fields(type(found))]


def is_same(written: Any, read: Any) -> bool:
    return next(differences(written, read), None) is None


def differences(
    written: Any, read: Any, path: Path = (), owners: tuple[Any, ...] = ()
) -> Iterator[Difference]:
    """Yield the innermost places at which the values differ. A container with other keys is one such place."""
    if type(written) is not type(read):
        yield Difference(path, owners, written, read)
    elif (parts := parts_of(written)) is None:
        if not _is_same_leaf(written, read):
            yield Difference(path, owners, written, read)
    elif parts.keys() != (others := parts_of(read) or {}).keys() or not _is_same_frame(written, read):
        yield Difference(path, owners, written, read)
    elif id(written) not in map(id, owners):  # An object may refer to its parent.
        for key, part in parts.items():
            other, kind = others[key], type(part)
            # Most parts are equal leaves, for which a further generator would double the cost.
            if kind is type(other) and (
                part == other if kind in _SCALARS else not _reader_of(kind) and _is_same_leaf(part, other)
            ):
                continue
            yield from differences(part, other, (*path, key), (*owners, written))


def _is_same_frame(written: Any, read: Any) -> bool:
    if isinstance(written, dict):
        return is_same(list(written), list(read))
    return not isinstance(written, deque) or written.maxlen == read.maxlen


def _is_same_leaf(written: Any, read: Any) -> bool:
    if isinstance(written, _NUMBERS):
        return repr(written) == repr(read)
    if isinstance(written, datetime | time):
        return _clock(written) == _clock(read)
    if isinstance(written, set | frozenset):
        items = {item: item for item in read}
        return written == read and all(is_same(item, items[item]) for item in written)
    kind: Any = type(written)
    if kind.__eq__ is object.__eq__ and not isinstance(written, Enum):
        return True  # Objects of a class without `__eq__`, such as locks, cannot be compared.
    try:
        return bool(written == read)
    except ValueError:  # An array has no truth value.
        return False


def _clock(value: datetime | time) -> tuple[Any, ...]:
    return value.isoformat(), value.fold, getattr(value.tzinfo, "key", None)


def declared_classes(annotation: Any) -> dict[type, list[type]]:
    """Return the classes that a type declares at any depth, with the subclasses of its models and dataclasses.

    Each class maps to the other classes that a value in its place may have: its subclasses, and the members of its unions.
    """
    classes: dict[type, list[type]] = {}
    waiting, seen = [annotation], {}
    while waiting:
        if id(annotation := waiting.pop()) in seen:
            continue
        seen[id(annotation)] = annotation
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        waiting += arguments
        if origin in (typing.Union, UnionType):
            members = [kind for kind in arguments if isinstance(kind, type) and has_fields(kind)]
            for kind in members:
                classes.setdefault(kind, []).extend(other for other in members if other is not kind)
        elif type(annotation).__name__ == "TypeAliasType":
            waiting.append(annotation.__value__)
        elif is_typeddict(annotation):
            waiting += annotation.__annotations__.values()
        elif isinstance(kind := origin or annotation, type):
            others = classes.setdefault(kind, [])
            if has_fields(kind) and kind.__module__ != "pydantic.main":
                others += (subclasses := _subclasses(kind))
                waiting += [*subclasses, *(field.annotation for field in record_fit.fields_of(kind).values())]
    return classes


def _subclasses(kind: type) -> list[type]:
    direct: list[type] = type.__subclasses__(kind)
    return [found for subclass in direct for found in (subclass, *_subclasses(subclass))]
