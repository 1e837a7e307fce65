"""Stores workspaces, the versioned folders of agents.

File contents are objects in a person's artifact store. Each workspace has a log file there, called its "holder". The holder
lists the workspace's changes ("steps") and the objects to retain. Below, HASH is the hash at the end of the agent's address.

    workspace of    holder                       retention
    a chat          the conversation's holder    until the conversation is deleted or expires
    a task          `work-HASH.RUN`              `KEPT_DAYS` after the last change, and at least until the run has ended
    other work      `work-HASH`                  `KEPT_DAYS` after the last change

A step and the references to its objects are written in one append, after the objects are durable. The broker first checks that
the conversation still exists. The check and the append run together on the event loop, so no deletion can come between them.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from aip.compute.workspace.steps import BATCH_BYTES, BEFORE, StepLog, no_object
from aip.errors import NotFound
from aip.runtime.envelope import Envelope
from aip.runtime.guard.conversations import HASH_CHARS

from ..clients.broker import BrokerClient
from ..ipc.request import handles
from .files import WORK, PeopleFiles
from .store import MessageStore

CACHED_MAX = 256  # The maximum number of workspaces whose change log is cached in memory.
NO_TURN = "-"

Owner = Callable[[Envelope], tuple[PeopleFiles, str, str]]


class _Place(NamedTuple):
    files: PeopleFiles
    sender: str
    holder: str
    branch: list[str]  # The ids of the chat turns whose changes make up this version of the workspace.


class _HolderFile(NamedTuple):
    """The cached content of a workspace's log file. It is valid while the file's size equals `size_bytes`."""

    size_bytes: int
    log: StepLog
    held: set[str]


class BrokerWorkspaces:
    """Handles workspace requests.

    `owner(message)` finds the person for whom a message is sent. It returns (the person's file store, the person's sender name,
    the chat's key).
    """

    def __init__(self, store: MessageStore, owner: Owner) -> None:
        self._store, self._owner = store, owner
        self._cached: OrderedDict[tuple[PeopleFiles, str, str], _HolderFile] = OrderedDict()

    def _place(self, work: Envelope) -> _Place:
        files, sender, key = self._owner(work)
        labels, chats = dict(work.labels), self._store.project(work.tenant).messages.chats
        chat = chats.find(sender, labels.get("conversation", ""))
        if key and chat is None:  # A timer's message has no conversation id, so find its chat by key.
            head = next(
                (
                    candidate
                    for candidate in chats.of(sender)
                    if candidate.key[-HASH_CHARS:] == key[-HASH_CHARS:]
                ),
                None,
            )
            chat = head and chats.find(sender, head.id)
        if chat is None:
            run = f".{work.run}" if "attempt" in labels else ""
            return _Place(files, sender, f"{WORK}{work.recipient[-HASH_CHARS:]}{run}", [NO_TURN])
        # Use the workspace of the chat turn with this id. A timer's message matches no turn, and gets the last turn's
        # workspace.
        wanted = labels.get(BEFORE) or labels.get("message")
        place = next((at for at, turn in enumerate(chat.turns) if turn.id == wanted), None)
        branch = [chat.turns[at].id for at in chat.branch(place)]
        return _Place(files, sender, chat.key[-HASH_CHARS:], branch[:-1] if BEFORE in labels else branch)

    def _read(self, place: _Place) -> _HolderFile:
        if (store := place.files.store_of(place.sender)) is None:
            return _HolderFile(0, StepLog(), set())
        cached = self._cached.get(place[:3])
        if cached is None or cached.size_bytes != store.refs_bytes(place.holder):
            log = StepLog.of(store.notes_of(place.holder))
            cached = _HolderFile(store.refs_bytes(place.holder), log, store.held_by(place.holder))
        return self._keep(place, cached)

    def _keep(self, place: _Place, read: _HolderFile) -> _HolderFile:
        self._cached[place[:3]] = read
        self._cached.move_to_end(place[:3])
        if len(self._cached) > CACHED_MAX:
            self._cached.popitem(last=False)
        return read

    @handles(BrokerClient.open_workspace)
    async def _open(self, work: Envelope, key: str) -> tuple[str, str]:
        place = self._place(work)
        return self._read(place).log.open(place.branch, key)

    @handles(BrokerClient.read_workspace)
    async def _objects(self, work: Envelope, digests: list[str]) -> list[bytes]:
        place = self._place(work)
        store, is_chat = place.files.store_of(place.sender), not place.holder.startswith(WORK)
        if store is None or (is_chat and not self._read(place).held.issuperset(digests)):
            raise no_object()

        def read() -> list[bytes]:
            objects, size_bytes = [], 0
            for digest in digests:
                objects.append(store.read(digest))
                if (size_bytes := size_bytes + len(objects[-1])) >= BATCH_BYTES:
                    break
            return objects

        try:
            return await asyncio.to_thread(read)
        except NotFound:
            raise no_object() from None

    @handles(BrokerClient.write_workspace)
    async def _write(self, work: Envelope, objects: list[bytes], key: str, base: str) -> bool:
        before = self._place(work)
        refs = await before.files.put_objects(before.sender, objects)
        place = self._place(work)
        if (store := place.files.store_of(place.sender)) is None or place.holder != before.holder:
            raise NotFound("the conversation of this workspace was deleted")
        _, log, held = self._read(place)
        if key and not log.admits(place.branch, key, base):
            return False
        new, step = [ref for ref in refs if ref.sha256 not in held], (place.branch[-1], key, refs[-1].sha256)
        store.hold(place.holder, new, " ".join(step) if key else "")
        held.update(ref.sha256 for ref in new)
        if key:
            log.add(*step)
        self._keep(place, _HolderFile(store.refs_bytes(place.holder), log, held))
        return True
