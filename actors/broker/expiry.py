"""The broker's part of data retention (`actors/retention`).

It reports which data is still needed by messages, deletes idle conversations, and erases what expired ones leave behind.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from aip.base.ids import call_root, name_of_key, time_of_id, type_of
from aip.errors import AIPError
from aip.messaging.chat_log import Chat
from aip.messaging.messages import Messages
from aip.messaging.states import Message, State
from aip.runtime.guard.conversations import HASH_CHARS, conversation_mark, conversation_owner
from aip.runtime.settlement import Open

from ..base.process import Process, check_sender
from ..clients.broker import BrokerClient
from ..clients.broker_partition import PartitionClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.in_use import InUse, names_of, run_of_agent
from .deleted_chats import clear, erase_memory, stored_memories
from .project import ProjectMessages
from .store import MessageStore


class BrokerExpiry:
    """Handles requests to delete expired data.

    The requests identify a conversation by its `mark`, which is the hash at the end of its agent's address.
    """

    def __init__(self, store: MessageStore) -> None:
        self._projects, self._partitions = store.projects, store.partitions

    @handles(BrokerClient.in_use)
    async def _in_use(self) -> InUse:
        check_sender(OrchestratorClient.process, ShardClient.process)
        used = InUse()
        for messages in (project.messages for project in self._projects.values()):
            for message, progress in messages.listed():
                if (kind := messages.kind_of(message.id)) is not Open.RESULT:
                    agents = names_of(message.sender, message.recipient)
                    used.add(kind, (message.run, *agents, *_work_of(message)), _begun_s(message))
                    used.worked(kind, _begun_s(message), progress.at)
                elif progress.state is not State.DONE:
                    # No list shows this message, but a person can retry it by its id until it is deleted.
                    types = map(type_of, (message.sender, message.recipient))
                    work = () if progress.state is State.CANCELLED else _work_of(message)
                    used.add(Open.DEAD_LETTER, (run_of_agent(message.recipient), *types, *work))
            used.add(Open.MESSAGE, (type_of(subscription.to) for subscription in messages.topics.all()))
        return used

    @handles(BrokerClient.idle_chats)
    async def _idle_chats(
        self, before_s: float, limit: int | None = None, but: Sequence[str] = ()
    ) -> list[str]:
        check_sender(OrchestratorClient.process)
        busy = await self._busy_elsewhere(before_s) | set(but)
        idle = (
            chat for project in self._projects.values() for chat in _idle(project.messages, before_s, busy)
        )
        return list(map(_mark, islice(idle, limit)))

    async def _busy_elsewhere(self, before_s: float) -> set[str]:
        return await first.busy_chats(before_s) if (first := self._partitions.first) else set()

    @handles(PartitionClient.busy_chats)
    async def _busy_chats(self, before_s: float) -> set[str]:
        return set().union(*(project.messages.busy_chats(before_s) for project in self._projects.values()))

    @handles(BrokerClient.expire_chats)
    async def _expire_chats(self, marks: list[str], before_s: float) -> list[str]:
        check_sender(OrchestratorClient.process)
        left = set(marks)
        for project in list(self._projects.values()):
            messages, busy = project.messages, await self._busy_elsewhere(before_s)
            if self._partitions.others and (ids := _ended(messages, left - messages.busy_chats(before_s))):
                # Drop the messages to idle conversations, even if the conversations themselves are stored in another partition.
                project.delivery.write(*map(messages.forget, ids))
                await project.journal.compact()
            selected = (chat for chat in _idle(messages, before_s, busy) if _mark(chat) in left)
            if idle := list(islice(selected, len(left))):
                expired = set(map(_mark, idle))
                left -= expired
                ids = _ended(messages, expired)
                project.delivery.write(*map(messages.chats.expire, idle), *map(messages.forget, ids))
                await project.files.erase_released()
                await project.journal.compact()
            await project.journal.durable()
        # Return the requested conversations that no longer exist, including any that were deleted before a crash.
        keys = (
            key for project in self._projects.values() if left for key in project.messages.chats.agent_keys()
        )
        return sorted(set(marks).difference(key[-HASH_CHARS:] for key in keys))


async def erase_ended_chats(broker: Process, store: MessageStore, project: ProjectMessages) -> None:
    """Erase the memories and the agents of the chats that have expired, and what the work of deleted chats has left.

    The next sweep repeats what fails.
    """
    chats, tenant = project.messages.chats, project.tenant
    for mark in chats.followed():
        await clear(broker, store, project, mark)
    with suppress(AIPError):
        while ended := chats.expired():
            await project.journal.durable()
            for memory in await asyncio.to_thread(stored_memories, broker.site.home, tenant):
                if (mark := conversation_mark(memory)) in ended and chats.is_expired(mark):
                    person = name_of_key(conversation_owner(memory))
                    await erase_memory(store, memory, person, tenant)
            # Retention forgets the agents of the other chats.
            marks = [mark for mark, is_temporary in ended.items() if is_temporary and chats.is_expired(mark)]
            held = (await ShardClient(broker.peers).forget(conversations=marks))["held"] if marks else []
            for mark in ended.keys() - held:
                chats.unlist(mark)
            if held:
                return


def _idle(messages: Messages, before_s: float, busy_elsewhere: set[str]) -> Iterator[Chat]:
    """Return the conversations whose last turn and message ended before `before_s`, and which have nothing open."""
    old = (chat for kind in (True, False) for chat in messages.chats.idle(before_s, is_temporary=kind))
    busy = messages.busy_chats(before_s) | busy_elsewhere
    return (chat for chat in old if _mark(chat) not in busy)


def _work_of(message: Message) -> tuple[str, ...]:
    """Return the names under which the transcripts of a message's work are kept. A retry goes on from those of earlier tries."""
    earlier = (message.work, call_root(message.work)) if message.work else ()
    return message.work_of, *earlier, *(message.causes if message.retry_of else ())


def _begun_s(message: Message) -> float:
    """Return the time of the first try at a message's work, which a retry has in the id of its original."""
    return min(message.accepted_at, time_of_id(message.work) or math.inf)


def _ended(messages: Messages, marks: set[str]) -> list[str]:
    """Return the ids of the messages to the agents of the conversations whose hashes are in `marks`."""
    return [message.id for message, _ in messages.listed() if conversation_mark(message.recipient) in marks]


def _mark(chat: Chat) -> str:
    return chat.key[-HASH_CHARS:]
