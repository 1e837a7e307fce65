"""Posts each change of a message's state to the webhooks that are registered for the message.

A webhook receives the current state and then each change, in order and at least once, with retries for up to a day. The journal
record of a change also queues its notification, so a crash cannot separate the two.

Each protocol builds its own requests. `Webhook.form` names the function that does so, and `config` holds what that function
needs, such as a client's token.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from ..errors import UsageError
from ..runtime.journal.records import Record
from ..runtime.notifications import (
    Notification,
    NotificationQueue,
    Queued,
    Record as QueueRecord,
    decode_record,
    encode_record,
)

WEBHOOKS_MAX = 10  # The maximum number of webhooks per message. Each receives every change.

Written = tuple[int, bytes]
# Builds the headers and body of a request from the message's view, the notification id, the time and `Webhook.config`.
Form = Callable[[Mapping[str, Any], str, float, Mapping[str, Any]], tuple[dict[str, str], bytes]]
WEBHOOK, REMOVED, NOTIFIED = 16, 17, 18  # The journal record kinds for webhooks.


class Webhook(msgspec.Struct, frozen=True, array_like=True):
    message: str
    id: str
    url: str
    form: str
    config: dict[str, Any] = {}

    @property
    def receiver(self) -> str:
        return f"{self.message}/{self.id}"


_encode = msgspec.msgpack.Encoder().encode
_webhook = msgspec.msgpack.Decoder(tuple[float, Webhook])


class Webhooks:
    """The webhooks of a project's messages, with the changes that are still to be posted."""

    def __init__(self, state_of: Callable[[str], bytes]) -> None:
        """`state_of` returns the encoded current state of a message."""
        self._state_of = state_of
        self._by_receiver: dict[str, Webhook] = {}
        self._by_message: dict[str, dict[str, Webhook]] = {}
        self.queue = NotificationQueue()
        self._number = 0  # Counts the changes, to give each notification an id.

    def of(self, message: str) -> list[Webhook]:
        return list(self._by_message.get(message, {}).values())

    def get(self, receiver: str) -> Webhook | None:
        return self._by_receiver.get(receiver)

    def __len__(self) -> int:
        return len(self._by_receiver)

    def receivers(self) -> list[str]:
        return list(self._by_receiver)

    def add(self, webhook: Webhook, now: float) -> Written:
        """Add a webhook, or replace the one with its id."""
        hooks = self._by_message.get(webhook.message, {})
        if webhook.id not in hooks and len(hooks) >= WEBHOOKS_MAX:
            raise UsageError(f"message {webhook.message} has {WEBHOOKS_MAX} webhooks, the limit")
        return WEBHOOK, _encode((now, webhook))

    def remove(self, webhook: Webhook) -> Written:
        return REMOVED, webhook.receiver.encode()

    def notified(self, record: QueueRecord) -> Written:
        return NOTIFIED, encode_record(record)

    def changed(self, message: str, at: float) -> None:
        """Queue the present state of a message for its webhooks."""
        for webhook in self.of(message):
            self._queue(webhook, at)

    def _queue(self, webhook: Webhook, at: float) -> None:
        state = self._state_of(webhook.message)
        self._number += 1
        id = f"{webhook.message}.{self._number}"
        self.queue.apply(Queued(Notification(webhook.receiver, id, state, at, at)))

    def forget(self, message: str) -> None:
        for webhook in self.of(message):
            self._remove(webhook.receiver)

    def _remove(self, receiver: str) -> None:
        webhook = self._by_receiver.pop(receiver, None)
        if webhook is None:
            return
        del self._by_message[webhook.message][webhook.id]
        if not self._by_message[webhook.message]:
            del self._by_message[webhook.message]
        self.queue.drop(receiver)

    def apply(self, record: Record) -> None:
        if record.kind == WEBHOOK:
            at, webhook = _webhook.decode(record.payload)
            self._remove(webhook.receiver)
            self._add(webhook)
            self._queue(webhook, at)
        elif record.kind == REMOVED:
            self._remove(record.payload.decode())
        elif record.kind == NOTIFIED:
            self.queue.apply(decode_record(record.payload))

    def _add(self, webhook: Webhook) -> None:
        self._by_receiver[webhook.receiver] = webhook
        self._by_message.setdefault(webhook.message, {})[webhook.id] = webhook

    def snapshot(self) -> Snapshot:
        return Snapshot(list(self._by_receiver.values()), self.queue.notifications(), self._number)

    def restore(self, snapshot: Snapshot) -> None:
        for webhook in snapshot.webhooks:
            self._add(webhook)
        self.queue, self._number = NotificationQueue.restore(snapshot.queue), snapshot.number


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    webhooks: list[Webhook] = []
    queue: list[Notification] = []
    number: int = 0
