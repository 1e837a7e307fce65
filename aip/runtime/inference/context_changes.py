"""Records what tools, nodes and callbacks change in the application's context, and makes those changes again in a replay.

A repeated attempt builds a new context (`context`, `deps`) and skips the recorded calls. So each call's record lists what the
call changed in the context: the location (*place*) of each changed value, and the new value.

    if the changed object                  then a replay
    was built anew for this attempt        sets the recorded value, even if a later call was replayed first
    remains from an earlier attempt        leaves it alone: it has the change, and perhaps later changes by other work
    got a value that cannot be recorded    stops the work
    lost the field in a code update        stops the work
    is shared with another person or chat  treats it as a global variable, with no recorded value (`global_variables.py`)
    outlasts the turn                      takes its older data from the new context, and stops the work if that data is
                                           missing (`lasting_data.py`)

Concurrent calls see each other's changes, so two calls may change the same value. If one call then reruns while the other is
replayed, a change may be applied twice or lost. In that case the work stops (`repeated_changes.py`).

To detect this, each record lists the concurrent calls. Records do not reach the journal in the order in which their calls end.
So a finished call still counts as concurrent until its record is known to be written.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from types import CellType
from typing import Any
from weakref import WeakKeyDictionary

from ...errors import InvalidPayload
from ..durable.turn_keys import FunctionProgress
from ..transcripts import record_fit
from ..transcripts.transcript import StepsDiverged
from ..transcripts.typed_values import TYPE
from ..turns.context_data import is_single
from ..turns.given_data import PART, GivenData, GivenDataGone, RemovedKeys
from ..turns.object_forms import form_of, tree_of, value_of
from .context_snapshots import (
    GONE,
    WHOLE,
    Earlier,
    Place,
    differences,
    earlier_value,
    has_place,
    paths_in,
    snapshots,
    unfold,
)
from .lasting_data import (
    Found,
    OutsideChanges,
    Trail,
    digest_of_value,
    given_trees,
    includes,
    with_first_items,
)
from .repeated_changes import Repeated, RepeatedChanges

CHANGED_MAX = 16_384  # The maximum number of changed objects that a process remembers.
# The maximum number of context fields that a process checks for data that outlasts a turn (`_warn_if_lasting`).
CHECKED_MAX = 1_024
_CHECKED: set[tuple[object, ...]] = set()
_FRESH = "`aip messages retry --fresh` or `aip retry --fresh` starts the work anew, and repeats its tools"
_DATA = "keep data in the context, and make clients and connections where it is built"
_SERVICE = "annotate data that outlasts a turn as `aip.Service[…]`, which AIP neither records nor restores"
_IN_TURN = "make that change after the call's waits and inner agents, or let the calls run in turn"


@dataclass(slots=True, eq=False, weakref_slot=True)
class TrackedCall:
    """A running tool, node or callback whose changes to the context are tracked.

    `seen` holds the context locations that concurrent calls have recorded, and `restored` those that were set from records.
    """

    name: str
    parent: TrackedCall | None
    roots: Sequence[Any]
    before: list[Any]
    progress: FunctionProgress
    seen: set[Place] = field(default_factory=set)
    restored: set[Place] = field(default_factory=set)
    # True once the call has got further than in any earlier attempt, so that no record contains its next changes.
    is_ahead: bool = False
    _ids: set[int] | None = None

    def watched_ids(self) -> set[int]:
        """Return the ids of the context objects that are watched for changes during this call."""
        if self._ids is None:
            self._ids = set(paths_in(self.before))
        return self._ids

    def lineage(self) -> Iterator[TrackedCall]:
        call: TrackedCall | None = self
        while call is not None:
            yield call
            call = call.parent


class ContextChanges:
    """Tracks the changes that one attempt's calls make to the application's context.

    `behind` returns how many calls are still being replayed from the journal. `party` is a string that identifies the person
    and the conversation that the attempt serves.
    """

    def __init__(
        self, behind: Callable[[], int] = lambda: 0, party: str = "", lasting: Callable[[], set[int]] = set
    ) -> None:
        self._party, self._lasting = party, lasting
        self.outside = OutsideChanges([])
        # Earlier snapshots of the context. Every change that they include is already recorded in the journal.
        self._settled: list[Any] = []
        # The context values that restoring records has overwritten, in encoded form.
        self._replaced: list[Any] = []
        # Each restored list's items before the restore, by the list's id. Old records refer to them (`with_first_items`).
        self._first_items: dict[int, list[Any]] = {}
        self._open: dict[TrackedCall, None] = {}
        # The calls whose records are not yet in the journal, by name. A crash would make them rerun. A running call maps to its
        # `TrackedCall`, and a finished call to its final `FunctionProgress.position` plus 1.
        self._unwritten: dict[str, TrackedCall | int] = {}
        self._shown: dict[str, str] = {}  # The display name of each call, for error messages.
        self._number = 0  # The number of the latest record.
        # For each context location: the number of the record that last set it, and the object that contains it.
        self._latest: dict[Place, tuple[int, Any]] = {}
        self._made: dict[Place, Any] = {}  # The places changed by calls that ran in this attempt.
        self._repeated = RepeatedChanges()
        self._added: set[Place] = set()  # Attributes that calls have added, which a new context lacks.
        self._behind_now = behind
        self._behind = 0  # The peak number of calls replaying at once; 0 again when none is replaying.
        # The objects watched for repeated changes, and their snapshots.
        self._looked: tuple[list[Any], list[Any]] = [], []

    def begin(
        self,
        name: str,
        roots: Sequence[Any],
        parent: TrackedCall | None,
        progress: FunctionProgress | None = None,
        what: str = "",
    ) -> TrackedCall:
        progress, self._shown[name] = progress or FunctionProgress(), what or name
        self._look()
        self._check()
        memo: dict[int, Any] = {}
        call = TrackedCall(name, parent, roots, snapshots(roots, memo), progress)
        self.outside.pause(memo)
        self._settled = [*self._settled, *self._unsettled(call)] if self._unwritten else call.before
        self._unwritten[name], self._open[call] = call, None
        progress.before_move = functools.partial(self._moves, call)
        if name:
            _RUNNING[call] = self._party
        self._watch(memo)
        return call

    def _unsettled(self, call: TrackedCall) -> list[Any]:
        settled = {id(Earlier(root).value) for root in self._settled}
        return [root for root in call.before if id(Earlier(root).value) not in settled]

    def drop(self, call: TrackedCall) -> dict[int, Any]:
        """Stop watching a call. Return the snapshots taken while doing so, by object id, for reuse."""
        memo: dict[int, Any] = {}
        if call in self._open:
            memo = self._look()
            del self._open[call]
            _RUNNING.pop(call, None)
            call.progress.before_move = None
            self._unwritten[call.name] = call.progress.position + 1
            if call.name and not self._open:
                self.outside.resume(memo)
            self._watch(memo)
        return memo

    def written(self, call: TrackedCall) -> None:
        self._unwritten.pop(call.name, None)

    def end(self, call: TrackedCall, is_kept: bool = False) -> dict[str, Any] | None:
        """End `call`, and return a record of its changes to the application's context object; None if it made none.

        Set `is_kept` if the record carries the changes over to the next turn of a chat.
        """
        memo = self.drop(call)
        self._check()
        changed = list(differences(call.before, snapshots(call.roots, memo), call.seen))
        if is_kept:
            changed = self.outside.without(changed, memo, self._lasting)
        if not changed:
            self.written(call)  # It changed nothing, so later records need not list it as concurrent.
            return None
        unfold(call.before)
        self._number += 1
        owners = {(id(owner), key): owner for _, owner, key, _ in changed}
        self._made |= {place: owner for place, owner in owners.items() if place not in call.restored}
        for other in self._open:
            other.seen.update(owners)
        self._added.update(
            (id(owner), key) for path, owner, key, _ in changed if not has_place(call.before, path, key)
        )
        # An unrelated call that is still running may have added an attribute. Without such a call, `_added` lists all added
        # attributes.
        is_alone = not set(self._open) - set(call.lineage())
        paths, around = _known_paths(call.before, changed, memo), {outer.name for outer in call.lineage()}
        beside = (entry for entry in self._unwritten.items() if entry[0] not in around)
        others = [other.watched_ids() for other, party in _RUNNING.items() if party != self._party]
        changes: list[dict[str, Any]] = []
        unshared: list[Found] = []
        for path, owner, key, value in changed:
            if not _CHANGED.is_shared(owner, self._party, any(id(owner) in ids for ids in others)):
                unshared.append((path, owner, key, value))
            elif not is_kept:
                changes.append({"shown": _without_keys(call.roots, path, key), "is_shared": True})
        given = GivenData(
            given_trees(unshared, [*self._settled, *call.before], _CHANGED.trails, self._lasting)
        )
        for path, owner, key, value in unshared:
            is_original = is_alone and (id(owner), key) not in self._added
            changes.append(change := _recorded(path, owner, key, value, paths, is_original))
            earlier = earlier_value(call.before, path, key)
            if "value" in change and not is_kept:
                self._warn_if_lasting(owner, _without_keys(call.roots, path, key), call.roots)
            if "value" in change and not is_single(value):
                if (partial := [given.left_out(change["value"][0])]) != change["value"]:
                    change |= {"value": partial, "is_partial": True}
                if earlier is not GONE and (key is WHOLE or "is_partial" in change):
                    change["size"] = earlier.size()
            if is_kept:
                change |= {"was": digest_of_value(earlier), "now": digest_of_value(value)}
        return {
            "number": self._number,
            "beside": {
                name: other if isinstance(other, int) else other.progress.position for name, other in beside
            },
            "changes": changes,
        }

    def _warn_if_lasting(self, owner: Any, place: str, roots: Sequence[Any]) -> None:
        """Warn if `owner` outlasts the turn, and so may get other people's data. The slow check runs once per `place`."""
        if (checked := (place, *map(type, roots))) not in _CHECKED and len(_CHECKED) < CHECKED_MAX:
            _CHECKED.add(checked)
            if id(owner) in self._lasting():
                logging.getLogger("aip.agent").warning(
                    "%s outlasts its turn, so what other code adds to it during a call is recorded in this "
                    "person's transcript; %s",
                    place,
                    _SERVICE,
                )

    def restore(
        self, record: dict[str, Any], roots: Sequence[Any], what: str, parent: TrackedCall | None = None
    ) -> None:
        """Reapply the recorded changes of a call. Raise `StepsDiverged` if a change cannot be applied."""
        number, around = record["number"], [outer.name for outer in parent.lineage()] if parent else []
        self._number = max(self._number, number)
        self._look()
        self.outside.pause({})
        changes = [change for change in record["changes"] if "is_shared" not in change]
        given, removed = self._given(changes, roots), RemovedKeys()
        planned = [_planned(change, roots, what, given, removed) for change in changes]
        for owner, key, change, value in filter(None, planned):
            place = id(owner), key
            if "given" in change:
                first_items = self._first_items.setdefault(id(owner), list(owner))
                if (value := with_first_items(first_items, change, value)) is None:
                    raise _lost(what, change["shown"], "that list now begins with different items")
            if (
                place not in self._latest
                and not self._open
                and self._has_already(owner, key, change, value, what)
            ):
                continue
            if place in self._made:
                raise _lost(
                    what, change["shown"], "a later call has changed that value before the replay got to it"
                )
            self._repeated.recorded(place, record["beside"])
            if self._latest.get(place, (0,))[0] > number:
                continue
            self._latest[place] = number, owner
            self._added.update(() if "had" in change else (place,))
            try:
                _apply(owner, key, value, "gone" in change)
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                raise _lost(what, change["shown"], f"it does not fit this context: {error}") from None
            _CHANGED.add(change["object"], owner)
            self._repeated.overwritten(place, around)
            for call in self._open:
                call.restored.add(place)
        if not self._open:
            self.outside.resume({})
        self._watch({})
        self._check()

    def _given(self, changes: list[dict[str, Any]], roots: Sequence[Any]) -> GivenData:
        """Collect the context data that is needed to restore `changes`.

        A change's record may omit data that the context already held. That data is first looked up in the values that `changes`
        overwrite. If some is missing there, all values overwritten so far are used.
        """
        self._replaced += (trees := [tree for place in _places(changes, roots) for tree in _trees_at(*place)])
        partial = [change["value"] for change in changes if "is_partial" in change]
        try:
            (given := GivenData(trees if partial else ())).filled(partial)
        except GivenDataGone:
            return GivenData(reversed(self._replaced))
        return given

    def _has_already(self, owner: Any, key: Any, change: dict[str, Any], value: Any, what: str) -> bool:
        """Return whether `owner[key]` already has the items that the recorded `change` adds.

        That is possible if `owner` has stayed in memory since the earlier attempt. Other work may then have added items too.
        Raise `StepsDiverged` if restoring the recorded `value` would drop those items.
        """
        current = _value_at(owner, key)
        if "size" not in change or not isinstance(current, Collection) or not isinstance(value, Collection):
            return False
        if len(current) <= change["size"] or includes(value, current) or id(owner) not in self._lasting():
            return False
        if len(value) > change["size"] and includes(current, value):
            return True
        raise _lost(what, change["shown"], "other work has added to that since", _SERVICE)

    # Calls that run again -------------------------------------------------------------------------------------------

    def _watched(self) -> list[TrackedCall]:
        """Return the running calls that may be repeating a context change from an earlier attempt.

        Such a repeat can conflict with the record of a concurrent call. Restoring that record may apply the change a second
        time, or overwrite it.
        """
        if self._behind > 1:
            return list(self._open)
        named = [call for call in self._open if call.name in self._repeated.named]
        for call in () if self._behind else named:
            # The replay is over. So if a call is waiting for a step, no earlier attempt has finished that step.
            call.is_ahead |= call.progress.is_waiting
        return [call for call in named if not call.is_ahead]

    def _watch(self, memo: dict[int, Any]) -> None:
        roots = list({id(root): root for call in self._watched() for root in call.roots}.values())
        self._looked = roots, snapshots(roots, memo)

    def _moves(self, call: TrackedCall) -> None:
        if self._looked[0] and not call.is_ahead:
            self._watch(self._look())

    def _look(self) -> dict[int, Any]:
        """Find the context changes since `_watch` was last called. Return the new snapshots, by object id.

        A rerunning call may have made these changes before, so they are registered as possible repeats.
        """
        (roots, before), memo = self._looked, dict[int, Any]()
        if watched := roots and self._watched():
            # The context can change even while every call is waiting: code that reads a call's stream may change it. In that
            # case any watched call may be responsible.
            running = {call for call in self._open if call.progress.may_run} or watched
            positions = {call.name: call.progress.position for call in watched if call in running}
            for path, owner, key, _ in differences(before, snapshots(roots, memo)) if positions else ():
                self._repeated.add((id(owner), key), Repeated(shown_place(path, key), owner, dict(positions)))
        self._behind = (behind := self._behind_now()) and max(behind, self._behind)
        return memo

    def _check(self) -> None:
        if fault := self._repeated.fault({call.name for call in self._open} if self._behind else ()):
            raise _lost(self._shown[fault[0]], *fault[1:], _IN_TURN)


# Records ----------------------------------------------------------------------------------------------------------------


def _known_paths(before: list[Any], changes: list[Found], memo: dict[int, Any]) -> dict[int, list[Any]]:
    """Map object ids to paths in the snapshot `before`, so that a record can refer to an object instead of copying it.

    A call may both move an object and modify it. If `changes` do not list those modifications, the object is left out of the
    map.
    """
    paths, places = paths_in(before), {(id(owner), key) for _, owner, key, _ in changes}
    for *_, value in changes:
        if id(value) in paths:
            within = differences(
                [earlier_value(before, paths[id(value)], WHOLE).node], snapshots([value], memo)
            )
            if any((id(owner), key) not in places for _, owner, key, _ in within):
                del paths[id(value)]
    return paths


def _recorded(
    path: list[Any], owner: Any, key: Any, value: Any, known: dict[int, list[Any]], is_original: bool
) -> dict[str, Any]:
    change: dict[str, Any] = {"object": _CHANGED.token(owner), "shown": shown_place(path, key)}
    try:
        change["path"] = tree_of(path)
        # For a key removed from a dict, record only the key's digest, since the key may name another person.
        if value is GONE and isinstance(owner, dict):
            return change | {
                "shown": shown_place(path, WHOLE),
                "key": [{TYPE: PART, "value": RemovedKeys.digest(key)}],
                "gone": True,
            }
        change |= {} if key is WHOLE else {"key": tree_of([key])}
        if _is_field(owner, key):
            change["fits"] = record_fit.fits(value, record_fit.fields_of(type(owner))[key].annotation)
        elif is_original and form_of(type(owner)) == "object":
            change["had"] = True  # The attribute existed before any call ran, so a replay must find it too.
        if value is GONE:
            change["gone"] = True
        # Record an alias, so that both names refer to one object after a replay.
        elif key is not WHOLE and id(value) in known:
            change["same"] = tree_of(known[id(value)])
        else:
            change["value"] = tree_of([list(value) if key is WHOLE and isinstance(value, list) else value])
    except InvalidPayload as error:
        change["lost"] = f"its value {error.message}"
    return change


def digest_at(change: dict[str, Any], roots: Sequence[Any], removed: RemovedKeys) -> str | None:
    """Return the digest of the current value at the context location that `change` names.

    Return None if the location is missing. Also return None if the changed object has stayed in memory, since it then already
    has the change.
    """
    try:
        owner = _at(roots, value_of(change["path"]))
        if _CHANGED.has(change["object"], owner):
            return None
        return digest_of_value(_value_at(owner, _key_of(change, owner, removed)))
    except AttributeError, LookupError, TypeError, ValueError:
        return None


def can_fill(change: dict[str, Any], changes: list[dict[str, Any]], roots: Sequence[Any]) -> bool:
    """Return whether the context still has the data that is needed to restore `change`.

    A change's record may omit data that the context already held. That data is looked up only at the locations of `changes`.
    """
    try:
        if "is_partial" in change and digest_at(change, roots, RemovedKeys()) is not None:
            GivenData(tree for place in _places(changes, roots) for tree in _trees_at(*place)).filled(
                change["value"]
            )
    except GivenDataGone:
        return False
    return True


def _places(changes: list[dict[str, Any]], roots: Sequence[Any]) -> Iterator[tuple[Any, Any]]:
    removed = RemovedKeys()
    for change in changes:
        # Skip a location that is missing from the context: `_planned` raises the error for it.
        with suppress(AttributeError, LookupError, TypeError, ValueError):
            yield (owner := _at(roots, value_of(change["path"]))), _key_of(change, owner, removed)


def _key_of(change: dict[str, Any], owner: Any, removed: RemovedKeys) -> Any:
    """Return the key that a change applies to; GONE if it removes a key that the map lacks."""
    if "key" not in change:
        return WHOLE
    if isinstance(tree := change["key"][0], dict) and tree.get(TYPE) == PART:
        return removed.by_digest(owner, owner).get(tree["value"], GONE)
    return value_of(change["key"])[0]


def _value_at(owner: Any, key: Any) -> Any:
    if key is WHOLE:
        return owner
    with suppress(AttributeError, TypeError, ValueError):
        return owner.get(key, GONE) if isinstance(owner, dict) else getattr(owner, key)
    return GONE


def _trees_at(owner: Any, key: Any) -> list[Any]:
    if (value := _value_at(owner, key)) is GONE:
        return []
    try:
        return [tree_of(value)]
    except InvalidPayload:  # Parts of the value may still be encodable.
        return list(Earlier(snapshots([value], {})[0]).trees())


def _without_keys(roots: Sequence[Any], path: list[Any], key: Any) -> str:
    """Format the path to a value that several people share. Cut it at the first dict, whose keys may name other people."""
    first = 2 if len(path) > 1 else 1
    maps = (end for end in range(first, len(path) + 1) if isinstance(_at(roots, path[:end]), dict))
    return shown_place(path[:end], WHOLE) if (end := next(maps, 0)) else shown_place(path, key)


def _is_field(owner: Any, key: Any) -> bool:
    """Return whether the author's class declares this attribute, so that a replay can detect that it was renamed."""
    kind = type(owner)
    return (
        form_of(kind) == "object" and record_fit.is_authors_class(kind) and key in record_fit.fields_of(kind)
    )


def _planned(
    change: dict[str, Any], roots: Sequence[Any], what: str, given: GivenData, removed: RemovedKeys
) -> tuple[Any, Any, Any, Any] | None:
    try:
        owner = _at(roots, value_of(change["path"]))
        if _CHANGED.has(change["object"], owner):
            return None
        if "lost" in change:
            raise _lost(what, change["shown"], change["lost"])
        key = _key_of(change, owner, removed)
        is_missing = "had" in change and "gone" not in change and not hasattr(owner, key)
        if is_missing or ("fits" in change and key not in record_fit.fields_of(type(owner))):
            raise record_fit.missing_field(type(owner), key)
        if "same" in change:
            return owner, key, change, _at(roots, value_of(change["same"]))
        value = value_of(given.filled(change["value"]))[0] if "value" in change else None
        if change.get("fits") and "value" in change:
            record_fit.check_type(type(owner), key, value)
        return owner, key, change, value
    except GivenDataGone:
        raise _lost(what, change["shown"], "that now lacks data that it had then", _SERVICE) from None
    except AttributeError, LookupError, TypeError, ValueError:
        raise _lost(what, change["shown"], change.get("lost", "the new context has no such place")) from None


def _at(value: Any, path: list[Any]) -> Any:
    for key in path:
        value = value[key] if form_of(type(value)) in ("map", "list") else getattr(value, key)
    return value


def _apply(owner: Any, key: Any, value: Any, is_gone: bool) -> None:
    if key is WHOLE:
        owner.clear()
        (owner.update if isinstance(owner, set) else owner.extend)(value)
    elif isinstance(owner, dict):
        owner.pop(key, None) if is_gone else owner.__setitem__(key, value)
    elif is_gone:
        if hasattr(owner, key):
            delattr(owner, key)
    elif hasattr(owner, "model_construct") or isinstance(owner, CellType):
        setattr(owner, key, value)
    else:
        object.__setattr__(owner, key, value)


def shown_place(path: list[Any], key: Any) -> str:
    names = [
        str(part)[:40] for part in (*path[1:], *(() if key is WHOLE else (key,))) if part != "cell_contents"
    ]
    return ".".join(names) or "a variable around it"


def _lost(what: str, place: str, why: str, cure: str = _DATA) -> StepsDiverged:
    return StepsDiverged(
        f"the context cannot be restored: {what} has changed {place}, and {why}", hint=f"{cure}. {_FRESH}"
    )


class _ChangedObjects:
    """The context objects that calls in this process have changed. Each has a random token, by which records refer to it."""

    def __init__(self) -> None:
        self._objects: OrderedDict[int, tuple[Any, list[str]]] = OrderedDict()
        self._swept_at = 0
        # The person and chat that changed each object; None if more than one did.
        self._parties: dict[int, str | None] = {}
        self._trails: dict[int, dict[Any, Trail]] = {}

    def trails(self, owner: Any) -> dict[Any, Trail]:
        self.token(owner)
        return self._trails.setdefault(id(owner), {})

    def is_shared(self, owner: Any, party: str, is_in_use: bool) -> bool:
        self.token(owner)
        if self._parties.setdefault(id(owner), party) != party or is_in_use:
            self._parties[id(owner)] = None
        return self._parties[id(owner)] is None

    def token(self, owner: Any) -> str:
        if id(owner) not in self._objects:
            self.add(os.urandom(8).hex(), owner)
        self._objects.move_to_end(id(owner))
        return self._objects[id(owner)][1][0]

    def add(self, token: str, owner: Any) -> None:
        if len(self._objects) > 2 * self._swept_at:
            unused = [at for at, entry in self._objects.items() if sys.getrefcount(entry[0]) <= 2]
            for at in (*unused, *list(self._objects)[:-CHANGED_MAX]):
                self._objects.pop(at, None)
                self._parties.pop(at, None)
                self._trails.pop(at, None)
            self._swept_at = len(self._objects)
        self._objects.setdefault(id(owner), (owner, [os.urandom(8).hex()]))

    def has(self, token: str, owner: Any) -> bool:
        return id(owner) in self._objects and token in self._objects[id(owner)][1]


_CHANGED = _ChangedObjects()
# Maps each running tool, node or callback in this process to a string that names its person and chat.
_RUNNING: WeakKeyDictionary[TrackedCall, str] = WeakKeyDictionary()
