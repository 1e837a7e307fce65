"""Reports of this machine's platform: its status, and the answers of all cells and all nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from ..errors import NotFound, PlatformUnavailable
from ..storage import stores

if TYPE_CHECKING:
    from aip.actors.clients.cell import CellClient
    from aip.actors.clients.node import NodeTotals

    from ..results.agents import AgentView, BreakerView
    from ..results.status import Status
    from .connection import Connection

T = TypeVar("T")

CELL_TIMEOUT_S = 2.0
NODE_TIMEOUT_S = 5.0  # A busy node answers within it; a frozen or unreachable one delays an answer no longer.


class Monitor:
    """Cells and nodes that do not answer are left out."""

    def __init__(self, platform: Connection) -> None:
        self._platform = platform
        self._get = platform.get
        self._orchestrator = platform.orchestrator

    def status(self) -> Status:
        from aip.actors.records.processes import process_costs

        from ..governance.kill.nodes import NodeReports, node_states

        home, record = self._platform.home, self._platform.record
        status = self._get(self._orchestrator.status())
        return {
            **status,
            "nodes": node_states(NodeReports(stores.KILL.at(home)).nodes(), status["nodes"]),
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
        }

    def agents(self, run: str) -> list[AgentView]:
        return [agent for found in self._each_cell(lambda cell: cell.agents(run)) for agent in found]

    def agent(self, address: str) -> AgentView:
        full = address
        with suppress(NotFound):  # A client's own agent has no deployed type.
            full = self._platform._full(address)
        # It may be on trial with a newer version.
        full = self._get(self._platform.shard.successor(full)) or full
        for found in self._each_cell(lambda cell: cell.agent(full)):
            if found is not None:
                return found
        hint = "the first message to an agent activates it; see `aip agents list`"
        raise NotFound(f"{address} is not in memory", hint=hint)

    def breakers(self) -> list[BreakerView]:
        return [circuit for found in self._each_cell(lambda cell: cell.breakers()) for circuit in found]

    def _each_cell(self, ask: Callable[[CellClient], Coroutine[Any, Any, T]]) -> Iterator[T]:
        """The answers of all cells, and of clients that host agents."""
        from aip.actors.clients.cell import CellClient

        pools = self._get(self._orchestrator.membership()).pools
        members = [cell.cell_id for pool in pools.values() for cell in pool]
        cells = [name for name in members if name.startswith("cell-")]  # Not the runs that serve calls.
        for name in (*cells, *self._get(self._orchestrator.client_cells())):
            with suppress(PlatformUnavailable):
                yield self._get(ask(CellClient(self._platform.peers, name, timeout_s=CELL_TIMEOUT_S)))

    def node_reports(self) -> list[tuple[str, NodeTotals]]:
        """Ask all nodes at once."""
        from aip.actors.clients.node import NodeClient

        async def report_of(name: str) -> NodeTotals | None:
            with suppress(TimeoutError, PlatformUnavailable):
                async with asyncio.timeout(NODE_TIMEOUT_S):
                    return await NodeClient(self._platform.peers, name, timeout_s=NODE_TIMEOUT_S).metrics()
            return None

        async def reports() -> list[NodeTotals | None]:
            return await asyncio.gather(*map(report_of, names))

        supervisors = self._get(self._orchestrator.status())["tree"]["children"]
        names = [node["name"] for one in supervisors if one["name"] == "nodes" for node in one["children"]]
        found = zip(names, self._get(reports()), strict=True)
        return [(name, report) for name, report in found if report is not None]
