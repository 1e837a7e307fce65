"""Controls how one attempt at durable work sees its agent's attributes, so that each change takes effect once (semantics W21).

    self.balance -= 10                    the first attempt reads 100, records it, and changes the agent
    await ctx.checkpoint(self.balance)    this ends the code segment, as every step does
    await ctx.sleep("3d")                 meanwhile another message adds 5
    return self.balance                   the replay has changed a copy of 100; here it reads the agent's 95

A *code segment* is the code between two steps. Each segment records the values of the attributes that it reads
(`state_notes.py`). A value is skipped if it is unchanged since this work last used it.

A replayed segment works on copies of the recorded values. If a restart has lost the segment's change, the change is also
applied to the agent. The replay ends at the first new segment, or at a failed segment whose changes were undone. From there on,
the code gets the agent's real attributes.

A value that must not be journaled, such as a secret, is copied from an in-memory cache (`state_cache.py`). If a value cannot be
copied, as with an array, the replay works on the agent's real value, and stops if it repeats a change (`state_watch.py`).

Only the asyncio tasks of the replayed capability see copies. Step functions, other turns, threads and AIP itself see the real
attributes.

Source: Restate, a durable execution engine, journals each read and write of an object's state, and replays the reads. Unlike
agents, its objects handle no other message while they wait, and no local variable can refer into their state.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import sys
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from types import CodeType
from typing import Any

import msgspec

from ...errors import AIPError
from .. import codec
from ..durable import guesses, state_marks
from ..durable.api_versions import Line, Stop
from ..durable.declarations import SERVICE, declared
from ..durable.state_marks import Mark
from ..transcripts.transcript import StateRecords, StepsDiverged
from . import source, state_notes
from .state_cache import StateCache
from .state_notes import Change, Failed, History, Note, Position, Read, Saved, Seen
from .state_values import (
    ABSENT,
    IMMUTABLE,
    Graft,
    Merge,
    Snapshot,
    Twin,
    are_numbers,
    changed,
    content,
    emptied,
    from_record,
    has_same_content,
    is_plain_class,
    of_class,
    renewed,
    undoing,
)
from .state_watch import Watch, is_outside
from .values import SECRET, has_methods

# Recording an attribute value above this size is postponed until the work waits or fails. If the work has changed the
# attribute, a checkpoint records the value too.
SMALL_BYTES = 16 * 2**10
# The limit on the total compressed size of the attribute values that one task or message records. A sandboxed agent must
# receive all these values in one transfer.
NOTES_BYTES_MAX = 6 * 2**20
CHANGES_MAX = 32  # The maximum number of recent attribute changes that can be undone before a retry.
LARGE_CHANGES_MAX = 2


@dataclass(slots=True, eq=False)
class _Views:
    """The `StateView` of each attempt that is running on one agent.

    Only one view, `open`, tracks the attributes at a time. So each change can be assigned to one attempt.
    """

    current: Callable[[], StateView | None]
    all: dict[StateView, None] = field(default_factory=dict)
    open: StateView | None = None
    twins: list[Twin] = field(default_factory=list)


_VIEWS: dict[int, _Views] = {}


class StateView:
    """One attempt's view of its agent's attributes.

    `current` returns the view of the attempt that is executing right now. `write` adds an encoded note about attributes
    (`state_notes.py`) to the journal of the task or message.
    """

    def __init__(
        self,
        agent: object,
        records: StateRecords,
        write: Callable[[bytes], None],
        current: Callable[[], StateView | None],
        stopped: Callable[[], Stop],
    ) -> None:
        self.refusal: StepsDiverged | None = None
        self._agent, self._records, self._write_note, self._stopped = agent, records, write, stopped
        self._kind: type = type(agent)
        self._attributes: dict[str, Any] = vars(agent)
        self._memory = state_marks.memory_of(agent)
        self._history = history = History(records.notes)
        if (mark := self._memory.mark_of(records.work)).number > history.number:
            # Another turn has checkpointed attribute changes that this work made. A crash then lost the record of those
            # changes, so write a substitute record.
            names = dict.fromkeys(filter(self._is_kept, self._attributes), b"")
            history.apply(lost := Seen(mark.number, b"", 0, (mark.place, mark.steps), names, (*names,)))
            self._write(lost)
        self._number = self._attempt = history.number + 1
        self._size_bytes = sum(map(len, records.notes))
        self._last_place = max(records.places, default=0.0)
        self._last_noted = max((at for reads in history.reads.values() for at in reads), default=(0.0, -1))
        self._at: Position = (0.0, 0)
        self._is_over = False  # True once the replay has ended.
        # Attributes that get real values instead of replayed copies.
        self._live = {*history.tested, *history.unrecorded}
        self._unrecorded = {*history.unrecorded}
        self._cache = StateCache(self._memory, records.work)
        self._watch = Watch(agent, records.work, records.places)
        # The attributes in use that live outside the instance dict (`is_outside`).
        self._outside: dict[str, Snapshot] = {}
        # The slots, cached properties and class-level containers that are small enough to compare after every step.
        self._light_outside: set[str] = set()
        self._copies: dict[str, Any] = {}
        self._open: dict[str, Snapshot] = {}  # The attribute values at the start of the open code segment.
        self._left: dict[str, Snapshot] = {}  # The attribute values when the capability last paused.
        # The attributes whose values a replay can derive from the existing records. They need no new record until other code
        # changes them.
        self._on_record: set[str] = set()
        self._unwritten: list[tuple[Position, str, Snapshot]] = []
        self._changed: set[str] = set()
        self._changes: deque[tuple[int, bytes, Position, str, Snapshot, Snapshot]] = deque(maxlen=CHANGES_MAX)
        # For each attribute that is replayed on a copy: the functions that have read it.
        self._readers: defaultdict[str, set[CodeType]] = defaultdict(set)
        # For each attribute that is replayed on a copy: the code locations that assigned to it since the last step.
        self._sets: dict[str, set[tuple[CodeType, int]]] = {}
        self._own: set[int] = set()
        self._unsure: list[tuple[str, Any, Snapshot]] = []
        self._has_saved = bool(history.saved)
        self._views = _VIEWS.setdefault(id(agent), _Views(current))
        _hook(self._kind)
        self._reset()
        self._views.all[self] = None

    def _reset(self) -> None:
        history, memory = self._history, self._memory
        mark = memory.mark_of(self._records.work)
        saved = max(history.saved, mark.number)

        def has(number: int, made_in: bytes, name: str) -> bool:
            return (
                self._records.has_succeeded
                or made_in == memory.id
                or (number <= saved and self._is_kept(name))
            )

        self._focus()
        note, changes = history.reset(memory.id, {0.0, *self._records.places}, has)
        standing = {change.name for change in changes if not self._take_back(change)}
        self._start_watches(standing)
        if note.void or note.lost or note.undone:
            self._write(note)
        if changes:
            memory.mark(self._records.work, Mark(note.number, -1))
        elif saved > history.saved:
            # The checkpoint includes changes that the journal does not list as saved. The only evidence is the `Mark` stored
            # with the checkpoint, so stop that mark from expiring.
            memory.mark(self._records.work, mark._replace(starts_left=0))

    def _take_back(self, change: Change) -> bool:
        """Undo a change of a failed attempt. Return False if the values needed for that are unavailable."""
        name = change.name
        before, after = (self._cache.snapshot((name, change.number, side)) for side in ("before", "after"))
        if before and after:
            self._change(name, after.value(), before.value())
            return True
        with contextlib.suppress(StepsDiverged, LookupError):
            if change.before and change.after:
                self._change(
                    name, *(from_record(data, self._of_agent(name)) for data in (change.after, change.before))
                )
                return True
        return False

    def _start_watches(self, standing: set[str]) -> None:
        """Watch the attributes that this work changed but cannot copy.

        `standing` names the attributes for which a failed attempt's changes could not be undone.
        """
        for name, reads in self._history.reads.items():
            changes = {at: read for at, read in reads.items() if read.number}
            is_restarted = any(read.memory != self._memory.id for read in changes.values())
            if is_restarted and SECRET.search(name) and not any(read.value for read in reads.values()):
                # This attribute holds a secret, so its earlier value was never journaled. The restart has lost that value, so
                # the replay must use the agent's current value.
                self._live.add(name)
                self._unrecorded.add(name)
            if name in self._unrecorded | standing and name not in self._history.tested:
                self._watch.expect(name, changes, self._is_kept(name))

    def _is_kept(self, name: str) -> bool:
        restored = source.restored_attributes(self._kind)
        return restored is None or name in restored

    # Attributes -----------------------------------------------------------------------------------------------------

    def covers(self, name: str) -> bool:
        is_known = name in self._attributes or name in self._copies or _has_default(self._kind, name)
        return is_known and self.may_cover(name)

    def may_cover(self, name: str) -> bool:
        return _may_be_state(self._kind, name)

    def reaches_outside(self, name: str) -> None:
        """Start watching a class-level container, a slot or a cached property that the work's code is using."""
        if name not in self._outside and name not in self._open:
            self._focus()
            self._outside[name] = Snapshot.of(self._watch.value_of(name))
            self._watch.begin(name, self._outside[name])

    def values_for(self, name: str, is_set: bool = False) -> dict[str, Any]:
        """Return the dict in which to read or set the attribute `name`: the replay's copies, or the agent's real attributes."""
        if name not in self._open:
            self._enter(name)
        if name not in self._copies:
            return self._attributes
        frame = sys._getframe(2)
        self._readers[name].add(frame.f_code)
        if is_set:
            self._sets.setdefault(name, set()).add((frame.f_code, frame.f_lasti))
        return self._copies

    def whole(self) -> dict[str, Any]:
        """Return `vars(self)` as the work's code should see it."""
        for name in [*self._attributes, *self._copies]:
            if self.may_cover(name):
                self.values_for(name)
        if not self._copies:
            return self._attributes
        return {
            name: value for name, value in (self._attributes | self._copies).items() if value is not ABSENT
        }

    def _enter(self, name: str) -> None:
        self._focus()
        reads = self._history.reads.get(name, {})
        read = reads.get(self._at)
        if self._replays(name, reads, read):
            self._copy(name, reads)
        else:
            self._leave_replay(name)
        self._begin(name)

    def _begin(self, name: str) -> None:
        self._open[name] = self._snapshot(name)
        if name not in self._copies and name not in self._outside:
            self._watch.begin(name, self._open[name])

    def _replays(self, name: str, reads: dict[Position, Read], read: Read | None) -> bool:
        if self._is_over or name in self._live or not reads:
            return False
        is_last = self._at[0] >= self._last_place
        if read is None:
            # Code past the last recorded position runs for the first time, unless a code edit has added a step and so shifted
            # the positions.
            is_new = self._at > self._last_noted and (is_last or not self._records.is_edited)
        # This code segment's checkpoint has not been saved yet.
        elif read.is_saving and self._at not in self._history.saved_at:
            is_new = (
                read.is_void
                or read.is_lost
                or not any(other.number and not other.is_lost for other in self._reads_here())
            )
        else:
            is_new = read.is_void or (read.is_lost and not self._is_kept(name))
        if is_new:
            # If this attribute may be part of a checkpoint, end the replay for all attributes, so that no checkpoint mixes real
            # values with replayed copies.
            if self._is_kept(name):
                self.end_replay()
            return False
        is_changed = any(other.number for other in reads.values())
        if is_last and self._records.is_retry and not is_changed:
            return False  # Skip the recorded value: a person may have fixed the attribute before the retry.
        return is_changed or any(other.value for other in reads.values())

    def _reads_here(self) -> list[Read]:
        return [reads[self._at] for reads in self._history.reads.values() if self._at in reads]

    def _copy(self, name: str, reads: dict[Position, Read]) -> None:
        values = {}
        for at in [self._at] if name in self._copies else sorted(at for at in reads if at >= self._at):
            if at in reads and reads[at].value:
                values = self._from_record(name, reads[at].value)
                break
            if at in reads and (snapshot := self._cache.snapshot((name, at, reads[at].attempt))):
                values = {name: snapshot.value()}
                break
        if name not in self._copies:
            values = values or {name: Snapshot.of(self._of_agent(name)).value()}
        elif values:
            self._graft(name, values)
        self._copies |= values

    def _from_record(self, name: str, data: bytes) -> dict[str, Any]:
        """Return `{name: recorded value}`, or {} if the current value should be used instead."""
        if self._records.is_edited and _migrates(self._kind):
            return {}
        try:
            return {name: from_record(data, self._of_agent(name))}
        except LookupError:
            return {}
        except StepsDiverged as misfit:
            if self._records.is_edited and not has_same_content(data, self._of_agent(name)):
                self.refusal = self.refusal or StepsDiverged(
                    f"self.{name}: {misfit.message}", hint=misfit.hint
                )
            return {}

    def _graft(self, name: str, values: dict[str, Any]) -> list[Twin]:
        graft = Graft(self._own)
        graft.run(self._copies, values, name)
        self._unsure += [(name, item, Snapshot.of(item)) for item in graft.unsure]
        return graft.twins

    def _leave_replay(self, name: str) -> None:
        self._live.add(name)
        if name in self._copies:
            self._on_record.discard(name)
            left = self._cache.snapshot((name, self._history.number, "left")) if self._is_over else None
            if left and name in self._attributes:
                self._attributes[name] = renewed(self._attributes[name], left.value(), self._copies[name])
            self._views.twins += self._graft(name, self._attributes)

    def performs(self) -> None:
        """Prepare for a step's function, which is about to run and may use the work's variables."""
        self.flush()
        if self._at[0] >= self._last_place:
            self.end_replay()

    def end_replay(self) -> None:
        """End the replay: from here on the work's code sees the agent's real attributes instead of copies."""
        self._is_over = True
        for name in list(self._copies):
            is_open = self._open.pop(name, None) is not None
            self._leave_replay(name)
            if is_open:
                self._begin(name)

    def _of_agent(self, name: str) -> Any:
        if name in self._attributes:
            return self._attributes[name]
        return of_class(self._kind, name) if _has_default(self._kind, name) else ABSENT

    def _snapshot(self, name: str) -> Snapshot:
        return Snapshot.of(self._copies[name] if name in self._copies else self._of_agent(name))

    def _redo(self, name: str, before: Snapshot, after: Snapshot) -> bool:
        """Apply the change from `before` to `after` to the agent's real attribute, since a restart has lost that change.

        Return False if it conflicts with another turn's change.
        """

        def merge(live: Any, old: Any, new: Any, key: object) -> Any:
            # This work created a list or counter, but a restart lost it. Another turn has since created its own. Merge the two.
            if old is ABSENT and type(live) is type(new):
                if content(new) is new:
                    return changed(live, emptied(new), new, merge)
                old = 0
            sets = [source.statement_at(*location) for location in self._sets.get(name, ()) if key is None]
            ways = source.ways_of_change(
                sets or map(source.function_of, self._readers[name]), name, key or name
            )
            if ways == {"add"} and are_numbers(live, old, new):
                return live - old + new
            if ways == {"set"} or new is ABSENT:
                return new
            raise StepsDiverged(
                f"a restart has lost this work's change of self.{name}, and other messages have changed that value since",
                hint="call `ctx.checkpoint` right after a change, before the next step",
            )

        try:
            changed(Snapshot.of(self._of_agent(name)).value(), before.value(), after.value(), merge)
        except StepsDiverged as conflict:
            self.refusal = self.refusal or conflict
            return False
        self._change(name, before.value(), after.value(), merge)
        return True

    def _change(self, name: str, old: Any, new: Any, merge: Merge = undoing) -> None:
        value = changed(self._of_agent(name), old, new, merge)
        if value is ABSENT:
            self._attributes.pop(name, None)
        else:
            self._attributes[name] = value

    # Code segments --------------------------------------------------------------------------------------------------

    def _focus(self) -> None:
        views = self._views
        if views.open is not self:
            if views.open is not None:
                views.open.flush()
            views.open = self

    def asks(self, lines: Sequence[Line]) -> None:
        """Record the attribute changes that the capability made since its last step, as it now requests the next step."""
        for frame, _ in lines if self._copies else ():
            self._own.update(id(frame.f_locals.get(name)) for name in source.stored_names(frame.f_code))
        if not self._stopped():  # In a cancelled attempt, steps in `finally` blocks do not end the segment.
            self.flush()
            self._at = self._at[0], self._at[1] + 1

    def resumes(self, place: float) -> None:
        """Resume tracking attributes after a step returns. `place` is the index of the step's outcome in the work's records.

        Attributes used earlier are tracked again, since the code may change them through local variables.
        """
        # Advance the position only if the step has a record. If a code edit has inserted the step, it has no record and `place`
        # is fractional.
        if place and place == int(place) and not self._stopped():
            self.flush()
            self._at = place, 0
            if place >= self._records.first_new_place:
                self.end_replay()
        self._sync()
        for name, left in list(self._left.items()):
            value = self._copies.get(name, self._attributes.get(name))
            is_small = content(value) is not None and 0 < len(left.data) <= SMALL_BYTES
            if name not in self._open and (is_small or name in self._watch.light):
                self._enter(name)
        for name in self._light_outside - self._left.keys():
            self.reaches_outside(name)

    def _sync(self) -> None:
        for twin in self._views.twins:
            twin.sync()

    def flush(self, is_saving: bool = False) -> None:
        """End the open code segment, and record its reads and changes."""
        if self._views.open is self:
            self._views.open = None
        self._sync()
        self._check_unsure()
        opened, self._open = self._open, {}
        unrecorded = self._flush_outside(opened)
        values, changes = dict.fromkeys(unrecorded, b""), [*unrecorded]
        for name, before in opened.items():
            after = self._snapshot(name)
            is_changed, was_left = not after.equals(before), before.equals(self._left.get(name))
            self._left[name] = after
            if name in self._copies:
                read = self._history.reads[name].get(self._at)
                if is_changed and read and read.is_lost and self._redo(name, before, after):
                    read.number, read.memory, read.is_lost = self._number + 1, self._memory.id, False
                    values[name] = read.value
                    changes.append(name)
                if is_changed and read and read.number:
                    self._changes.append((read.number, read.memory, self._at, name, before, after))
                continue
            is_uncopied = self._ends_use(name, before, after)
            # The work is only suspended, so the changes made by its `finally` blocks must be undone.
            if self._stopped() == "waiting":
                is_copied = (
                    before.foreign == after.foreign and not is_uncopied and name not in self._unrecorded
                )
                # Undo only changes to plain data. Other changes, such as releasing a lock in a `finally` block, must stay.
                if is_changed and is_copied:
                    self._change(name, after.value(), before.value())
                continue
            values[name] = b""
            if not was_left or name not in self._on_record:
                values[name] = self._value(name, before, is_changed)
            if is_changed or is_uncopied:
                changes.append(name)
                self._changes.append((self._number + 1, self._memory.id, self._at, name, before, after))
                unrecorded += [name] if is_uncopied else []
        self._unrecorded.update(unrecorded)
        self._watch.judge(None if self._is_over else self._at)
        self.refusal = self.refusal or self._watch.refusal
        self._sets.clear()
        if values:
            self._number += 1
            self._changed.update(changes)
            self._write(
                Seen(
                    self._number,
                    self._memory.id,
                    self._attempt,
                    self._at,
                    values,
                    (*changes,),
                    (*unrecorded,),
                    is_saving,
                )
            )
            if any(map(self._is_kept, changes)):
                self._memory.mark(self._records.work, Mark(self._number, *self._at))

    def _flush_outside(self, opened: dict[str, Snapshot]) -> list[str]:
        """Return the names of the class-level containers, slots and cached properties that the code segment changed."""
        outside, self._outside = self._outside, {}
        changes = []
        for name, before in outside.items():
            value = self._watch.value_of(name)
            if name in opened and value is not of_class(self._kind, name):
                # An instance attribute now shadows the class attribute.
                self._watch.begin(name, opened[name])
                continue
            opened.pop(name, None)
            is_light = name in self._watch.light or (before.is_data and len(before.data) <= SMALL_BYTES)
            (self._light_outside.add if is_light else self._light_outside.discard)(name)
            if self._end_watch(name, before, not before.equals(Snapshot.of(value))):
                changes.append(name)
        return [] if self._stopped() == "waiting" else changes

    def _ends_use(self, name: str, before: Snapshot, after: Snapshot) -> bool:
        """Stop tracking the attribute `name` when the code reaches a step.

        Return True if the code's change cannot be replayed on a copy. A replay must then use the agent's real attribute.
        """
        is_changed = not before.equals(after)
        is_shared = self._end_watch(
            name, before, is_changed and (name in self._unrecorded or not after.is_data)
        )
        # The change cannot be replayed on a copy if the code added or removed an object such as a lock. The same holds if the
        # value wraps a client object.
        needs_agent = before.foreign != after.foreign or (after.has_service and not after.is_data)
        return is_shared or (is_changed and needs_agent and not self._is_kept(name))

    def _end_watch(self, name: str, before: Snapshot, is_followed: bool) -> bool:
        # Suspending the work runs its `finally` blocks early. Undo their changes, since they run again when the work ends.
        undoes = self._stopped() == "waiting" and not self._has_changed(name)
        return self._watch.end(name, before, None if self._stopped() else self._at, is_followed, undoes)

    def _has_changed(self, name: str) -> bool:
        reads = self._history.reads.get(name, {})
        return name in self._changed or any(read.number for read in reads.values())

    def _value(self, name: str, snapshot: Snapshot, is_changed: bool) -> bytes:
        kind = type(self._attributes.get(name))
        if not is_changed and name not in self._changed and is_plain_class(kind) and has_methods(kind):
            # An object with methods is probably a client, so record it only once the work's own code has changed it.
            return b""
        self._on_record.add(name)
        if len(snapshot.data) <= SMALL_BYTES and (data := self._recorded(name, snapshot)):
            return data
        self._unwritten = [*self._unwritten[1 - CHANGES_MAX :], (self._at, name, snapshot)]
        return b""

    def _recorded(self, name: str, snapshot: Snapshot) -> bytes:
        if SECRET.search(name) and not (snapshot.is_data and are_numbers(snapshot.value())):
            return b""
        data = snapshot.recorded() if self._size_bytes < NOTES_BYTES_MAX else b""
        if self._size_bytes + len(data) > NOTES_BYTES_MAX:
            return b""
        self._size_bytes += len(data)
        return data

    def _write_large(self, only_changed: bool) -> None:
        waiting, self._unwritten = self._unwritten, []
        for at, name, snapshot in waiting:
            if only_changed and name not in self._changed:
                self._unwritten.append((at, name, snapshot))
            elif data := self._recorded(name, snapshot):
                self._write(
                    Seen(self._number, self._memory.id, self._attempt, at, {name: data}, is_late=True)
                )
            elif self._is_cached(name):
                self._cache.keep((name, at, self._attempt), snapshot)

    def _is_cached(self, name: str) -> bool:
        """Return whether the attribute `name` is cached in memory for a replay, in case its value cannot be journaled."""
        return self._has_changed(name) and name not in self._unrecorded

    def _check_unsure(self) -> None:
        for name, item, snapshot in self._unsure:
            if self.refusal is None and not snapshot.equals(Snapshot.of(item)):
                self.refusal = StepsDiverged(
                    f"this work changes an object that it has put into self.{name}, where other messages have edited or "
                    "replaced it since",
                    hint=f"read it from self.{name} again after the wait, or give it an `id`",
                )

    def _write(self, note: Note) -> None:
        self._write_note(state_notes.encode(note))

    # Checkpoints ----------------------------------------------------------------------------------------------------

    async def checkpoint(
        self,
        state: Any,
        save: Callable[[Any], Awaitable[None]],
        step: Callable[[Callable[[], Awaitable[None]]], Awaitable[Any]],
    ) -> None:
        """Run a `ctx.checkpoint` call of the agent's code as a recorded step.

        `save` stores the state, and `step` runs the step.
        """
        if self._stopped() == "waiting":
            raise asyncio.CancelledError
        if self._at[0] < self._records.older_place:
            self._undo_older()
            return
        encoded = msgspec.Raw(codec.encode(state))
        self.flush(is_saving=True)
        self._write_large(only_changed=True)
        at, restored = self._at, [name for name in self._copies if self._is_kept(name)]
        # During a replay, `state` may be built from copies of older attribute values. Such a state must not overwrite a newer
        # checkpoint.
        is_outdated = (at in self._history.saved_at and at[0] < self._last_place) or any(
            not self._snapshot(name).equals(Snapshot.of(self._of_agent(name))) for name in restored
        )
        memory, work = self._memory, self._records.work
        mark, value = memory.mark_of(work), state_marks.marked(self._agent, encoded, work)
        count, is_saved = memory.saves, False

        async def once() -> None:
            nonlocal is_saved
            if not is_outdated and count > memory.saved:
                memory.saved = count
                await save(value)
                self._has_saved = is_saved = True
            self._write(Saved(self._number, mark.number if is_saved else 0, at))

        await (once() if self._stopped() else step(once))
        if is_saved and memory.mark_of(work) == mark:
            memory.forget(work)

    def _undo_older(self) -> None:
        """Undo the attribute changes that this replay has applied a second time.

        This concerns work that began under an earlier AIP release. That release recorded no attribute values, so the replay had
        no copies and changed the real attributes. But the agent's checkpoint already included those changes.
        """
        self.flush()
        at = self._at
        while self._changes:
            _, _, _, name, before, after = self._changes.pop()
            if name not in self._copies and self._is_kept(name):
                self._change(name, after.value(), before.value())
        self._at = self._at[0], self._at[1] + 1
        self._on_record.clear()
        self._write(Saved(self._number, self._number, at))

    # The end --------------------------------------------------------------------------------------------------------

    def close(self, error: BaseException | None) -> None:
        """End the attempt. `error` is the exception that its code raised, if any."""
        try:
            # A write error is ignored, since the attempt is ending anyway.
            with contextlib.suppress(AIPError):
                self._note_end(error)
        finally:
            self._open.clear()
            if error is None:
                self.end_replay()  # Tasks that outlive the turn must see the real attributes.
            self._leave()

    def _note_end(self, error: BaseException | None) -> None:
        self.flush()
        if error is None:
            return
        self._write_large(only_changed=False)
        raised = error.__traceback__
        while raised is not None and raised.tb_next is not None:
            raised = raised.tb_next
        tested = source.tested(raised.tb_frame.f_code, raised.tb_lasti) if raised else ()
        again = [
            name for name in tested if name in self._left and not (self._has_saved and self._is_kept(name))
        ]
        if self._stopped() == "waiting":
            for name, left in self._left.items():
                if self._is_cached(name) and (SECRET.search(name) or not left.is_data):
                    self._cache.keep((name, self._number, "left"), left)
        elif self._changes or again:
            changes = [
                self._to_take_back(*change)
                for age, change in enumerate(reversed(self._changes))
                if age < LARGE_CHANGES_MAX or len(change[-1].data) <= SMALL_BYTES
            ]
            self._number += 1
            self._write(Failed(self._number, self._at, changes[::-1], (*again,)))

    def _to_take_back(
        self, number: int, memory: bytes, at: Position, name: str, before: Snapshot, after: Snapshot
    ) -> Change:
        change = Change(number, memory, at, name, self._recorded(name, before), self._recorded(name, after))
        if not (change.before and change.after) and name not in self._unrecorded:
            self._cache.keep((name, number, "before"), before)
            self._cache.keep((name, number, "after"), after)
        return change

    def _leave(self) -> None:
        views = self._views
        views.all.pop(self, None)
        views.open = None if views.open is self else views.open
        self._sync()
        if not views.all:
            _VIEWS.pop(id(self._agent), None)
            originals = {id(twin.original): twin.copy for twin in views.twins}
            for twin in reversed(views.twins):
                twin.sync()
                for parent in (twin.parent, originals.get(id(twin.parent))):
                    twin.swap_back(parent)

    def forget(self) -> None:
        """Drop the in-memory data kept for replaying this work, which is no longer needed once its success is recorded."""
        self._memory.forget(self._records.work)
        self._watch.forget()


# The agent's class ------------------------------------------------------------------------------------------------------


@functools.lru_cache(4_096)
def _may_be_state(kind: type, name: str) -> bool:
    is_descriptor = hasattr(type(of_class(kind, name)), "__get__")
    return not (is_descriptor or name.startswith("__") or name == "config")


def _has_default(kind: type, name: str) -> bool:
    """Return whether the class has an immutable default for this attribute. A class-level list is shared, like a global."""
    return isinstance(of_class(kind, name), (*IMMUTABLE, tuple))


def _migrates(kind: Any) -> bool:
    return not kind.on_upgrade.__module__.startswith("aip.")


def _view_for(agent: object, name: str, is_set: bool = False) -> StateView | None:
    """Return the view through which the calling code must access this attribute; None for direct access."""
    views = _VIEWS.get(id(agent))
    if views is None or str(sys._getframe(2).f_globals.get("__name__")).startswith("aip."):
        return None
    view = views.current()
    if view in views.all and view is not None:
        is_state = view.may_cover(name) if is_set else name == "__dict__" or view.covers(name)
        if not is_state and is_outside(view._kind, name):
            view.reaches_outside(name)
        is_reported = guesses.is_collecting() and name != "config" and (is_set or name in view._attributes)
        if is_reported and name not in declared(view._kind, SERVICE):
            guesses.note_guess(
                guesses.callers_line(), f"durable code uses self.{name}", guesses.DECLARE_STATE
            )
        return view if is_state else None
    if views.open is not None and asyncio._get_running_loop() is not None:
        # The work that owns `views.open` gets this error at its next step.
        with contextlib.suppress(AIPError):
            views.open.flush()
    return None


def _hook(kind: Any) -> None:
    """Patch an agent class so that attribute access goes through the current `StateView`."""
    if getattr(kind.__getattribute__, "__module__", "") == __name__:
        return
    plain_get, plain_set, plain_delete = kind.__getattribute__, kind.__setattr__, kind.__delattr__

    def get(self: object, name: str) -> Any:
        if id(self) not in _VIEWS or (view := _view_for(self, name)) is None:
            return plain_get(self, name)
        if name == "__dict__":
            return view.whole()
        values = view.values_for(name)
        if values is view._attributes:
            return plain_get(self, name)
        if (value := values[name]) is ABSENT and (value := of_class(type(self), name)) is ABSENT:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return value

    def put(self: object, name: str, value: Any) -> None:
        view = _view_for(self, name, is_set=True)
        if view is not None and (values := view.values_for(name, is_set=True)) is not view._attributes:
            values[name] = value
        else:
            plain_set(self, name, value)

    def delete(self: object, name: str) -> None:
        view = _view_for(self, name, is_set=True)
        if view is not None and (values := view.values_for(name)) is not view._attributes:
            values[name] = ABSENT
        else:
            plain_delete(self, name)

    kind.__getattribute__, kind.__setattr__, kind.__delattr__ = get, put, delete
