"""Runs the platform's processes as tasks in an application's interpreter (`base/host.py`).

Two event loops run in their own threads, so the application's loop is never touched. The first runs all cells and lasts as long
as the host, because an agent's module may keep clients that are bound to that loop. The second runs the other processes, so
that an agent which blocks its loop stops neither approvals nor the kill switch.

Killing a process must leave the same state as a crash. So its journals and sockets are closed before its tasks are cancelled,
and the tasks can neither record nor send the cancellation. Python cannot kill a thread: blocking code runs until it returns,
and its result is lost.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import uvloop

from aip.agent.resources import RESOURCES_CLOSED_WITHIN_S, close_loop_resources
from aip.base.system.ownership import OWNER, Owner
from aip.compute.imported_code import ImportedCode
from aip.errors import PlatformUnavailable, Unavailable
from aip.runtime.executor import executor_of
from aip.runtime.ports import Clock
from aip.runtime.supervision.runner import RunningChild
from aip.runtime.turns.agent_type import AgentType
from aip.runtime.turns.context_propagation import contain, inherit
from aip.runtime.turns.turn import CURRENT

from ..base.host import EMBEDDED, SLOTS, ProcessHost
from ..base.metrics import TELL_TIMEOUT_S
from ..base.process import Process
from ..base.run_log import context_of, listening
from ..base.supervisor import Child
from ..ipc.paths import NodePaths
from ..records.left_effects import mark_left_effects
from ..records.pool import PoolSpec
from ..records.run_spec import RunSpec

T = TypeVar("T")

# This is effectively unlimited. Slots only serve to spread cells across machines, and here there is one machine.
SLOTS_MAX = 1_000_000
CANCELLED_WITHIN_S = 5.0  # A task that ignores cancellation for this long is abandoned.
FLUSHED_WITHIN_S = 5.0
CLOSED_WITHIN_S = 1.0
TO_RAY = "run it on Ray: stop the application, run `aip up`, and replace aip.embed by aip.connect"

_log = logging.getLogger("aip.embedded")


class _LoopThread:
    def __init__(self, name: str) -> None:
        self.loop = uvloop.new_event_loop()
        self.loop.set_exception_handler(_report_unless_killed)
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._is_stopped:  # An agent's callback may stop the loop, or exit.
            with suppress(SystemExit, KeyboardInterrupt):
                self.loop.run_forever()
        self.loop.close()

    def stop(self, processes: list[_Hosted], *, joins_threads: bool = False) -> None:
        async def stop_loop() -> None:
            await close_loop_resources()
            await _cancel(lambda _: True)
            await asyncio.gather(
                *(hosted.close_clients() for hosted in processes if hosted.loop is self.loop)
            )
            if joins_threads:  # A cancelled task's thread may still be writing to the data directory.
                await self.loop.shutdown_default_executor()
            self._is_stopped = True
            self.loop.stop()

        asyncio.run_coroutine_threadsafe(stop_loop(), self.loop)
        self._thread.join(2 * CANCELLED_WITHIN_S + RESOURCES_CLOSED_WITHIN_S)


def _report_unless_killed(loop: asyncio.AbstractEventLoop, problem: dict[str, Any]) -> None:
    """Log an event loop error, unless it comes from a killed process, whose files are already closed."""
    task = problem.get("task") or problem.get("future")
    owner = context_of(task).get(OWNER) or OWNER.get()
    if owner is None or not owner.has_ended:
        loop.default_exception_handler(problem)


async def _cancel(is_chosen: Callable[[asyncio.Task[Any]], bool]) -> None:
    """Cancel the running loop's tasks that match `is_chosen`, repeating until none is left."""
    until_s = time.monotonic() + CANCELLED_WITHIN_S
    while time.monotonic() < until_s:
        if not (tasks := [*filter(is_chosen, asyncio.all_tasks() - {asyncio.current_task()})]):
            return
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=0.05)


class _Hosted:
    """A platform process that runs in this interpreter. It owns the tasks and resources created under its `Owner`."""

    def __init__(self, process: Process, loop: asyncio.AbstractEventLoop) -> None:
        self.process = process
        self.has_left = False
        self.ended: Future[None] = Future()
        self.ended.set_running_or_notify_cancel()  # Cancelling a watcher must not cancel this future.
        self.loop = loop
        self._owner = Owner()
        self._leaving: Future[None] | None = None

    def run(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        context = Context()
        context.run(OWNER.set, self._owner)
        return context.run(asyncio.run_coroutine_threadsafe, work, self.loop)

    def leave(self) -> None:
        async def leave() -> None:
            try:
                await self.process.leave()
                self.has_left = True
            except Exception:  # noqa: BLE001 - its supervisor treats this as a crash
                _log.exception("%s has failed while it was ending", self.process.name)
            self.kill()

        if self._leaving is None and not self._owner.has_ended:
            self._leaving = self.run(leave())

    def kill(self) -> None:
        Context().run(asyncio.run_coroutine_threadsafe, self._kill(), self.loop)

    def disconnect(self) -> None:
        """Close the journals and sockets of the process. Call it on the loop of the process."""
        self._owner.end()

    async def close_clients(self) -> None:
        while self._owner.clients:
            with suppress(Exception):  # The process must end even if a connection fails to close.
                client, close = self._owner.clients.popitem()
                await asyncio.wait_for(close(client), CLOSED_WITHIN_S)

    async def _kill(self) -> None:
        self.disconnect()
        await _cancel(lambda task: context_of(task).get(OWNER) is self._owner)
        await self.close_clients()
        if not self.ended.done():
            self.ended.set_result(None)


class EmbeddedHost(ProcessHost):
    """Hosts the platform's processes inside an application, and serves as `ChildProcesses` for all their supervisors."""

    is_embedded = True

    def __init__(self, site: NodePaths, code: ImportedCode) -> None:
        self._site = site
        self._code, self.code_digest = code, code.digest
        self._hosted: dict[str, _Hosted] = {}
        self._is_closed = False
        self.is_deploying = True
        self._deployed = asyncio.Event()  # Set once the plan is deployed. Only the cells' loop may use it.
        self.earlier_bundles: set[str] = set()  # Earlier code versions that runs and schedules still use.
        # All stored versions of the application. A timer or a message may still be addressed to an agent of any of them.
        self.own_bundles: set[str] = set()
        self.renamed: dict[str, list[str]] = {}  # As in `AgentType`.
        self.has_failed = False  # Whether the platform has to be closed and reopened.
        # The holder calls this periodically. It sets `has_failed` if a file that clients need is gone.
        self.check_files: Callable[[], None] = lambda: None
        self._control, self._cells = _LoopThread("aip-control"), _LoopThread("aip-agents")
        self._cells.loop.set_default_executor(executor_of(site.limits))
        contain(self._cells.loop)
        inherit(CURRENT, processes=False)  # This subjects threads that agents start to the guard too.
        self._stop_listening = listening(site.home.runs, self.clock(site))
        EMBEDDED[site.platform_id] = self

    def open(self, process: Process) -> Future[dict[str, Any]]:
        if self._is_closed:
            raise PlatformUnavailable("the application has closed its platform")
        thread = self._cells if process.role == "cell" else self._control
        hosted = self._hosted[process.name] = _Hosted(process, thread.loop)
        hosted.ended.add_done_callback(lambda _: self._hosted.pop(process.name, None))
        return hosted.run(process.open())

    def let_agents_work(self) -> None:
        self._cells.loop.call_soon_threadsafe(self._deployed.set)

    def disconnect(self) -> Future[None]:
        """Close the journals and sockets of all processes, as a crash would. Any thread may call this.

        Those on the control loop come first, so that no journal records a stopped cell as a failure. The result does not wait
        for the cells, since an agent may be blocking their loop.
        """

        async def disconnect(of_cells: bool) -> None:
            self._is_closed = True
            for hosted in [*self._hosted.values()]:
                if (hosted.process.role == "cell") == of_cells:
                    hosted.disconnect()
            if not of_cells:
                asyncio.run_coroutine_threadsafe(disconnect(of_cells=True), self._cells.loop)

        self.has_failed = True
        return asyncio.run_coroutine_threadsafe(disconnect(of_cells=False), self._control.loop)

    def close(self) -> None:
        """Stop all processes."""
        opened = [
            hosted for hosted in [*self._hosted.values()] if hosted.process.is_open and not self._is_closed
        ]
        wait([hosted.run(hosted.process.feed.flush()) for hosted in opened], FLUSHED_WITHIN_S)
        self.disconnect().result()
        self._control.stop([*self._hosted.values()], joins_threads=True)
        self._cells.stop([*self._hosted.values()])
        mark_left_effects(self._site.home)
        self._hosted.clear()
        self._stop_listening()
        del EMBEDDED[self._site.platform_id]

    # Child processes of supervisors

    def children(self, site: NodePaths) -> EmbeddedHost:
        return self

    async def adopt(self, name: str) -> RunningChild | None:
        """Return None, since no embedded process survives a restart to be adopted. First kill any leftover process `name`."""
        if (hosted := self._hosted.get(name)) is not None:
            hosted.kill()
            await asyncio.wrap_future(hosted.ended)
        return None

    async def start(
        self, child: Child, generation: int, is_wanted: Callable[[], bool]
    ) -> RunningChild | None:
        name = child.spec.child
        opening = self.open(child.kind(self._site, name, generation, *child.arguments))
        hosted = self._hosted[name]
        await asyncio.wait([opened := asyncio.wrap_future(opening)])
        if opened.cancelled():
            raise PlatformUnavailable(f"{name} was stopped while it was starting")
        if opened.exception() is not None:
            hosted.kill()
        return RunningChild(hosted, opened.result())

    async def watch(self, living: RunningChild) -> str:
        await asyncio.wrap_future(living.handle.ended)
        living.leaving |= living.handle.has_left
        return "left" if living.handle.has_left else "killed"

    async def leave(self, living: RunningChild) -> None:
        living.handle.leave()
        await asyncio.wrap_future(living.handle.ended)

    def kill(self, living: RunningChild) -> None:
        living.handle.kill()

    def kill_unadopted(self, name: str) -> bool:
        if (hosted := self._hosted.get(name)) is not None:
            hosted.kill()
        return hosted is not None

    # Processes

    def survivors(self) -> list[str]:
        return []

    async def collect_metrics(self) -> None:
        opened = [hosted for hosted in [*self._hosted.values()] if hosted.process.is_open]
        reports = [asyncio.wrap_future(hosted.run(hosted.process.meter.tell())) for hosted in opened]
        with suppress(TimeoutError):  # An agent may be blocking the cells' loop.
            await asyncio.wait_for(asyncio.gather(*reports, return_exceptions=True), TELL_TIMEOUT_S)

    def clock(self, site: NodePaths) -> Clock:
        return time.time

    def opening(self, process: Any) -> None:
        """Do nothing: logging and the garbage collector belong to the application."""

    def depart(self, name: str) -> None:
        self._hosted[name].leave()

    def exit(self) -> None:
        """Do nothing: the application must keep running. `_Hosted.leave` ends the hosted process after its cleanup."""

    # The platform

    def restart_orchestrator(self) -> None:
        self.has_failed = True

    def stop_platform(self, site: NodePaths) -> None:
        self.has_failed = True

    def node_id(self) -> str:
        return ""

    def nodes(self) -> tuple[list[dict[str, Any]], dict[str, int]]:
        return [{"NodeID": "", "Alive": True, "Resources": {SLOTS: SLOTS_MAX}}], {}

    def slots(self) -> int:
        return SLOTS_MAX

    def check_run(self, run: RunSpec) -> None:
        check_settings(run)
        bundles = {Path(pool.code_root).name for pool in pools_of(run) if pool.code_root}
        if bundles <= self.earlier_bundles and not run.serves:
            # Skip the pool checks for a run of older code. A schedule or a parent run keeps starting its runs with the code
            # that it was created with.
            return
        for pool in pools_of(run):
            self.check_pool(pool)

    def check_pool(self, pool: PoolSpec) -> None:
        _check_pool_settings(pool)
        if pool.code_root and Path(pool.code_root).name != self._code.digest:
            raise Unavailable(
                f"this platform runs inside an application, and runs only the code that it imported from {self._code.folder}",
                hint="restart it to load changed code; other code needs another --home",
            )

    # Cells

    def opening_cell(self, site: NodePaths, pool: PoolSpec, code_root: str) -> None:
        """Do nothing: all cells share an event loop that is already set up."""

    def agent_type(self, pool: PoolSpec, kind: AgentType) -> AgentType:
        kind = replace(kind, renamed=self.renamed)
        if not pool.code_root:
            return kind
        imported = replace(kind, code_root=str(self._code.folder), reproduction="", release=self.release)
        imported.before_import = partial(self._load, pool, imported)
        return imported

    def _load(self, pool: PoolSpec, kind: AgentType) -> None:
        if Path(pool.code_root).name not in self.own_bundles:
            self.check_pool(pool)  # This refuses foreign code, whose class names may clash with ours.
        kind.cls = self._code.load(kind.entry)

    async def until_deployed(self) -> None:
        await self._deployed.wait()


def pools_of(run: RunSpec) -> list[PoolSpec]:
    inner = [*run.plans.values(), *(template for _, template in run.schedules if template is not None)]
    return [*(use.spec for use in run.pools), *(pool for plan in inner for pool in pools_of(plan))]


def check_settings(run: RunSpec) -> None:
    """Raise `Unavailable` if the run needs Ray or a separate process."""
    if run.rehearsal:
        raise Unavailable("an embedded platform cannot start the processes of a rehearsal", hint=TO_RAY)
    for pool in pools_of(run):
        _check_pool_settings(pool)


def _check_pool_settings(pool: PoolSpec) -> None:
    wanted = {
        # Refuse this setting only for pools of user code (`code_root`). Pools of tool servers may have it.
        "isolation: process": pool.isolation == "process" and pool.code_root,
        "node": pool.node,
        "runtime_env": pool.runtime_env,
        "resources": pool.cpu or (pool.memory_bytes and pool.isolation != "container"),
    }
    if settings := [f"`{name}`" for name, value in wanted.items() if value]:
        agents = ", ".join(name for names in pool.names.values() for name in names) or "an agent"
        raise Unavailable(
            f"{agents} has {' and '.join(settings)}, which a platform inside an application does not support",
            hint=f"remove that setting, or {TO_RAY}",
        )
