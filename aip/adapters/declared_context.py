"""`ContextRules` of `aip/v2`: each field of a framework's context is recorded data or a declared service (rule 3).

A replay builds the context anew, and skips the tools, nodes and callbacks that are on record. So the record of such a call has
each field that it has changed, whole, and the replay sets that field in the new context. Under `fields` it has one map for each
context, from the name of a field to its `value` and `in_place` (`turns/context_data.py`), or to the reason why it is `lost`,
which stops the work.

The calls of one context run in turn unless nothing in it can change, so that a record has the changes of one call.
"""

from __future__ import annotations

import functools
import hashlib
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from ..agent import Context, turn_of
from ..errors import InvalidPayload, UsageError
from ..runtime.durable.declarations import KEPT, SERVICE, declared
from ..runtime.durable.rules import WatchCall, inference
from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.turns import context_data as data
from ..runtime.turns.object_forms import tree_of, value_of

DECLARE_SERVICE = (
    "make the context a dataclass, and annotate a client, a catalogue or shared data as `aip.Service[…]`, "
    "which AIP neither records nor restores"
)
_FRESH = "`aip messages retry --fresh` or `aip retry --fresh` starts the work anew, and repeats its tools"


class DeclaredContexts:
    """The contexts of one attempt. A replay numbers them as its first attempt did."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._started: dict[int, tuple[Any, bool]] = {}  # Each context by its id, and whether it can change.
        self.token = object()  # This stands for the attempt in `_OWNERS`, which outlives it.
        turn = turn_of(ctx)
        self.keys, self._is_durable = turn.keys, turn.is_durable
        self.watch_call: WatchCall | None = getattr(getattr(turn, "cell", None), "watch_call", None)

    def start(self, context: Any) -> None:
        if not self._is_durable or id(context) in self._started or data.is_constant(context):
            return
        if declared(type(context), KEPT) and context is not getattr(self.keys.adapter, "context", None):
            raise UsageError(
                f"{type(context).__name__} has fields that are `aip.Kept`, and this run has no chat to keep them for",
                hint="make this context in `agent_of(context=…)`, or keep its data with `ctx.update`",
            )
        try:
            pictures = data.pictures(context)
        except InvalidPayload as error:
            raise UsageError(error.message, hint=DECLARE_SERVICE) from None
        can_change = any(map(data.can_change, pictures.values())) or (
            bool(pictures) and not data.is_frozen(context)
        )
        self._started[id(context)] = context, can_change or isinstance(context, dict)

    def of_call(self, name: str, what: str, roots: Sequence[Any], parent: Any) -> FieldChanges:
        contexts = list({id(root): root for root in roots if id(root) in self._started}.values())
        changing = [context for context in contexts if self._started[id(context)][1]]
        # The calls within a call take turns among themselves, while that call keeps the others out.
        within = (
            f"{[*self._started].index(id(changing[0]))} {parent.name if parent else ''}" if changing else ""
        )
        group = within and int.from_bytes(hashlib.sha256(within.encode()).digest()[:6]) + 1
        return FieldChanges(self, name, what, roots, contexts, group or 0)

    def resume(self, context: Any, state: dict[str, Any], turn: str) -> Callable[[], None]:
        names = sorted(declared(type(context), KEPT))
        before = state.get("before" if state.get("turn") == turn else "after") or {}
        if "changes" in before and names:  # The earlier turns had the rules of `aip/v1`.
            own = [change for change in before["changes"] if change["shown"].partition(".")[0] in names]
            inference().contexts(self._ctx).resume(
                context, {"turn": turn, "before": {**before, "changes": own}}, turn
            )
        for name in before.get("kept", {}).keys() & names:
            data.put(context, name, value_of(before["kept"][name])[0])

        def keep() -> None:
            try:
                kept = {name: data.recorded(context, name, getattr(context, name)) for name in names}
            except InvalidPayload as error:
                raise UsageError(error.message, hint="keep less, or keep it in a database") from None
            if kept != (state.get("after") or {}).get("kept", {}):
                state.update(turn=turn, before=before, after={"kept": kept})

        return keep


@dataclass(eq=False)
class FieldChanges:
    """The changes of one call to the contexts of its run and of the runs around that."""

    attempt: DeclaredContexts
    name: str
    what: str
    roots: Sequence[Any]
    contexts: Sequence[Any]
    group: int
    _end_watch: Callable[[], None] | None = None
    _before: list[dict[Any, data.Picture]] = field(default_factory=list)

    def begin(self) -> None:
        try:
            self._before = [data.pictures(context) for context in self.contexts]
        except InvalidPayload as error:
            raise self._stop(StepsDiverged(error.message, hint=DECLARE_SERVICE)) from None
        _RUNNING.add(self)
        if self.attempt.watch_call is not None:
            self._end_watch = self.attempt.watch_call(self.what, self.roots, self.contexts)

    def drop(self) -> None:
        _RUNNING.discard(self)

    def written(self) -> None:
        pass

    def end(self) -> dict[str, Any]:
        if self._end_watch is not None:
            self._end_watch()
        found = [dict(self._changes(*pair)) for pair in zip(self.contexts, self._before, strict=False)]
        return {"fields": found} if any(found) else {}

    def _changes(self, context: Any, before: dict[Any, data.Picture]) -> Iterator[tuple[str, dict[str, Any]]]:
        now = data.fields(context)
        for name in {**before, **now}:
            try:
                picture = data.picture(context, name, now[name]) if name in now else None
                if name in before and picture and data.is_unchanged(before[name], picture):
                    continue
                self._claim(context, name, data.changed_objects(before.get(name), picture))
                change = {"key": tree_of([name]), "is_new": name not in before}
                if picture is not None:
                    in_place = data.in_place(before.get(name), picture)
                    change |= {
                        "value": data.recorded(context, name, now[name]),
                        "in_place": tree_of([in_place]),
                    }
            except InvalidPayload as error:
                change = {"lost": f"{self.what} has changed the context, and {error.message}"}
                self._stop(StepsDiverged(change["lost"], hint=DECLARE_SERVICE))
            yield str(name), change

    def restore(self, record: dict[str, Any]) -> None:
        for context, changes in zip(self.contexts, record.get("fields", ()), strict=False):
            for name, change in changes.items():
                if name not in declared(type(context), SERVICE):
                    self._restore(context, change)
        if any(record.get("fields", ())[len(self.contexts) :]):
            raise StepsDiverged(f"{self.what} has changed a context that this run lacks", hint=_FRESH)

    def _restore(self, context: Any, change: dict[str, Any]) -> None:
        if "lost" in change:
            raise StepsDiverged(change["lost"], hint=DECLARE_SERVICE)
        (name,), fields = value_of(change["key"]), data.fields(context)
        if "value" not in change:
            data.remove(context, name)
            return
        if name not in fields and not change["is_new"] and not isinstance(context, dict):
            raise StepsDiverged(
                f"{self.what} has changed {data.shown(context, name)}, which the class no longer has",
                hint=_FRESH,
            )
        (value,), (in_place,) = value_of(change["value"]), value_of(change["in_place"])
        try:
            self._claim(context, name, data.objects_at(fields.get(name), in_place))
        except InvalidPayload as error:
            raise StepsDiverged(
                f"{self.what} cannot be replayed: {error.message}", hint=DECLARE_SERVICE
            ) from None
        if (merged := data.merged(fields.get(name), value, in_place)) is not fields.get(name, fields):
            data.put(context, name, merged)

    def _claim(self, context: Any, name: Any, changed: Iterator[Any]) -> None:
        """Refuse an object that other work uses too. A record of it would hold that work's data, and overwrite its changes."""
        others = [call for call in _RUNNING if call.attempt is not self.attempt]
        for value in [context, *changed]:
            is_in_use = any(id(value) in call.object_ids for call in others)
            if is_in_use or not _OWNERS.claim(value, self.attempt.token):
                raise InvalidPayload(f"{data.shown(context, name)} is shared with other turns")

    @functools.cached_property
    def object_ids(self) -> set[int]:
        """The ids of the objects that its contexts had when it began."""
        ids = set(map(id, self.contexts))
        waiting = [picture for pictures in self._before for picture in pictures.values()]
        while waiting:
            ids.add(id((picture := waiting.pop()).value))
            waiting += (picture.parts or {}).values()
        return ids

    def _stop(self, error: StepsDiverged) -> StepsDiverged:
        self.attempt.keys.refusal = self.attempt.keys.refusal or error
        return error


class _Owners:
    """The attempt that has changed each object of a context, for as long as the application has that object."""

    def __init__(self) -> None:
        self._owners: dict[int, tuple[Any, object]] = {}
        self._swept_at = 0

    def claim(self, value: Any, owner: object) -> bool:
        if len(self._owners) > 2 * self._swept_at:
            self._owners = {at: pair for at, pair in self._owners.items() if sys.getrefcount(pair[0]) > 2}
            self._swept_at = len(self._owners)
        return self._owners.setdefault(id(value), (value, owner))[1] is owner


_OWNERS = _Owners()
_RUNNING: WeakSet[FieldChanges] = WeakSet()
