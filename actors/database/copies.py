"""Recognises a copy of the database, and keeps it from doing the original's work (semantics C19).

Each holder stores its site with the state. A state that is found at another site is a copy, until `aip database moved` says
otherwise. The exception is a process that has seen the state at its own site through the same URL. That URL was switched, as in a
blue/green upgrade, so the original is out of the deployment's reach.
"""

from __future__ import annotations

import asyncio
import time

from aip.base.system.private_file import write_private
from aip.consensus.postgres import lease
from aip.consensus.postgres.deployment import Site, read_site
from aip.consensus.postgres.lease import Lease
from aip.runtime.guard.restore_record import COPY_CURE, copy_mark
from aip.storage.settings import Home

from ..records.unfinished import unfinished_runs
from .machine import Machine, log

LOCATE_EVERY_S = 30.0


class Copies:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.site: Site | None = None  # Where this process has last found the state.
        self._located_at_s = 0.0
        self._has_warned = False

    async def look(self, found: Lease) -> None:
        """Learn the site at the start of a worker, and warn of a copy."""
        self.site = self.site or await read_site(self._machine.connection)
        if self.site.is_copy_of(found.deployment.site) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s is a copy of another database, so its unfinished work may be done there too; %s",
                self._machine.database,
                COPY_CURE,
            )

    async def _locate(self, held: Lease) -> bool:
        """Return whether the holder's database is a copy. If it is none, store its site."""
        connection, stored = self._machine.connection, held.deployment.site
        site, self._located_at_s = await read_site(connection), time.monotonic()
        is_copy = site.is_copy_of(stored) and (self.site or site).is_copy_of(stored)
        if not is_copy and site != stored and held.facts is not None:
            await lease.change(connection, held.token, site=site)
        self.site = site
        return is_copy

    async def take(self, taken: Lease) -> bool:
        """Pause the platform that is about to start on a copy. Return whether its work has yet to be put on hold."""
        home, deployment = self._machine.home, taken.deployment
        if is_paused := await self._locate(taken):
            await self.look(taken)
            is_paused = bool(deployment.environment or deployment.held_at) or await asyncio.to_thread(
                _has_service, home
            )
        if is_paused:
            write_private(copy_mark(home), b"", replace=True)
            log.warning(
                "this copy's schedules and triggers are paused, and its work is held: see `aip restored list`"
            )
        else:
            copy_mark(home).unlink(missing_ok=True)
        return is_paused and deployment.held_at != self.site

    async def watch(self, held: Lease) -> None:
        """Follow a switch of the URL, and end the pause after `aip database moved`."""
        mark = copy_mark(self._machine.home)
        has_moved = self.site == held.deployment.site and mark.exists()
        if (has_moved or time.monotonic() - self._located_at_s > LOCATE_EVERY_S) and not await self._locate(
            held
        ):
            mark.unlink(missing_ok=True)


def _has_service(home: Home) -> bool:
    return any(run.serves for run in unfinished_runs(home))
