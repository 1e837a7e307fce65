"""The replicator (`aip/consensus/replicator.py`). It has its own process because it reads files on its event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from aip.consensus.client import GroupClient
from aip.consensus.file_table import Superseded
from aip.consensus.replicator import Replicator
from aip.consensus.settings import HomeTokens, group_of
from aip.consensus.watcher import HomeWatcher
from aip.errors import ErrorRecord, PlatformUnavailable, to_record
from aip.telemetry.metrics import Measure

from ..base.process import Process
from ..clients.consensus import ReplicationStatus, ReplicatorClient
from ..ipc.platform_keys import platform_key
from ..ipc.request import handles
from .member import MemberTransport, group_key, running_members

AGAIN_S = 2.0


class ReplicatorProcess(Process):
    role = "replicator"
    waits_for_replicas = False

    async def opened(self) -> None:
        home = self.site.home
        record = group_of(home)
        if record is None:
            raise PlatformUnavailable(f"{home.root} is no longer configured for replicas")
        group = GroupClient(
            MemberTransport(group_key(platform_key(home), record.group), self.peers), running_members
        )
        self._replicator = Replicator(HomeWatcher(home.root), HomeTokens(home, record), group)
        self._error: ErrorRecord | None = None
        self.task(self._replicate())

    async def _replicate(self) -> None:
        while True:
            try:
                await self._replicator.run()
            except Exception as error:  # noqa: BLE001 - any error blocks writers, so it must be reported
                if self._error is None:
                    self.feed.note("consensus.not_replicated", self.name, {"error": str(error)[:1_000]})
                    self.task(self._await_recovery())
                self._error = to_record(error)
                if isinstance(error, Superseded):
                    return
            await asyncio.sleep(AGAIN_S)

    async def _await_recovery(self) -> None:
        await self._replicator.flush()
        self._error = None

    @handles(ReplicatorClient.flush)
    async def _flush(self) -> None:
        await self._replicator.flush()

    @handles(ReplicatorClient.progress)
    async def _progress(self) -> ReplicationStatus:
        return ReplicationStatus(self._replicator.batches, self._replicator.sent_bytes, self._error)

    def measures(self) -> Iterable[Measure]:
        return (Measure("aip_consensus_failing", float(self._error is not None)),)
