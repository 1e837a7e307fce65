"""Lists failed runs, failing updates and dropped times, and records decisions on them (`aip/runtime/stranded.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from aip.errors import AIPError
from aip.runtime import stranded
from aip.runtime.stranded import Action, Stranded
from aip.telemetry.metrics import Measure

from ..base.process import Process, only_clients
from ..clients.orchestrator import OrchestratorClient
from ..clients.run import RunClient
from ..ipc.request import handles
from ..records.declarations import Declarations, Kind
from .schedules import Schedules
from .service_updates import ServiceUpdates

ASK_S = 2.0


class StrandedWork:
    def __init__(
        self,
        process: Process,
        declarations: Declarations,
        schedules: Schedules,
        updates: ServiceUpdates,
        write: Callable[[int, bytes], None],
        durable: Callable[[], Awaitable[None]],
    ) -> None:
        self._process = process
        self._declarations = declarations
        self._schedules, self._updates = schedules, updates
        self._write, self._durable = write, durable
        self._deciding = (
            asyncio.Lock()
        )  # If two people decide at once, only the decision that counts is logged.

    def _failed(self) -> list[Stranded]:
        return list(self._declarations.failed.values())

    def measures(self) -> Iterable[Measure]:
        yield Measure("aip_work_stranded", len(self._failed()), "failed_run")
        yield Measure("aip_work_stranded", len(self._schedules.stranded()), "dropped")
        yield Measure("aip_work_stranded", len(self._updates.watch.failing()), "failing_update")

    @handles(OrchestratorClient.stranded)
    async def _stranded(self, project: str | None = None, id: str = "", after: str = "") -> list[Stranded]:
        only_clients("list failed runs", besides="kill")
        failed, active = self._failed(), self._declarations.active
        # A run stays in the journal's list during a retry, which may be refused or be lost in a crash.
        retried = {work.id for work in failed if work.run in active and await self._is_retried(work)}
        listed = *(work for work in failed if work.id not in retried), *self._schedules.stranded()
        await self._updates.watch.has_read.wait()
        return stranded.page((*listed, *self._updates.watch.failing()), project, id, after)

    async def _is_retried(self, work: Stranded) -> bool:
        with suppress(AIPError):
            view = await RunClient(self._process.peers, work.run).short.within(ASK_S)()
            return view["finished_at_s"] != work.since_s
        return False

    @handles(OrchestratorClient.end_stranded)
    async def _end_stranded(self, id: str, action: Action, by: str) -> list[str]:
        only_clients("decide on stranded work")
        async with self._deciding:
            listed = *self._failed(), *self._schedules.stranded(), *self._updates.watch.failing()
            work = stranded.named(listed, id)
            audit = partial(self._process.feed.record, "stranded.decided", id, work.audited(action, by))
            if work.kind == "failing_update":
                await self._updates.end_trial(work, by if action == "rollback" else None, audit)
                return []
            if work.dropped:
                return await self._schedules.end_dropped(work.name, action, audit)
            await audit()
            if action == "dismiss":  # The client retries a run that is continued.
                self._write(Kind.RUN_UNLISTED, id.encode())
                await self._durable()
        return []
