"""Collects reports from this machine's platform: its status, and data from all cells and all nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from aip.actors.ipc.paths import CONTROL
from aip.actors.records.platform import HOLDER_RECORD, PlatformRecord
from aip.actors.records.running import sockets_of

from ..base.system.database_health import age_of
from ..errors import AIPError, NotFound, PlatformUnavailable
from ..storage import stores
from .local_connection import LocalConnection

if TYPE_CHECKING:
    from aip.actors.clients.cell import CellClient
    from aip.actors.clients.node import NodeTotals

    from ..results.agents import AgentView, BreakerView
    from ..results.status import ServiceBacklog, SlowStep, Status
    from ..telemetry.metrics import Measure
    from .connection import Connection

T = TypeVar("T")

CELL_TIMEOUT_S = 2.0
BROKER_TIMEOUT_S = 2.0  # A status must come even while the broker is down.
# Long enough for a busy node to answer. A frozen or unreachable node delays a report by at most this time.
NODE_TIMEOUT_S = 5.0
SLOW_STEPS_MAX = 100


def database_metrics(problem: PlatformUnavailable) -> dict[str, list[Measure]]:
    """Return the only series that a machine has while the database keeps it from the holder."""
    from ..telemetry.metrics import Measure

    return {CONTROL: [Measure("aip_database_uncommitted_seconds", age_of(problem))]}


class Monitor:
    """Queries the platform's cells and nodes. Cells and nodes that do not answer are omitted from the results."""

    def __init__(self, platform: Connection) -> None:
        self._platform = platform
        self._get = platform.get
        self._orchestrator = platform.orchestrator

    def status(self) -> Status:
        from aip.actors.records.processes import process_costs

        from ..governance.kill.nodes import NodeReports, node_states

        home, record = self._platform.home, self._platform.record
        status = self._get(self._orchestrator.status())
        nodes = node_states(NodeReports(stores.KILL.at(home)).nodes(), status["nodes"])
        # Only a follower has this file, and it has no reports of the nodes.
        with suppress(FileNotFoundError):
            record = PlatformRecord(**json.loads((sockets_of(record) / HOLDER_RECORD).read_bytes()))
            nodes = {}
        report: Status = {
            **status,  # type: ignore[typeddict-item]  # `database` is added below.
            "nodes": nodes,
            "address": record.address,
            "is_guest": record.is_guest,
            "is_embedded": record.is_embedded,
            "dashboard_url": record.dashboard_url,
            "processes": [
                {
                    "role": use.role,
                    "pid": use.pid,
                    "rss_bytes": use.rss_bytes,
                    "pss_bytes": use.pss_bytes,
                    "cpu_s": use.cpu_s,
                    "ray": use.is_ray,
                }
                for use in process_costs(home)
            ],
            "runs": self._platform._run_list.counts(),
            "backlog": self.backlog(),
            "slow_steps": self.slow_steps(),
        }
        if database := LocalConnection._databases.get(home):
            report["database"] = database.status()
        return report

    def backlog(self, tenant: str | None = None) -> list[ServiceBacklog] | None:
        """Return the open messages of one project or of all, by service. Return None if the broker does not answer."""
        from aip.actors.clients.backlog import BacklogClient

        if not stores.has_messages(self._platform.home, *(() if tenant is None else (tenant or "default",))):
            return []
        with suppress(PlatformUnavailable):
            broker = BacklogClient(self._platform.peers, timeout_s=BROKER_TIMEOUT_S)
            return self._get(broker.backlog(tenant))
        return None

    def slow_steps(self, message: str = "") -> list[SlowStep]:
        """Return the oldest slow steps, of all work or of one message. The cells are asked at once, since one may hang."""
        from aip.actors.clients.cell import CellClient

        async def steps_of(name: str) -> list[SlowStep]:
            with suppress(TimeoutError, AIPError):
                async with asyncio.timeout(CELL_TIMEOUT_S):
                    cell = CellClient(self._platform.peers, name, timeout_s=0.0)
                    return await cell.slow_steps(SLOW_STEPS_MAX, message)
            return []

        async def of_cells() -> list[list[SlowStep]]:
            return await asyncio.gather(*map(steps_of, names))

        names = self._cells()
        steps = [step for steps in self._get(of_cells()) for step in steps]
        return sorted(steps, key=lambda step: -step["age_s"])[:SLOW_STEPS_MAX]

    def agents(self, run: str) -> list[AgentView]:
        return [agent for agents in self._each_cell(lambda cell: cell.agents(run)) for agent in agents]

    def agent(self, address: str) -> AgentView:
        from ..runtime.addresses import AddressBook

        full = address
        with suppress(NotFound):  # An agent that a client process hosts has no deployed version to look up.
            full = self._platform._full(address)
        full = AddressBook(self._get(self._orchestrator.membership())).own(full)
        # An upgrade may have moved the agent to a newer version, which changes its address.
        full = self._get(self._platform.shard.successors([full]))[0] or full
        for view in self._each_cell(lambda cell: cell.agent(full)):
            if view is not None:
                return view
        hint = "the first message to an agent activates it; see `aip agents list`"
        raise NotFound(f"the agent {address} is not active: it is not in memory in any cell", hint=hint)

    def breakers(self) -> list[BreakerView]:
        return [circuit for circuits in self._each_cell(lambda cell: cell.breakers()) for circuit in circuits]

    def _each_cell(self, ask: Callable[[CellClient], Coroutine[Any, Any, T]]) -> Iterator[T]:
        """Send a request to every cell, and yield the responses. Client programs that run their own agents count as cells."""
        from aip.actors.clients.cell import CellClient

        for name in (*self._cells(), *self._get(self._orchestrator.client_cells())):
            with suppress(PlatformUnavailable):
                yield self._get(ask(CellClient(self._platform.peers, name, timeout_s=CELL_TIMEOUT_S)))

    def _cells(self) -> list[str]:
        pools = self._get(self._orchestrator.membership()).pools
        members = [cell.cell_id for pool in pools.values() for cell in pool]
        # The pools also list the processes of runs that serve calls. Keep only the cells.
        return [name for name in members if name.startswith("cell-")]

    def node_reports(self) -> list[tuple[str, NodeTotals]]:
        """Request the metrics of all nodes concurrently, and return them with the nodes' names."""
        from aip.actors.clients.node import NodeClient

        async def report_of(name: str) -> NodeTotals | None:
            with suppress(TimeoutError, PlatformUnavailable):
                async with asyncio.timeout(NODE_TIMEOUT_S):
                    return await NodeClient(self._platform.peers, name, timeout_s=NODE_TIMEOUT_S).metrics()
            return None

        async def reports() -> list[NodeTotals | None]:
            return await asyncio.gather(*map(report_of, names))

        supervisors = self._get(self._orchestrator.status())["tree"]["children"]
        names = [
            node["name"] for group in supervisors if group["name"] == "nodes" for node in group["children"]
        ]
        pairs = zip(names, self._get(reports()), strict=True)
        return [(name, report) for name, report in pairs if report is not None]
