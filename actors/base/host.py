"""The interface between the platform's processes and the host that runs them.

    host                                 a process is         agents are                 a process that hangs
    `ray_host.RayHost`                   a Ray actor          imported from a copy       is killed
    `launch.embedded_host.EmbeddedHost`  a group of tasks     the application's classes  is reported

Processes use the same sockets, journals and supervisors on both hosts, so a data directory can move between hosts and every
client works with both. A process changes its interpreter, such as by capturing its output, only through its host.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import asyncio

    from aip.runtime.journal.replicated import Replicas
    from aip.runtime.ports import Clock
    from aip.runtime.supervision.runner import ChildProcesses
    from aip.runtime.turns.agent_type import AgentType

    from ..ipc.paths import NodePaths
    from ..records.pool import PoolSpec
    from ..records.run_spec import RunSpec

SLOTS = "agent_slots"  # Ray's resource for agents.
# At Python's default threshold of 700, a process with thousands of calls in flight spends a fifth of its time in GC.
GC_THRESHOLDS = 20_000, 2, 10


class HostedProcess(Protocol):
    """The part of a `Process` that its host and its log use."""

    name: str
    generation: int
    site: NodePaths

    def task(self, work: Coroutine[Any, Any, Any], /) -> asyncio.Task[Any]: ...


class ProcessHost(ABC):
    """Runs the processes of one platform."""

    is_embedded: (
        bool  # Whether the processes run inside an application's interpreter, where no signal can kill them.
    )
    # Whether an application is starting the platform, and has not deployed its release yet. A lockdown does not refuse that
    # deployment, since only a running platform can lift the order. The order still refuses all work of the service.
    is_deploying = False
    # The release of the embedding application: its id, the time of its takeover, and the digest of its code.
    release, released_at_s, code_digest = "", 0.0, ""
    replicas: Replicas | None = (
        None  # How all processes wait for a commit, if they share the committer's interpreter.
    )

    # Processes

    @abstractmethod
    def children(self, site: NodePaths) -> ChildProcesses[Any]:
        """Return the interface through which a supervisor starts, watches and stops its children."""

    @abstractmethod
    def survivors(self) -> list[str]:
        """Return the names of the processes that are still running, so that a starting orchestrator can adopt them."""

    async def collect_metrics(self) -> None:  # noqa: B027 - processes on Ray report every second by themselves
        """Make all processes report their metrics now."""

    @abstractmethod
    def clock(self, site: NodePaths) -> Clock: ...

    @abstractmethod
    def opening(self, process: HostedProcess) -> None:
        """Prepare the interpreter for a `Process` that is starting."""

    @abstractmethod
    def depart(self, name: str) -> None:
        """Schedule a graceful shutdown (`leave`) of the calling process."""

    @abstractmethod
    def exit(self) -> None:
        """End the calling process, as the last step of its `leave`."""

    # Control of the whole platform, and facts about its nodes

    @abstractmethod
    def restart_orchestrator(self) -> None: ...

    @abstractmethod
    def stop_platform(self, site: NodePaths) -> None: ...

    @abstractmethod
    def node_id(self) -> str:
        """Return Ray's id of the caller's node; "" without Ray."""

    @abstractmethod
    def nodes(self) -> tuple[list[dict[str, Any]], dict[str, int]]:
        """Return the nodes in the form of `ray.nodes()`, and the deadlines of draining nodes."""

    @abstractmethod
    def slots(self) -> int:
        """Return the total number of agent slots that the nodes declare, whether free or in use."""

    def available(self) -> dict[str, dict[str, float]]:
        """Return the resources that no program has reserved, by Ray's node id. A host without Ray reserves none."""
        return {}

    @abstractmethod
    def check_run(self, run: RunSpec) -> None:
        """Raise `Unavailable` for a run that this host cannot carry out."""

    @abstractmethod
    def check_pool(self, pool: PoolSpec) -> None:
        """Raise `Unavailable` for a pool that this host cannot run."""

    # Cells

    @abstractmethod
    def opening_cell(self, site: NodePaths, pool: PoolSpec, code_root: str) -> None:
        """Prepare the interpreter and the running loop for a pool's agents. Their code is stored in `code_root`."""

    @abstractmethod
    def agent_type(self, pool: PoolSpec, kind: AgentType) -> AgentType:
        """Return the agent type, adjusted to say where this host loads its class from."""

    @abstractmethod
    async def until_deployed(self) -> None:
        """Wait until cells may handle messages.

        An embedded host must first update the stored plans to the application's current code.
        """


EMBEDDED: dict[str, ProcessHost] = {}  # The hosts in this interpreter, by the ids of their platforms.


def on_node(ray_node: str, **how: Any) -> Mapping[str, Any]:
    """Return the Ray options that place an actor on `ray_node`, by default without a fallback to another node.

    `how` holds further arguments for `NodeAffinitySchedulingStrategy`.
    """
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(ray_node, **{"soft": False, **how})}
