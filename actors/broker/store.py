"""The messages of all projects, and the way of a new one into them: guard, journal, fsync."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aip.base.ids import sender_of
from aip.errors import (
    AIPError,
    ErrorRecord,
    NotFound,
    to_record,
)
from aip.governance.audit.feed import ROWS_MAX
from aip.governance.projects import DEFAULT
from aip.messaging import (
    Message,
    NewMessage,
)
from aip.messaging.messages import folder
from aip.messaging.states import Line
from aip.runtime.delivery.frame_auth import BROKER as CLIENT
from aip.runtime.delivery.peer_identity import PEER, VISITOR, PeerIdentity
from aip.runtime.guard.approval import Grant
from aip.storage import stores

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.broker_partition import PartitionClient
from ..clients.client_cell import ClientCell, OnDemandCell
from ..ipc.platform_keys import prover_of
from ..ipc.request import handles
from .guard import BrokerGuard, TypeCache
from .kill_orders import OrderWaits
from .partitions import Partitions
from .project import Deliver, ProjectMessages, has_ended
from .webhooks import WebhookSender

# Messages that end within this time share an audit entry. After a lost disk, an end that the log lacks may need a person.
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
        self.has_event_news = asyncio.Event()  # An outside event has come, or a wait for one has begun.
        self._has_trail = asyncio.Event()
        self.webhook_sender = WebhookSender(home)

    async def open(self) -> None:
        await self.guard.open()
        home, own = self._broker.site.home, self.partitions.own
        root = (stores.PARTITIONS if own else stores.MESSAGES).at(home)
        root.mkdir(parents=True, exist_ok=True)
        names = [path.name for path in root.iterdir() if folder(home, path.name, own).is_dir()]
        self.projects = {name: self._open(name) for name in names}

    def _open(self, name: str) -> ProjectMessages:
        project = ProjectMessages(
            self._broker,
            name,
            self.partitions,
            self._executor,
            self._deliver,
            self.webhook_sender,
            self.has_event_news,
        )
        project.messages.may_be_durable = self.types.may_be_durable
        project.messages.on_trail = self._has_trail.set
        self._has_trail.set()  # The trail begins with the latest changes of the journal.
        return project

    @handles(BrokerClient.send)
    async def _send(self, messages: list[NewMessage]) -> list[str | ErrorRecord]:
        return [one if isinstance(one, str) else to_record(one) for one in await self.accept(messages)]

    async def accept(self, given: Sequence[NewMessage]) -> list[str | AIPError]:
        """Check the messages of the present peer, and `keep` those that pass."""
        return await self.keep(await self.admitted(given))

    async def admitted(self, given: Sequence[NewMessage]) -> list[Message | AIPError]:
        if not self.cell.is_there:
            async with self.joined():
                pass  # For its placement.
        if self.guard.placement.membership.is_closed and PEER.get() == VISITOR:
            async with self.joined() as cell:
                await cell.gate.admit(self._broker.site.limits.call_timeout_s)
        await self.types.read({one.recipient for one in given})
        return self.guard.admit(given)

    async def keep(self, checked: Sequence[Message | AIPError]) -> list[str | AIPError]:
        """Journal new messages, and have them delivered: their ids, when they are durable. Errors stay in their places."""
        answers: list[str | AIPError] = []
        written: list[tuple[ProjectMessages, slice, list[Line]]] = []
        for tenant, group in itertools.groupby(checked, _tenant_of):
            alike: list[Any] = list(group)
            if tenant is None:
                answers += alike
                continue
            try:
                project = self.project(tenant)
                self.orders.release(project)  # Those that have waited go first.
                accepted, lines = project.accept(alike)
            except AIPError as error:
                answers += [error] * len(alike)
            else:
                written.append((project, slice(len(answers), len(answers) + len(alike)), lines))
                answers += accepted
        for project, places, lines in written:
            try:
                # Also for repetitions, which may come before the first ones are on disk.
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
        """Note in the audit log which messages have ended or were caused, so that it can settle a restore."""
        for name, project in self.projects.items():
            rows = project.messages.take_trail()
            for start in range(0, len(rows), ROWS_MAX):
                self._broker.feed.note("message.states", name, {"rows": rows[start : start + ROWS_MAX]})

    def project(self, tenant: str) -> ProjectMessages:
        found = self.projects.get(name := tenant or DEFAULT)
        if found is None:
            found = self.projects[name] = self._open(name)
        return found

    def of_person(self, tenant: str, person: str) -> tuple[ProjectMessages, str]:
        """The project with a person's conversations and files, and the person as a sender. Raises `OtherPartition`."""
        self.partitions.check(sender := sender_of(person))
        return self.project(tenant), sender

    def holds(self, id: str) -> bool:
        return any(id in one.messages or one.messages.clean_up_of(id) for one in self.projects.values())

    @handles(PartitionClient.holds)
    async def _holds(self, id: str) -> bool:
        return self.holds(id)

    @handles(PartitionClient.busy_senders)
    async def _busy_senders(self, tenant: str) -> set[str]:
        return self.project(tenant).busy_senders()

    def projects_of(self, tenant: str | None) -> list[ProjectMessages]:
        """The messages of a project; of all for the platform's owner (None)."""
        return list(self.projects.values()) if tenant is None else [self.project(tenant)]

    def approved(self, message: Message) -> tuple[Grant, ...]:
        """The approvals that the work of a message has got."""
        return self.project(message.tenant).messages.get(message.id)[1].approved

    def find(
        self, id: str, tenant: str | None, sender: str = "", hint: str = "see `aip messages list`"
    ) -> ProjectMessages:
        """Raises `NotFound`, also for a message of another project, or of another sender than this one."""
        found = next((one for one in self.projects_of(tenant) if id in one.messages), None)
        if found is None or sender not in ("", found.messages.get(id)[0].sender):
            raise NotFound(f"there is no message {id[:80]!r}", hint=hint)
        return found

    def _client(self) -> ClientCell:
        name = f"{CLIENT}{os.getpid()}-{self._broker.rng.getrandbits(24):06x}"
        credentials, limits = self.guard.policy.credentials, self._broker.site.limits
        prover = prover_of(self._broker.site.home, PeerIdentity(name, 1))
        return ClientCell(
            Path(self._broker.site.sockets), name, self._broker.fence, limits, credentials, prover
        )

    @asynccontextmanager
    async def joined(self) -> AsyncIterator[ClientCell]:
        """Yield the client cell and give its placement to the guard."""
        async with self.cell as cell:
            self.guard.placement = cell.placement
            yield cell


def _tenant_of(checked: Message | AIPError) -> str | None:
    return checked.tenant if type(checked) is Message else None
