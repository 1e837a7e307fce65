"""The process of the kill switch. It reports each kill order to people and to the audit log, and issues orders automatically.

The kill switch stores its orders on disk and in shared memory. That store is called the *fence* (`aip.governance.kill`). An
order is in force once it is stored there. `aip kill` writes to the fence directly, so killing needs no running actor. This
process polls the fence. After a restart it catches up on the orders that it missed.

    task       what it does
    follow     queues a notification for each new order at once, and audits the order once the audit log is available
    deliver    sends queued notifications by webhook and mail (`notify:` in aip.yaml), to each receiver independently
    announce   notifies interested receivers of approvals, effects of unknown outcome, spent budgets and failed messages
    watch      passes events to detectors (`kill:` in aip.yaml), which may issue orders
    site       copies the orders of a headquarters platform (`site:` in aip.yaml)
    lease      exchanges orders with the other nodes; each exchange permits that node's effects for at most 2 s

These tasks do not wait for each other. A slow receiver delays no order, and an unavailable audit log delays no notification.
The journal counts the orders that were audited, and those for which notifications were queued. A change of aip.yaml takes
effect within a second, and an invalid file changes nothing. On a full disk, notifications are still sent, and the journal's new
records wait in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from aip import secret
from aip.base.system.database_health import problem_of
from aip.errors import AIPError, NotFound, PlatformUnavailable
from aip.governance.audit.feed import RECORD_TIMEOUT_S
from aip.governance.effects.proxy import NAME as PROXY, Proxy, ProxySettings
from aip.governance.kill import PLATFORM, KillOrder, lease as leases, operations, settings, triggers
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.renewal import LeaseIssuer
from aip.governance.kill.reset import SignedReset
from aip.governance.notify import settings as notify_settings
from aip.governance.notify.events import encode, event_of
from aip.governance.notify.senders import senders
from aip.governance.notify.waiting import Announcer, Change, Heard
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.disk_space import Reserve, with_room
from aip.runtime.journal.log import DiskFull
from aip.runtime.journal.records import Record as JournalRecord
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.notifications import (
    Delivery,
    Notification,
    NotificationQueue,
    Record,
    decode_record,
    encode_record,
)
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.tick import Ticker, next_tick
from aip.storage import stores
from aip.telemetry.metrics import Measure

from ..base.process import Process, only_clients
from ..clients.audit import AuditClient
from ..clients.cell import CellClient
from ..clients.kill import KillClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles
from ..records.health import BEAT_S
from ..records.live_settings import LOOK_EVERY_S as SETTINGS_EVERY_S, LiveSettings
from .headquarters import Headquarters

# Each poll reads one word of shared memory. An order's first notification is delayed by at most this interval.
LOOK_EVERY_S = 0.1
WATCH_EVERY_S = 5.0
_AUDITED, _PARCEL, _NOTICED, _HEARD = 1, 2, 3, 4
ANNOUNCE_EVERY_S = 2.0
ANNOUNCE_EVERY_S_MAX = 15.0  # The polling pause is ten times as long as the last poll took, up to this.


class _Snapshot(msgspec.Struct, array_like=True):
    audited: int
    noticed: int
    parcels: list[Notification]
    heard: dict[str, set[str]] = {}


class KillSwitchState:
    """The kill switch's journaled state: how many orders have been audited and notified, and the unsent notifications."""

    def __init__(self) -> None:
        self.audited = 0
        self.noticed = -1
        self.outbox = NotificationQueue()
        self.heard = Heard()

    def apply(self, record: JournalRecord) -> None:
        if record.kind == _AUDITED:
            self.audited += 1
        elif record.kind == _PARCEL:
            self.outbox.apply(decode_record(record.payload))
        elif record.kind == _HEARD:
            self.heard.apply(*msgspec.msgpack.decode(record.payload, type=Change))
        elif record.kind == _NOTICED:
            self.noticed = int.from_bytes(record.payload, "big")

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(
            _Snapshot(self.audited, self.noticed, self.outbox.notifications(), self.heard)
        )

    def restore(self, snapshot: bytes) -> None:
        state = msgspec.msgpack.decode(snapshot, type=_Snapshot)
        self.audited, self.noticed = state.audited, state.noticed
        self.outbox = NotificationQueue.restore(state.parcels)
        self.heard.update(state.heard)


class KillSwitch(Process):
    role = "kill"
    watches_node_agent = True  # The orchestrator watches the node agent too, but may itself freeze.

    async def opened(self) -> None:
        storage = DiskStorage(stores.KILL.at(self.site.home), holder=f"{self.name}#{self.generation}")
        self._progress = KillSwitchState()
        self._journal = StateJournal(storage, self._progress, start_task=self.task)
        self._unwritten: list[tuple[int, bytes]] = []
        # The epoch of the last order given to the audit feed, which may not be in the log yet.
        self._noted = 0
        self._reserve = Reserve(self.site.home)
        # If this journal predates the notification feature, treat its audited kill orders as already notified.
        if self._progress.noticed < 0:
            self._progress.noticed = self._progress.audited
        self._identity = self.fence.identity()
        home = self.site.home
        self._settings = LiveSettings(home, settings.NAME, settings.KillSettings(), self.feed.note)
        self._receivers = LiveSettings(
            home, notify_settings.NAME, notify_settings.NotifySettings(), self.feed.note
        )
        # This process watches the proxy settings just to audit their changes. It does so for all processes, because it is
        # always running.
        self._proxy = LiveSettings(home, PROXY, ProxySettings(), self.feed.note)
        self._headquarters = Headquarters(home, self.fence, self.feed.note)
        self._detectors = triggers.Detectors(self._settings.value.triggers)
        self._has_quorum = True
        self._open_circuits: set[str] = set()
        self._orders_changed = asyncio.Condition()
        self._lease_issuer, self._lease_lock = LeaseIssuer(self.fence), asyncio.Lock()
        self._nodes = NodeReports(self.site.fence)
        self._renewing: set[str] = set()
        self._unaudited = Ticker()

    def begin(self) -> None:
        self._delivery = self._new_delivery()
        self._delivering = self.task(self._delivery.run())
        self._announcing = self.task(self._announce())
        self.task(self._follow_fence())
        self.task(self._audit_all())
        self.task(self._watch())
        self.task(self._follow_settings())
        self.task(with_room(self._headquarters.follow))

    def measures(self) -> Iterable[Measure]:
        standing = self.kill_check.orders.standing.values()
        return (Measure("aip_kill_orders", 1, order.level.value) for order in standing)

    # Settings

    def _new_delivery(self) -> Delivery:
        """Create a delivery to the current receivers, starting with the notifications queued for them."""
        return self._delivery_of(
            self._progress.outbox,
            lambda records: self._keep(*((_PARCEL, encode_record(record)) for record in records)),
        )

    def _delivery_of(self, outbox: NotificationQueue, keep: Callable[[list[Record]], None]) -> Delivery:
        home = self.site.home
        return Delivery(
            outbox,
            senders(self._receivers.value, lambda name: secret.resolve(name, home), time.time, Proxy(home)),
            keep=keep,
            note=self.feed.note,
            clock=time.time,
            rng=self.rng,
        )

    async def _follow_settings(self) -> None:
        while True:
            await next_tick(SETTINGS_EVERY_S)
            if self._settings.poll():
                self._detectors = triggers.Detectors(self._settings.value.triggers)
            self._proxy.poll()
            if self._receivers.poll():
                # The new `Delivery` starts sending the queued notifications only after the old one has stopped.
                self._delivery = self._new_delivery()
                self._delivering.cancel()  # A receiver that was being notified is notified again, under the same id (K8).
                self._announcing.cancel()
                await asyncio.wait([self._delivering, self._announcing])
                self._delivering = self.task(self._delivery.run())
                self._announcing = self.task(self._announce())

    async def _announce(self) -> None:
        chosen, last_problem = self._receivers.value, ""
        if all(receiver.events == ["kill"] for receiver in chosen.receivers.values()):
            return
        from .waiting_work import WaitingWork

        def keep(change: Change) -> None:
            self._keep((_HEARD, msgspec.msgpack.encode(change)))

        work, announcer = (
            WaitingWork(self, any("chat" in receiver.events for receiver in chosen.receivers.values())),
            Announcer(self._progress.heard, keep, f"urn:aip:fence:{self._identity}"),
        )
        delivery = self._delivery_of(announcer.outbox, announcer.settle)
        async with asyncio.TaskGroup() as group:
            group.create_task(delivery.run())
            while True:
                began = time.monotonic()
                waiting, is_whole, problem = await work.read(lambda item: announcer.is_due(item, chosen))
                if problem and not last_problem:
                    self.feed.note("notify.not_read", self.name, {"error": problem[:300]})
                last_problem = problem
                announcer.update(waiting, chosen, time.time(), is_whole=is_whole)
                delivery.wake()
                pause_s = 0.0 if problem else 10 * (time.monotonic() - began)
                await asyncio.sleep(min(max(pause_s, ANNOUNCE_EVERY_S), ANNOUNCE_EVERY_S_MAX))

    # Requests

    @handles(KillClient.observe)
    async def _observe(
        self,
        kind: Literal["spent", "quorum"],
        run: str = "",
        unit: str = "",
        amount: int = 0,
        held: bool = True,
    ) -> None:
        await self._feed(triggers.QuorumSeen(held) if kind == "quorum" else triggers.Spent(run, unit, amount))

    @handles(KillClient.lease)
    async def _lease(self, renewal: leases.Renewal, /) -> leases.Grant:
        known = self.fence.revision()
        self._renewing.add(renewal.node)
        grant = await self._issue_lease(renewal)
        if not grant.orders and not renewal.raised and renewal.wait_s > 0:
            began_s = time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(renewal.wait_s, leases.WAIT_S)), self._orders_changed:
                    await self._orders_changed.wait_for(lambda: self.fence.revision() != known)
            waited_s = time.monotonic() - began_s
            grant = msgspec.structs.replace(await self._issue_lease(renewal), waited_s=waited_s)
        if renewal.node in self._renewing:  # Skip the report of a node that shut down during the wait.
            self._nodes.store(renewal.node, renewal.census)
        return grant

    @handles(KillClient.lower)
    async def _lower(
        self, by: str, target: str, reason: str, operator: str, signed: SignedReset | None
    ) -> KillOrder:
        only_clients("lower a kill order")
        home, now = self.site.home, time.time()
        if signed is None:
            order = await asyncio.to_thread(operations.lift_alone, home, target, reason, operator, now, by=by)
        else:
            order = await asyncio.to_thread(operations.submit, home, signed, by, now)
        if self.replicas is not None:
            await self.replicas.majority()
        return order

    @handles(KillClient.good_bye)
    async def _forget_node(self, node: str) -> None:
        self._renewing.discard(node)
        self._nodes.forget(node)

    async def _issue_lease(self, renewal: leases.Renewal) -> leases.Grant:
        async with self._lease_lock:
            grant = await asyncio.to_thread(self._lease_issuer.answer, renewal)
            return msgspec.structs.replace(grant, alone_until=self.fence.lease.alone_until)

    # Notifying and auditing new kill orders

    async def _follow_fence(self) -> None:
        seen = -1
        while True:
            if self.fence.revision() != seen:
                seen = self.fence.revision()
                await self._notify_new_orders()
            self._keep()
            # Guards on this node read the fence themselves. Only other nodes depend on this loop for a new order.
            await next_tick(LOOK_EVERY_S if self._renewing else BEAT_S)

    async def _notify_new_orders(self) -> None:
        history = await asyncio.to_thread(lambda: list(self.fence.history()))
        for order in history[self._progress.noticed :]:
            event = event_of(order, self._identity)
            receivers = [
                name
                for name, receiver in self._receivers.value.receivers.items()
                if "kill" in receiver.events and (order.lifted or receiver.wants(order.level))
            ]
            self._delivery.post(event["id"], encode(event), receivers)
            self._progress.noticed += 1
            self._keep((_NOTICED, self._progress.noticed.to_bytes(8, "big")))
        self._unaudited.wake()
        async with self._orders_changed:
            self._orders_changed.notify_all()

    def _keep(self, *records: tuple[int, bytes]) -> None:
        """Journal the notification progress in `records`, now or once the disk has room.

        If the process crashes before the records are written, the notifications are sent again.
        """
        self._unwritten += records
        with contextlib.suppress(DiskFull):
            self._journal.append(*self._unwritten)
            self._unwritten.clear()

    async def _audit_all(self) -> None:
        while True:
            try:
                await self._audit()
            except AIPError:
                # Report an audit failure only if most replicas are reachable. Otherwise the log is merely waiting for them.
                if self._has_quorum:
                    await self._feed(triggers.AuditAnswered(confirmed=False))
            await self._unaudited.next(lambda: self._progress.audited < self._progress.noticed, LOOK_EVERY_S)

    async def _audit(self) -> None:
        """Enter all new orders in the audit log, in order, durably."""
        if self._progress.audited >= self._progress.noticed:
            return
        history = await asyncio.to_thread(lambda: list(self.fence.history()))
        for order in history[self._progress.audited : self._progress.noticed]:
            kind = "kill.lifted" if order.lifted else "kill"
            detail = msgspec.to_builtins(order)
            detail["ordered_at"] = detail.pop("at")
            # Queue each order's audit event only once. `self.feed` itself retries until the event is in the audit log.
            if self._noted != order.epoch:
                dropped = self.feed.dropped
                self.feed.note(kind, order.target, detail)
                self._noted = order.epoch if self.feed.dropped == dropped else 0
            await self._flush_notes()
            if self._noted != order.epoch:
                return
            self._journal.append(*self._unwritten, (_AUDITED, order.target.encode()))
            self._unwritten.clear()
            self._progress.audited += 1
        await self._feed(triggers.AuditAnswered(confirmed=True))

    async def _flush_notes(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECORD_TIMEOUT_S):
                if await self.feed.flush(durable=True):
                    return
        raise PlatformUnavailable("the audit log did not confirm a kill order")

    # Detectors

    async def _watch(self) -> None:
        while True:
            await next_tick(WATCH_EVERY_S)
            try:
                await AuditClient(self.peers).ping.once(b"")
            except AIPError, NotSent, CellLost:
                await self._feed(triggers.AuditAnswered(confirmed=False))
            else:
                if self._progress.audited >= self._progress.noticed:
                    await self._feed(triggers.AuditAnswered(confirmed=True))
            if self._settings.value.triggers.breaker_storm.enabled:
                await self._observe_circuits()

    async def _observe_circuits(self) -> None:
        """Pass newly opened circuit breakers of all cells to the detectors."""
        try:
            members = await OrchestratorClient(self.peers).membership.once()
        except AIPError, NotSent, CellLost:
            return  # The orchestrator is restarting, so its list of cells is unavailable.
        nodes = {cell.cell_id: cell.node for cell in members.cells()}
        self.peers.where = nodes.get
        open_now: set[str] = set()
        for circuits in await asyncio.gather(*map(self._circuits_of, nodes)):
            open_now |= circuits
        for circuit in sorted(open_now - self._open_circuits):
            await self._feed(triggers.CircuitOpened(circuit))
        self._open_circuits = open_now

    async def _circuits_of(self, cell: str) -> set[str]:
        try:
            async with asyncio.timeout(WATCH_EVERY_S):
                breakers = await CellClient(self.peers, cell).breakers.once()
        except TimeoutError, AIPError, NotSent, CellLost:
            return set()  # A cell that has ended has no open circuits.
        return {f"{cell}:{breaker['name']}" for breaker in breakers if breaker["state"] == "open"}

    async def _feed(self, event: triggers.Event) -> None:
        is_failure = isinstance(event, triggers.AuditAnswered) and not event.confirmed
        if is_failure and (self._reserve.is_low() or problem_of(self.site.home.root)):
            # A full disk or a failing database already stops new work. A kill order for that would remain after the cure, so the
            # detectors are told that the write has succeeded.
            event = triggers.AuditAnswered(confirmed=True)
        if isinstance(event, triggers.QuorumSeen):
            self._has_quorum = event.held
            if event.held and triggers.is_for_lost_quorum(self.kill_check.orders.standing.get(PLATFORM)):
                with contextlib.suppress(NotFound):  # A person may have lifted the order already.
                    await asyncio.to_thread(
                        self.fence.lower,
                        lambda _: triggers.lift_after_quorum(self.fence.history(), time.time()),
                    )
        order = self._detectors.feed(event, time.time())
        if order is not None:
            await asyncio.to_thread(self.fence.write, order)

    async def closing(self) -> None:
        await self._journal.close()
