"""The broker's part of data retention (`actors/retention`).

It reports which data is still needed by messages, and deletes idle conversations.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from aip.base.ids import is_standing, type_of
from aip.messaging.chat_log import Chat
from aip.messaging.messages import Messages
from aip.messaging.states import ENDED, State
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.guard.conversations import HASH_CHARS, conversation_owner

from ..clients.broker import BrokerClient
from ..clients.broker_partition import PartitionClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.pool import run_of
from .store import MessageStore


class BrokerExpiry:
    """Handles requests to delete expired data.

    The requests identify a conversation by its `mark`, which is the hash at the end of its agent's address.
    """

    def __init__(self, store: MessageStore) -> None:
        self._projects, self._partitions = store.projects, store.partitions

    @handles(BrokerClient.in_use)
    async def _in_use(self) -> dict[str, set[str]]:
        _only(OrchestratorClient.process)
        runs, recipients, types = set[str](), set[str](), set[str]()
        for project in self._projects.values():
            for message, progress in project.messages.listed():
                if progress.state is not State.DONE:
                    types.update(map(type_of, (message.sender, message.recipient)))
                    recipients.add(_run_of(message.recipient))
                if progress.state not in ENDED:
                    runs.update((message.run, _run_of(message.sender), _run_of(message.recipient)))
            types.update(type_of(subscription.to) for subscription in project.messages.topics.all())
        return {"runs": runs, "recipients": recipients, "types": types}

    @handles(BrokerClient.open_messages)
    async def _open_messages(self) -> set[str]:
        _only(ShardClient.process)
        listed = (entry for project in self._projects.values() for entry in project.messages.listed())
        return {
            message.work_of
            for message, progress in listed
            if progress.state not in (State.DONE, State.CANCELLED)
        }

    @handles(BrokerClient.idle_chats)
    async def _idle_chats(self, before_s: float, limit: int | None = None) -> list[str]:
        _only(OrchestratorClient.process)
        busy = await self._busy_elsewhere(before_s)
        idle = (
            chat for project in self._projects.values() for chat in _idle(project.messages, before_s, busy)
        )
        return list(map(_mark, islice(idle, limit)))

    async def _busy_elsewhere(self, before_s: float) -> set[str]:
        return await first.busy_chats(before_s) if (first := self._partitions.first) else set()

    @handles(PartitionClient.busy_chats)
    async def _busy_chats(self, before_s: float) -> set[str]:
        return set().union(*(_busy(project.messages, before_s) for project in self._projects.values()))

    @handles(BrokerClient.expire_chats)
    async def _expire_chats(self, marks: list[str], before_s: float) -> list[str]:
        _only(OrchestratorClient.process)
        left = set(marks)
        for project in list(self._projects.values()):
            messages, busy = project.messages, await self._busy_elsewhere(before_s)
            if self._partitions.others and (ids := _ended(messages, left - _busy(messages, before_s))):
                # Drop the messages to idle conversations, even if the conversations themselves are stored in another partition.
                project.delivery.write(*map(messages.forget, ids))
                await project.journal.compact()
            selected = (chat for chat in _idle(messages, before_s, busy) if _mark(chat) in left)
            if idle := list(islice(selected, len(left))):
                expired = set(map(_mark, idle))
                left -= expired
                ids = _ended(messages, expired)
                project.delivery.write(*map(messages.chats.delete, idle), *map(messages.forget, ids))
                await project.files.erase_released()
                await project.journal.compact()
            await project.journal.durable()
        # Return the requested conversations that no longer exist, including any that were deleted before a crash.
        keys = (
            key for project in self._projects.values() if left for key in project.messages.chats.agent_keys()
        )
        return sorted(set(marks).difference(key[-HASH_CHARS:] for key in keys))


def _idle(messages: Messages, before_s: float, busy_elsewhere: set[str]) -> Iterator[Chat]:
    """Return the conversations whose last turn, message and timer all ended before `before_s`."""
    old = (chat for kind in (True, False) for chat in messages.chats.idle(before_s, is_temporary=kind))
    busy = _busy(messages, before_s) | busy_elsewhere
    return (chat for chat in old if _mark(chat) not in busy)


def _busy(messages: Messages, before_s: float) -> set[str]:
    return {
        _mark_of(address)
        for message, progress in messages.listed()
        if progress.state not in ENDED or progress.at >= before_s
        for address in (message.sender, message.recipient)
    }


def _ended(messages: Messages, marks: set[str]) -> list[str]:
    """Return the ids of the messages to the agents of the conversations whose hashes are in `marks`."""
    return [message.id for message, _ in messages.listed() if _mark_of(message.recipient) in marks]


def _mark(chat: Chat) -> str:
    return chat.key[-HASH_CHARS:]


def _mark_of(address: str) -> str:
    return address.rpartition("+")[2][:HASH_CHARS] if conversation_owner(address) else ""


def _run_of(address: str) -> str:
    return "" if is_standing(address) else run_of(address)


def _only(process: str) -> None:
    if (peer := PEER.get()) is not None and peer.name != process:
        raise SenderNotAllowed(f"{peer.name} may not apply retention")
