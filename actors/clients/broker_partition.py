"""Requests between the partitions of the broker (`actors/broker/partitions.py`)."""

from __future__ import annotations

from aip.runtime.partitions import BROKER

from ..ipc.request import Client, idempotent


class PartitionClient(Client):
    process = BROKER

    # From the first partition to the others

    @idempotent
    async def holds(self, id: str) -> bool:
        """Whether it has this message, or a clean-up of it."""

    @idempotent
    async def chat_of(self, tenant: str, sender: str, conversation: str, session: str) -> str:
        """The key of the chat to whose files a message is limited; "" outside chats."""

    @idempotent
    async def wake_for_events(self, tenant: str, counts: dict[str, int]) -> list[str]:
        """Wake so many of the messages that wait for the events of these queues. Returns the queues that have such waits."""

    # From the others to the first

    @idempotent
    async def look_for_events(self, tenant: str, queues: list[str]) -> None:
        """Take note that a wait for the events of these queues has begun."""

    @idempotent
    async def busy_chats(self, before_s: float) -> set[str]:
        """The marks of the conversations whose messages and timers had not all ended by then."""

    @idempotent
    async def busy_senders(self, tenant: str) -> set[str]:
        """The senders of the messages that are not done."""

    @idempotent
    async def erase_of_chat(self, tenant: str, mark: str) -> None:
        """Cancel the messages and timers of a conversation's agent, and remove them from the disk."""
