"""One caller's messages, queues and topics, as ACP, A2A and the routes of webhooks use them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..base.ids import sender_of
from ..client.api import Operations
from ..client.api.caller import Caller
from ..client.api.messages import readable
from ..protocols.message_bodies import Draft, SettleBody, SubscribeBody, TakeBody
from ..results.messages import (
    MessageUpdate,
    MessageView,
    SubscriptionView,
    TakenMessage,
    WatchedMessage,
    WebhookView,
)
from .service import Service
from .session import CallersSession


class CallersMessages(CallersSession):
    def __init__(self, service: Service, caller: Caller, *, only_own: bool = False) -> None:
        """Act for `caller`. With `only_own`, only messages that the caller sent can be found by id."""
        super().__init__(service, caller)
        self._broker = service.broker
        self.sender = sender_of(caller.person) if only_own else ""

    async def exchange(
        self, draft: Draft, wait: bool, webhook: WebhookView | None = None, id: str = ""
    ) -> MessageView:
        await self.check_stored()
        return await self._broker.exchange(await self._new(draft, id), wait, webhook)

    async def conversation(self, name: str) -> list[MessageView]:
        """Return the caller's own messages in a conversation, oldest first."""
        page = await self._broker.sent(sender_of(self._caller.person), self.tenant, conversation=name)
        return sorted(page["messages"], key=lambda view: (view["accepted_at"], view["message"]))

    async def answer(
        self, id: str, answers: Mapping[str, Any], said: Sequence[Any] = (), *, wait: bool = False
    ) -> MessageView:
        return await self._broker.answer(
            await readable(self, id), answers, self.tenant, self.sender, said, wait, self._caller.person
        )

    async def settled(self, id: str) -> MessageView:
        return await self._broker.settled(await readable(self, id), self.tenant, self.sender)

    async def watch(self, id: str) -> WatchedMessage:
        return await self._broker.watch(await readable(self, id), self.tenant, self.sender)

    async def updates(self, id: str, after: int) -> list[MessageUpdate]:
        return await self._broker.updates(await readable(self, id), after, self.tenant, self.sender)

    async def webhooks(self, id: str) -> list[WebhookView]:
        return await self._broker.webhooks(await readable(self, id), self.tenant, self.sender)

    async def add_webhook(self, id: str, webhook: WebhookView) -> WebhookView:
        await readable(self, id)
        return await self._broker.add_webhook(id, **webhook, tenant=self.tenant, sender=self.sender)

    async def remove_webhook(self, id: str, webhook: str) -> None:
        await self._broker.remove_webhook(await readable(self, id), webhook, self.tenant, self.sender)

    async def show(self, id: str) -> MessageView:
        return await self.perform(Operations.message, id)

    async def cancel(self, id: str) -> MessageView:
        return await self.perform(Operations.cancel_message, id)

    async def take(self, body: TakeBody) -> list[TakenMessage]:
        return await self.perform(Operations.take_messages, **dict(body))

    async def settle(self, id: str, body: SettleBody) -> MessageView:
        return await self.perform(Operations.settle_message, id, **dict(body))

    async def subscriptions(self, topic: str) -> list[SubscriptionView]:
        return await self.perform(Operations.subscriptions, topic)

    async def subscribe(self, body: SubscribeBody) -> SubscriptionView:
        return await self.perform(Operations._subscribe, **dict(body))

    async def unsubscribe(self, topic: str, to: str) -> None:
        await self.perform(Operations.unsubscribe, topic, to)
