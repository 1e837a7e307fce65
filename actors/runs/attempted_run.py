"""The interface of a run (`run.py`) for its attempts, queries and replicas, and for its requests to parent and child runs."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from typing import Any, Protocol

from aip.governance.audit.feed import AuditFeed
from aip.governance.kill import KillOrder
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.plan import Plan
from aip.runtime.hosting.cell import Cell

from ..guard.local_policy import LocalPolicy
from ..ipc.paths import NodePaths
from ..ipc.peers import Peers
from ..records.run_spec import Addresses, RunSpec
from .accounts import RunAccounts
from .budget import RunLedger
from .people import RunPeople
from .values import RunValues


class AttemptedRun(Protocol):
    """The part of `ActiveRun` that its neighbours use.

    They must not cache `plan` or `agents`, because a service update replaces both.
    """

    run: str
    name: str
    site: NodePaths
    peers: Peers
    feed: AuditFeed
    rng: random.Random
    policy: LocalPolicy
    spec: RunSpec
    plan: Plan
    agents: Addresses
    people: RunPeople
    driver: RunDriver
    machine: RunMachine
    accounts: RunAccounts
    ledger: RunLedger
    values: RunValues
    cell: Cell

    @property
    def needs_cells(self) -> bool: ...

    def task(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]: ...

    async def until_cells(self) -> None: ...

    def next_sequence(self) -> int: ...

    def kill_order(self) -> KillOrder | None: ...

    def hold_for_release(self, reason: str) -> bool: ...

    def check_kill_order(self) -> None: ...
