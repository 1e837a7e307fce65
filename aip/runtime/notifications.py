"""Queues notifications about kill orders and messages, and retries each until it is delivered.

    a notification that is                  gets the record    and is then
    new                                     Queued             queued
    delivered                               Settled            removed
    not delivered                           Failed             queued, and due later
    24 h old, or displaced by newer ones    Settled            removed, with an audit entry

`NotificationQueue` is pure. `queue`, `sent` and `failed` return records, which the caller journals and applies with `apply`, so
the queue survives a restart. `Delivery` gives each receiver its notifications in order, one at a time. A slow receiver delays
no other receiver.

An email receiver may have several addresses. If only some were reached, the notification is retried for the rest (`left`) and
later notifications may overtake it, so that one dead address does not block the others.

Delivery is at least once: after a crash between a receiver's answer and the record, the notification is sent again under the
same id.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from operator import attrgetter

import msgspec

from ..errors import AIPError, Undelivered
from .backoff import Backoff, asked_in

NOTIFICATIONS_MAX = 10_000  # The queue limit per receiver, about 10 MB. The oldest are dropped beyond it.
AGE_MAX_S = 86_400.0
BACKOFF = Backoff(initial_s=1.0, max_s=300.0)
ERROR_CHARS_MAX = 300
LOOK_S = 1.0  # How often to poll for new notifications while a partly delivered one waits for its retry.


class Notification(msgspec.Struct, frozen=True, array_like=True):
    receiver: str
    id: str
    body: bytes
    queued_at: float
    due_at: float
    attempts: int = 0
    left: tuple[str, ...] = ()  # The addresses that have not been reached yet; empty means all.


class Queued(msgspec.Struct, frozen=True, array_like=True, tag="q"):
    notification: Notification


class Failed(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    receiver: str
    id: str
    attempts: int
    due_at: float
    left: tuple[str, ...] = ()


class Settled(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    """Records that a notification left the queue. `told` is whether it was delivered; `left` lists unreached addresses."""

    receiver: str
    id: str
    told: bool
    left: tuple[str, ...] = ()


_due_at = attrgetter("due_at")

Record = Queued | Failed | Settled
Send = Callable[[Notification], Awaitable[None]]

encode_record: Callable[[Record], bytes] = msgspec.msgpack.Encoder().encode
decode_record: Callable[[bytes], Record] = msgspec.msgpack.Decoder(Record).decode


class NotificationQueue:
    """The notifications that wait for each receiver."""

    def __init__(self) -> None:
        self._queued: dict[str, dict[str, Notification]] = {}  # receiver -> id -> notification, in order

    def __len__(self) -> int:
        return sum(map(len, self._queued.values()))

    def queue(self, id: str, body: bytes, receivers: Iterable[str], now: float) -> list[Record]:
        """Queue a notification for these receivers, unless its id is queued already."""
        fresh = [name for name in receivers if id not in self._queued.get(name, {})]
        records: list[Record] = [Queued(Notification(name, id, body, now, now)) for name in fresh]
        for name in fresh:
            waiting = self._queued.get(name, {})
            if len(waiting) >= NOTIFICATIONS_MAX:
                records.append(Settled(name, next(iter(waiting)), told=False))
        return records

    def receivers(self) -> list[str]:
        """Return the receivers that have queued notifications."""
        return list(self._queued)

    def head(self, receiver: str) -> Notification | None:
        """Return the next notification for this receiver, whether or not it is due."""
        waiting = self._queued.get(receiver, {}).values()
        return next((item for item in waiting if not item.left), None) or min(
            waiting, key=_due_at, default=None
        )

    def sent(self, notification: Notification) -> Record:
        return Settled(notification.receiver, notification.id, told=True)

    def failed(
        self,
        notification: Notification,
        now: float,
        rng: random.Random,
        final: bool = False,
        left: tuple[str, ...] = (),
        asked_s: float = 0.0,
    ) -> Record:
        """Return the record of a failed delivery: a retry with exponential backoff, or no retry if `final` is set or it is too
        old.

        `asked_s` is the minimum delay that the receiver requested. `left` lists the addresses that were not reached.
        """
        left = left or notification.left
        if final or now - notification.queued_at >= AGE_MAX_S:
            return Settled(notification.receiver, notification.id, told=False, left=left)
        attempts = notification.attempts + 1
        due_at = now + BACKOFF.pause_after_s(attempts, asked_s, rng)
        return Failed(notification.receiver, notification.id, attempts, due_at, left)

    def apply(self, record: Record) -> None:
        match record:
            case Queued(notification=notification):
                self._queued.setdefault(notification.receiver, {})[notification.id] = notification
            case Failed():
                waiting = self._queued.get(record.receiver, {})
                if (queued := waiting.get(record.id)) is not None:
                    waiting[record.id] = msgspec.structs.replace(
                        queued, attempts=record.attempts, due_at=record.due_at, left=record.left
                    )
            case Settled():
                waiting = self._queued.get(record.receiver, {})
                waiting.pop(record.id, None)
                if not waiting:
                    self._queued.pop(record.receiver, None)

    def forget(self, known: Iterable[str]) -> list[Record]:
        """Return records that discard the notifications of every receiver that is not in `known`."""
        gone = self._queued.keys() - set(known)
        return [Settled(name, id, told=False) for name in sorted(gone) for id in self._queued[name]]

    def drop(self, receiver: str) -> None:
        """Remove all queued notifications for a deleted receiver."""
        self._queued.pop(receiver, None)

    def notifications(self) -> list[Notification]:
        """Return all queued notifications, for a snapshot."""
        return [notification for waiting in self._queued.values() for notification in waiting.values()]

    @classmethod
    def restore(cls, notifications: Iterable[Notification]) -> NotificationQueue:
        outbox = cls()
        for notification in notifications:
            outbox.apply(Queued(notification))
        return outbox


class NotDelivered(Undelivered):
    """A notification did not reach its receiver.

    `final` means that it must not be retried. `left` lists the unreached addresses after a partial delivery. `retry_after_s` is
    the delay that the receiver requested.
    """

    code = "undelivered.notification"
    retryable = True

    def __init__(
        self,
        message: str,
        *,
        final: bool = False,
        left: tuple[str, ...] = (),
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(message, final=final)
        if retry_after_s:
            self.details["retry_after_s"] = retry_after_s
        self.final = final
        self.left = left


class Delivery:
    """Sends queued notifications, using an injected clock, random generator, journal and senders.

    `senders` may change while this runs. `kinds` names the audit events for a delivered, a failed and an abandoned
    notification.
    """

    def __init__(
        self,
        outbox: NotificationQueue,
        senders: Mapping[str, Send],
        *,
        keep: Callable[[list[Record]], None],
        note: Callable[[str, str, Mapping[str, object]], None],
        clock: Callable[[], float],
        rng: random.Random,
        kinds: tuple[str, str, str] = ("notify.told", "notify.failed", "notify.given_up"),
    ) -> None:
        self._outbox = outbox
        self._senders = senders
        self._keep = keep
        self._note = note
        self._clock = clock
        self._rng = rng
        self._told, self._failed, self._given_up = kinds
        self._served: set[str] = set()
        self._queued = asyncio.Event()

    def post(self, id: str, body: bytes, receivers: Iterable[str]) -> None:
        """Journal a notification, without waiting for any receiver."""
        names = [name for name in receivers if name in self._senders]
        self._record(self._outbox.queue(id, body, names, self._clock()))
        self.wake()

    def wake(self) -> None:
        """Wake the delivery loop after notifications were queued without `post`."""
        self._queued.set()

    async def run(self) -> None:
        """Deliver until cancelled."""
        self._record(self._outbox.forget(self._senders))
        async with asyncio.TaskGroup() as group:
            while True:
                self._queued.clear()
                for name in self._outbox.receivers():
                    if name not in self._served:
                        self._served.add(name)
                        group.create_task(self._serve(name))
                await self._queued.wait()

    async def _serve(self, receiver: str) -> None:
        try:
            while (notification := self._outbox.head(receiver)) is not None:
                if (pause_s := notification.due_at - self._clock()) > 0:
                    # Wake up early to check the queue again: meanwhile another notification may move ahead of this one.
                    await asyncio.sleep(min(pause_s, LOOK_S if notification.left else BACKOFF.max_s))
                else:
                    await self._deliver(notification)
        finally:
            self._served.discard(receiver)

    async def _deliver(self, notification: Notification) -> None:
        try:
            await self._senders[notification.receiver](notification)
        except AIPError as error:
            final, left = (error.final, error.left) if isinstance(error, NotDelivered) else (False, ())
            record = self._outbox.failed(
                notification, self._clock(), self._rng, final, left, asked_in(error.details)
            )
            if notification.attempts == 0 or (left and left != notification.left):
                # Write an audit entry only for the first failure, and when the list of unreached addresses changes. A day of
                # retries would otherwise flood the audit log.
                detail = {"id": notification.id, "error": error.message[:ERROR_CHARS_MAX]}
                self._note(self._failed, notification.receiver, detail)
        else:
            record = self._outbox.sent(notification)
        self._record([record])

    def _record(self, records: list[Record]) -> None:
        if not records:
            return
        self._keep(records)
        for record in records:
            self._outbox.apply(record)
            if isinstance(record, Settled):
                kind = self._told if record.told else self._given_up
                left = {"not_told": list(record.left)} if record.left else {}
                self._note(kind, record.receiver, {"id": record.id, **left})
