"""The messages of one project: their journal, their delivery, and the webhooks that report their changes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter
from typing import TYPE_CHECKING

from aip.base.ids import EVENTS
from aip.errors import AIPError, NotFound
from aip.governance.projects import DEFAULT
from aip.messaging import Ahead, Delivery, Message, Messages, Updates, restored, timers, views
from aip.messaging.admission import Admission
from aip.messaging.delivery import PartlyRead
from aip.messaging.message_limits import Written
from aip.messaging.messages import FORM, folder
from aip.messaging.states import Line, State, progress_then
from aip.messaging.wait_index import DroppedTimes, WaitIndex
from aip.messaging.webhooks import Webhooks
from aip.orchestration.stored_runs import last_view
from aip.runtime.addresses import AddressBook
from aip.runtime.guard.restore_record import is_paused_copy, last_restore, last_upgrade
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.notifications import LOOK_S, Delivery as Notifications, NotDelivered, Notification, Send
from aip.storage import stores
from aip.storage.settings import Home

from ..base.process import Process
from .files import PeopleFiles
from .live_turns import LiveTurns
from .partitions import Partitions
from .webhooks import WebhookSender, form_named

if TYPE_CHECKING:
    from aip.migrations.older_messages import OlderMessages

# A function that makes one delivery attempt, given the message and the answers to its questions so far.
Deliver = Callable[[Message, bytes], Awaitable[bytes | PartlyRead]]

_timer_of = attrgetter("timer")


class ProjectMessages:
    """The messages of one project, in their journal."""

    def __init__(
        self,
        broker: Process,
        name: str,
        partitions: Partitions,
        executor: ThreadPoolExecutor,
        deliver: Deliver,
        sender: WebhookSender,
        has_event_news: asyncio.Event,
        addresses: Callable[[], Awaitable[AddressBook]],
    ) -> None:
        self._clock, self._sender = broker.clock, sender
        self.tenant = "" if name == DEFAULT else name
        self.messages = Messages()
        self.waits = WaitIndex(self.messages)
        self.dropped = DroppedTimes(self.messages)
        self.event_queues: set[str] = set()  # The event queues to check for waiting messages and runs.
        # For each message to a topic that is partly published, the id of each subscriber's copy.
        self.copied: dict[str, dict[str, str]] = {}
        self.waits.on_event_wait, self._has_event_news = self.look_at, has_event_news
        self.updates = Updates(self.messages, broker.clock)
        # Set at the next change, if any request is waiting for one.
        self._changed: asyncio.Event | None = None
        home = broker.site.home
        storage = DiskStorage(folder(home, name, partitions.own), holder=f"{broker.name}#{broker.generation}")
        self.journal = StateJournal(
            storage, self.messages, form=FORM, executor=executor, start_task=broker.task, may_block=True
        )
        broker.task(self.journal.keep_purging())
        webhooks = self.messages.webhooks
        self.notifications = Notifications(
            webhooks.queue,
            Senders(webhooks, self._notify),
            keep=lambda records: self.journal.append(*map(webhooks.notified, records)),
            note=broker.feed.note,
            clock=broker.clock,
            rng=broker.rng,
            kinds=("webhook.told", "webhook.failed", "webhook.given_up"),
        )
        restore = last_restore(home)

        async def notify() -> None:
            while restore.is_drill or is_paused_copy(home):  # noqa: ASYNC110 - neither may call webhooks
                await asyncio.sleep(LOOK_S)
            await self.notifications.run()

        self.notifying = broker.task(notify())
        self.admission = Admission(
            self.messages, self.journal.append, addresses, clock=broker.clock, start_task=broker.task
        )
        self.delivery = Delivery(
            self.messages,
            self._append,
            deliver,
            clock=broker.clock,
            rng=broker.rng,
            start_task=broker.task,
            note=broker.feed.note,
            has_ended=lambda run: has_ended(home, run),
            pool_lock=partitions.pool_lock,
            admission=self.admission,
            durable=self.journal.durable if broker.site.is_embedded else None,
        )
        self.turns = LiveTurns(self.messages.chats, self.delivery)
        self.files = PeopleFiles(stores.ATTACHMENTS.at(home) / name, is_own=partitions.has_folder)
        self.messages.chats.on_remove = self.files.release
        self.messages.begin_trail()
        self.older: OlderMessages | None = None
        if (upgrade := last_upgrade(home)).at_s:
            from aip.migrations import older_messages

            self.older = older_messages.OlderMessages(
                home, upgrade, self.messages, self.delivery, broker.clock
            )
            broker.task(self.older.await_updates(addresses))
        if held := restored.hold(self.messages, restore, broker.clock()):
            self.delivery.write(*held)

    def busy_senders(self) -> set[str]:
        return {
            message.sender for message, progress in self.messages.listed() if progress.state is not State.DONE
        }

    def look_at(self, queue: str) -> None:
        self.event_queues.add(queue)
        self._has_event_news.set()

    def look_at_events(self, recipient: str) -> None:
        if recipient.startswith(EVENTS):
            self.look_at(recipient)

    def _append(self, *written: tuple[int, bytes]) -> None:
        self.journal.append(*written)
        if self.messages.webhooks:
            self.notifications.wake()
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def commit(self, *written: Written) -> None:
        """Journal records, and return when they are durable."""
        self.delivery.write(*written)
        await self.journal.durable()

    async def change(self, wait_s: float) -> None:
        """Wait until any message changes, for at most `wait_s`."""
        self._changed = self._changed or asyncio.Event()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), wait_s)

    def accept(self, messages: Sequence[Message]) -> tuple[list[str | AIPError], list[Line]]:
        """Journal new messages. Return the id or the refusal for each, and the ordering keys of the queues that they join."""
        if not any(map(_timer_of, messages)):
            return self._accept_at_once(messages)
        answers, lines = self._accept_at_once([message for message in messages if message.timer is None])
        others = iter(answers)
        return [
            next(others) if message.timer is None else self._set_timer(message) for message in messages
        ], lines

    def _set_timer(self, message: Message) -> str | AIPError:
        try:
            id, written = timers.accept(self.messages, message)
            self.delivery.write(*written)
        except AIPError as refusal:
            return refusal
        return id

    def _accept_at_once(self, messages: Sequence[Message]) -> tuple[list[str | AIPError], list[Line]]:
        ahead = Ahead()
        answers = self.messages.accept_all(messages, ahead)
        self._append(*ahead.written)
        self.messages.take_over(ahead)
        for alike in ahead.accepted:
            self.look_at_events(alike[0].recipient)
        return answers, [alike[0].line for alike in ahead.accepted]

    async def _notify(self, notification: Notification) -> None:
        """Post a change of a message to a webhook. Raises `AIPError`."""
        webhook = self.messages.webhooks.get(notification.receiver)
        if webhook is None:
            return  # The webhook has just been removed.
        message, progress = self.messages.get(webhook.message)
        view = views.whole(message, progress_then(notification.body, progress))
        try:
            headers, body = form_named(webhook.form)(view, notification.id, self._clock(), webhook.config)
        except Exception as error:
            raise NotDelivered(f"the webhook's request could not be built: {error}", final=True) from error
        await self._sender.post(message.tenant, webhook.url, headers, body)


class Senders(Mapping[str, Send]):
    """A mapping that returns the same send function for every webhook of a project."""

    def __init__(self, webhooks: Webhooks, send: Send) -> None:
        self._webhooks = webhooks
        self._send = send

    def __getitem__(self, receiver: str) -> Send:
        return self._send

    def __iter__(self) -> Iterator[str]:
        return iter(self._webhooks.receivers())

    def __len__(self) -> int:
        return len(self._webhooks)


def has_ended(home: Home, run: str) -> bool:
    try:
        view = last_view(home, run)
        return bool(view and view.get("finished_at_s"))
    except NotFound:
        return True  # A run that was removed has ended.
