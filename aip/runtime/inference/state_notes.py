"""The notes that durable work keeps of its agent's attributes, and what they say to its next attempt. Pure.

A *stretch* is the code between two steps. It is known by its *position*: the place of the latest outcome in the work's records,
and the number of steps asked for since.

    Seen      a stretch has read these attributes, and changed some
    Saved     the checkpoint at the end of a stretch is made, and includes the changes up to that note
    Failed    an attempt has failed or was cut off; its last changes are to be taken back if a retry makes them again
    Reset     an attempt has found changes lost with a restart, or has taken those of a `Failed` back
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass

import msgspec

Position = tuple[float, int]


class Seen(msgspec.Struct, frozen=True, array_like=True, tag="v"):
    """A value is b"" if it is as the work has left it, or is not recorded."""

    number: int
    memory: bytes
    attempt: int
    at: Position
    values: dict[str, bytes]
    changed: tuple[str, ...] = ()
    # These have got objects that are no data, which a replay must put there again.
    unrecorded: tuple[str, ...] = ()
    is_saving: bool = False  # It ends in a checkpoint.
    is_late: bool = False  # It brings a large value that an earlier note has left out.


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
    """`tested` are the attributes for whose values the code has raised its exception."""

    number: int
    at: Position
    changes: list[Change]
    tested: tuple[str, ...] = ()


class Reset(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    number: int
    memory: bytes
    void: list[tuple[int, str]]  # Changes whose stretches run anew.
    lost: list[tuple[int, str]]
    undone: list[int]


Note = Seen | Saved | Failed | Reset
encode: Callable[[Note], bytes] = msgspec.msgpack.Encoder().encode
decode: Callable[[bytes], Note] = msgspec.msgpack.Decoder(Note).decode


@dataclass(slots=True)
class Read:
    """An attribute in one stretch. `number` and `memory` are of the note that has changed it, if one has."""

    attempt: int
    value: bytes = b""
    number: int = 0
    memory: bytes = b""
    is_saving: bool = False
    is_void: bool = False
    is_lost: bool = False


class History:
    """The notes of the earlier attempts."""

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
                    # A replay may end within a stretch, whose change then stands.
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
        """Void the changes that this attempt is to make again, and list those among them that the agent's state still has.

        `places` are those of the outcomes that it replays. `has` says whether the state has the change of a note to an attribute.
        """
        void = {one for reset in self._resets for one in reset.void}
        lost = {one for reset in self._resets for one in reset.lost}
        new: set[tuple[int, str]] = set()
        newly_lost: list[tuple[int, str]] = []
        undone, undo = [], list[Change]()
        for failure in reversed(self.failures):
            earlier = [one for one in self._resets if failure.number in one.undone]
            changes = [
                one for one in reversed(failure.changes) if one.at == failure.at or one.at[0] not in places
            ]
            if not earlier:
                changes = [one for one in changes if (one.number, one.name) not in void]
            # A restart may have lost the undoing, and kept the change.
            left = [
                one
                for one in changes
                if one.name not in failure.tested
                and has(one.number, one.memory, one.name)
                and (one.number, one.name) not in lost
                and not any(has(reset.number, reset.memory, one.name) for reset in earlier)
            ]
            undone += [failure.number] if left or not earlier else []
            undo += left
            new.update((one.number, one.name) for one in changes)
        for name, reads in self.reads.items():
            for read in reads.values():
                change = read.number, name
                if read.number and name in self.tested:
                    new.add(change)
                read.is_void = change in void or change in new
                read.is_lost = change in lost or bool(read.number and not has(read.number, read.memory, name))
                newly_lost += [change] if read.is_lost and change not in lost else []
        return Reset(self.number + 1, memory, sorted(new - void), newly_lost, undone), undo
