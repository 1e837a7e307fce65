"""Delivers external events to the work that waits for them (`aip/messaging/outside_events.py`), and wakes that work.

A waiting message is found through the index of waiting messages. A run with a live process polls for its own events, and a
passivated run is revived. Wake-ups are not journaled, so a restarted broker checks all unclaimed events.

The broker's first partition stores all events. The other partitions report which events their messages wait for. The first
partition then has those messages woken too.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from aip.base.ids import EVENTS, event_queue
from aip.errors import AIPError, Denied
from aip.messaging import State
from aip.messaging.message_limits import Written
from aip.messaging.outside_events import unclaimed
from aip.runtime.envelope import Envelope, work_ids
from aip.runtime.ports import CellLost, NotSent

from ..base.open_runs import OpenRuns
from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.broker_partition import PartitionClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles
from .project import ProjectMessages
from .store import MessageStore

WOKEN_MAX = 100  # The maximum number of waiters woken at a time for one event name.
LOOK_AGAIN_S = 2.0  # The retry interval while an event stays unclaimed although work waits for it.
RUNS_PAUSE_S = 0.25  # The pause between two reads of the unfinished runs.


class OutsideEvents:
    def __init__(
        self, broker: Process, store: MessageStore, hand_out: Callable[[ProjectMessages, str, Written], bool]
    ) -> None:
        """Events are stored as queued messages. `hand_out(project, id, lease)` leases such a message to its consumer.

        `hand_out` returns False if a kill order or the guard blocks the message.
        """
        self._broker, self._store, self._hand_out = broker, store, hand_out
        self._runs = OpenRuns(broker)

    @handles(BrokerClient.claim_event)
    async def _claim(
        self, work: Envelope, name: str, wait: str, until_s: float
    ) -> tuple[bytes, float] | None:
        project, now, queue = self._project_of(work), self._broker.clock(), event_queue(name)
        messages = project.messages
        if (id := messages.claims.get((queue, wait))) is None:
            for id in list(islice(unclaimed(messages, queue, until_s), WOKEN_MAX)):
                if self._hand_out(project, id, messages.move(id, State.WORKING, now, lease=wait, due_at=now)):
                    project.delivery.write(messages.done(id, b"", now))
                    self._audit("event.claimed", id, name, work)
                    break
            else:
                return None
        event = messages.get(id)[0]
        await project.journal.durable()
        return event.payload, event.accepted_at

    @handles(BrokerClient.release_events)
    async def _release(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        project = self._project_of(work)
        for name, wait in waits:
            if id := project.messages.claims.get((queue := event_queue(name), wait)):
                project.delivery.write(project.messages.release_event(id, self._broker.clock()))
                project.look_at(queue)
                self._audit("event.released", id, name, work)
        await project.journal.durable()

    def _project_of(self, work: Envelope) -> ProjectMessages:
        if self._store.guard.policy.credentials.of(work).claims.project != work.tenant:
            raise Denied("the caller may not wait for the events of another project")
        return self._store.project(work.tenant)

    def _audit(self, kind: str, id: str, name: str, work: Envelope) -> None:
        detail: dict[str, object] = {"name": name, "agent": work.recipient, "run": work.run, "id": work.id}
        detail["work"] = list(work_ids(work.labels, work.run))
        self._broker.feed.note(kind, id, detail | ({"tenant": work.tenant} if work.tenant else {}))

    @handles(BrokerClient.ready_events)
    async def _ready(self, tenant: str, names: list[str]) -> list[str]:
        return [name for name in names if self._count(self._store.project(tenant), event_queue(name))]

    def _count(self, project: ProjectMessages, queue: str) -> int:
        ids = islice(unclaimed(project.messages, queue, math.inf), WOKEN_MAX)
        return sum(not self._store.guard.holds_back(project.messages.get(id)[0]) for id in ids)

    async def follow(self) -> None:
        """Wake the messages and runs whose external event has arrived. Repeat whenever an event arrives or a waiter is added."""
        for project in self._store.projects.values():
            project.event_queues.update(
                queue for queue in project.messages.waiting() if queue.startswith(EVENTS)
            )
        while True:
            self._store.has_event_news.clear()
            for project in list(self._store.projects.values()):
                # On failure the queues are checked again later.
                with suppress(AIPError, NotSent, CellLost, OSError):
                    await self._wake(project)
            is_open = any(project.event_queues for project in self._store.projects.values())
            with suppress(TimeoutError):
                await asyncio.wait_for(self._store.has_event_news.wait(), LOOK_AGAIN_S if is_open else None)

    async def _wake(self, project: ProjectMessages) -> None:
        """Wake the messages and runs that wait for external events.

        A queue whose waiters were woken is checked again later, because a waiter may end before it claims its event.
        """
        looked_at, project.event_queues = project.event_queues, set()
        try:
            if first := self._store.partitions.first:
                if looked_at:
                    await first.look_for_events.once(project.tenant, list(looked_at))
            elif left := {queue for queue in looked_at if self._wake_messages(project, queue)}:
                await self._wake_partitions(project, left)
                await self._wake_runs(project, left)
        except BaseException:
            project.event_queues |= looked_at
            raise

    def _wake_messages(self, project: ProjectMessages, queue: str) -> bool:
        """Wake the messages that wait on this event queue, and return whether events are left over."""
        messages, count = project.messages, self._count(project, queue)
        ids = list(islice(project.waits.waiting_for(queue), count))
        if ids or count < min(WOKEN_MAX, len(list(islice(unclaimed(messages, queue, math.inf), WOKEN_MAX)))):
            # Check again later: a waiter may not claim its event, or a kill order may be lifted.
            project.event_queues.add(queue)
        self._resume(project, ids)
        return count > len(ids)

    def _resume(self, project: ProjectMessages, ids: list[str]) -> None:
        for id in ids:
            message, progress = project.messages.get(id)
            if progress.state not in (State.ACCEPTED, State.WORKING):
                project.delivery.write(project.messages.resume(id, self._broker.clock()))
                project.delivery.serve(message.line)

    async def _wake_partitions(self, project: ProjectMessages, queues: set[str]) -> None:
        for other in self._store.partitions.others:
            counts = {queue: self._count(project, queue) for queue in queues}
            try:
                async with asyncio.timeout(LOOK_AGAIN_S):
                    wanted = await other.wake_for_events.once(project.tenant, counts)
            except AIPError, NotSent, CellLost, TimeoutError:
                wanted = list(queues)
            project.event_queues.update(wanted)

    @handles(PartitionClient.wake_for_events)
    async def _wake_for_events(self, tenant: str, counts: dict[str, int]) -> list[str]:
        project = self._store.project(tenant)
        waiting = {
            queue: list(islice(project.waits.waiting_for(queue), count)) for queue, count in counts.items()
        }
        for ids in waiting.values():
            self._resume(project, ids)
        return [queue for queue, ids in waiting.items() if ids]

    @handles(PartitionClient.look_for_events)
    async def _look_for_events(self, tenant: str, queues: list[str]) -> None:
        for queue in queues:
            self._store.project(tenant).look_at(queue)

    async def _wake_runs(self, project: ProjectMessages, queues: set[str]) -> None:
        for run in await self._runs.read():
            wanted = queues.intersection(
                event_queue(gate["event"]) for gate in run["gates"] if "event" in gate
            )
            if wanted and run["project"] == project.tenant and run["state"] != "paused":
                project.event_queues |= wanted
                await OrchestratorClient(self._broker.peers).revive(run["run"])
        await asyncio.sleep(RUNS_PAUSE_S)
