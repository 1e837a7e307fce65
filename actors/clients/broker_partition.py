"""Requests between the partitions of the broker (`actors/broker/partitions.py`)."""

from __future__ import annotations

from typing import NamedTuple

from aip.errors import ErrorRecord
from aip.runtime.partitions import BROKER

from ..ipc.request import Client, idempotent


class TurnProgress(NamedTuple):
    """How far an opened turn is. `state` is `working` while it runs or is about to, and `scheduled` during any wait."""

    state: str
    answer: bytes = b""
    error: ErrorRecord | None = None


class PartitionClient(Client):
    process = BROKER

    # Requests from the first partition to the other partitions

    @idempotent
    async def holds(self, id: str) -> bool:
        """Return whether this partition stores the message `id`, or a clean-up message created when `id` was cancelled."""

    @idempotent
    async def chat_of(self, tenant: str, sender: str, conversation: str, session: str) -> str:
        """Return the key of the chat whose files a message may use, or "" outside chats."""

    @idempotent
    async def wake_for_events(self, tenant: str, counts: dict[str, int]) -> list[str]:
        """Wake up to the given number of messages waiting on each event queue. Return the queues that had waiting messages."""

    @idempotent
    async def open_turn(self, sender: str, sent: bytes, is_first: bool) -> TurnProgress:
        """Open the turn of the encoded message `sent` if it has none, and wait for at most `WAIT_S` while that turn runs.

        Only the first request of an attempt replaces a turn that has failed.
        """

    # Requests from the other partitions to the first partition

    @idempotent
    async def look_for_events(self, tenant: str, queues: list[str]) -> None:
        """Report that work has begun to wait for the events of these queues."""

    @idempotent
    async def busy_chats(self, before_s: float) -> set[str]:
        """Return the conversations that still had an unfinished message or timer at `before_s` or later.

        Each conversation is identified by the hash in its agent's address.
        """

    @idempotent
    async def busy_senders(self, tenant: str) -> set[str]:
        """Return the senders of the messages that are not done."""

    @idempotent
    async def clear_after_chat(self, tenant: str, mark: str) -> bool:
        """Erase what the messages of a deleted conversation have left. Return whether all of them have ended."""

    @idempotent
    async def erase_of_chat(self, tenant: str, mark: str) -> None:
        """Cancel and erase from disk the messages and timers of one conversation.

        These are the messages to the conversation's agent, and the timers that this agent has set. `mark` is the hash in the
        agent's address.
        """
