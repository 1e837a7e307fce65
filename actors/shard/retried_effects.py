"""Asks a person about an idempotent effect in doubt once its work has stopped retrying it (semantics E3).

Such a doubt is stored like any other, so no crash loses it, but `Doubt.is_retried` hides it. The effect's next try closes it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from aip.errors import AIPError
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state.doubt import Doubt

from ..base.process import Process

EVERY_S = 2.0
SHARE_MAX = 0.1  # The maximum fraction of time spent on asking about work.
# Work may catch the effect's error, and then wait for days. So a person is asked if no try has followed within this time.
RETRIED_S_MAX = 3_600.0


class RetriedEffects:
    """Watches the hidden ones among `doubts`, and passes each to `report` as one that asks when its time has come."""

    def __init__(
        self, process: Process, doubts: Mapping[str, Doubt], report: Callable[[Doubt], object]
    ) -> None:
        self._process, self._doubts, self._report = process, doubts, report
        self.wanted = asyncio.Event()
        self.wanted.set()

    async def keep_watching(self) -> None:
        while True:
            await self.wanted.wait()
            self.wanted.clear()
            began_s = time.monotonic()
            for doubt in [doubt for doubt in self._doubts.values() if doubt.is_retried]:
                self.wanted.set()
                if await self._is_given_up(doubt) and doubt.id in self._doubts:
                    with suppress(AIPError, OSError):  # After a full disk, the next round tries again.
                        self._report(msgspec.structs.replace(self._doubts[doubt.id], is_retried=False))
            await asyncio.sleep(max(EVERY_S, (time.monotonic() - began_s) / SHARE_MAX))

    async def _is_given_up(self, doubt: Doubt) -> bool:
        from ..clients.resolver import RegistryResolver

        if self._process.clock() - doubt.at > RETRIED_S_MAX:
            return True
        with suppress(AIPError, NotSent, CellLost):  # A broker that is away may go on with the work later.
            resolver = RegistryResolver(self._process.peers, self._process.rng)
            return not await resolver.is_open(doubt.project, doubt.work)
        return False
