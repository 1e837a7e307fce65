"""Compares, records and restores a framework's context object (`adapters/calls/declared_context.py`).

A call, such as a tool call, may change the context object. The call's record lists each changed *place*: a dict key, an
attribute, or a whole list or set. The record omits data that was there before the call (`given_data.py`).

Other code may hold a reference to an object in the context, such as a cart, and must see its changes. So if the call mutated an
object, a replay mutates that object too instead of replacing it. The record names the mutated objects, in the format that
`in_place` returns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any, NamedTuple

from ...errors import InvalidPayload
from .. import codec
from ..durable.arguments import is_of_turn
from ..durable.declarations import SERVICE, declared
from .given_data import is_same_tree
from .object_forms import attributes_of, form_of, is_plain, is_recordable, tree_of

FIELD_BYTES_MAX = 256 * 1024
DEPTH_MAX = 64
WHOLE = ""  # The field name used for a context without named fields, such as a list.
_COLLECTIONS = (list, set, deque, bytearray)

InPlace = list[Any] | None


class Picture(NamedTuple):
    """A snapshot of a value: the snapshots of its `parts` if it is a container, otherwise its `content`."""

    value: Any
    parts: dict[Any, Picture] | None = None
    content: Any = None


def is_constant(value: Any) -> bool:
    return form_of(type(value)) == "scalar" or is_of_turn(value)


def is_frozen(value: Any) -> bool:
    options = getattr(value, "__dataclass_params__", None)
    is_frozen_model = hasattr(value, "model_construct") and type(value).model_config.get("frozen")
    return isinstance(value, tuple) or bool(options and options.frozen) or bool(is_frozen_model)


def _has_attributes(value: Any) -> bool:
    is_class = isinstance(value, type)
    return not is_class and (
        is_dataclass(value) or hasattr(type(value), "model_construct") or is_plain(type(value))
    )


def parts_of(value: Any) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list | tuple | deque):
        return dict(zip(getattr(value, "_fields", range(len(value))), value, strict=False))
    return attributes_of(value) if _has_attributes(value) else None


def fields(context: Any) -> dict[Any, Any]:
    """Return the fields of a context object that are recorded, by name."""
    parts, services = (
        None if isinstance(context, _COLLECTIONS) else parts_of(context),
        declared(type(context), SERVICE),
    )
    candidates = {WHOLE: context} if parts is None else parts
    return {
        name: value for name, value in candidates.items() if name not in services and not is_of_turn(value)
    }


def shown(context: Any, name: Any) -> str:
    kind = type(context).__name__
    return f"the context {kind}" if name == WHOLE else f"the field {kind}.{str(name)[:80]}"


def pictures(context: Any) -> dict[Any, Picture]:
    return {name: picture(context, name, value) for name, value in fields(context).items()}


def picture(context: Any, name: Any, value: Any) -> Picture:
    """Take a snapshot of a field. Raises `InvalidPayload` if it cannot be recorded, stopping early if it is too large."""
    room = FIELD_BYTES_MAX

    def of(part: Any, depth: int) -> Picture:
        nonlocal room
        room -= 1 + (len(part) if isinstance(part, str | bytes | set | bytearray) else 1)
        if room < 0:
            raise InvalidPayload(_too_large())
        if form_of(type(part)) == "scalar":
            return Picture(part, content=part)
        if depth > DEPTH_MAX:
            raise InvalidPayload(f"contains itself, or is nested more than {DEPTH_MAX} deep")
        if declared(type(part), SERVICE):
            raise InvalidPayload(
                f"holds a {type(part).__name__}, which has `aip.Service` fields; only the context's own fields can be services"
            )
        if (parts := parts_of(part)) is None:
            return Picture(part, content=set(part) if isinstance(part, set) else tree_of([part]))
        room -= sum(len(key) for key in parts if isinstance(key, str))
        return Picture(part, {key: of(inner, depth + 1) for key, inner in parts.items()})

    try:
        return of(value, 0)
    except InvalidPayload as error:
        raise InvalidPayload(f"{shown(context, name)} {error.message}") from None


def recorded(context: Any, name: Any, value: Any) -> Any:
    """Encode `value`, the field `name` of `context`, with `tree_of` for recording. Raises `InvalidPayload`."""
    picture(context, name, value)
    try:
        codec.encode(tree := tree_of([value]))
    except InvalidPayload as error:
        raise InvalidPayload(f"{shown(context, name)} {error.message}") from None
    return tree


def _too_large() -> str:
    return f"has more than {FIELD_BYTES_MAX // 1024} KiB, and would be recorded after each change"


def can_change(taken: Picture) -> bool:
    if taken.parts is None:
        return form_of(type(taken.value)) != "scalar"
    return not is_frozen(taken.value) or any(map(can_change, taken.parts.values()))


def is_unchanged(old: Picture, new: Picture) -> bool:
    if old.parts is None or new.parts is None:
        is_same = old.content is new.content or old.content == new.content
        return old.parts is new.parts and type(old.value) is type(new.value) and is_same
    is_same = old.value is new.value and list(old.parts) == list(new.parts)
    return is_same and all(map(is_unchanged, old.parts.values(), new.parts.values(), strict=False))


def in_place(old: Picture | None, new: Picture) -> InPlace:
    """Describe which parts of a value were mutated in place between its snapshots `old` and `new`.

    Return None if the value itself was replaced. Otherwise return a pair `[key, children]` for each mutated child, where
    `children` is again such a list. For example, `[["cart", []]]` says that the child `cart` was mutated. List items are
    excluded, since the list may have different items in a replay.
    """
    if (
        old is None
        or old.value is not new.value
        or (new.parts is None and not isinstance(new.value, _COLLECTIONS))
    ):
        return None
    before, parts = old.parts or {}, {} if isinstance(new.value, _COLLECTIONS) else new.parts or {}
    changed = (key for key in parts if key in before and not is_unchanged(before[key], parts[key]))
    return [[key, inner] for key in changed if (inner := in_place(before[key], parts[key])) is not None]


class Place(NamedTuple):
    """A changed value in a context. `path` starts with the field name; `old` or `new` is None if the value was absent."""

    path: list[Any]
    old: Picture | None
    new: Picture | None
    owner: Any


def changed_places(path: list[Any], old: Picture | None, new: Picture | None, owner: Any) -> Iterator[Place]:
    if old and new and is_unchanged(old, new):
        return
    if old and new and old.value is new.value and old.parts is not None and new.parts is not None:
        keys = {**old.parts, **new.parts}
        if not isinstance(new.value, _COLLECTIONS) and [key for key in keys if key in new.parts] == [
            *new.parts
        ]:
            for key in keys:
                yield from changed_places([*path, key], old.parts.get(key), new.parts.get(key), new.value)
            return
    yield Place(path, old, new, owner)


def is_single(value: Any) -> bool:
    """Return whether a value is indivisible, like a number or a date. Texts and collections are not."""
    return form_of(type(value)) == "scalar" and type(value) not in (str, bytes, frozenset)


def earlier_trees(old: Picture) -> Iterator[Any]:
    """Yield the data in the snapshot `old`, encoded by `tree_of`. A container that was mutated later is yielded item by item."""
    if _is_current(old):
        with suppress(InvalidPayload):  # A value that cannot be recorded cannot appear in a record.
            yield from tree_of([old.value])
    elif old.parts is None:
        yield from (
            tree_of([*filter(is_recordable, old.content)]) if isinstance(old.value, set) else old.content
        )
    else:
        yield from tree_of([*filter(is_recordable, old.parts)]) if isinstance(old.value, dict) else ()
        for part in old.parts.values():
            yield from earlier_trees(part)


def _is_current(old: Picture) -> bool:
    if old.parts is None:
        return old.content is old.value or (isinstance(old.value, set) and old.content == old.value)
    now = parts_of(old.value) or {}
    return [*now] == [*old.parts] and all(
        now[key] is part.value and _is_current(part) for key, part in old.parts.items()
    )


def changeable_objects(taken: Picture) -> Iterator[Any]:
    if can_change(taken):
        yield taken.value
        for part in (taken.parts or {}).values():
            yield from changeable_objects(part)


def changed_objects(old: Picture | None, new: Picture | None) -> Iterator[Any]:
    """Yield the objects that were mutated in place, and the objects that contain them."""
    if old and new and old.value is new.value and not is_unchanged(old, new):
        yield new.value
        before = {id(part.value): part for part in (old.parts or {}).values()}
        for part in (new.parts or {}).values():
            yield from changed_objects(before.get(id(part.value)), part)


def objects_at(value: Any, kept: InPlace) -> Iterator[Any]:
    """Yield the objects within `value` that a replay would mutate. `kept` names them, and comes from `in_place`."""
    if kept is not None and not is_constant(value):
        yield value
        parts = parts_of(value) or {}
        for key, inner in kept:
            yield from objects_at(parts.get(key), inner)


def merged(current: Any, value: Any, kept: InPlace) -> Any:
    """Mutate `current` to equal the recorded `value`, and return it. Return `value` instead if `current` must be replaced.

    `kept` names the objects to mutate, and comes from `in_place`.
    """
    if kept is None or type(current) is not type(value):
        return current if _is_equal(current, value) else value
    if isinstance(current, set):
        current.clear()
        current.update(value)
    elif isinstance(current, list | deque | bytearray):
        items = [
            *map(merged, current, value, [None] * len(value), strict=False),
            *list(value)[len(current) :],
        ]
        current.clear()
        current.extend(items)
    else:
        old, new, inner = parts_of(current) or {}, parts_of(value) or {}, dict(kept)
        parts = {
            key: merged(old[key], part, inner.get(key)) if key in old else part for key, part in new.items()
        }
        if isinstance(current, dict):  # Rebuild the dict, to restore its key order too.
            current.clear()
            current.update(parts)
            return current
        for key in (key for key in parts if parts[key] is not old.get(key, old)):
            if isinstance(current, tuple):
                return value
            put(current, key, parts[key])
    return current


def _is_equal(current: Any, value: Any) -> bool:
    try:
        return type(current) is type(value) and is_same_tree(tree_of(current), tree_of(value))
    except InvalidPayload:
        return False


def put(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, dict):
        owner[key] = value
    elif hasattr(owner, "model_construct") and not is_frozen(owner):
        setattr(owner, key, value)
    else:
        object.__setattr__(owner, key, value)


def remove(owner: Any, key: Any) -> None:
    if isinstance(owner, dict):
        owner.pop(key, None)
    elif hasattr(owner, key):
        delattr(owner, key)
