"""The orchestrator's side of a service update (`runs/service_update.py`): starts the new version, then switches to it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from aip.compute.bundle import renewed
from aip.compute.inspection import inspect_code
from aip.errors import AIPError, Denied, NotFound, PlatformUnavailable, Unavailable, UsageError
from aip.governance.kill.orders import PLAN
from aip.governance.projects import DEFAULT
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.stranded import Stranded, not_stranded

from ..base.process import Process
from ..base.run_log import RunLogs
from ..clients.cell import CellClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.run import RunClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.old_releases import OldRelease
from ..records.pool import INSTALL_S
from ..records.run_spec import OnTrial, Rollback, RunSpec, read_spec, write_spec
from ..runs.service import service_pool
from ..runs.service_update import edited_tool_servers, keyed_successions, updated
from .admission import Runs
from .old_releases import OldReleases
from .pools import Pools, refuse_in_lockdown
from .preflight import in_environment, try_agents
from .project_quotas import ProjectQuotas
from .undefined_names import refuse_new_typos
from .update_watch import ROLLED_BACK_BY, UpdateWatch

CELLS_S = 80.0  # How long an update waits for its cells to start. Its client waits two minutes in all.
RUN_S = 10.0  # How long an update waits for a run's process that is restarting.


@dataclass(eq=False)
class ServiceUpdates:
    process: Process
    active: Container[str]  # The ids of the active runs.
    pools: Pools
    runs: Runs
    quotas: ProjectQuotas
    admit: Callable[[], Awaitable[None]]  # Returns when new work may begin.

    def __post_init__(self) -> None:
        self.watch = UpdateWatch(self.process, self.pools, self._roll_back, self._report, self._log)
        self.old_releases = OldReleases(self.process, self.pools, self._one_at_a_time)
        self._logs = RunLogs(self.process.site.home.runs, self.process.clock)

    @handles(OrchestratorClient.inspect)
    async def _inspect(
        self, digest: str, entries: list[str], runtime_env: dict[str, Any], is_confined: bool = False
    ) -> dict[str, Any]:
        from ..sandboxed import inspect_confined

        self._refuse_if_embedded()
        refuse_in_lockdown(self.process.kill_check)
        work = partial(
            inspect_confined if is_confined else inspect_code, self.process.site.home.code / digest, entries
        )
        return dict(await in_environment(runtime_env, self.process.site.home, work))

    @handles(OrchestratorClient.update)
    async def _update(
        self,
        spec: RunSpec,
        is_bound: bool = False,
        of_others: bool = True,
        preflight: bool = False,
        is_watched: bool = True,
    ) -> str:
        if (service := service_pool(spec)) is None:
            raise UsageError(
                f"{spec.plan} has tasks, and only a service can be updated",
                hint="submit it as a new run; `aip resume RUN --code current` gives a run new code",
            )
        if spec.idempotency_key:
            raise UsageError(
                "an update takes no idempotency key", hint="leave it out: an update is safe to repeat"
            )
        left, spec = spec.old_releases, msgspec.structs.replace(spec, old_releases=())
        async with self._one_at_a_time(service.spec.pool):
            await self.runs.wait_for_names(spec)
            run = self.pools.run_of(service.spec)
            if not run:
                if preflight:
                    await self._try_agents(spec, spec.run)
                return await self._first(spec, is_bound, preflight)
            known = await asyncio.to_thread(read_spec, self.process.site.home, run)
            if not of_others and known.submitted_by != spec.submitted_by:
                raise Denied(
                    f"update denied: the service {spec.plan} belongs to {known.submitted_by}",
                    hint="ask that person or an admin of the project to update it",
                )
            if is_watched:
                await asyncio.to_thread(refuse_new_typos, self.process.site.home, known, spec)
            # The checks above must pass before this test start, because an agent's `on_start` may change the service's data.
            if preflight:
                await self._try_agents(spec, run)
            fresh = updated(known, spec)
            await self._replace(known, fresh, is_bound, INSTALL_S if preflight else CELLS_S, is_watched, left)
            return run

    def _refuse_if_embedded(self) -> None:
        if self.process.host.is_embedded:
            raise Unavailable(
                "this platform runs inside an application, and installs no other code",
                hint="deploy the application itself, or run the platform on Ray with `aip up`",
            )

    def _one_at_a_time(self, pool: str) -> asyncio.Lock:
        return self.runs.accepting.setdefault(f"update {pool}", asyncio.Lock())

    async def _replace(
        self,
        known: RunSpec,
        fresh: RunSpec,
        is_bound: bool,
        within_s: float,
        is_watched: bool,
        left: Sequence[OldRelease] = (),
    ) -> None:
        run, service, current = fresh.run, service_pool(fresh), known
        assert service is not None
        await self.admit()
        if not self.process.host.is_deploying:
            refuse_in_lockdown(self.process.kill_check, f"run/{run}", f"{PLAN}{fresh.plan}")
        await self.pools.refuse_taken_names(service.spec, run)
        self.runs.warn(run, await self.runs.refuse_unplaceable(fresh))
        await self.runs.schedules.check(fresh)
        try:
            await self._start_version(fresh, within_s)
            if (fresh.types, fresh.release) != (known.types, known.release):
                now_s = self.process.clock()
                fresh = msgspec.structs.replace(fresh, changed_s=((known.changed_s or (now_s,))[0], now_s))
            if is_watched or self.process.host.is_embedded:
                fresh = msgspec.structs.replace(fresh, on_trial=await self.watch.trial_of(known, fresh))
            elif fresh.rollback and fresh.rollback != known.rollback:
                rollback = msgspec.structs.replace(fresh.rollback, at_s=self.process.clock())
                fresh = msgspec.structs.replace(fresh, rollback=rollback)
            fresh = await self.old_releases.before_switch(known, fresh, left)
            await self._switch(known, fresh, is_bound)
            current = fresh
        finally:
            self._release_version(current, known if current is fresh else fresh)
        try:
            await self.runs.release(fresh)
            await self._refresh_cells(known, fresh)
        finally:
            self.watch.follow(fresh)
        if self.pools.served_by(run):
            await self.runs.schedules.follow(run)

    @contextlib.asynccontextmanager
    async def _on_trial(self, watched: RunSpec) -> AsyncIterator[RunSpec | None]:
        """Exclude other updates, and yield the stored specification, or None if a person has updated the service meanwhile."""
        service = service_pool(watched)
        assert service is not None
        async with self._one_at_a_time(service.spec.pool):
            known = await asyncio.to_thread(read_spec, self.process.site.home, watched.run)
            is_same = known.on_trial is not None and known.on_trial == watched.on_trial
            if not is_same:
                self.watch.follow(known)
            yield known if is_same else None

    async def _roll_back(self, bad: RunSpec, rollback: Rollback) -> None:
        async with self._on_trial(bad) as known:
            if known:
                fresh = await self._previous(known)
                fresh = msgspec.structs.replace(fresh, updated_by=ROLLED_BACK_BY, rollback=rollback)
                await self._replace(known, fresh, is_bound=False, within_s=INSTALL_S, is_watched=False)

    async def _previous(self, known: RunSpec) -> RunSpec:
        """Return the specification that takes a service back to its version before the update."""
        assert known.on_trial is not None
        before = known.on_trial.before
        await asyncio.to_thread(_refuse_freed_keys, known, before)
        # Mark the previous version's code bundle as used, so that clean-up does not delete it. The bundle can already be
        # gone only if the update's watch period expired and `update_watch_s` was raised afterwards.
        if before.bundle and not await asyncio.to_thread(
            renewed, self.process.site.home.code / before.bundle
        ):
            raise NotFound(
                f"the version of {known.plan} before its update has been removed", hint="submit it again"
            )
        return updated(known, before)

    async def _report(self, bad: RunSpec, verdict: Rollback) -> None:
        """Store the verdict against an update, which lists it as stranded work."""
        async with self._on_trial(bad) as known:
            if known and known.on_trial:
                spec = await self._store_trial(
                    known, msgspec.structs.replace(known.on_trial, failing=verdict)
                )
                self.process.feed.note("run.update_failing", spec.run, msgspec.structs.asdict(verdict))
                text = self.watch.row(spec, verdict).text()
                logging.getLogger("aip.stranded").error("%s", text)
                self._log(spec.run, verdict.agent, text)

    async def _store_trial(self, known: RunSpec, trial: OnTrial | None) -> RunSpec:
        spec = msgspec.structs.replace(known, on_trial=trial)
        await asyncio.to_thread(write_spec, self.process.site.home, spec)
        self.watch.follow(spec)
        return spec

    async def end_trial(
        self, row: Stranded, rolled_back_by: str | None, audit: Callable[[], Awaitable[object]]
    ) -> None:
        """Carry out a person's decision on a failing update: roll it back, or else keep it."""
        async with self._on_trial(self.watch.specs[row.run]) as known:
            if known is None:
                raise not_stranded(row.id)
            if rolled_back_by is None:
                await audit()
                await self._store_trial(known, None)
                return
            if not row.can_roll_back:
                raise Unavailable(
                    f"cannot roll {known.plan} back: an application has deployed it, and has only its own code",
                    hint="start the previous release again, or pin it with `aip deployment pin`",
                )
            fresh = msgspec.structs.replace(await self._previous(known), updated_by=rolled_back_by)
            await audit()
            await self._replace(known, fresh, is_bound=False, within_s=CELLS_S, is_watched=False)

    async def _try_agents(self, spec: RunSpec, run: str) -> None:
        self._refuse_if_embedded()
        names = f"run/{run}", f"{PLAN}{spec.plan}", f"tenant:{spec.project or DEFAULT}"
        refuse_in_lockdown(self.process.kill_check, *names)
        site = self.process.site
        for pool in (use.spec for use in spec.pools if use.spec.code_root and not use.spec.node):
            # The client may have stored the code in another machine's folder.
            here = msgspec.structs.replace(pool, code_root=str(site.home.code / Path(pool.code_root).name))
            work = partial(try_agents, here, site.limits.call_timeout_s)
            await in_environment(pool.runtime_env, site.home, work)

    async def _first(self, spec: RunSpec, is_bound: bool, preflight: bool) -> str:
        """Start a new service, and return its run id. With `preflight`, first wait for its cells, which may install packages."""
        try:
            if preflight:
                await self.runs.refuse_unplaceable(spec)
                await self._start_version(spec, INSTALL_S)
            await self.runs.submit(spec, is_bound, is_release=True)
        except BaseException:
            self._release_version(spec, spec)
            raise
        await self.runs.schedules.follow(spec.run)
        return spec.run

    async def _start_version(self, spec: RunSpec, within_s: float) -> None:
        """Start the cells of an update. Raises `PlatformUnavailable`."""
        await self.pools.add_for(spec)
        pools = [self.pools.by_name[use.spec.pool] for use in spec.pools]
        starting = (
            self.pools.supervisors[pool.spec.pool].started(min(pool.wanted), within_s)
            for pool in pools
            if pool.wanted and not pool.members
        )
        try:
            await asyncio.gather(*starting)
        except TimeoutError:
            raise PlatformUnavailable(
                f"the new version of {spec.plan} did not start within {within_s:g} s; any old version keeps running",
                hint="see `aip status`",
            ) from None
        await self.pools.membership.publish()

    async def _switch(self, known: RunSpec, fresh: RunSpec, is_bound: bool) -> None:
        """Switch a service from the specification `known` to `fresh`. If this raises, `known` is still active.

        If `is_bound`, the new version must fit the project's quota.
        """
        run, service, shard = fresh.run, service_pool(fresh), ShardClient(self.process.peers)
        assert service is not None
        keyed = keyed_successions(known, fresh)
        for kind, older in keyed.items():  # Fail before any change if a canary of these types is running.
            await shard.versions(successor=kind, older=older, share=100)
        async with self.pools.naming:
            if self.pools.run_of(service.spec) != run:
                raise UsageError(f"run {run} has ended meanwhile", hint="submit the plan again")
            await self.pools.refuse_taken_names(service.spec, run)
            await self.quotas.accept(fresh, is_bound)
            for kind, older in keyed.items():
                await shard.succeed(successor=kind, predecessors=older, by=fresh.updated_by)
            try:
                if run in self.active:
                    # An unreachable run needs no notice, since its next process reads the new spec from disk.
                    with contextlib.suppress(PlatformUnavailable):
                        await RunClient(self.process.peers, run).update.within(RUN_S)()
            except UsageError:  # The run has begun to end.
                await self.quotas.accept(known, is_bound=False)
                raise
            await self.pools.declare_service(service)
        detail = {"by": fresh.updated_by, "from": known.types, "to": fresh.types}
        finishing = {old.bundle: len(old.work) for old in fresh.old_releases}
        self.process.feed.note("run.updated", run, {**detail, "old_work": finishing} if finishing else detail)
        if fresh.rollback and fresh.rollback != known.rollback:
            self.process.feed.note("run.rolled_back", run, msgspec.structs.asdict(fresh.rollback))
            self._log(run, fresh.rollback.agent, f"the update was rolled back: {fresh.rollback}")
        with contextlib.suppress(AIPError):  # If waking the service fails here, the next call to it wakes it.
            await self.runs.bring_back(run)

    def _log(self, run: str, agent: str, text: str) -> None:
        # The log is closed again, or this process would keep it on the disk after the run's removal.
        with contextlib.suppress(OSError), contextlib.closing(self._logs):
            self._logs.append(run, ROLLED_BACK_BY, agent, "ERROR", text, ())

    def _release_version(self, current: RunSpec, other: RunSpec) -> None:
        """End the cells that only another version of a service needs, as soon as they are empty."""
        run, needed = current.run, {use.spec.pool for use in current.pools}
        self.pools.colocation.end(run)
        if run in self.active:
            self.pools.colocation.begin(run, current.pools)
        for name in needed | {use.spec.pool for use in other.pools}:
            pool = self.pools.by_name.get(name)
            if pool is not None and (name not in needed or run not in self.active):
                pool.is_replaced = name not in needed
                pool.release(run, time.monotonic(), self.active.__contains__)

    async def _refresh_cells(self, known: RunSpec, fresh: RunSpec) -> None:
        """Make cells from before an update drop their cached plan names, and stop the tool servers that were edited."""
        home = self.process.site.home
        servers = await asyncio.to_thread(lambda: list(edited_tool_servers(home, known, fresh)))
        for name in [name for use in fresh.pools for name in self.pools.by_name[use.spec.pool].members]:
            cell = CellClient(self.process.peers, name)
            with contextlib.suppress(NotSent, CellLost, AIPError):  # A lost cell restarts without the cache.
                await cell.forget_plan.once(fresh.run)
                await cell.retire.once(servers)
        await self.pools.membership.publish()


def _refuse_freed_keys(failing: RunSpec, before: RunSpec) -> None:
    from ..records.declared_keys import freed_keys  # Imported late: the parser of plans is slow to import.

    if freed := freed_keys(failing, before):
        raise UsageError(
            f"the version before it would not find what was done once under {'; '.join(freed)}",
            hint="submit a mended update that keeps the key, and then run `aip messages retry`",
        )
