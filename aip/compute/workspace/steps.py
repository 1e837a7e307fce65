"""A workspace's step log, as the broker keeps it (`actors/broker/workspaces.py`), and an in-memory workspace store."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Protocol

from ...errors import NotFound
from ...runtime.envelope import Envelope

# On a rehearsed turn, this label holds the id of the recorded turn, so that the workspace starts from the same state as it did
# in the recording.
BEFORE = "aip.workspace_before"
BATCH_BYTES = 16 * 2**20  # A request or response ends with the first object that takes it over this size.
BATCH_OBJECTS_MAX = 256


class StepLog:
    """The log of a workspace's steps.

    Each step has a turn, a key and the digest of its record. Outside chats, all steps belong to a single turn.
    """

    def __init__(self, steps: Iterable[Sequence[str]] = ()) -> None:
        self._by_key: dict[str, str] = {}
        self._last_of_turn: dict[str, str] = {}
        for step in steps:
            self.add(*step)

    @classmethod
    def of(cls, notes: Iterable[str]) -> StepLog:
        """Build the log from its stored form, in which each step is three words."""
        return cls(words for note in notes if len(words := note.split()) == 3)

    def add(self, turn: str, key: str, record: str) -> None:
        self._by_key[key] = self._last_of_turn[turn] = record

    def open(self, branch: Sequence[str], key: str) -> tuple[str, str]:
        """Return the branch's latest record and the record for `key`, as `Workspaces.open_workspace` does.

        `branch` lists the turns that lead to the current turn, which comes last.
        """
        last = next((self._last_of_turn[turn] for turn in reversed(branch) if turn in self._last_of_turn), "")
        return last, self._by_key.get(key, "")

    def admits(self, branch: Sequence[str], key: str, base: str) -> bool:
        """Return whether a step that started from the record `base` may be appended."""
        return self.open(branch, key) == (base, "")


class Earlier(Protocol):
    """A read-only store of workspaces."""

    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]: ...
    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]: ...


class MemoryWorkspaces:
    """In-memory `Workspaces` for tests and rehearsals.

    Each workspace starts from its state in `earlier`, and only the latest `kept_max` workspaces are kept.
    """

    def __init__(self, earlier: Earlier, kept_max: int | None = None) -> None:
        self._earlier, self._kept_max = earlier, kept_max
        self._kept: OrderedDict[str, tuple[StepLog, dict[str, bytes]]] = OrderedDict()

    def _of(self, work: Envelope) -> tuple[StepLog, dict[str, bytes]]:
        workspace = self._kept.setdefault(work.recipient, (StepLog(), {}))
        self._kept.move_to_end(work.recipient)
        if self._kept_max is not None and len(self._kept) > self._kept_max:
            self._kept.popitem(last=False)
        return workspace

    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]:
        last, done = self._of(work)[0].open([""], key)
        return last or (await self._earlier.open_workspace(work, ""))[0], done

    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]:
        objects = self._of(work)[1]
        if digests[0] in objects:
            return [objects[digests[0]]]
        ends = next((at for at, digest in enumerate(digests) if digest in objects), None)
        return await self._earlier.read_workspace(work, digests[:ends])

    async def write_workspace(self, work: Envelope, objects: list[bytes], key: str, base: str) -> bool:
        if key and await self.open_workspace(work, key) != (base, ""):
            return False
        log, stored = self._of(work)
        digests = [hashlib.sha256(data).hexdigest() for data in objects]
        stored.update(zip(digests, objects, strict=True))
        if key:
            log.add("", key, digests[-1])
        return True


def no_object() -> NotFound:
    return NotFound(
        "a stored file of this workspace is gone",
        hint="restore it from a backup, or begin a new conversation",
    )
