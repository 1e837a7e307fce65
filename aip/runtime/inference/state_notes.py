"""The records (*notes*) that durable work keeps about its agent's attributes, and how its next attempt reads them. Pure.

A *code segment* is the code that runs between two steps. It is identified by its *position*: the index of the latest step
outcome in the work's records, and the number of steps requested since. There are four kinds of note:

    Seen      a code segment has read these attributes, and changed some
    Saved     the checkpoint at the end of a code segment was saved, and includes the changes up to a given note
    Failed    an attempt has failed or was cut off; its last changes must be undone if a retry makes them again
    Reset     an attempt has found that a restart lost changes, or has undone the changes of a `Failed` note
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass

import msgspec

Position = tuple[float, int]


class Seen(msgspec.Struct, frozen=True, array_like=True, tag="v"):
    """Records the attributes that a code segment read.

    `values` maps each name to its encoded value. That is b"" if the value is unchanged since its last use, or cannot be
    recorded.
    """

    number: int
    memory: bytes
    attempt: int
    at: Position
    values: dict[str, bytes]
    changed: tuple[str, ...] = ()
    # The attributes in which the code stored objects that cannot be recorded, such as locks. A replay must store them again.
    unrecorded: tuple[str, ...] = ()
    is_saving: bool = False  # True if the code segment ends in a checkpoint.
    is_late: bool = False  # True if this note supplies a large value that an earlier note omitted.


class Saved(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    number: int
    upto: int
    at: Position | None = None


class Change(msgspec.Struct, frozen=True, array_like=True):
    number: int
    memory: bytes
    at: Position
    name: str
    before: bytes
    after: bytes


class Failed(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    """Records the last changes of a failed attempt. `tested` names the attributes whose values made the code raise."""

    number: int
    at: Position
    changes: list[Change]
    tested: tuple[str, ...] = ()


class Reset(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    number: int
    memory: bytes
    void: list[tuple[int, str]]  # The changes that a retry makes again, as (record number, attribute).
    lost: list[tuple[int, str]]
    undone: list[int]


Note = Seen | Saved | Failed | Reset
encode: Callable[[Note], bytes] = msgspec.msgpack.Encoder().encode
decode: Callable[[bytes], Note] = msgspec.msgpack.Decoder(Note).decode


@dataclass(slots=True)
class Read:
    """One use of an agent attribute by a code segment, which is the code between two steps.

    If the segment changed the attribute, `number` is the number of the note that records the change. `memory` then identifies
    the agent instance that was changed.
    """

    attempt: int
    value: bytes = b""
    number: int = 0
    memory: bytes = b""
    is_saving: bool = False
    is_void: bool = False
    is_lost: bool = False


class History:
    """The attribute reads, changes and failures of earlier attempts, rebuilt from their notes."""

    def __init__(self, notes: Iterable[bytes]) -> None:
        self.reads: dict[str, dict[Position, Read]] = {}
        self.unrecorded: set[str] = set()
        self.number = self.saved = 0
        self.saved_at: set[Position | None] = set()
        self.failures: list[Failed] = []
        self.tested: tuple[str, ...] = ()
        self._resets: list[Reset] = []
        self._gone: set[tuple[int, str]] = set()
        for note in map(decode, notes):
            self.apply(note)

    def apply(self, note: Note) -> None:
        self.number = max(self.number, note.number)
        match note:
            case Seen():
                self.unrecorded.update(note.unrecorded)
                for name, value in note.values.items():
                    reads = self.reads.setdefault(name, {})
                    read = reads.get(note.at)
                    # If a replay ends inside a code segment, the segment is recorded a second time. The first record stays
                    # valid unless its change was undone or lost.
                    stands = read and read.number and (read.number, name) not in self._gone
                    if read is None or (read.attempt != note.attempt and not stands):
                        read = reads[note.at] = Read(note.attempt, value)
                    read.value = read.value or (value if note.is_late else b"")
                    read.is_saving |= note.is_saving
                    if name in note.changed:
                        read.number, read.memory = note.number, note.memory
            case Saved():
                self.saved = max(self.saved, note.upto)
                self.saved_at.add(note.at)
            case Failed():
                self.failures.append(note)
                self.tested = note.tested
            case Reset():
                self._resets.append(note)
                self._gone.update(note.void, note.lost)
                self.tested = ()

    def reset(
        self, memory: bytes, places: Container[float], has: Callable[[int, bytes, str], bool]
    ) -> tuple[Reset, list[Change]]:
        """Invalidate the recorded changes that this attempt will make again. Return a `Reset`, and the changes to undo first.

        `memory` identifies the agent instance. `places` holds the journal indexes of the step outcomes that will be replayed.

        The callback `has(number, memory, name)` tests whether the agent's state still includes a change. Its arguments are the
        number of the change's note, the id of the changed instance, and the attribute's name.
        """
        void = {pair for reset in self._resets for pair in reset.void}
        lost = {pair for reset in self._resets for pair in reset.lost}
        new: set[tuple[int, str]] = set()
        newly_lost: list[tuple[int, str]] = []
        undone, undo = [], list[Change]()
        for failure in reversed(self.failures):
            earlier = [reset for reset in self._resets if failure.number in reset.undone]
            changes = [
                change
                for change in reversed(failure.changes)
                if change.at == failure.at or change.at[0] not in places
            ]
            if not earlier:
                changes = [change for change in changes if (change.number, change.name) not in void]
            # Find the changes to undo. A change may need undoing twice, since a restart can load a checkpoint from before the
            # first undo.
            left = [
                change
                for change in changes
                if change.name not in failure.tested
                and has(change.number, change.memory, change.name)
                and (change.number, change.name) not in lost
                and not any(has(reset.number, reset.memory, change.name) for reset in earlier)
            ]
            undone += [failure.number] if left or not earlier else []
            undo += left
            new.update((change.number, change.name) for change in changes)
        for name, reads in self.reads.items():
            for read in reads.values():
                change = read.number, name
                if read.number and name in self.tested:
                    new.add(change)
                read.is_void = change in void or change in new
                read.is_lost = change in lost or bool(read.number and not has(read.number, read.memory, name))
                newly_lost += [change] if read.is_lost and change not in lost else []
        return Reset(self.number + 1, memory, sorted(new - void), newly_lost, undone), undo
