"""Deletes the states that an ended service has left, when a person asks for it (semantics W13).

These states outlast the service's runs (`aip/runtime/state/version_routing.py`), so neither retention nor the removal of a run
reaches them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing

from aip.base.ids import lineage
from aip.errors import NotFound, UsageError
from aip.governance.session_labels import SessionLabels
from aip.runtime.delivery.placement import Membership
from aip.runtime.guard.sessions import kept_sessions
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.passivated_agents import STATE
from aip.storage import stores

from ..base.process import Process, only_clients
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.pool import service_pool_name

LEAVES_WITHIN_S = 5.0  # A cancelled service is listed as running until its run has left its process.
LOOK_AGAIN_S = 0.1


class ServiceStates:
    def __init__(
        self,
        shard: Process,
        table: CheckpointTable,
        forget: Callable[[Sequence[str]], Awaitable[object]],
        purge: Callable[[], Awaitable[None]],
        members: Callable[[], Awaitable[Membership]],
    ) -> None:
        self._shard, self._table = shard, table
        self._forget, self._purge, self._members = forget, purge, members

    @handles(ShardClient.knows_service)
    async def _knows_service(self, project: str, plan: str) -> bool:
        only_clients("look for a service's states")
        return bool(self._table.succession.of_service(service_pool_name(project, plan)))

    @handles(ShardClient.forget_service)
    async def _forget_service(self, project: str, plan: str, by: str, dry_run: bool = False) -> int:
        only_clients("delete a service's states")
        pool, succession = service_pool_name(project, plan), self._table.succession
        if not (lineages := succession.of_service(pool)):
            raise NotFound(
                f"no service {plan!r} has left states", hint="`aip run list` shows the plans' names"
            )
        await self._refuse_if_running(pool, plan)
        groups = {lineage(f"{name}.") for name in lineages}
        count = sum(1 for _ in self._table.store.of_lineages(groups, STATE))
        if dry_run:
            return count
        detail = {"states": count, "by": by} | ({"tenant": project} if project else {})
        await self._shard.feed.record("service.forgotten", plan, detail)
        if succession.of_service(pool) != lineages:
            self._shard.feed.note("service.forgetting_void", plan, detail)
            raise UsageError(
                f"nothing was deleted, since {plan} was submitted meanwhile", hint="cancel it first"
            )
        await self._forget(sorted({group.partition("/")[2] for group in groups}))
        await asyncio.to_thread(self._forget_labels, kept_sessions(pool))
        await self._purge()
        return count

    async def _refuse_if_running(self, pool: str, plan: str) -> None:
        until = self._shard.clock() + LEAVES_WITHIN_S
        while running := [
            service.run for service in (await self._members()).services if service.pool == pool
        ]:
            if self._shard.clock() > until:
                raise UsageError(
                    f"the states of {plan} cannot be deleted while the service runs",
                    hint=f"end it first: aip cancel {running[0]}",
                )
            await asyncio.sleep(LOOK_AGAIN_S)

    def _forget_labels(self, prefix: str) -> None:
        with closing(SessionLabels(stores.LABELS.at(self._shard.site.home))) as labels:
            labels.forget(lambda session: session.startswith(prefix))
