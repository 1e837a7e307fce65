"""Records and replays changes to a framework's context object (rule 3 of durable code).

Every field of the context is recorded, unless the author declares it as a *service*, such as a database client.

A replay builds a new context, and skips the tools, nodes and callbacks that are already recorded. The new context would then
lack their changes. So the record of each call lists the *locations* that the call changed (`turns/context_data.py`). A location
is a field, or an item or attribute inside a field. The replay applies these changes to the new context. The record's `fields`
entry has one map of changes per context, and each change is a dict:

    entry       meaning
    key         The path of the location. If a key was removed, this is the path of its container.
    value       The new value. Data from before the call appears only as digests (`turns/given_data.py`).
    in_place    The objects that were changed in place and not replaced.
    gone        The digest of a removed key.
    lost        The reason why the change could not be recorded. Such a change stops the work.

A recorded field belongs to one turn. A call must not change an object that outlives the turn, or that another turn uses.

Calls that share a mutable context run one at a time, so that each record holds the changes of a single call.
"""

from __future__ import annotations

import functools
import hashlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from ...agent import Context, turn_of
from ...errors import InvalidPayload, UsageError
from ...runtime.durable.declarations import KEPT, SERVICE, declared
from ...runtime.ports import WatchCall
from ...runtime.transcripts import record_fit
from ...runtime.transcripts.transcript import StepsDiverged
from ...runtime.turns import context_data as data
from ...runtime.turns.given_data import GivenData, GivenDataGone, RemovedKeys
from ...runtime.turns.lasting_objects import lasting_ids
from ...runtime.turns.object_forms import tree_of, value_of

# The maximum number of passed checks cached per agent class. Further checks are not cached.
PASSED_MAX = 1_024
DECLARE_SERVICE = (
    "make the context a dataclass, and annotate a client, a catalogue or shared data as `aip.Service[…]`, "
    "which AIP neither records nor restores"
)
_SAME_DATA = "load the data of a recorded field in `ctx.step`, or annotate that field as `aip.Service[…]`"
_FRESH = "`aip messages retry --fresh` or `aip retry --fresh` starts the work anew, and repeats its tools"


class DeclaredContexts:
    """Tracks the contexts of one attempt. A replay numbers them in the same order as the first attempt."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        # Maps `id(context)` to the context and whether it is mutable.
        self._started: dict[int, tuple[Any, bool]] = {}
        self.token = object()  # Stands for this attempt in the longer-lived global `_OWNERS`.
        turn = turn_of(ctx)
        self.keys, self._is_durable = turn.keys, turn.is_durable
        self.watch_call: WatchCall | None = getattr(getattr(turn, "cell", None), "watch_call", None)

    def start(self, context: Any) -> None:
        if not self._is_durable or id(context) in self._started or data.is_constant(context):
            return
        if declared(type(context), KEPT) and context is not getattr(self.keys.adapter, "context", None):
            raise UsageError(
                f"{type(context).__name__} has `aip.Kept` fields, but this run has no chat to keep them for",
                hint="create this context in `agent_of(context=…)`, or store its data with `ctx.update`",
            )
        try:
            pictures = data.pictures(context)
        except InvalidPayload as error:
            raise UsageError(error.message, hint=DECLARE_SERVICE) from None
        can_change = any(map(data.can_change, pictures.values())) or (
            bool(pictures) and not data.is_frozen(context)
        )
        self._started[id(context)] = context, can_change or isinstance(context, dict)

    def check_own(self, context: Any, name: Any, objects: Iterable[Any], use: str = "") -> None:
        """Raise `InvalidPayload` if any of `objects` outlives the turn. `name` is the field of `context` that holds them.

        Finding all long-lived objects is slow, so a check that has passed is not repeated.
        """
        agent = turn_of(self.ctx).instance
        passed, objects = _PASSED.setdefault(type(agent), set()), list(objects)
        # The cache key includes how deeply the change is nested in the field. A deeper change reaches objects that an earlier,
        # shallower check did not cover.
        depth = min(len(objects), data.DEPTH_MAX)
        checked = type(context).__qualname__, name, use, depth
        if objects and checked not in passed:
            if not lasting_ids(agent).isdisjoint(map(id, objects)):
                raise _shared(context, name)
            passed.update([checked] if len(passed) < PASSED_MAX else ())

    def of_call(
        self, name: str, what: str, roots: Sequence[Any], parent: FieldChanges | None
    ) -> FieldChanges:
        contexts = list({id(root): root for root in roots if id(root) in self._started}.values())
        changing = [context for context in contexts if self._started[id(context)][1]]
        # Calls that share a mutable context must run one at a time, so they take a lock. A nested call would deadlock on its
        # parent call's lock. So the calls under each parent get a separate lock, while the parent's lock keeps out all other
        # calls.
        within = (
            f"{[*self._started].index(id(changing[0]))} {parent.name if parent else ''}" if changing else ""
        )
        group = within and int.from_bytes(hashlib.sha256(within.encode()).digest()[:6]) + 1
        return FieldChanges(self, name, what, roots, contexts, group or 0)

    def resume(self, context: Any, state: dict[str, Any], turn: str) -> Callable[[], None]:
        """Give a new `context` the `aip.Kept` fields that a chat has in `state`. Return a function that saves them there.

        In `state`, `turn` names the latest turn, `after` holds the data from its end, and `before` holds the data from its
        start, for retries.
        """
        names = sorted(declared(type(context), KEPT))
        try:
            # This chat stores its `aip.Kept` fields. Refuse a field whose objects are shared with other chats, or this chat
            # would store their data too.
            for name in names:
                picture = data.picture(context, name, getattr(context, name, None))
                self.check_own(context, name, [context, *data.changeable_objects(picture)], KEPT)
        except InvalidPayload as error:
            raise UsageError(error.message, hint=DECLARE_SERVICE) from None
        before = state.get("before" if state.get("turn") == turn else "after") or {}
        if "changes" in before:
            from ...migrations.contexts import restore_kept

            restore_kept(before, context, names)
        for name in before.get("kept", {}).keys() & names:
            data.put(context, name, value_of(before["kept"][name])[0])

        def keep() -> None:
            try:
                kept = {name: data.recorded(context, name, getattr(context, name)) for name in names}
            except InvalidPayload as error:
                raise UsageError(
                    error.message, hint="store less in `aip.Kept` fields, or store the data in a database"
                ) from None
            if kept != (state.get("after") or {}).get("kept", {}):
                state.update(turn=turn, before=before, after={"kept": kept})

        return keep


@dataclass(eq=False)
class FieldChanges:
    """Records and replays the changes that one tool, node or callback makes to a framework's context objects.

    The call may run in a nested agent or graph. The contexts of the enclosing agents and graphs are then covered too.
    """

    attempt: DeclaredContexts
    name: str
    what: str
    roots: Sequence[Any]
    contexts: Sequence[Any]
    group: int  # Calls of the same group run one at a time; 0 lets the call run concurrently.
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

    def end(self) -> dict[str, Any]:
        if self._end_watch is not None:
            self._end_watch()
        lost: list[dict[str, Any]] = [{} for _ in self._before]
        places = [
            list(self._places(*parts)) for parts in zip(self.contexts, self._before, lost, strict=False)
        ]
        earlier = (place.old for changed in places for place, _ in changed)
        given = GivenData(
            tree
            for old in earlier
            if old and not data.is_single(old.value)
            for tree in data.earlier_trees(old)
        )
        changes = [
            {str(number): _change(*pair, given) for number, pair in enumerate(changed)} | refused
            for changed, refused in zip(places, lost, strict=True)
        ]
        return {"fields": changes} if any(changes) else {}

    def _places(
        self, context: Any, before: dict[Any, data.Picture], lost: dict[str, Any]
    ) -> Iterator[tuple[data.Place, Any]]:
        """Yield each field or nested item of `context` that differs from the snapshot `before`, with its encoded new value.

        If a field's change cannot be recorded, add the field and the reason to `lost`.
        """
        now = data.fields(context)
        for name in {**before, **now}:
            try:
                picture = data.picture(context, name, now[name]) if name in now else None
                if places := list(data.changed_places([name], before.get(name), picture, context)):
                    self.claim(context, name, data.changed_objects(before.get(name), picture))
                yield from [
                    (place, place.new and data.recorded(context, name, place.new.value)[0])
                    for place in places
                ]
            except InvalidPayload as error:
                reason = f"{self.what} has changed the context, and {error.message}"
                lost[_public_name(context, name)] = {"lost": reason}
                self._stop(StepsDiverged(reason, hint=DECLARE_SERVICE))

    def restore(self, record: dict[str, Any]) -> None:
        removed = RemovedKeys()
        try:
            if "context" in record or "globals" in record:
                from ...migrations.contexts import restore_call

                restore_call(record, self)
            targets = [
                target
                for context, changes in zip(self.contexts, record.get("fields", ()), strict=False)
                for name, change in changes.items()
                if name not in declared(type(context), SERVICE)
                and (target := self._target(context, change, removed))
            ]
            given = GivenData(tree_of([target.current for target in targets]))
            for target in targets:
                self._restore(target, given)
        except InvalidPayload as error:
            raise StepsDiverged(
                f"{self.what} cannot be replayed: {error.message}", hint=DECLARE_SERVICE
            ) from None
        if any(record.get("fields", ())[len(self.contexts) :]):
            raise StepsDiverged(
                f"cannot replay {self.what}: it changed a context object that this attempt does not have",
                hint=_FRESH,
            )

    def _target(self, context: Any, change: dict[str, Any], removed: RemovedKeys) -> _Target | None:
        """Find the field or nested item of `context` to which the recorded `change` applies.

        Return None if there is nothing to replay. Either the change removes a key that is already gone, or the author has since
        declared the field as a service. Service fields, such as database clients, are never replayed.
        """
        if "lost" in change:
            raise StepsDiverged(change["lost"], hint=DECLARE_SERVICE)
        path, owners, parts = value_of(change["key"]), [context], data.fields(context)
        if path and path[0] in declared(type(context), SERVICE):
            return None
        for key in path if "gone" in change else path[:-1]:
            if (inner := data.parts_of(parts.get(key))) is None:
                raise self._other_data(context, path[0])
            owners, parts = [*owners, parts[key]], inner
        if "gone" in change:
            if change["gone"] not in (keys := removed.by_digest(owners[-1], parts)):
                return None
            path.append(keys[change["gone"]])
        elif "value" in change and not (
            path[-1] in parts or change["is_new"] or isinstance(owners[-1], dict)
        ):
            raise StepsDiverged(
                f"cannot replay: {self.what} has changed {data.shown(owners[-1], path[-1])}, which the class no longer has",
                hint=_FRESH,
            )
        return _Target(change, path, owners, parts.get(path[-1]), path[-1] in parts)

    def _restore(self, target: _Target, given: GivenData) -> None:
        change, path, owners, current, is_present = target
        in_place = value_of(change["in_place"])[0] if "in_place" in change else None
        self.claim(owners[0], path[0], [*owners[1:], *data.objects_at(current, in_place)])
        if "value" not in change:
            data.remove(owners[-1], path[-1])
            return
        try:
            (value,) = value_of(given.filled(change["value"]))
        except GivenDataGone:
            raise self._other_data(owners[0], path[0]) from None
        if change.get("fits") and path[-1] in record_fit.fields_of(type(owners[-1])):
            record_fit.check_type(type(owners[-1]), path[-1], value)
        if (merged := data.merged(current, value, in_place)) is not current or not is_present:
            data.put(owners[-1], path[-1], merged)

    def _other_data(self, context: Any, name: Any) -> StepsDiverged:
        return StepsDiverged(
            f"{self.what} has changed {data.shown(context, name)}, which now lacks data that it had then",
            hint=f"{_SAME_DATA}. {_FRESH}",
        )

    def claim(self, context: Any, name: Any, changed: Iterable[Any]) -> None:
        """Claim `context` and the `changed` objects in its field `name` for this turn.

        Raise `InvalidPayload` if another turn also uses one of them. A replay of this turn would overwrite the other turn's
        data.
        """
        others = [call for call in _RUNNING if call.attempt is not self.attempt]
        self.attempt.check_own(context, name, objects := [context, *changed])
        for value in objects:
            is_in_use = any(id(value) in call.object_ids for call in others)
            if is_in_use or not _OWNERS.claim(value, self.attempt.token):
                raise _shared(context, name)

    @functools.cached_property
    def object_ids(self) -> set[int]:
        """The ids of all objects that the call's contexts held when the call began."""
        ids = set(map(id, self.contexts))
        waiting = [picture for pictures in self._before for picture in pictures.values()]
        while waiting:
            ids.add(id((picture := waiting.pop()).value))
            waiting += (picture.parts or {}).values()
        return ids

    def _stop(self, error: StepsDiverged) -> StepsDiverged:
        self.attempt.keys.refusal = self.attempt.keys.refusal or error
        return error


class _Target(NamedTuple):
    """The location of a recorded change in a replay's context. `owners` lists the enclosing objects, context first."""

    change: dict[str, Any]
    path: list[Any]
    owners: list[Any]
    current: Any
    is_present: bool


def _change(place: data.Place, tree: Any, given: GivenData) -> dict[str, Any]:
    path, old, new, owner = place
    if new is None:
        return {"key": tree_of(path[:-1]), "gone": RemovedKeys.digest(path[-1])}
    declaration = record_fit.fields_of(type(owner)).get(path[-1])
    return {
        "key": tree_of(path),
        "is_new": old is None,
        "value": [tree if data.is_single(new.value) else given.left_out(tree)],
        "in_place": tree_of([data.in_place(old, new)]),
        "fits": declaration is not None and record_fit.fits(new.value, declaration.annotation),
    }


def _public_name(context: Any, name: Any) -> str:
    """Return the field name to show in messages. Dict keys are hidden, since a key may identify another person."""
    return data.WHOLE if isinstance(context, dict) else str(name)


def _shared(context: Any, name: Any) -> InvalidPayload:
    return InvalidPayload(f"{data.shown(context, _public_name(context, name))} is shared with other turns")


class _Owners:
    """Remembers which attempt changed each object in a framework's context.

    An object is forgotten once the application no longer refers to it.
    """

    def __init__(self) -> None:
        self._owners: dict[int, tuple[Any, object]] = {}
        self._swept_at = 0

    def claim(self, value: Any, owner: object) -> bool:
        if len(self._owners) > 2 * self._swept_at:
            self._owners = {at: pair for at, pair in self._owners.items() if sys.getrefcount(pair[0]) > 2}
            self._swept_at = len(self._owners)
        return self._owners.setdefault(id(value), (value, owner))[1] is owner


_OWNERS = _Owners()
# The fields that have passed `check_own`, by agent class.
_PASSED: WeakKeyDictionary[type, set[Any]] = WeakKeyDictionary()
_RUNNING: WeakSet[FieldChanges] = WeakSet()
