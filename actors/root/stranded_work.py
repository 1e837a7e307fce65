"""Lists failed runs, failing updates and dropped times, and records decisions on them (`aip/runtime/stranded.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from aip.errors import AIPError
from aip.runtime import stranded
from aip.runtime.guard.row_index import Found, joined
from aip.runtime.guard.stranded_index import StrandedIndex
from aip.runtime.guard.waiting import Place, Reader, WaitQuery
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
        self._failed = StrandedIndex(declarations.failed.values())
        declarations.on_failed = lambda run: self._failed.put(run, declarations.failed.get(run))

    def _of_plans(self) -> list[Stranded]:
        """Return the dropped times and failing updates. Each schedule and service has at most one, so they need no index."""
        return [*self._schedules.stranded(), *self._updates.watch.failing()]

    def measures(self) -> Iterable[Measure]:
        yield Measure("aip_work_stranded", len(self._failed), "failed_run")
        yield Measure("aip_work_stranded", len(self._schedules.stranded()), "dropped")
        yield Measure("aip_work_stranded", len(self._updates.watch.failing()), "failing_update")

    @handles(OrchestratorClient.stranded)
    async def _stranded(self, reader: Reader, query: WaitQuery, start: Place, limit: int) -> Found[Stranded]:
        only_clients("list failed runs", besides="kill")
        failed = list(
            filter(None, map(self._failed.get, [query.id] if query.id else self._declarations.active))
        )
        # A run stays in the journal's list during a retry, which may be refused or be lost in a crash.
        retried = {work.id for work in failed if await self._is_retried(work)}
        await self._updates.watch.has_read.wait()
        indexes = self._failed, StrandedIndex(self._of_plans())
        return joined([index.page(reader, query, start, limit, retried) for index in indexes], limit)

    async def _is_retried(self, work: Stranded) -> bool:
        if work.run not in self._declarations.active:
            return False
        with suppress(AIPError):
            view = await RunClient(self._process.peers, work.run).short.within(ASK_S)()
            return view["finished_at_s"] != work.since_s
        return False

    @handles(OrchestratorClient.end_stranded)
    async def _end_stranded(self, id: str, action: Action, by: str) -> list[str]:
        only_clients("decide on stranded work")
        async with self._deciding:
            work = self._failed.get(id) or stranded.named(self._of_plans(), id)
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
