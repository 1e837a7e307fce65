"""Converts an agent's `State` to the form of its checkpoint, and back to an equal value (semantics W27). No I/O.

The checkpoint has the state as plain data. `on_upgrade` converts that data, commands show it, and pydantic validates it against
today's classes, so that these can be renamed or gain fields. But validation may change a value (`differences.py`). So an update
reads its plain data back, and stores each place that differs beside it, in the typed encoding of step results:

    the state       Profile(credit=3, payout=Account(number="1"))
    plain data      {"credit": 3, "payout": {"number": "1"}}
    exact values    {"payout": [PACKED_ACCOUNT]}

The exact values are a tree with the keys of `differences.parts_of`, and each leaf is a list of one packed value. Most states
have none. For an enum whose values are numbers, a leaf is the member's name, since a new member may shift the numbers. A
model with unset fields has their names under the key `UNSET`.

An update still gets from its classes what validation has always given it. It is refused if it breaks a constraint. A value
that lacks its declared type is converted. And a validator that *settles*, so that a second pass changes nothing, is applied:
it may sort a list or compute a total. The result of any other validator is dropped, since it would grow with each update.
"""

from __future__ import annotations

import copy
import functools
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from typing import Any

from ..errors import InvalidPayload, UsageError
from ..runtime import codec
from ..runtime.durable.state_marks import Stored
from ..runtime.marks import SCALARS
from ..runtime.transcripts import record_fit, typed_values
from ..runtime.transcripts.differences import (
    Difference,
    Path,
    adapter_of,
    declared_classes,
    differences,
    has_fields,
    is_same,
    objects_in,
    parts_of,
)
from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.waits import UNFIT_STATE

PROBLEMS_SHOWN = 5
WARNINGS_MAX = 1_024  # A process remembers this many warnings, so as to give each once.
_CONVERT = "convert an older state in `on_upgrade`"
UNSET = "__unset__"
_ABSENT = object()

_log = logging.getLogger("aip.agent")


# Reading ----------------------------------------------------------------------------------------------------------------


def loaded(instance: Any, agent: str, stored: Stored) -> Any:
    """Return a new copy of the stored state. Raises `StepsDiverged` if it does not fit the agent's `State`.

    Each state has fitted the code that saved it, so the work can go on under another release.
    """
    try:
        return _restored(instance, agent, stored)
    except UsageError as error:
        if codec.decode(stored.plain) is None:  # No state is stored, so the class lacks a default.
            raise
        raise StepsDiverged(error.message, hint=error.hint, **{UNFIT_STATE: True}) from None


def _restored(instance: Any, agent: str, stored: Stored) -> Any:
    state = _validated(instance, agent, stored.plain)
    if not stored.exact:
        return state
    try:
        return _corrected(state, codec.decode(stored.exact), _class_finder(type(instance).State))
    except StepsDiverged as error:
        hint = f"keep the former name of a class as an alias, or {_CONVERT}"
        raise _misfit(instance, agent, error.message, hint) from None


def _validated(instance: Any, agent: str, plain: bytes) -> Any:
    from pydantic import ValidationError

    saved = codec.decode(plain)
    try:
        # Forbid extra fields, so that a field renamed in new code does not silently reset to its default.
        return adapter_of(type(instance).State).validate_python(
            {} if saved is None else saved, extra="forbid", by_name=True
        )
    except ValidationError as error:
        problems = "; ".join(
            f"{'.'.join(map(str, item['loc'])) or 'it'}: {item['msg']}"
            for item in error.errors()[:PROBLEMS_SHOWN]
        )
        hint = f"give each field a default and a type that its values have; {_CONVERT}"
        raise _misfit(instance, agent, problems, hint) from None


def _misfit(instance: Any, agent: str, problem: str, hint: str) -> UsageError:
    return UsageError(
        f"the state of {agent} does not fit {type(instance).__name__}.State: {problem}", hint=hint
    )


def _class_finder(state_class: type) -> typed_values.FindClass:
    """Return a function that finds a stored class, also if the `State` now declares it in another module."""
    declared = functools.cache(lambda: declared_classes(state_class))

    recorded = typed_values.RECORDED_MODULES.get

    @functools.cache
    def find(name: str) -> type:
        module, _, path = name.partition(":")
        named = [kind for kind in declared() if kind.__qualname__ == path]
        if (
            len(exact := [kind for kind in named if recorded(kind.__module__, kind.__module__) == module])
            == 1
        ):
            return exact[0]
        try:
            return typed_values.class_named(name)
        except StepsDiverged:
            if len(named) != 1:
                raise
            return named[0]

    return find


def _corrected(value: Any, exact: Any, find: typed_values.FindClass) -> Any:
    """Return `value` with the exact values in their places. Containers are copied, since a default value may be shared."""
    if type(exact) is list:
        return typed_values.unpack(exact[0], find=find)
    if type(exact) is str:
        return type(value).__members__.get(exact, value) if isinstance(value, Enum) else value
    kind, parts = type(value), parts_of(value) or {}
    fields = record_fit.fields_of(kind) if has_fields(kind) else {}
    renamed = {
        alias: name for name, field in fields.items() for alias in field.aliases if alias not in fields
    }
    changed = {}
    for stored_key, inner in exact.items():
        if stored_key == UNSET and UNSET not in parts:
            continue
        if (key := renamed.get(stored_key, stored_key)) not in parts:
            _warn(
                f"a stored state has a value for `{key}`, which {kind.__name__} no longer has; it is dropped"
            )
            continue
        changed[key] = _corrected(parts[key], inner, find)
        # New code may declare another type. A value that the class's own validator makes need not have that type either.
        annotation = fields[key].annotation if key in fields else Any
        if not record_fit.fits(changed[key], annotation) and record_fit.fits(parts[key], annotation):
            changed[key] = _converted(kind, key, changed[key])
    value = _with_parts(value, changed) if changed else value
    if UNSET in exact and hasattr(value, "model_fields_set"):
        value.model_fields_set.difference_update(renamed.get(name, name) for name in exact[UNSET])
    return value


def _converted(kind: type, name: str, value: Any) -> Any:
    try:
        return adapter_of(record_fit.fields_of(kind)[name].annotation).validate_python(value)
    except TypeError, ValueError:
        raise record_fit.misfit(kind, f"its field `{name}` holds a {type(value).__name__}", "") from None


def _with_parts(value: Any, changed: dict[Any, Any]) -> Any:
    if isinstance(value, tuple):
        items = [changed.get(at, item) for at, item in enumerate(value)]
        return getattr(value, "_make", tuple)(items)
    keys, value = list(value) if isinstance(value, dict) else None, copy.copy(value)
    for key, part in changed.items():
        if isinstance(value, dict | list | deque):
            value[keys[key] if keys and type(key) is int else key] = part
        else:
            _set_field(value, key, part)
    return value


def _set_field(owner: Any, name: str, value: Any) -> None:
    """Set a field without running a validator, even if the object is frozen."""
    for attribute in ("__pydantic_private__", "__pydantic_extra__"):
        if name in (fields := getattr(owner, attribute, None) or {}) and name not in vars(owner):
            fields[name] = value
            return
    object.__setattr__(owner, name, value)


def carried_over(stored: Stored, agent: str) -> Stored:
    """Return the state that `on_upgrade` has converted, with the exact values of the fields that it has kept or only renamed."""
    if not stored.before_upgrade:
        return stored
    old, new = codec.decode(stored.before_upgrade), codec.decode(stored.plain)
    exact = _carried(codec.decode(stored.exact), old, new, f"the state of {agent}", "")
    return Stored(stored.plain, codec.encode(exact) if exact else b"")


def _carried(exact: Any, old: Any, new: Any, what: str, path: str) -> Any:
    if is_same(old, new):
        return exact
    # An integer key is a position, which need not mean the same item any more.
    if not all(type(part) is dict for part in (exact, old, new)) or int in map(type, exact):
        _log.warning(
            "%s: `on_upgrade` has changed `%s`, which is now read from its plain data alone; "
            "check its classes, time zones and validated values",
            what,
            path[1:] or "all",
        )
        return None
    carried = {}
    for key, inner in exact.items():
        if key not in old and str(key).startswith("_"):  # Plain data has no private attributes.
            carried[key] = inner
            continue
        part = old.get(key, _ABSENT)
        renamed = [name for name in new if key not in new and name not in old and is_same(part, new[name])]
        name = renamed[0] if len(renamed) == 1 else key
        if kept := _carried(inner, part, new.get(name), what, f"{path}.{key}"):
            carried[name] = kept
    return carried


# Writing ----------------------------------------------------------------------------------------------------------------


class Draft:
    """A copy of the state, which an update changes in place."""

    def __init__(self, instance: Any, agent: str, before: Stored) -> None:
        self._instance, self._agent, self._before = instance, agent, before
        self.state = loaded(instance, agent, before)
        self._objects = objects_in(self.state)

    def stored(self) -> Stored:
        """Return the changed state for its checkpoint. Raises `UsageError` or `InvalidPayload`, which name the field."""
        plain, found = self._read_back()
        if not has_fields(type(self.state)):
            for difference in found:
                _warn(
                    f"a value in {type(self._instance).__name__}.State comes back {difference.change}: "
                    "declare the State as a dataclass or a pydantic model, which keeps exact values"
                )
            return Stored(plain)
        if found and self._settle(found):
            plain, found = self._read_back()
        names = _names(self.state) if _has_names(type(self.state)) else None
        exact: dict[Any, Any] = {None: names} if names else {}
        for difference in found:
            if leaf := self._leaf(difference):
                node = exact
                *owners, key = (None, *difference.path)
                for owner in owners:
                    node = node.setdefault(owner, {})
                node[key] = leaf
        if not exact:
            return Stored(plain)
        stored = Stored(plain, codec.encode(exact[None]))
        if found:
            _restored(self._instance, self._agent, stored)  # A state that cannot be loaded is never saved.
        return stored

    def _read_back(self) -> tuple[bytes, list[Difference]]:
        adapter = adapter_of(type(self._instance).State)
        dumped = adapter.dump_python(self.state, round_trip=True, warnings=False)
        # A state without fields has no exact values, so its plain data keeps the time zones.
        plain = codec.encode(dumped, is_exact=not has_fields(type(self.state)))
        return plain, list(differences(self.state, _validated(self._instance, self._agent, plain)))

    def _leaf(self, difference: Difference) -> list[Any] | None:
        try:
            return [typed_values.pack(difference.written)]
        except InvalidPayload as error:
            if difference.is_other_class:
                raise InvalidPayload(
                    f"{difference.place} would come back {difference.change}, and {error.message}",
                    hint="declare its class in a union, and give each member a `Literal` field of its own",
                ) from None
            # A program may keep a client in an excluded field, or may be content with a time in UTC.
            _warn(f"{difference.place} comes back {difference.change}, since it {error.message}")
            return None

    def _settle(self, found: list[Difference]) -> bool:
        """Apply conversions, and the validators that settle, to the fields that differ. Return whether any has changed."""
        exact = codec.decode(self._before.exact) if self._before.exact else {}
        owners: dict[Path, tuple[Any, set[str]]] = {}
        for difference in found:
            if not _is_exact_already(exact, difference):
                for depth, owner in enumerate(difference.owners):
                    if has_fields(type(owner)):
                        _, names = owners.setdefault(difference.path[:depth], (owner, set()))
                        names.add(str(difference.path[depth]))
        if not owners:
            return False
        twins = objects_in(loaded(self._instance, self._agent, self._before))
        earlier = {id(now): then for now, then in zip(self._objects, twins, strict=False)}
        is_changed = False
        for path in sorted(owners, key=len, reverse=True):
            owner, names = owners[path]
            for name, value in list(_settled(owner, names, earlier.get(id(owner)))):
                _set_field(owner, name, value)
                is_changed = True
        return is_changed


@record_fit.cached_for_class
def _has_names(state_class: type) -> bool:
    """Return whether `_names` may find anything in a state of this class."""
    return any(
        any(type(member.value) is int for member in kind)
        if issubclass(kind, Enum)
        else not all(field.is_required() for field in getattr(kind, "model_fields", {}).values())
        for kind in declared_classes(state_class)
    )


def _names(value: Any, owners: tuple[int, ...] = ()) -> Any:
    """Return the tree of the names of unset fields, and of enum members whose values are numbers. It is false without any."""
    if isinstance(value, Enum):
        return type(value.value) is int and value.name in type(value).__members__ and value.name
    parts = {} if id(value) in owners else parts_of(value) or {}
    inner = (*owners, id(value))
    tree = {
        key: names
        for key, part in parts.items()
        if type(part) not in SCALARS and (names := _names(part, inner))
    }
    if parts and (
        unset := getattr(type(value), "model_fields", {}).keys() - getattr(value, "model_fields_set", ())
    ):
        tree[UNSET] = sorted(unset)
    return tree


def _is_exact_already(exact: Any, difference: Difference) -> bool:
    for key in difference.path:
        exact = exact.get(key) if type(exact) is dict else None
    with suppress(InvalidPayload):
        return exact is not None and bool(exact == [typed_values.pack(difference.written)])
    return False


def _settled(owner: Any, names: set[str], earlier: Any) -> Iterator[tuple[str, Any]]:
    """Yield the validated value of each field in `names` that is to take it.

    `earlier` is the object as it was before the update, or None if the update has created it.
    """
    fields, written = record_fit.fields_of(type(owner)), parts_of(owner) or {}
    once = _revalidated(type(owner), written)
    if not once:
        _warn(
            f"{type(owner).__name__} cannot validate the values of its own fields, so they are stored unchanged: "
            "let its validators accept their own results"
        )
    again = functools.cache(lambda: _revalidated(type(owner), once))
    for name in names & once.keys():
        field, value = fields.get(name), once[name]
        changes = list(differences(written[name], value))
        if not changes or any(change.is_other_class for change in changes):
            continue
        if field and not record_fit.fits(written[name], field.annotation):
            yield name, value
        elif not is_same(value, again().get(name, _ABSENT)):
            continue
        elif earlier is None:
            # The constructor has validated this object, so only a field that follows from the others can be out of date.
            others = {key: part for key, part in written.items() if key != name}
            is_default = not value or (field and field.default and is_same(value, field.default()))
            derived = _ABSENT if is_default else _revalidated(type(owner), others).get(name, _ABSENT)
            if is_same(value, derived) or (field and _is_widened(changes)):
                yield name, value
        else:
            before = parts_of(earlier) or {}
            is_input = field is not None and not field.is_set_later
            was_settled = is_same(before.get(name), _revalidated(type(owner), before).get(name, _ABSENT))
            if was_settled and (is_input or is_same(before.get(name), written[name])):
                yield name, value


def _is_widened(changes: list[Difference]) -> bool:
    """Return whether validation has only converted types, such as an `int` in a `float` field."""
    return all(type(change.written) is not type(change.read) for change in changes)


def _revalidated(kind: Any, parts: dict[Any, Any]) -> dict[Any, Any]:
    """Return the fields of a new object that the class validates from copies of `parts`, or {} if that fails."""
    fields = record_fit.fields_of(kind)
    given = {
        name: part
        for name, part in parts.items()
        if (not fields[name].is_set_later if name in fields else not name.startswith("_"))
    }
    # A validator that expects plain data may raise anything. The plain data has passed it already.
    with suppress(Exception):
        given = copy.deepcopy(given["root"] if getattr(kind, "__pydantic_root_model__", False) else given)
        return parts_of(adapter_of(kind).validate_python(given, by_name=True, by_alias=False)) or {}
    return {}


@functools.lru_cache(WARNINGS_MAX)
def _warn(text: str) -> None:
    _log.warning("%s", text)
