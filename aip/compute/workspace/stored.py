"""Loads and commits a workspace's tree for the duration of one call."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ...runtime.envelope import Envelope
from ...runtime.ports import Workspaces
from ...storage.settings import Limits
from ..sandbox.commands.wire import Entry
from .steps import BATCH_BYTES, BATCH_OBJECTS_MAX
from .tree import Changes, Entries, Record, Tree, WrongCall, decode_record, digest_of


class WorkspaceFull(WrongCall):
    """A change was refused because it would exceed a workspace's limit on bytes or files."""

    code = "user.usage.workspace.full"
    default_hint = "remove files; the operator sets limits.workspace_bytes_max and limits.workspace_files_max"


def too_many_bytes(limits: Limits) -> str:
    return f"the files would have more than {limits.workspace_bytes_max >> 20:,} MiB, the limit"


def too_many_files(limits: Limits) -> str:
    return f"there would be more than {limits.workspace_files_max:,} files and folders, the limit"


@dataclass(frozen=True, slots=True)
class Skills:
    """The files under /skills, with their content chunks by digest.

    They are not saved with the workspace, so each command sees the skills of the current plan.
    """

    entries: Entries = field(default_factory=dict)
    chunks: Mapping[str, bytes] = field(default_factory=dict)


class Stored:
    """A workspace's file `tree`, loaded from its store. `base` is the digest of the logged step that produced this tree.

    Pass the `Stored` of the previous tool call as `before` to avoid reloading the tree.
    """

    def __init__(
        self, store: Workspaces, work: Envelope, limits: Limits, before: Stored | None, skills: Skills
    ) -> None:
        self.limits, self._store, self._work, self._skills = limits, store, work, skills
        self.base: str = before.base if before else ""
        self.tree: Tree = before.tree if before else Tree()
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0

    @property
    def entries(self) -> Entries:
        return {**self.tree.entries, **self._skills.entries} if self._skills.entries else self.tree.entries

    async def open(self, key: str) -> Record | None:
        """Prepare for a tool call with the idempotency key `key`. If that call has already run, return its stored `Record`.

        Otherwise load the workspace's latest files into `tree`, and return None.
        """
        last, done = await self._store.open_workspace(self._work, key)
        if done:
            return decode_record(await self.object(done))
        if last != self.base:
            parts = decode_record(await self.object(last)).digests if last else Tree().digests
            objects = {digest: data async for digest, data in self.objects(self.tree.missing(parts))}
            self.base, self.tree = last, self.tree.loaded(parts, objects)
        return None

    async def object(self, digest: str) -> bytes:
        return (await self._store.read_workspace(self._work, [digest]))[0]

    async def objects(self, digests: Iterable[str]) -> AsyncIterator[tuple[str, bytes]]:
        """Yield each of these objects once with its digest, in any order."""
        wanted, skill_chunks = [], self._skills.chunks
        for digest in dict.fromkeys(digests):
            if digest in skill_chunks:
                yield digest, skill_chunks[digest]
            else:
                wanted.append(digest)
        while wanted:
            batch = await self._store.read_workspace(self._work, wanted[:BATCH_OBJECTS_MAX])
            for pair in zip(wanted, batch, strict=False):
                yield pair
            del wanted[: len(batch)]

    async def content(self, entry: Entry) -> bytes:
        chunks = {digest: data async for digest, data in self.objects(entry.chunks)}
        return b"".join(chunks[digest] for digest in entry.chunks)

    def check(self, changes: Changes) -> None:
        """Raise `WorkspaceFull` if the changes would take the workspace over a limit.

        The workspace may already be over a limit that was lowered later. Changes are then allowed if they do not make it grow.
        """
        size_bytes, count = before = self.tree.used
        for path, entry in changes.items():
            old = self.tree.entries.get(path)
            size_bytes += (entry.used_bytes if entry else 0) - (old.used_bytes if old else 0)
            count += (entry is not None) - (old is not None)
        if size_bytes > max(self.limits.workspace_bytes_max, before[0]):
            raise WorkspaceFull(too_many_bytes(self.limits))
        if count > max(self.limits.workspace_files_max, before[1]):
            raise WorkspaceFull(too_many_files(self.limits))

    async def add(self, objects: Iterable[bytes]) -> None:
        """Store objects for the next `commit`."""
        for data in objects:
            if self._unsent_bytes >= BATCH_BYTES or len(self._unsent) >= BATCH_OBJECTS_MAX:
                await self._send("")
            self._unsent.append(data)
            self._unsent_bytes += len(data)

    async def commit(self, key: str, changes: Changes, result: Any) -> bool:
        """Append a step to the log. Returns False if another step was appended first, in which case this step must be redone."""
        tree, parts = self.tree.changed(changes)
        if tree.digests == self.tree.digests:
            return True  # A tool call that changed no file is not logged, since it is safe to repeat.
        record = msgspec.msgpack.encode(Record(tuple(map(bytes.fromhex, tree.digests)), result))
        await self.add([*parts, record])
        if is_added := await self._send(key):
            self.base, self.tree = digest_of(record), tree
        return is_added

    async def _send(self, key: str) -> bool:
        objects, self._unsent, self._unsent_bytes = self._unsent, [], 0
        return await self._store.write_workspace(self._work, objects, key, self.base)
