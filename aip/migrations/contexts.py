"""Reads the records in which `aip/v1` has stored the changes to a framework's context.

A call's record has them under `context`, and a chat's state under `before` and `after`:

    {"number": 2, "beside": {NAME: …}, "changes": [CHANGE, …]}

`number` orders the records of an attempt. `beside` names the calls that were running or unwritten, whose changes the record may
have too. Under `globals`, a call's record has only the names of the global variables that the call has changed.

    entry of CHANGE   meaning
    shown             The place's name, for messages.
    path              The path of the changed object. It begins with an index into the call's roots, where closures come last.
    key               The attribute or key, or the digest of a removed key. Without it, all items of a list or set are replaced.
    value             The new value. Data that the application had supplied appears only as digests (`turns/given_data.py`).
    same              The path of the new value, if that is an object which the context already had.
    gone              The key was removed.
    fits, had         The attribute was a declared field, or existed before the first call.
    given, places     A list's first items are left out: their count and digest, and the former index of each item.
    lost, is_shared   The value was not recorded.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from ..agent import turn_of
from ..errors import InvalidPayload
from ..runtime.durable.arguments import digest_of
from ..runtime.durable.declarations import SERVICE, declared
from ..runtime.transcripts import record_fit
from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.turns import context_data as data
from ..runtime.turns.given_data import PART, GivenData, GivenDataGone, RemovedKeys
from ..runtime.turns.object_forms import form_of, tree_of, value_of

_WHOLE, _ABSENT = object(), object()  # These keys stand for all items, and for a key that is already removed.
_MISFITS = (AttributeError, LookupError, TypeError, ValueError)
_CURE = (
    "keep such data in a field of the context, and build the context as in the first attempt; otherwise cancel the work, "
    "or start it anew with `aip messages retry --fresh` or `aip retry --fresh`, which repeats its tools"
)


def restore_kept(record: dict[str, Any], context: Any, names: Collection[str]) -> None:
    """Give the fields `names` of a new `context` the values that a chat has kept. Raises `StepsDiverged`."""
    changes = [change for change in record["changes"] if change["shown"].partition(".")[0] in names]
    what = "an earlier turn of this conversation"
    _Restorer().restore([_place_of(change, [context], [context], what) for change in changes], 0, what)


def restore_call(record: dict[str, Any], call: Any) -> None:
    """Make the changes of a replayed `call`, a `FieldChanges`, again. Raise `StepsDiverged` unless that is exact."""
    if variables := record.get("globals"):
        name = f"the global variable {next(iter(variables['changed']))}"
        raise _lost(call.what, name, "a replay restores only the fields of the context")
    changes, beside = record["context"]["changes"], record["context"]["beside"]
    places = [_place_of(change, call.roots, call.contexts, call.what) for change in changes]
    if not _are_replayed(filter(None, beside), turn_of(call.attempt.ctx)):
        why = "that value may include changes by a call beside it, which runs again"
        raise _lost(call.what, changes[0]["shown"], why)
    for place in places:
        call.claim(place.owners[0], place.change["shown"].partition(".")[0], place.owners[1:])
    _RESTORERS.setdefault(call.attempt, _Restorer()).restore(places, record["context"]["number"], call.what)


def _are_replayed(names: Iterator[str], turn: Any) -> bool:
    """Return whether each of these calls has ended under `aip/v1`. A call that runs again would repeat its changes."""
    if turn.keys.branches.wait is None:  # The playback of a saved transcript runs no call.
        return True
    lanes = getattr(getattr(turn, "recording", None), "_records", {})  # A sandbox cannot read the journal.
    ended = [
        step.begun
        for lane in lanes.values()
        for step in lane.steps
        if step.is_replayed and step.ended and step.ended.result != b"\xc0"
        if b"\xa6fields" not in (step.ended.result or step.ended.raised or b"")
    ]
    return all(any(begun.name == name or begun.key.endswith(f":{name}") for begun in ended) for name in names)


class _Place(NamedTuple):
    """The target of a change. `owners` leads from the context to the changed object, and `same` is an aliased value."""

    change: dict[str, Any]
    owners: list[Any]
    key: Any
    same: Any


def _place_of(change: dict[str, Any], roots: Sequence[Any], contexts: Sequence[Any], what: str) -> _Place:
    def objects_on(tree: Any, *key: Any) -> list[Any]:
        root, *path = value_of(tree)
        if root >= len(roots) or not any(roots[root] is context for context in contexts):
            raise _lost(what, change["shown"], "a replay restores only the fields of the context")
        if declared(type(roots[root]), SERVICE).intersection([*path, *key][:1]):
            raise _lost(what, change["shown"], "a replay does not restore an `aip.Service`")
        objects = [roots[root]]
        for part in path:
            is_item = form_of(type(objects[-1])) in ("map", "list")
            objects.append(objects[-1][part] if is_item else getattr(objects[-1], part))
        return objects

    if "lost" in change or "is_shared" in change:
        raise _lost(
            what, change["shown"], change.get("lost", "other people share that, so it is not recorded")
        )
    try:
        match change.get("key"):
            case [{"$type": kind, "value": digest}] if kind == PART:
                owners = objects_on(change["path"])
                key = RemovedKeys().by_digest(owners[-1], owners[-1]).get(digest, _ABSENT)
            case tree:
                key = _WHOLE if tree is None else value_of(tree)[0]
                owners = objects_on(change["path"], key)
        is_missing = "had" in change and "gone" not in change and not hasattr(owners[-1], key)
        if is_missing or ("fits" in change and key not in record_fit.fields_of(type(owners[-1]))):
            raise record_fit.missing_field(type(owners[-1]), key)
        return _Place(change, owners, key, objects_on(change["same"])[-1] if "same" in change else None)
    except _MISFITS:
        raise _lost(what, change["shown"], "the new context has no such place") from None


@dataclass
class _Restorer:
    """Applies the records of one attempt."""

    # The values that records have overwritten, from which later records may take the data that they omit.
    replaced: list[Any] = field(default_factory=list)
    # For each object's id and key, this has the number of the record that has set it last, and the object.
    latest: dict[tuple[int, Any], tuple[int, Any]] = field(default_factory=dict)
    first_items: dict[int, list[Any]] = field(
        default_factory=dict
    )  # The items of each list before any record.

    def restore(self, places: list[_Place], number: int, what: str) -> None:
        for _, (*_, owner), key, _ in places:
            with suppress(InvalidPayload):
                self.replaced.append(
                    tree_of(owner if key is _WHOLE else (data.parts_of(owner) or {}).get(key))
                )
        is_partial = any("is_partial" in place.change for place in places)
        given = GivenData(reversed(self.replaced) if is_partial else ())
        for place in places:
            try:
                self._apply(place, number, given)
            except GivenDataGone:
                raise _lost(what, place.change["shown"], "that now lacks data that it had then") from None
            except _MISFITS as error:
                raise _lost(what, place.change["shown"], f"it does not fit this context: {error}") from None

    def _apply(self, place: _Place, number: int, given: GivenData) -> None:
        change, (*_, owner), key, value = place
        if "value" in change:
            (value,) = value_of(given.filled(change["value"]))
            if change.get("fits"):
                record_fit.check_type(type(owner), key, value)
        if "given" in change:
            first, (count, digest) = self.first_items.setdefault(id(owner), list(owner)), change["given"]
            if digest_of(_plain(first[:count])).hex() != digest:
                raise GivenDataGone
            added = iter(value)
            value = [next(added) if index is None else first[index] for index in change["places"]]
        # The records of concurrent calls do not reach the journal in the order in which those calls have ended.
        if self.latest.get((id(owner), key), (0,))[0] > number:
            return
        self.latest[id(owner), key] = number, owner
        if key is _WHOLE:
            owner.clear()
            (owner.update if isinstance(owner, set) else owner.extend)(value)
        elif "gone" in change:
            data.remove(owner, key)
        else:
            data.put(owner, key, value)


def _plain(value: Any, depth: int = 8) -> Any:
    """Return the form of a value from which the digest in `given` was made."""
    if form_of(type(value)) == "scalar":
        return value
    parts = dict(enumerate(value)) if isinstance(value, tuple) else data.parts_of(value) or {}
    inner = {key: _plain(part, depth - 1) for key, part in parts.items()} if depth else {}
    return [type(value).__name__, inner, value if isinstance(value, set) else None]


def _lost(what: str, place: str, why: str) -> StepsDiverged:
    return StepsDiverged(f"the context cannot be restored: {what} has changed {place}, and {why}", hint=_CURE)


_RESTORERS: WeakKeyDictionary[Any, _Restorer] = WeakKeyDictionary()
