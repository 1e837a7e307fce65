"""One caller's access to the broker. `/v1`, ACP and A2A use it for all durable messages, queues and topics.

Each request is limited to the caller's project, and to what the caller may see of other people's conversations (`privacy.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

from aip.actors.clients.client_cell import Rights

from ..base.ids import is_channel, sender_of
from ..errors import AIPError, NotFound
from ..messaging import causes
from ..messaging.addresses import is_url
from ..protocols.message_bodies import Draft, SettleBody, SubscribeBody, TakeBody
from ..results.messages import (
    FailureRow,
    MessageRow,
    MessageUpdate,
    MessageView,
    Retried,
    SubscriptionView,
    TakenMessage,
    WatchedMessage,
    WebhookView,
)
from ..runtime.failure_selection import Selection
from ..runtime.new_message import NewMessage
from .access import privacy
from .access.auth import Caller
from .service import Service, rights_of


class CallersMessages:
    def __init__(self, service: Service, caller: Caller, *, only_own: bool = False) -> None:
        """Act for `caller`. With `only_own`, only messages that the caller sent can be found by id."""
        self._service = service
        self._broker = service.cell.broker
        self._caller = caller
        self._tenant = caller.project.tenant
        self._sender = sender_of(caller.person) if only_own else ""

    async def send_all(self, drafts: Iterable[Draft | AIPError]) -> list[str | AIPError]:
        """Send a batch of messages, and return an id or an error for each. Errors in `drafts` are passed through in place."""
        await self._service.check_stored(self._caller)
        messages: list[NewMessage | AIPError] = []
        for draft in drafts:
            try:
                messages.append(draft if isinstance(draft, AIPError) else await self._new(draft))
            except AIPError as refusal:
                messages.append(refusal)
        return await self._broker.submit_all(messages)

    async def exchange(
        self, draft: Draft, wait: bool, webhook: WebhookView | None = None, id: str = ""
    ) -> MessageView:
        await self._service.check_stored(self._caller)
        return await self._broker.exchange(await self._new(draft, id), wait, webhook)

    async def _new(self, draft: Draft, id: str = "") -> NewMessage:
        recipient, payload, capability, key, conversation = draft
        if not is_channel(recipient):
            recipient = await self._service.resolved(self._tenant, recipient)
        by = self._caller.person
        return self._service.cell.new_message(
            recipient,
            payload,
            capability,
            by=by,
            key=key,
            conversation=conversation,
            id=id,
            shares_key=True,
            **self._rights,
        )

    @cached_property
    def _rights(self) -> Rights:
        return rights_of(self._caller)

    async def listed(self, limit: int, **filters: Any) -> list[MessageRow]:
        member = privacy.confined_to(self._caller)
        return await self._broker.messages(self._tenant, limit=limit, member=member, **filters)

    async def conversation(self, name: str) -> list[MessageView]:
        """Return the caller's own messages in a conversation, oldest first."""
        page = await self._broker.sent(sender_of(self._caller.person), self._tenant, conversation=name)
        return sorted(page["messages"], key=lambda view: (view["accepted_at"], view["message"]))

    async def failures(self, chosen: Selection) -> list[FailureRow]:
        return await self._broker.failures(await self._allowed(chosen), self._tenant)

    async def _allowed(self, chosen: Selection) -> Selection:
        """Narrow a selection to the caller's messages. Raises `UsageError` for an unknown cause."""
        by_cause = privacy.own_failures(self._caller, Selection(chosen.cause))
        if not (causes.is_known(chosen.cause) or await self._broker.failures(by_cause, self._tenant)):
            raise causes.unknown(chosen.cause)
        return privacy.own_failures(self._caller, chosen)

    async def retry_failed(self, chosen: Selection) -> Retried:
        await self._service.check_stored(self._caller)
        allowed = await self._allowed(chosen)
        return await self._broker.retry_failed(
            allowed, self._caller.person, self._tenant, self._caller.project.payer
        )

    async def dismiss_failed(self, chosen: Selection, id: str) -> int:
        allowed = await self._allowed(chosen)
        return await self._broker.dismiss_failed(
            allowed, self._caller.person, self._tenant, id and await self._readable(id)
        )

    # One message ----------------------------------------------------------------------------------------------------

    async def show(self, id: str) -> MessageView:
        return self._seen(await self._broker.message(id, self._tenant, self._sender))

    def _seen(self, message: MessageView) -> MessageView:
        if self._sender or privacy.reads_message(self._caller, message):
            return message
        if privacy.sees_message(self._caller, message):
            return privacy.without_content(message)
        raise _unknown(message["message"])

    async def _readable(self, id: str) -> str:
        """Return `id` if the caller may read the message's content. Raises `NotFound` otherwise."""
        if self._sender or privacy.reads_message(self._caller, await self._broker.message(id, self._tenant)):
            return id
        raise _unknown(id)

    async def cancel(self, id: str) -> MessageView:
        if not self._sender:
            self._seen(await self._broker.message(id, self._tenant))
        return self._seen(await self._broker.cancel(id, self._tenant, self._sender))

    async def retry(self, id: str, fresh: bool = False) -> MessageView:
        await self._service.check_stored(self._caller)
        return await self._broker.retry(
            await self._readable(id), self._tenant, self._caller.project.payer, fresh
        )

    async def answer(
        self, id: str, answers: Mapping[str, Any], said: Sequence[Any] = (), *, wait: bool = False
    ) -> MessageView:
        return await self._broker.answer(
            await self._readable(id), answers, self._tenant, self._sender, said, wait, self._caller.person
        )

    async def settled(self, id: str) -> MessageView:
        return await self._broker.settled(await self._readable(id), self._tenant, self._sender)

    async def watch(self, id: str) -> WatchedMessage:
        return await self._broker.watch(await self._readable(id), self._tenant, self._sender)

    async def updates(self, id: str, after: int) -> list[MessageUpdate]:
        return await self._broker.updates(await self._readable(id), after, self._tenant, self._sender)

    async def webhooks(self, id: str) -> list[WebhookView]:
        return await self._broker.webhooks(await self._readable(id), self._tenant, self._sender)

    async def add_webhook(self, id: str, webhook: WebhookView) -> WebhookView:
        await self._readable(id)
        return await self._broker.add_webhook(id, **webhook, tenant=self._tenant, sender=self._sender)

    async def remove_webhook(self, id: str, webhook: str) -> None:
        await self._broker.remove_webhook(await self._readable(id), webhook, self._tenant, self._sender)

    # Queues and topics ----------------------------------------------------------------------------------------------

    async def take(self, body: TakeBody) -> list[TakenMessage]:
        return await self._broker.take(body.queue, body.count, body.lease_s, body.wait_s, self._tenant)

    async def settle(self, id: str, body: SettleBody) -> MessageView:
        """Mark a message that was taken from a queue as done or failed. `body.lease` proves that the caller took it."""
        return await self._broker.settle(id, body.lease, body.error, self._tenant)

    async def subscriptions(self, topic: str) -> list[SubscriptionView]:
        rows = await self._broker.subscriptions(topic, self._tenant)
        return [row for row in rows if privacy.sees_agent(self._caller, row["to"])]

    async def subscribe(self, body: SubscribeBody) -> SubscriptionView:
        await self._service.check_stored(self._caller)
        to = await self._subscriber(body.to)
        return await self._broker.subscribe(
            body.topic, to, body.capability, self._caller.person, self._tenant
        )

    async def unsubscribe(self, topic: str, to: str) -> None:
        await self._broker.unsubscribe(topic, await self._subscriber(to), self._tenant)

    async def _subscriber(self, to: str) -> str:
        return to if is_channel(to) or is_url(to) else await self._service.address(self._caller, to)


def _unknown(id: str) -> NotFound:
    return NotFound(f"there is no message {id[:80]!r}", hint="see `aip messages list`")
