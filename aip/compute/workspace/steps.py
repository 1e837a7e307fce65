"""The log of the tool calls (steps) that changed a workspace, and an in-memory workspace store.

The broker stores the real logs (`actors/broker/workspaces.py`).
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Protocol

from ...errors import NotFound
from ...runtime.envelope import Envelope

# In a rehearsal, the message label with this name holds the id of the recorded chat turn that is being rerun. The workspace
# then starts with the files that it had before that turn.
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
        """Build the log from stored lines, each with a step's turn id, idempotency key and record digest."""
        return cls(words for note in notes if len(words := note.split()) == 3)

    def add(self, turn: str, key: str, record: str) -> None:
        self._by_key[key] = self._last_of_turn[turn] = record

    def open(self, branch: Sequence[str], key: str) -> tuple[str, str]:
        """Return two record digests: of the latest step in `branch`, and of the step with the idempotency key `key`.

        A digest is "" if there is no such step. `branch` lists the chat turns that lead to the current turn, which comes last.
        """
        last = next((self._last_of_turn[turn] for turn in reversed(branch) if turn in self._last_of_turn), "")
        return last, self._by_key.get(key, "")

    def admits(self, branch: Sequence[str], key: str, base: str) -> bool:
        """Return whether a step may be appended: its idempotency `key` is new, and `base` is still the latest step's digest."""
        return self.open(branch, key) == (base, "")


class Earlier(Protocol):
    """Read access to recorded workspaces, from which a rehearsal's workspaces get their initial files."""

    async def open_workspace(self, work: Envelope, key: str) -> tuple[str, str]: ...
    async def read_workspace(self, work: Envelope, digests: list[str]) -> list[bytes]: ...


class MemoryWorkspaces:
    """An in-memory store of workspace files, for tests and rehearsals.

    Each workspace starts with the files that `earlier` has for it. Only the `kept_max` most recently used workspaces are kept.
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
