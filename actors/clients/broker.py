"""Requests to the broker, which is started by its first use.

A `tenant` of None is the platform's owner, who sees all projects. With a `sender`, the messages of others are not found.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record
from aip.runtime.batcher import Batcher

from ..ipc.request import idempotent
from .orchestrator import OnDemandClient, OrchestratorClient

if TYPE_CHECKING:
    from aip.messaging import NewMessage
    from aip.results.messages import MessageRow, MessageView


class Offer(msgspec.Struct, frozen=True, array_like=True):
    """An effect that the gateway offers to the broker."""

    effect: bytes
    credential: str
    may_leave: bool = False  # The broker keeps it only if it has to wait.
    away: str = ""  # Why its receiver cannot be reached.


class BrokerClient(OnDemandClient):
    """Belongs to one event loop."""

    process = "broker"
    late_types = {"NewMessage": "aip.messaging"}

    async def want(self, orchestrator: OrchestratorClient) -> None:
        await orchestrator.want_broker()

    def submit(self, message: Mapping[str, Any]) -> asyncio.Future[str]:
        """`send` a message together with others that come at the same time, in their order: done with its id."""
        return self._messages.submit(msgspec.Raw(msgspec.msgpack.encode(message)))

    async def ask(self, method: str, /, **arguments: Any) -> Any:
        """The answer of a method of the broker to an idempotent request."""
        await OrchestratorClient(self.peers).want_broker()
        payload = msgspec.msgpack.encode(arguments)
        return msgspec.msgpack.decode(
            await self.peers.request_with_retry(self.process, method, payload, 60.0)
        )

    @cached_property
    def _messages(self) -> Batcher[Any, str]:
        async def send(messages: list[Any]) -> list[str | AIPError]:
            return [one if isinstance(one, str) else from_record(one) for one in await self.send(messages)]

        return Batcher(send)

    @idempotent
    async def send(self, messages: list[NewMessage], /) -> list[str | ErrorRecord]:
        """Accept messages, durably: of each its id, or the error that refuses it. The same `key` is the same message."""

    @idempotent
    async def keep(self, offers: list[Offer], /) -> list[bool | ErrorRecord]:
        """Queue effects, durably: of each whether it is queued, or the error that refuses it."""

    @idempotent
    async def messages(
        self, tenant: str | None = ..., state: str = ..., limit: int = ...
    ) -> list[MessageRow]:
        """The newest messages first."""

    @idempotent
    async def message(self, id: str, tenant: str | None = ..., sender: str = ...) -> MessageView: ...

    @idempotent
    async def settled(
        self, id: str, tenant: str | None = ..., sender: str = ..., wait_s: float = ...
    ) -> MessageView:
        """A message when it has ended or waits for a person, and after `WAIT_S` at the latest as it is then."""

    @idempotent
    async def sent(
        self,
        sender: str,
        tenant: str | None = ...,
        type: str = ...,
        conversation: str = ...,
        states: Sequence[str] = ...,
        since: float = ...,
        before: tuple[float, str] | None = ...,
        limit: int = ...,
    ) -> dict[str, Any]:
        """Messages of a sender to agents of a type, the one that changed last first, and how many there are.

        `before`: time and id of the last one that was seen.
        """

    @idempotent
    async def watch(self, id: str, tenant: str | None = ..., sender: str = ...) -> dict[str, Any]:
        """A message with the parts of its answer so far, and the number after which its updates begin."""

    @idempotent
    async def updates(
        self, id: str, after: int, tenant: str | None = ..., sender: str = ...
    ) -> list[dict[str, Any]]:
        """The updates after this number, when there are some; none after a while without one."""

    @idempotent
    async def cancel(self, id: str, tenant: str | None = ..., sender: str = ...) -> MessageView: ...

    @idempotent
    async def retry(self, id: str, tenant: str | None = ..., budget: str = ...) -> MessageView:
        """Send an ended message again, as a new one, for which the person who does so pays."""

    @idempotent
    async def answer(
        self,
        id: str,
        answers: dict[str, Any],
        tenant: str | None = ...,
        sender: str = ...,
        said: Sequence[Any] = ...,
        wait: bool = ...,
    ) -> MessageView:
        """Answer the questions of a message's agent, by their ids or names. `said` is added to the conversation."""

    @idempotent
    async def erase_conversations(self, person: str, tenant: str) -> int:
        """Cancel the messages and timers of a person's conversations, and remove them from the disk: how many there were."""

    @idempotent
    async def take(
        self, queue: str, count: int = ..., lease_s: float = ..., wait_s: float = ..., tenant: str = ...
    ) -> list[dict[str, Any]]:
        """Take messages from a queue, each under a lease. Without one that is due: after `wait_s`, none."""

    @idempotent
    async def settle(self, id: str, lease: str, error: str = ..., tenant: str | None = ...) -> MessageView:
        """End the lease of a message: it is done, or with an `error` given back. Raises `LeaseEnded`."""

    @idempotent
    async def subscribe(
        self, topic: str, to: str, capability: str = ..., by: str = ..., tenant: str = ...
    ) -> dict[str, Any]:
        """Send what is sent to a topic to an agent, a queue or a URL as well."""

    @idempotent
    async def unsubscribe(self, topic: str, to: str, tenant: str = ...) -> None:
        """Raises `NotFound`."""

    @idempotent
    async def subscriptions(self, topic: str = ..., tenant: str = ...) -> list[dict[str, Any]]: ...

    @idempotent
    async def add_webhook(
        self,
        id: str,
        url: str,
        form: str = ...,
        config: dict[str, Any] | None = ...,
        webhook: str = ...,
        tenant: str | None = ...,
        sender: str = ...,
    ) -> dict[str, Any]:
        """Post the present state of a message to `url`, and each change from then on.

        `form` names the protocol's function that makes the requests (`webhooks.FORMS`); it gets `config`. A `webhook` that the
        message has is replaced.
        """

    @idempotent
    async def webhooks(
        self, id: str, tenant: str | None = ..., sender: str = ...
    ) -> list[dict[str, Any]]: ...

    @idempotent
    async def remove_webhook(
        self, id: str, webhook: str, tenant: str | None = ..., sender: str = ...
    ) -> dict[str, Any]:
        """Raises `NotFound`."""

    @idempotent
    async def waiting(self, by: str, role: str = ..., tenant: str | None = ...) -> list[dict[str, Any]]:
        """The approvals and questions that wait, the oldest first. `mine`: the person `by` is asked."""

    @idempotent
    async def decide(
        self,
        id: str,
        approval: str,
        approve: bool,
        by: str,
        role: str = ...,
        comment: str = ...,
        tenant: str | None = ...,
    ) -> dict[str, Any]:
        """Approve or deny what a message is held for. `role` is that of the person's access key."""

    @idempotent
    async def approved(self, id: str, digest: str) -> list[str]:
        """The persons who approved the action with this digest for a message at work. The effect gateway asks before it acts."""

    @idempotent
    async def in_use(self) -> dict[str, set[str]]: ...

    @idempotent
    async def idle_chats(self, before_s: float) -> list[str]: ...

    @idempotent
    async def expire_chats(self, marks: list[str], before_s: float) -> list[str]:
        """Delete those that are still idle, with their messages. Returns the marks that no conversation has any more."""
