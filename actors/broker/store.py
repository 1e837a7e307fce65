"""Stores the messages of all projects, and accepts new ones: guard, then journal, then fsync."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from aip.base.ids import PROJECT, name_in_plan, plain_type, sender_of, time_of_id, type_of
from aip.base.system.listing import folders_in
from aip.errors import (
    AIPError,
    DeadlineExceeded,
    ErrorRecord,
    Killed,
    NotFound,
    PlatformUnavailable,
    Sleeping,
    to_record,
)
from aip.governance.audit.feed import ROWS_MAX
from aip.governance.kill import LEVEL_RULES, KillCheck, KillOrder, Treatment
from aip.governance.kill.check import refusal
from aip.governance.kill.orders import MAY_STOP_ANYTHING, PLAN
from aip.governance.projects import DEFAULT
from aip.messaging import Message, Messages, NewMessage
from aip.messaging.delivery import PartlyRead
from aip.messaging.fit import NOT_TAKEN, unfit
from aip.messaging.message_limits import KEPT_S
from aip.messaging.messages import folder
from aip.messaging.retries import person_waits
from aip.messaging.states import Line
from aip.runtime.addresses import AddressBook, Service
from aip.runtime.delivery.frame_auth import BROKER as CLIENT
from aip.runtime.delivery.peer_identity import PEER, VISITOR, PeerIdentity
from aip.runtime.guard.approval import Grant
from aip.storage import stores

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.broker_partition import PartitionClient
from ..clients.client_cell import ClientCell, OnDemandCell
from ..ipc.paths import CONTROL
from ..ipc.platform_keys import prover_of
from ..ipc.request import handles
from ..records.run_spec import read_spec
from .guard import ATTEMPT_S, BrokerGuard, TypeCache
from .partitions import Partitions
from .project import Deliver, ProjectMessages, has_ended
from .webhooks import WebhookSender

# Messages that end within this interval share one audit entry. If the disk is lost before that entry is written, a restore
# cannot tell that they have ended. A person may then have to decide what happens to them.
TRAIL_AFTER_S = 0.1


class MessageStore:
    def __init__(self, broker: Process, deliver: Deliver, partitions: Partitions) -> None:
        home = broker.site.home
        self.partitions = partitions
        self._broker, self._deliver = broker, deliver
        self._executor = ThreadPoolExecutor(4, thread_name_prefix="journal")
        self.types = TypeCache(broker.peers)
        self.guard = BrokerGuard(broker, self.types)
        self.orders = OrderWaits(broker.kill_check, broker.clock, lambda run: has_ended(home, run))
        self.cell = OnDemandCell(self._client)
        self.has_event_news = asyncio.Event()  # Set when an external event arrives or a wait for one begins.
        self._has_trail = asyncio.Event()
        self.webhook_sender = WebhookSender(home)

    async def open(self) -> None:
        await self.guard.open()
        home, own = self._broker.site.home, self.partitions.own
        root = (stores.PARTITIONS if own else stores.MESSAGES).at(home)
        root.mkdir(parents=True, exist_ok=True)
        names = [path.name for path in folders_in(root, PROJECT) if folder(home, path.name, own).is_dir()]
        self.projects = {name: self._open(name) for name in names}

    async def _attempt(self, message: Message, answers: bytes) -> bytes | PartlyRead:
        try:
            return await self._deliver(message, answers)
        except AIPError as error:
            if error.code not in NOT_TAKEN or person_waits(message):
                raise
            raise await self._after_release(message, error) from None

    async def _after_release(self, message: Message, error: AIPError) -> AIPError:
        """Return `error`, unless a release of the message's service has caused it."""
        addresses, (public, _, pool) = (
            self.guard.placement.addresses,
            type_of(message.recipient).partition("@"),
        )
        by_pool = (service for service in addresses.services if service.pool == pool)
        if (service := addresses.service_of(message.recipient) or next(by_pool, None)) is None:
            return error
        with suppress(NotFound):  # The service has just ended.
            spec = await asyncio.to_thread(read_spec, self._broker.site.home, service.run)
            # A retry is as old as its work, and a repeating timer sends its messages long after it was set.
            since_s = (time_of_id(message.work) or 0.0) if message.work else message.accepted_at
            if spec.earlier and spec.changed_s and (since_s < spec.changed_s[1] or message.scheduled_at):
                name = name_in_plan(message.recipient) or public.removeprefix(f"{service.plan}.")
                return unfit(spec.manifests().get(name), message, error)
        return error

    def _open(self, name: str) -> ProjectMessages:
        project = ProjectMessages(
            self._broker,
            name,
            self.partitions,
            self._executor,
            self._attempt,
            self.webhook_sender,
            self.has_event_news,
            self._addresses,
        )
        project.messages.may_be_durable = self.types.may_be_durable
        project.messages.addresses = lambda: self.guard.placement.addresses
        project.admission.is_blocked = self._is_blocked
        project.admission.remote_cells = self._remote_cells
        project.messages.trail.on_row = self._has_trail.set
        # A crash may have lost the audit entries for the most recently ended messages, so have them written at startup.
        self._has_trail.set()
        return project

    @handles(BrokerClient.send)
    async def _send(self, messages: list[NewMessage]) -> list[str | ErrorRecord]:
        return [
            result if isinstance(result, str) else to_record(result) for result in await self.accept(messages)
        ]

    async def accept(self, given: Sequence[NewMessage]) -> list[str | AIPError]:
        """Check the messages from the current peer, and store the valid ones with `keep`."""
        return await self.keep(await self.admitted(given))

    async def admitted(self, given: Sequence[NewMessage]) -> list[Message | AIPError]:
        if not self.cell.is_there:
            async with self.joined():
                pass  # Connecting tells the broker where agents run, which the guard needs.
        if self.guard.placement.membership.is_closed and PEER.get() == VISITOR:
            async with self.joined() as cell:
                await cell.gate.admit(self._broker.site.limits.call_timeout_s)
        recipients = {message.recipient for message in given}
        if outdated := [*filter(self.guard.placement.addresses.may_be_outdated, recipients)]:
            async with self.joined() as cell:
                moved = dict(zip(outdated, await asyncio.gather(*map(cell.current, outdated)), strict=True))
            given = [replace(new, recipient=moved.get(new.recipient, new.recipient)) for new in given]
            recipients = {message.recipient for message in given}
        await self.types.read(recipients)
        return self.guard.admit(given)

    async def keep(self, checked: Sequence[Message | AIPError]) -> list[str | AIPError]:
        """Journal new messages and start delivery. Return their ids once durable; errors keep their positions in the list."""
        answers: list[str | AIPError] = []
        written: list[tuple[ProjectMessages, slice, list[Line]]] = []
        for tenant, group in itertools.groupby(checked, _tenant_of):
            alike: list[Any] = list(group)
            if tenant is None:
                answers += alike
                continue
            try:
                project = self.project(tenant)
                self.orders.release(project)  # Messages that waited for a kill order go first.
                accepted, lines = project.accept(alike)
            except AIPError as error:
                answers += [error] * len(alike)
            else:
                written.append((project, slice(len(answers), len(answers) + len(alike)), lines))
                answers += accepted
        for project, places, lines in written:
            try:
                # Duplicates also wait for the disk, since the originals may not be durable yet.
                await project.journal.durable()
                project.delivery.serve(*lines)
            except AIPError as error:
                answers[places] = [error] * (places.stop - places.start)
        return answers

    async def keep_trail(self) -> None:
        while True:
            await self._has_trail.wait()
            await asyncio.sleep(TRAIL_AFTER_S)
            self._has_trail.clear()
            self.write_trail()

    def write_trail(self) -> None:
        """Write to the audit log which messages have ended, and which were caused by other messages.

        A restored backup is reconciled with these entries.
        """
        for name, project in self.projects.items():
            rows = project.messages.trail.take()
            for start in range(0, len(rows), ROWS_MAX):
                self._broker.feed.note("message.states", name, {"rows": rows[start : start + ROWS_MAX]})

    def project(self, tenant: str) -> ProjectMessages:
        project = self.projects.get(name := tenant or DEFAULT)
        if project is None:
            project = self.projects[name] = self._open(name)
        return project

    def of_person(self, tenant: str, person: str) -> tuple[ProjectMessages, str]:
        """Return the project that stores a person's chats and files, and the person's sender name. Raises `OtherPartition`."""
        self.partitions.check(sender := sender_of(person))
        return self.project(tenant), sender

    def holds(self, id: str) -> bool:
        return any(
            id in project.messages or project.messages.clean_up_of(id) for project in self.projects.values()
        )

    @handles(PartitionClient.holds)
    async def _holds(self, id: str) -> bool:
        return self.holds(id)

    @handles(PartitionClient.busy_senders)
    async def _busy_senders(self, tenant: str) -> set[str]:
        return self.project(tenant).busy_senders()

    def projects_of(self, tenant: str | None) -> list[ProjectMessages]:
        """Return the messages of one project, or of all projects if `tenant` is None (the platform's owner)."""
        return list(self.projects.values()) if tenant is None else [self.project(tenant)]

    def approved(self, message: Message) -> tuple[Grant, ...]:
        """Return the approvals granted to a message's work."""
        return self.project(message.tenant).messages.get(message.id)[1].approved

    def find(
        self, id: str, tenant: str | None, sender: str = "", hint: str = "see `aip messages list`"
    ) -> ProjectMessages:
        """Return the project that stores the message `id`.

        Raise `NotFound` if the message is missing, or does not match the given `tenant` or `sender`.
        """
        project = next(
            (candidate for candidate in self.projects_of(tenant) if id in candidate.messages), None
        )
        if project is None or sender not in ("", project.messages.get(id)[0].sender):
            raise NotFound(f"there is no message {id[:80]!r}", hint=hint)
        return project

    async def _addresses(self) -> AddressBook:
        async with self.joined() as cell:
            await cell.gate.until_open()
            return cell.placement.addresses

    def _is_blocked(self, service: Service, kind: str) -> bool:
        """Return whether a service's agent type `kind` lacks a process, or a kill order holds back or throttles it."""
        rules = self._broker.kill_check.rules(f"run/{service.run}", PLAN + service.plan, f"{kind}/")
        is_held = rules.waiting in (Treatment.WAITS, Treatment.METERED)
        membership, name = self.guard.placement.membership, plain_type(kind).removeprefix(f"{service.plan}.")
        pools = service.pool, membership.types.get(service.types.get(name, ""), service.pool)
        return is_held or not all(map(membership.pools.get, pools))

    def lacks_process(self, recipient: str) -> bool:
        """Return whether an agent has no cell, or its service has no process."""
        placement = self.guard.placement
        return None in (placement.locate(recipient), placement.locate(self.guard.own_address(recipient)))

    def _remote_cells(self, recipient: str) -> int:
        membership = self.guard.placement.membership
        pool = membership.types.get(type_of(self.guard.own_address(recipient)), "")
        return sum(cell.node != CONTROL for cell in membership.pools.get(pool, ()))

    def _client(self) -> ClientCell:
        name = f"{CLIENT}{os.getpid()}-{self._broker.rng.getrandbits(24):06x}"
        credentials, limits = self.guard.policy.credentials, self._broker.site.limits
        prover = prover_of(self._broker.site.home, PeerIdentity(name, 1))
        return ClientCell(
            Path(self._broker.site.sockets), name, self._broker.fence, limits, credentials, prover
        )

    @asynccontextmanager
    async def joined(self) -> AsyncIterator[ClientCell]:
        """Yield the broker's connected client cell, and tell the guard where agents run."""
        async with self.cell as cell:
            self.guard.placement = cell.placement
            yield cell


def _tenant_of(checked: Message | AIPError) -> str | None:
    return checked.tenant if type(checked) is Message else None


# Decides what happens to an accepted message when a kill order blocks it (semantics K12).
#
# The message normally waits until the kill order is lifted. It ends as `refused` instead in these cases:
#
#   - The message's run has ended.
#   - An agent issued the kill order.
#   - A person is waiting for the answer in a conversation, and the message has not had to wait before.
#
# A waiting message leaves its ordering queue, as sleeping work does. So it neither expires nor blocks other messages. Its error
# names the target of the kill order. The message is retried when that kill order changes. A run's message is also retried every
# `AGAIN_S`, in case the run has ended.


AGAIN_S = 3_600.0


class OrderWaits:
    def __init__(
        self, check: KillCheck, clock: Callable[[], float], has_ended: Callable[[str], bool]
    ) -> None:
        self._check = check
        self._clock = clock
        self._has_ended = has_ended
        # For each project, the kill order epoch at the last call of `release`.
        self._epochs: dict[ProjectMessages, int] = {}

    def outcome(self, messages: Messages, message: Message, error: Killed | DeadlineExceeded) -> AIPError:
        """Return the error to record for a failed attempt.

        If the message should wait for a kill order to end, this is an error that schedules a retry. Otherwise it is `error`.
        """
        standing, progress = self._check.orders.standing, messages.get(message.id)[1]
        if message.run and self._has_ended(message.run):
            return error
        if isinstance(error, DeadlineExceeded):
            pauses = [
                order for order in standing.values() if LEVEL_RULES[order.level].waiting is Treatment.WAITS
            ]
            # If an attempt used up its time while a kill order paused delivery, the timeout does not count as a failure.
            is_held = self._clock() - progress.at >= ATTEMPT_S
            return self._sleep(pauses[0], 0.0) if pauses and is_held else error
        order = standing.get(str(error.details.get("target")))
        is_awaited = message.id in messages.chats or person_waits(message)
        may_wait = not is_awaited or progress.since is not None or bool(progress.answers)
        # The kill order is no longer in force, so retry. Such a refusal has two possible causes. The refusing node may not know
        # yet that the order was lifted. Or the order revoked the attempt's credential, which stays invalid afterwards.
        if order is None:
            return PlatformUnavailable(error.message, may_last=True) if may_wait else error
        # An order that an agent issued with `ctx.stop` ends the message instead of making it wait.
        is_of_agent = not order.by.startswith(MAY_STOP_ANYTHING) and "/" in order.by
        if not is_of_agent and (may_wait or message.accepted_at <= order.at <= progress.at):
            return self._sleep(order, AGAIN_S if message.run else KEPT_S)
        return error

    def _sleep(self, order: KillOrder, for_s: float) -> Sleeping:
        return Sleeping(
            f"it waits for the lift of a kill order: {refusal(order).message}",
            hint=f"aip kill --lift {order.target}; or end it: aip messages cancel",
            until_s=self._clock() + for_s,
            target=order.target,
            order=order.epoch,
        )

    def release(self, project: ProjectMessages) -> None:
        """Requeue the messages whose kill order has changed, in their original order."""
        orders, messages = self._check.orders, project.messages
        if self._epochs.get(project, 0) == orders.epoch:
            return
        in_force, released = {order.epoch for order in orders.standing.values()}, []
        for message, progress in map(messages.get, messages.scheduled):
            epoch = progress.error.details.get("order") if progress.error else None
            if isinstance(epoch, int) and epoch not in in_force:
                released.append(message)
        if released:
            project.delivery.write(*(messages.resume(message.id, self._clock()) for message in released))
            project.delivery.serve(*(message.line for message in released))
        self._epochs[project] = orders.epoch
