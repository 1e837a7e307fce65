"""Broker requests from people and protocols: reading, answering and cancelling messages, and queues, topics and webhooks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

from aip.base.ids import QUEUE, TOPIC, base_type, check_address, new_id, type_of
from aip.errors import AIPError, NotFound, UsageError
from aip.messaging import NewMessage, Webhook, listing, queues, views
from aip.messaging.addresses import is_url
from aip.messaging.topics import Public, Subscription
from aip.orchestration.stored_runs.named_agents import agent_pattern
from aip.results.messages import (
    MessagePage,
    MessageRow,
    MessageUpdate,
    MessageView,
    SubscriptionView,
    TakenMessage,
    WatchedMessage,
    WebhookView,
)
from aip.runtime import codec
from aip.runtime.guard.question import decode_answers, encode_answers
from aip.runtime.work_filter import AgentPattern, WorkFilter

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..ipc.request import handles
from .guard import LOOK_EVERY_S
from .history import note_answers
from .partitions import LISTED_MAX
from .project import ProjectMessages
from .store import MessageStore

LOGGED_S_MAX = 1.0  # The maximum time for which a cancellation waits for the audit log.
# The long-poll timeout. It is shorter than the time for which a client retries a restarting broker.
WAIT_S = 5.0
TESTED_AT_ONCE = 500  # A list lets the broker's other work run after testing this many messages.


class BrokerRequests:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store

    @handles(BrokerClient.exchange)
    async def _exchange(
        self, message: NewMessage, wait: bool = True, webhook: WebhookView | None = None
    ) -> MessageView:
        tenant = message.tenant
        if webhook:
            await self._store.webhook_sender.check(tenant, webhook["url"])
        (id,) = await self._store.accept([message])
        if isinstance(id, AIPError):
            raise id
        if webhook:
            await self._add_webhook(id, tenant=tenant, **webhook)
        return await (self._settled(id, tenant) if wait else self._show(id, tenant))

    @handles(BrokerClient.messages)
    async def _list(
        self,
        tenant: str | None = None,
        state: str = "",
        limit: int = LISTED_MAX,
        before: str = "",
        member: str = "",
        agent: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
    ) -> list[MessageRow]:
        if limit < 0:
            raise UsageError(f"the limit must not be negative: {limit}")
        wanted, limit = WorkFilter(agent, person, state, since_s, until_s), min(limit, LISTED_MAX)
        fits = listing.selector(wanted, *await self._named(agent), member)
        rows: list[MessageRow] = []
        for messages in [project.messages for project in self._store.projects_of(tenant)]:
            enough = len(rows) + limit + 1  # One more row shows that the page is not the last.
            for number, message in enumerate(listing.candidates(messages.accepted(), before), 1):
                if message.id in messages and fits(*(entry := messages.get(message.id))):
                    rows.append(views.listed_with_cause(*entry, message.id in messages.dead_letters))
                    if len(rows) == enough:
                        break
                if number % TESTED_AT_ONCE == 0:
                    await asyncio.sleep(0)
        return listing.page(rows, limit)

    async def _named(self, agent: str) -> tuple[AgentPattern, Public]:
        """Resolve the `agent` of a filter. Also return the function that finds the service behind a twin's address."""
        if not agent:
            return AgentPattern(), str
        return await asyncio.to_thread(agent_pattern, self._broker.site.home, agent), await self._public()

    @handles(BrokerClient.message)
    async def _show(self, id: str, tenant: str | None = None, sender: str = "") -> MessageView:
        return views.shown(self._store.find(id, tenant, sender).messages, id)

    @handles(BrokerClient.is_open)
    async def _is_open(self, tenant: str, root: str, asker: str = "") -> bool | None:
        return self._store.project(tenant).messages.is_open(root, asker)

    @handles(BrokerClient.settled)
    async def _settled(
        self,
        id: str,
        tenant: str | None = None,
        sender: str = "",
        wait_s: float = WAIT_S,
        for_people: bool = False,
    ) -> MessageView:
        await self._store.find(id, tenant, sender).updates.settled(
            id, min(wait_s, WAIT_S), for_people=for_people
        )
        return await self._show(id, tenant)

    @handles(BrokerClient.sent)
    async def _sent(
        self,
        sender: str,
        tenant: str | None = None,
        type: str = "",
        conversation: str = "",
        states: Sequence[str] = (),
        since: float = 0.0,
        before: tuple[float, str] | None = None,
        limit: int = LISTED_MAX,
    ) -> MessagePage:
        entries = [
            (message, progress)
            for project in self._store.projects_of(tenant)
            for message, progress in project.messages.of_sender(sender)
            if progress.at >= since
            and not message.cancels
            and (not type or base_type(message.recipient) == type)
            and (not conversation or message.conversation == conversation)
            and (not states or progress.state in states)
        ]
        entries.sort(key=lambda entry: (entry[1].at, entry[0].id), reverse=True)
        later = (
            entries if before is None else [row for row in entries if (row[1].at, row[0].id) < tuple(before)]
        )
        rows = [views.whole(*entry) for entry in later[: min(limit, LISTED_MAX)]]
        return {"messages": rows, "total": len(entries), "more": len(later) > len(rows)}

    @handles(BrokerClient.answer_of)
    async def _answer_of(self, id: str, tenant: str | None = None) -> bytes:
        return self._store.find(id, tenant, "").messages.get(id)[1].answer or codec.NIL

    @handles(BrokerClient.watch)
    async def _watch(self, id: str, tenant: str | None = None, sender: str = "") -> WatchedMessage:
        project = self._store.find(id, tenant, sender)
        parts = [codec.decode(part) for part in project.updates.parts(id)]
        return {
            **views.whole(*project.messages.get(id)),
            "parts": parts,
            "number": project.updates.position(id),
        }

    @handles(BrokerClient.updates)
    async def _updates(
        self, id: str, after: int, tenant: str | None = None, sender: str = ""
    ) -> list[MessageUpdate]:
        project = self._store.find(id, tenant, sender)
        updates = await project.updates.after(id, after, WAIT_S)
        message = project.messages.get(id)[0] if id in project.messages else None
        return [
            {
                "number": update.number,
                "message": views.whole(message, update.progress) if message and update.progress else None,
                "text": update.text,
                "part": codec.decode(update.part) if update.part else None,
            }
            for update in updates
        ]

    @handles(BrokerClient.cancel)
    async def _cancel(self, id: str, tenant: str | None = None, sender: str = "") -> MessageView:
        project = self._store.find(id, tenant, sender)
        project.delivery.cancel(id)
        await project.journal.durable()
        self._store.write_trail()  # Audit the cancellation now, so that restoring a backup cannot undo it.
        await asyncio.wait([self._broker.task(self._broker.feed.flush(durable=True))], timeout=LOGGED_S_MAX)
        return await self._show(id, tenant)

    @handles(BrokerClient.answer)
    async def _answer(
        self,
        id: str,
        answers: Mapping[str, Any],
        tenant: str | None = None,
        sender: str = "",
        said: Sequence[Any] = (),
        wait: bool = False,
        by: str = "",
    ) -> MessageView:
        project = self._store.find(id, tenant, sender)
        merged = {**decode_answers(project.messages.get(id)[1].answers), **answers}
        written = [project.messages.answer(id, encode_answers(merged), self._broker.clock())]
        if said:
            written.append(project.messages.say(id, *map(codec.encode, said)))
        note_answers(self._broker, self._store, project.messages.get(id), merged, by)
        await project.commit(*written)
        project.delivery.serve(project.messages.get(id)[0].line)
        return await (self._settled(id, tenant) if wait else self._show(id, tenant))

    # Queues and topics ----------------------------------------------------------------------------------------------

    @handles(BrokerClient.take)
    async def _take(
        self,
        queue: str,
        count: int = 1,
        lease_s: float = queues.LEASE_S,
        wait_s: float = 0.0,
        tenant: str = "",
    ) -> list[TakenMessage]:
        project, until = self._store.project(tenant), time.monotonic() + min(wait_s, WAIT_S)
        while True:
            now = self._broker.clock()
            project.delivery.write(*queues.overdue(project.messages, now, self._broker.rng))
            leases = queues.take(project.messages, queue, count, lease_s, now, self._broker.rng)
            taken = [id for id, record in leases.items() if self.hand_out(project, id, record)]
            if taken or time.monotonic() >= until:
                break
            await project.change(min(LOOK_EVERY_S, until - time.monotonic()))
        await project.journal.durable()
        return [views.taken(*project.messages.get(id)) for id in taken]

    def hand_out(self, project: ProjectMessages, id: str, lease: tuple[int, bytes]) -> bool:
        """Lease a message to a consumer, unless a kill order blocks the message or the guard now refuses it."""
        message, progress = project.messages.get(id)
        if self._store.guard.holds_back(message):
            return False
        project.delivery.write(lease)
        try:
            self._store.guard.renewed(message, progress.approved)
        except AIPError as refusal:
            project.delivery.fail(id, refusal)
            return False
        return True

    @handles(BrokerClient.settle)
    async def _settle(self, id: str, lease: str, error: str = "", tenant: str | None = None) -> MessageView:
        project = self._store.find(id, tenant)
        await project.commit(
            queues.settle(project.messages, id, lease, error, self._broker.clock(), self._broker.rng)
        )
        return await self._show(id, tenant)

    @handles(BrokerClient.subscribe)
    async def _subscribe(
        self, topic: str, to: str, capability: str = "", by: str = "", tenant: str = ""
    ) -> SubscriptionView:
        if is_url(to):
            await self._store.webhook_sender.check(tenant, to)
        elif type_of(to) != QUEUE:
            await self._store.types.read([check_address(to)])
            self._store.types.manifest(type_of(to))
        if type_of(check_address(topic)) != TOPIC:
            raise UsageError(f"not a {TOPIC}: {topic[:80]!r}", hint=f"write {TOPIC}/NAME")
        project, wanted = self._store.project(tenant), Subscription(topic, to, capability, by)
        public, topics, view = await self._public(), project.messages.topics, views.subscription(wanted)
        for earlier in topics.of_subscriber(topic, to, public):
            if earlier.capability != capability:
                view["replaces"] = earlier.capability
        await project.commit(*topics.subscribe(wanted, public))
        return view

    @handles(BrokerClient.unsubscribe)
    async def _unsubscribe(self, topic: str, to: str, tenant: str = "") -> None:
        project, public = self._store.project(tenant), await self._public()
        if not (written := project.messages.topics.unsubscribe(topic, to, public)):
            raise NotFound(f"{to} has not subscribed to {topic}", hint="see `aip messages subscriptions`")
        await project.commit(*written)

    async def _public(self) -> Public:
        async with self._store.joined():  # The broker learns which services run from its client cell.
            return self._store.guard.placement.addresses.public

    @handles(BrokerClient.subscriptions)
    async def _subscriptions(self, topic: str = "", tenant: str = "") -> list[SubscriptionView]:
        topics = self._store.project(tenant).messages.topics
        return [views.subscription(entry) for entry in (topics.of(topic) if topic else topics.all())]

    # Webhooks -------------------------------------------------------------------------------------------------------

    @handles(BrokerClient.add_webhook)
    async def _add_webhook(
        self,
        id: str,
        url: str,
        form: str = "messages",
        config: dict[str, Any] | None = None,
        webhook: str = "",
        tenant: str | None = None,
        sender: str = "",
    ) -> WebhookView:
        project = self._store.find(id, tenant, sender)
        await self._store.webhook_sender.check(project.messages.get(id)[0].tenant, url)
        hook = Webhook(
            id, webhook or new_id("w", self._broker.clock(), self._broker.rng), url, form, config or {}
        )
        project.delivery.write(project.messages.webhooks.add(hook, self._broker.clock()))
        project.notifications.wake()
        await project.journal.durable()
        return views.webhook(hook)

    @handles(BrokerClient.webhooks)
    async def _webhooks(self, id: str, tenant: str | None = None, sender: str = "") -> list[WebhookView]:
        return [views.webhook(hook) for hook in self._store.find(id, tenant, sender).messages.webhooks.of(id)]

    @handles(BrokerClient.remove_webhook)
    async def _remove_webhook(
        self, id: str, webhook: str, tenant: str | None = None, sender: str = ""
    ) -> WebhookView:
        project = self._store.find(id, tenant, sender)
        hook = project.messages.webhooks.get(f"{id}/{webhook}")
        if hook is None:
            raise NotFound(f"message {id} has no webhook {webhook[:80]!r}")
        await project.commit(project.messages.webhooks.remove(hook))
        return views.webhook(hook)
