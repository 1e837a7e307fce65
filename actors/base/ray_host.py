"""Runs the platform's processes as named, detached Ray actors, each of which owns its interpreter (`host.py`).

A supervisor watches an actor through a pending `watch()` call. When that call fails, the supervisor knows that the actor has
exited.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from aip.compute.copy_guard import CopyGuard
from aip.compute.environment import Environment
from aip.runtime.executor import executor_of
from aip.runtime.ports import Clock
from aip.runtime.supervision.runner import RunningChild
from aip.runtime.turns.agent_type import AgentType
from aip.runtime.turns.context_propagation import contain

from ..ipc.paths import NodePaths
from ..ipc.peers import NAMESPACE
from ..records.pool import PoolSpec
from ..records.run_spec import RunSpec
from .clock import clock_of
from .host import GC_THRESHOLDS, SLOTS, HostedProcess, ProcessHost
from .json_log import log_as_json
from .run_log import capture
from .supervisor import Child

COLLECT_EVERY_S = 30.0
COLLECT_SHARE_MAX = 0.002  # The largest share of time spent in periodic garbage collection.
# Remote classes are cached, since Ray pickles and analyses each new one and sends it to every worker.
_REMOTE: dict[type[HostedProcess], Any] = {}
ADOPT_TIMEOUT_S = 10.0
NAME_FREE_PAUSE_S = 0.02


class RayHost(ProcessHost):
    is_embedded = False

    def children(self, site: NodePaths) -> RayProcesses:
        return RayProcesses(site)

    def survivors(self) -> list[str]:
        return list(ray.util.list_named_actors())

    def clock(self, site: NodePaths) -> Clock:
        return clock_of(site)

    def opening(self, process: HostedProcess) -> None:
        log_as_json(process)
        gc.set_threshold(*GC_THRESHOLDS)
        process.task(_keep_collecting())

    def depart(self, name: str) -> None:
        ray.get_runtime_context().current_actor.leave.remote()  # An actor can exit only within a call.

    def exit(self) -> None:
        ray.actor.exit_actor()

    def restart_orchestrator(self) -> None:
        os._exit(1)

    def stop_platform(self, site: NodePaths) -> None:
        from ..records.processes import stop_from_inside

        stop_from_inside(site.home)

    def node_id(self) -> str:
        return str(ray.get_runtime_context().get_node_id()) if ray.is_initialized() else ""

    def nodes(self) -> tuple[list[dict[str, Any]], dict[str, int]]:
        from ray._private.state import state  # Ray's public API does not list draining nodes.

        return ray.nodes(), state.get_draining_nodes()

    def slots(self) -> int:
        return int(ray.cluster_resources().get(SLOTS, 0))

    def available(self) -> dict[str, dict[str, float]]:
        from ray._private.state import available_resources_per_node  # Ray's public API has only the sum.

        return dict(available_resources_per_node())

    def check_run(self, run: RunSpec) -> None:
        """Accept every run."""

    def check_pool(self, pool: PoolSpec) -> None:
        """Raise nothing, since Ray can host every pool."""

    def opening_cell(self, site: NodePaths, pool: PoolSpec, code_root: str) -> None:
        # Agents find the data directory through this variable (`Home.find`). It is not set on other nodes or in an external Ray
        # cluster. Agents would then use the default, ~/.aip, which may belong to another platform.
        os.environ["AIP_HOME"] = site.root
        if code_root:
            if code_root not in sys.path:
                sys.path.insert(0, code_root)
            environment = Environment(**(pool.environment or {}))
            CopyGuard(code_root, environment.workdir, environment.scratch_files).install()
        loop = asyncio.get_running_loop()
        # This executor has spare threads, so that a hanging `asyncio.to_thread` call can be abandoned.
        loop.set_default_executor(executor_of(site.limits))
        contain(loop)
        capture(site.home.runs, clock_of(site))

    def agent_type(self, pool: PoolSpec, kind: AgentType) -> AgentType:
        return kind

    async def until_deployed(self) -> None:
        """Return at once, since each cell imports its own version of the code."""


RAY = RayHost()


def spawn(
    kind: type[HostedProcess], site: NodePaths, name: str, generation: int, *arguments: Any, **options: Any
) -> Any:
    """Start an actor, on the control node unless `options` name another.

    Ray does not restart it (`max_restarts=0`): its supervisor decides.
    """
    settings: dict[str, Any] = {
        "name": name,
        "namespace": NAMESPACE,
        "lifetime": "detached",
        "num_cpus": 0,
        "max_restarts": 0,
        "max_concurrency": 10_000,
        "enable_task_events": False,
        "scheduling_strategy": NodeAffinitySchedulingStrategy(site.control, soft=False),
    }
    settings.update(options)
    if kind not in _REMOTE:
        _REMOTE[kind] = ray.remote(kind)
    return _REMOTE[kind].options(**settings).remote(site, name, generation, *arguments)


class RayProcesses:
    """The `ChildProcesses` implementation that runs children as Ray actors."""

    def __init__(self, site: NodePaths) -> None:
        self._site = site

    async def adopt(self, name: str) -> RunningChild | None:
        """Adopt the running actor with this name. Kill it and return None if it is dead or does not respond."""
        try:
            handle = ray.get_actor(name, NAMESPACE)
        except ValueError:
            return None
        try:
            return RunningChild(handle, await asyncio.wait_for(handle.open.remote(), ADOPT_TIMEOUT_S))
        except TimeoutError, ray.exceptions.RayError:
            ray.kill(handle)
            await _name_is_free(name)
            return None

    async def start(
        self, child: Child, generation: int, is_wanted: Callable[[], bool]
    ) -> RunningChild | None:
        options = dict(child.options)
        if child.place is not None:
            options |= await child.place()
            if not is_wanted():
                return None
        handle = spawn(child.kind, self._site, child.spec.child, generation, *child.arguments, **options)
        try:
            if child.welcome is not None:
                await child.welcome(handle)
            return RunningChild(handle, await handle.open.remote())
        except Exception:
            ray.kill(handle)
            raise

    async def watch(self, living: RunningChild) -> str:
        try:
            await living.handle.watch.remote()
        except ray.exceptions.RayError as error:
            if "exit_actor" in str(error) or "INTENDED" in str(error):
                living.leaving = True
            return str(error).strip().splitlines()[0][:500] if str(error).strip() else type(error).__name__
        living.leaving = True
        return "left"

    async def leave(self, living: RunningChild) -> None:
        try:
            await living.handle.leave.remote()
        except ray.exceptions.RayError:
            return  # The actor has exited as requested; `watch` reports that.

    def kill(self, living: RunningChild) -> None:
        ray.kill(living.handle)

    def kill_unadopted(self, name: str) -> bool:
        try:
            ray.kill(ray.get_actor(name, NAMESPACE))
        except ValueError:
            return False
        return True  # The pending `start` or `adopt` call notices the actor's death.


async def _name_is_free(name: str) -> None:
    async with asyncio.timeout(ADOPT_TIMEOUT_S):
        while True:
            try:
                ray.get_actor(name, NAMESPACE)
            except ValueError:
                return
            await asyncio.sleep(NAME_FREE_PAUSE_S)


async def _keep_collecting() -> None:
    """Collect garbage periodically.

    The GC thresholds count objects, not bytes, so under light load finished turns would keep their prompts for half an hour.
    """
    took_s = 0.0
    while True:
        await asyncio.sleep(max(COLLECT_EVERY_S, took_s / COLLECT_SHARE_MAX))
        began_s = time.thread_time()
        gc.collect()
        took_s = time.thread_time() - began_s
