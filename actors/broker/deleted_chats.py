"""Erases what the work of a deleted conversation leaves behind.

A conversation may have sent messages that outlast it. They are not cancelled, since they may have a payment to finish. Instead,
the deletion lists the conversation's mark (`Chats.followed`) until all of them have ended.

    trace                        erased
    an entry in an own memory    at each look
    a transcript, and a message  when no message of the conversation is open or a dead letter, since a retry needs them

A message with a key of its sender's choice is left to retention. Without it, a repeat of that key would act again.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from aip.base.ids import KEY, name_of_key, well_known
from aip.base.system.listing import folders_in
from aip.errors import AIPError
from aip.messaging.states import Message
from aip.runtime.guard.conversations import conversation_mark, conversation_of, is_of
from aip.runtime.guard.credential import OWNER_ROLE, Claims, person_of
from aip.runtime.journal.encryption import opened
from aip.runtime.journal.log import journal_files
from aip.runtime.settlement import Open
from aip.storage import stores
from aip.storage.settings import Home

from ..base.process import Process
from ..clients.shard import ShardClient
from .project import ProjectMessages
from .store import MessageStore

MEMORY_TIMEOUT_S = 120.0  # The first call to a memory starts its process.
# The pauses between the first looks after a deletion. The broker's regular sweep makes the later ones.
PAUSES_S = 1, 1, 1, 2, 5, 10, 20, 40, 80, 160


async def follow(broker: Process, store: MessageStore, project: ProjectMessages, mark: str) -> None:
    for pause_s in PAUSES_S:
        await asyncio.sleep(pause_s)
        if await clear(broker, store, project, mark):
            return


async def clear(broker: Process, store: MessageStore, project: ProjectMessages, mark: str) -> bool:
    """Have the first partition erase the traces of a deleted conversation. Return whether no more can come."""
    first, tenant = store.partitions.first, project.tenant
    with suppress(AIPError):  # The mark stays listed, so the next look repeats what has failed.
        await project.journal.durable()
        if await (
            first.clear_after_chat(tenant, mark) if first else erase_traces(broker, store, tenant, mark)
        ):
            project.messages.chats.unfollow(mark)
            return True
    return False


async def erase_traces(broker: Process, store: MessageStore, tenant: str, mark: str) -> bool:
    """Erase what the messages of a deleted conversation have left. Return whether all of them have ended."""
    project = store.project(tenant)

    def work() -> dict[str, Message]:
        return {message.id: message for message, _ in project.messages.listed() if mark in message.chat}

    def has_ended() -> bool:
        return all(id in sent and project.messages.kind_of(id) is Open.RESULT for id in work())

    if not (sent := work()):
        return True
    # This is decided first, since a message that ends during the erasure of the memories may have added to one.
    is_over, oldest = has_ended(), next(iter(sent.values()))
    person = person_of(oldest.credential) or store.guard.policy.credentials.owner
    key = conversation_of(oldest.chat.partition(" ")[2])
    for memory in await asyncio.to_thread(memories_of_chat, broker.site.home, tenant, person, mark):
        await erase_memory(store, memory, person, tenant, "" if conversation_of(memory) == key else key)
    if not (is_over and has_ended()):
        return False
    if gone := [message for message in sent.values() if not message.given_key]:
        await ShardClient(broker.peers).erase_transcripts(
            person, tenant, by=person, messages=[message.work_of for message in gone]
        )
        await project.delivery.erase([message.id for message in gone if message.id in project.messages])
        await project.journal.compact()
    return True


async def erase_memory(store: MessageStore, memory: str, person: str, tenant: str, session: str = "") -> None:
    """Erase a session from a memory or, without one, all that is the person's."""
    owner = Claims(person, (OWNER_ROLE,), project=tenant) if tenant else None
    async with store.joined() as cell:
        erased = {"person": person, "session": session}
        await cell.call(memory, "erase", erased, MEMORY_TIMEOUT_S, person=owner, tenant=tenant)


def stored_memories(home: Home, tenant: str) -> dict[str, Path]:
    """Return the folders of a project's memories, by address."""
    folders = folders_in(stores.MEMORY.at(home) / (tenant or "default"), KEY)
    return {f"{well_known('memory', tenant)}/{folder.name}": folder for folder in folders}


def memories_of_chat(home: Home, tenant: str, person: str, mark: str) -> list[str]:
    """Return the addresses of a conversation's own memories, and of its person's that may have an entry with its mark.

    A shared memory keeps its entries, since other people rely on them.
    """
    return [
        memory
        for memory, folder in stored_memories(home, tenant).items()
        if conversation_mark(memory) == mark
        or (
            (is_of(memory, person) or name_of_key(folder.name) == person) and _may_hold(folder, mark.encode())
        )
    ]


def _may_hold(folder: Path, mark: bytes) -> bool:
    """Search the files of a memory for a mark. To ask each memory instead would load them all."""
    try:
        return any(mark in opened(folder, path.name, path.read_bytes()) for path in journal_files(folder))
    except FileNotFoundError:  # A compaction has replaced the files meanwhile.
        return True
