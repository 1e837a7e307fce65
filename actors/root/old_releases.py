"""Keeps the list of the messages that finish on a service's old releases (`records/old_releases.py`) up to date."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from aip.base.ids import served_parts, type_of
from aip.errors import AIPError, UsageError
from aip.runtime.settlement import Open
from aip.runtime.tick import next_tick
from aip.storage import stores

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.shard import ShardClient
from ..records.old_releases import OldRelease, unfinished_work
from ..records.old_work import carried, in_force
from ..records.pool import Pool
from ..records.run_spec import RunSpec, read_spec, write_spec
from ..records.services import with_old_work
from .pools import Pools

LOOK_EVERY_S, LOOK_EVERY_S_MAX = 2.0, 60.0
# The broker reads all its messages for a look, so a pause is this many times as long as that.
PAUSE_FACTOR = 20
_UNFINISHED = Open.MESSAGE, Open.TIMER, Open.APPROVAL, Open.DOUBT, Open.RESTORED


class OldReleases:
    """`lock_of` returns the lock that excludes the updates of the service with this pool."""

    def __init__(self, process: Process, pools: Pools, lock_of: Callable[[str], asyncio.Lock]) -> None:
        self._process, self._pools, self._lock_of = process, pools, lock_of

    async def before_switch(self, known: RunSpec, fresh: RunSpec, left: Sequence[OldRelease]) -> RunSpec:
        """Return `fresh` with its old releases. `left` has the release of `known`, if the update asks to keep it."""
        if any(known.types.get(name) != kind for old in left for name, kind in old.types.items()):
            raise UsageError(
                "conflicting updates: another update came first", hint="update the service again"
            )
        if self._process.host.is_embedded or not (left or known.old_releases):
            return replace(fresh, old_releases=())
        earlier = in_force(known)
        releases = [*earlier, *[await self._with_late_work(known.run, old) for old in left]]
        # The new cells must know the old work before they get any of it.
        await self._publish(known.run, releases)
        return replace(fresh, old_releases=carried(releases, known, fresh))

    async def _with_late_work(self, run: str, old: OldRelease) -> OldRelease:
        """Add the work that the old code has begun or continued after the check of the update."""
        works = await asyncio.to_thread(list, unfinished_work(self._process.site.home, run, old.replaced_s))
        return old.with_work(
            work for work, _ in works if type_of(work.agent) == old.types.get(served_parts(work.agent)[1])
        )

    async def _publish(self, run: str, releases: Sequence[OldRelease]) -> None:
        for pool in self._pools.served_by(run):
            pool.service = pool.service and with_old_work(pool.service, releases)
        await self._pools.membership.publish()

    async def keep(self) -> None:
        while True:
            began_s = time.monotonic()
            for name, pool in list(self._pools.by_name.items()):
                if pool.service and pool.service.unlike and not self._lock_of(name).locked():
                    # The old releases stay until the broker and the shard answer.
                    with contextlib.suppress(AIPError, OSError):
                        async with self._lock_of(name):
                            await self._review(pool)
            await asyncio.sleep(min(PAUSE_FACTOR * (time.monotonic() - began_s), LOOK_EVERY_S_MAX))
            await next_tick(LOOK_EVERY_S)

    async def _review(self, pool: Pool) -> None:
        process, home, run = self._process, self._process.site.home, pool.spec.run
        spec = await asyncio.to_thread(read_spec, home, run)
        releases = [old if old.is_settled else await self._settled(run, old) for old in in_force(spec)]
        unfinished = set[str]()
        if stores.has_messages(home):
            names = (await BrokerClient(process.peers).in_use()).names
            unfinished = unfinished.union(*(names.get(kind, ()) for kind in _UNFINISHED))
        releases = [old.only(old.types, unfinished) for old in releases]
        remaining = tuple(old for old in releases if old.work or not old.is_settled)
        stored = await asyncio.to_thread(read_spec, home, run)  # A person may have raised the budget.
        if remaining != stored.old_releases:
            await asyncio.to_thread(write_spec, home, replace(stored, old_releases=remaining))
        if pool.service and pool.service != with_old_work(pool.service, remaining):
            await self._publish(run, remaining)
        for old in releases:
            if old not in remaining:
                process.feed.note("run.old_release_ended", run, {"release": old.bundle})

    async def _settled(self, run: str, old: OldRelease) -> OldRelease:
        # Ask first: once no agent of the release runs, the transcripts have all its work.
        is_running = await ShardClient(self._process.peers).staying(list(old.types.values()))
        return replace(await self._with_late_work(run, old), is_settled=not is_running)
