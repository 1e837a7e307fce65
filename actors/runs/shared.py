"""The parts that all runs of a process use: membership, policy, threads, and the measurements of earlier runs."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

from aip.orchestration.artifact import ArtifactStore
from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.guard.checks import Check, Guard

from ..base.process import Process
from ..base.run_log import RunLogs
from ..clients.orchestrator import OrchestratorClient
from ..clients.ready_gate import ReadyGate
from ..guard.local_policy import LocalPolicy
from ..guard.principal import PrincipalCheck
from .history import History
from .spending import WatchedUnits

# The maximum number of journals synced at once. A file system commits concurrent syncs together.
SYNCS_MAX = 16


class Shared:
    def __init__(self, process: Process) -> None:
        home, kill_check = process.site.home, process.kill_check
        self.process = process
        self.orchestrator = OrchestratorClient(process.peers)
        self.placement = Placement(Membership(epoch=0))
        self.gate = ReadyGate(process.peers, lambda: self.placement.membership)
        self.policy = LocalPolicy(
            home,
            process.feed.note,
            self.placement.isolation,
            known=self.placement.known,
            level=kill_check.level,
        )
        checks: list[Check] = [
            PrincipalCheck(self.policy.credentials, kill_check.credential),
            self.policy.check,
        ]
        self.guard = Guard(kill_check, checks, again=checks, judges=False)
        self.logs = RunLogs(home.runs, time.time)
        self.artifacts = ArtifactStore(home.artifacts)
        self.history = History(home)
        self.watched_units = WatchedUnits(home)
        self.syncing = ThreadPoolExecutor(SYNCS_MAX, thread_name_prefix="fsync")

    async def open(self) -> None:
        await self.policy.open()
        self.placement.offer(await self.orchestrator.membership())
