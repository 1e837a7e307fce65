"""The log of the tool calls (steps) that changed a workspace, and an in-memory workspace store.

The broker stores the real logs (`actors/broker/workspaces.py`).
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Sequence
from typing import Protocol

from cachetools import LRUCache

from ...errors import NotFound
from ...runtime.envelope import Envelope

# A rehearsal reruns a recorded chat turn, and puts the turn's id under this key in the message's `labels`. The workspace then
# starts with the files that it had before that turn.
BEFORE = "aip.workspace_before"
BATCH_BYTES = 16 * 2**20  # Stored objects are sent in batches, each of which ends once it reaches this size.
BATCH_OBJECTS_MAX = 256


class StepLog:
    """The log of a workspace's steps, which are the tool calls that changed its files.

    Each step has the id of its chat turn, an idempotency key, and the digest of its `Record` (the resulting files and the
    call's result). Outside chats, all steps have the same turn id.
    """

    def __init__(self, steps: Iterable[Sequence[str]] = ()) -> None:
        self._by_key: dict[str, str] = {}
        self._last_of_turn: dict[str, str] = {}
        for step in steps:
            self.add(*step)

    @classmethod
    def of(cls, notes: Iterable[str]) -> StepLog:
        """Build the log from `notes`. Each note describes one step, as the text "TURN_ID IDEMPOTENCY_KEY RECORD_DIGEST"."""
        return cls(words for note in notes if len(words := note.split()) == 3)

    def add(self, turn: str, key: str, record: str) -> None:
        self._by_key[key] = self._last_of_turn[turn] = record

    def open(self, branch: Sequence[str], key: str) -> tuple[str, str]:
        """Look up two steps, and return the digests of their `Record`s.

        `branch` lists the ids of a conversation's turns, ending with the current turn. The first result is for the latest step
        in those turns. The second is for the step with the idempotency key `key`. A digest is "" if there is no such step.
        """
        last = next((self._last_of_turn[turn] for turn in reversed(branch) if turn in self._last_of_turn), "")
        return last, self._by_key.get(key, "")

    def admits(self, branch: Sequence[str], key: str, base: str) -> bool:
        """Return whether a new step may be appended to the log.

        The step's idempotency `key` must be unused. `base` is the digest of the step on which it builds, and must still be the
        latest in `branch`.
        """
        return self.open(branch, key) == (base, "")


class Earlier(Protocol):
    """Read access to the workspaces of recorded runs. A rehearsal takes the initial files of its own workspaces from here."""

    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]: ...
    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]: ...


class MemoryWorkspaces:
    """An in-memory store of workspace files, for tests and rehearsals.

    A workspace's initial files are read from another store, `earlier`. Only the `kept_max` most recently used workspaces are
    kept.
    """

    def __init__(self, earlier: Earlier, kept_max: float = math.inf) -> None:
        self._earlier = earlier
        self._kept: LRUCache[str, tuple[StepLog, dict[str, bytes]]] = LRUCache(kept_max)

    def _of(self, work: Envelope) -> tuple[StepLog, dict[str, bytes]]:
        return self._kept.setdefault(work.recipient, (StepLog(), {}))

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
