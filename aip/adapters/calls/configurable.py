"""Records and replays the changes that a call makes to the objects in LangGraph's `configurable` (semantics W28).

A replay builds `configurable` anew, and skips the tools and nodes that have finished. So the record of a call lists each field
of these objects that has changed: its path, the digest of its earlier value, and its new value. The new value holds
earlier data only as digests (`turns/given_data.py`).

    in a replay, the field has      result
    its earlier value               it is changed again, in place
    its new value                   nothing is left to do
    any other value                 the work stops

Unlike a context (`declared_context.py`), `configurable` mixes data with clients and shared objects. So nothing is refused. A
value that cannot be recorded as a whole is *split*: each of its parts is a field of its own, and the clients among them are not
watched. A change that cannot be made again stops the replay. A change to an object that outlasts the turn gets a warning, and
so does a value that has too many parts.
"""

from __future__ import annotations

import functools
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from ...errors import InvalidPayload
from ...runtime.transcripts.transcript import StepsDiverged
from ...runtime.transcripts.typed_values import field_names
from ...runtime.turns import context_data as data
from ...runtime.turns.given_data import GivenData, GivenDataGone, RemovedKeys, digest_of_tree
from ...runtime.turns.lasting_objects import lasting_ids
from ...runtime.turns.object_forms import form_of, is_recordable, tree_of, value_of

KEY = "configurable"  # The key of the changes in a call's record.
SHARED_MAX = 1_024  # For each agent class, the answer of `_is_shared` is cached for this many fields.
FIELDS_MAX = 256  # An entry is split into at most this many fields, besides its own attributes.
WARNINGS_MAX = 1_024  # A process remembers this many warnings, so as to give each once.
_HINT = "keep what changes in the graph's state or in its `context`, and load other data in `ctx.step`"
_CONTAINERS = ("map", "list", "set")
_FORMS = (*_CONTAINERS, "object", "data")
_LANGGRAPHS_OWN = ("__", "checkpoint_", "langgraph_")

# An entry of `configurable`, and the digests of the keys that lead to a field. The keys themselves may name other people.
Path = tuple[str, ...]

_SHARED: WeakKeyDictionary[type, dict[Any, bool]] = WeakKeyDictionary()
_log = logging.getLogger("aip.agent")


class Field(NamedTuple):
    owners: tuple[Any, ...]  # The objects that lead from the entry to the field.
    key: Any
    value: Any
    picture: data.Picture | None  # None if the value cannot be recorded as a whole.
    is_split: bool = False


def objects_of(configurable: Mapping[str, Any]) -> dict[str, Any]:
    """Return the application's entries that a call could change in place."""
    return {
        name: value
        for name, value in configurable.items()
        if not name.startswith(_LANGGRAPHS_OWN) and form_of(type(value)) in _FORMS
    }


def _fields_of(objects: Mapping[str, Any], before: Mapping[Path, Field] | None = None) -> dict[Path, Field]:
    """Return the fields of `objects`. With `before`, exactly the values that were split then are split again."""
    fields: dict[Path, Field] = {}
    for entry, root in objects.items():
        waiting: deque[tuple[Path, tuple[Any, ...], Any, Any]] = deque([((entry,), (), None, root)])
        room = FIELDS_MAX
        while waiting:
            path, owners, key, value = waiting.popleft()
            form, picture = form_of(type(value)), None
            is_object = not owners and form not in _CONTAINERS and data.parts_of(value) is not None
            was_split = before is not None and path in before and before[path].is_split
            if not (is_object or was_split):
                # Another thread may be changing a shared object.
                with suppress(InvalidPayload, RuntimeError):
                    picture = data.picture(None, data.WHOLE, value)
            is_split = was_split and before is not None and before[path].value is value
            # A library's dataclass that cannot be recorded is a client, unless it is the entry itself.
            if before is None and picture is None and (is_object or form in (*_CONTAINERS, "object")):
                is_split = id(value) not in map(id, owners)
            if is_split:
                parts = _parts_of(value)
                room -= 0 if is_object else len(parts or ())
                if parts is None or (before is None and room < 0):
                    is_split, room = False, room + len(parts or ())
                    if parts is not None or form in _CONTAINERS or field_names(type(value)):
                        _warn(entry, "holds data that is too large or too mixed to be watched")
                else:
                    waiting += [((*path, RemovedKeys.digest(k)), (*owners, value), k, v) for k, v in parts]
            fields[path] = Field(owners, key, value, picture, is_split)
    return fields


def _parts_of(value: Any) -> list[tuple[Any, Any]] | None:
    """Return the keys and parts of a value, without its declared services; None if it cannot be split."""
    with suppress(RuntimeError):
        if (parts := data.parts_of(value)) is not None:
            parts = parts if form_of(type(value)) in _CONTAINERS else data.fields(value)
            return list(parts.items()) if is_recordable(list(parts)) else None
    return None


class ConfigurableChanges:
    """The changes of the call `what` to `objects`, which come from `objects_of`."""

    def __init__(self, objects: Mapping[str, Any], agent: object, what: str) -> None:
        self._objects, self._agent, self._what = objects, agent, what
        self._before: dict[Path, Field] = {}
        self._trees: dict[Path, Any] = {}

    def begin(self) -> None:
        self._before = _fields_of(self._objects)
        for path, field in self._before.items():
            with suppress(InvalidPayload, RuntimeError):
                if field.picture:
                    self._trees[path] = tree_of(field.value)

    def end(self) -> list[list[Any]]:
        changes = []
        after = _fields_of(self._objects, self._before) if self._before else {}
        for path, field in (after | self._before).items():
            old, new = self._before.get(path), after.get(path)
            if (change := self._change(path, old, new)) is None:
                continue
            changed = [*field.owners, *data.changed_objects(old and old.picture, new and new.picture)]
            if self._is_shared(path, changed or [field.value]):
                _warn(path[0], "is or holds an object that turns share, which a call has changed")
            else:
                changes.append([list(path), *change])
        return changes

    def _change(self, path: Path, old: Field | None, new: Field | None) -> list[Any] | None:
        """Return the record of a field's change: None if there is none, and [] if a replay cannot make it again."""
        if old and not old.picture:
            is_data = old.is_split or isinstance(old.value, str | bytes)
            return [] if is_data and (new is None or new.value is not old.value) else None
        if new is None or (old is None and form_of(type(new.owners[-1])) == "list"):
            return []
        if not new.picture:
            if old and old.value is not None:
                return []
            # A client may connect at its first use.
            if form_of(type(new.value)) in (*_FORMS, "scalar"):
                _warn(path[0], "has got a new value that cannot be recorded")
            return None
        if old and old.picture and data.is_unchanged(old.picture, new.picture):
            return None
        try:
            before, tree = self._trees[path] if old else None, tree_of(new.value)
            kept = tree_of([data.in_place(old and old.picture, new.picture)])
        except InvalidPayload, RuntimeError, KeyError:
            return []
        digests = digest_of_tree(before), digest_of_tree(tree)
        return [*digests, GivenData([before]).left_out(tree), kept, [] if old else [tree_of(new.key)]]

    def _is_shared(self, path: Path, changed: Sequence[Any]) -> bool:
        """Return whether one of the `changed` objects outlasts the turn. The search is slow, so its answer is cached."""
        known, key = _SHARED.setdefault(type(self._agent), {}), (path, self._what, len(changed))
        if (is_shared := known.get(key)) is None:
            is_shared = not lasting_ids(self._agent).isdisjoint(map(id, changed))
            known.update({key: is_shared} if len(known) < SHARED_MAX else {})
        return is_shared

    def restore(self, changes: Sequence[Sequence[Any]]) -> None:
        """Make the recorded changes again. Raises `StepsDiverged`."""
        fields = _fields_of(self._objects) if changes else {}
        for path, *change in changes:
            with suppress(InvalidPayload, GivenDataGone):
                if change and _is_restored(fields, tuple(path), *change):
                    continue
            raise StepsDiverged(
                f"cannot replay {self._what}: it has changed `{path[0]}` in `configurable`, and that cannot be done again",
                hint=_HINT,
            )


def _is_restored(
    fields: Mapping[Path, Field], path: Path, before: str, after: str, new: Any, kept: Any, new_key: list[Any]
) -> bool:
    if (field := fields.get(path)) is None:
        if not new_key or (parent := fields.get(path[:-1])) is None or not parent.is_split:
            return False
        data.put(parent.value, value_of(new_key[0]), value_of(new))
        return True
    if (digest := digest_of_tree(tree := tree_of(field.value))) != before:
        return digest == after
    value = data.merged(field.value, value_of(GivenData([tree]).filled(new)), value_of(kept)[0])
    if value is not field.value:
        if not field.owners or isinstance(owner := field.owners[-1], tuple):
            return False
        if isinstance(owner, list | deque):
            owner[field.key] = value
        else:
            data.put(owner, field.key, value)
    return True


@functools.lru_cache(WARNINGS_MAX)
def _warn(entry: str, finding: str) -> None:
    _log.warning("`%s` in `configurable` %s, so a replay may lose a change to it: %s", entry, finding, _HINT)
