"""Records and replays the changes that a call makes to the objects in LangGraph's `configurable` (semantics W28).

A replay builds `configurable` anew, and skips the tools and nodes that have finished. So the record of a call lists each field
of these objects that has changed: its entry, its name, the digest of its earlier value, and its new value. The new value holds
earlier data only as digests (`turns/given_data.py`).

    in a replay, the field has      result
    its earlier value               it is changed again, in place
    its new value                   nothing is left to do
    any other value                 the work stops

Unlike a context (`declared_context.py`), `configurable` mixes data with clients and shared objects, and cannot declare which is
which. So nothing is refused: a field that cannot be recorded is not watched, and neither is an object that outlasts the turn.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from ..errors import InvalidPayload
from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.turns import context_data as data
from ..runtime.turns.given_data import GivenData, GivenDataGone, digest_of_tree
from ..runtime.turns.lasting_objects import lasting_ids
from ..runtime.turns.object_forms import form_of, tree_of, value_of

KEY = "configurable"  # The key of the changes in a call's record.
SHARED_MAX = 1_024  # For each agent class, the answer of `_is_shared` is cached for this many fields.
_HINT = "keep what changes in the graph's state or in its `context`, and load other data in `ctx.step`"
_FORMS = ("map", "list", "set", "object", "data")
_LANGGRAPHS_OWN = ("__", "checkpoint_", "langgraph_")

Place = tuple[str, str]  # An entry of `configurable`, and the name of a field of its object.

_SHARED: WeakKeyDictionary[type, dict[Any, bool]] = WeakKeyDictionary()


def objects_of(configurable: Mapping[str, Any]) -> dict[str, Any]:
    """Return the application's entries that a call could change in place."""
    return {
        name: value
        for name, value in configurable.items()
        if not name.startswith(_LANGGRAPHS_OWN) and form_of(type(value)) in _FORMS
    }


class ConfigurableChanges:
    """The changes of the call `what` to `objects`, which come from `objects_of`."""

    def __init__(self, objects: Mapping[str, Any], agent: object, what: str) -> None:
        self._objects, self._agent, self._what = objects, agent, what
        self._before: dict[Place, data.Picture] = {}
        self._trees: dict[Place, Any] = {}
        self._known: set[Place] = set()

    def _places(self) -> Iterator[tuple[Place, Any]]:
        """Yield each field of an object, and each container as a whole, since its keys may name other people."""
        for entry, value in self._objects.items():
            is_whole = form_of(type(value)) in ("map", "list", "set")
            for name, part in ({data.WHOLE: value} if is_whole else data.fields(value)).items():
                yield (entry, name), part

    def begin(self) -> None:
        for place, value in self._places():
            self._known.add(place)
            with suppress(InvalidPayload, RuntimeError):  # Another thread may be changing a shared object.
                self._before[place], self._trees[place] = data.picture(None, place[1], value), tree_of(value)

    def end(self) -> list[list[Any]]:
        changes = []
        for place, value in self._places():
            if place not in self._known:  # A new attribute counts as one that was None.
                self._before[place], self._trees[place] = data.Picture(None), None
            if (old := self._before.get(place)) is None:
                continue
            try:
                if data.is_unchanged(old, new := data.picture(None, place[1], value)):
                    continue
                change = [GivenData([self._trees[place]]).left_out(tree_of(value))]
                change += [digest_of_tree(tree_of(value)), tree_of([data.in_place(old, new)])]
            except (InvalidPayload, RuntimeError):
                if old.value is None:  # A client may connect at its first use.
                    continue
                new, change = old, []  # The new value cannot be recorded, so a replay stops.
            if not self._is_shared(place, [self._objects[place[0]], *data.changed_objects(old, new)]):
                changes.append([*place, digest_of_tree(self._trees[place]), *change])
        return changes

    def _is_shared(self, place: Place, changed: Sequence[Any]) -> bool:
        """Return whether one of the `changed` objects outlasts the turn. The search is slow, so its answer is cached."""
        known, key = _SHARED.setdefault(type(self._agent), {}), (place, self._what, len(changed))
        if (is_shared := known.get(key)) is None:
            is_shared = not lasting_ids(self._agent).isdisjoint(map(id, changed))
            known.update({key: is_shared} if len(known) < SHARED_MAX else {})
        return is_shared

    def restore(self, changes: Sequence[Sequence[Any]]) -> None:
        """Make the recorded changes again. Raises `StepsDiverged`."""
        values = dict(self._places()) if changes else {}
        for entry, name, before, *change in changes:
            if entry in self._objects and change:
                with suppress(InvalidPayload, GivenDataGone):
                    if self._is_restored((entry, name), values.get((entry, name)), before, *change):
                        continue
            raise StepsDiverged(
                f"cannot replay {self._what}: it has changed `{entry}` in `configurable`, and that cannot be done again",
                hint=_HINT,
            )

    def _is_restored(self, place: Place, current: Any, before: str, new: Any, after: str, kept: Any) -> bool:
        if (digest := digest_of_tree(tree := tree_of(current))) != before:
            return digest == after
        value = data.merged(current, value_of(GivenData([tree]).filled(new)), value_of(kept)[0])
        if value is not current:
            if place[1] == data.WHOLE:
                return False
            data.put(self._objects[place[0]], place[1], value)
        return True
