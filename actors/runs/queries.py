"""Answers the requests that only read a run (`run.py`): its status, for which clients can wait, and what its plan declares."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from pathlib import Path
from typing import Any

from aip.models.profiles.serving import served
from aip.orchestration.machine.run_lifecycle import RunState
from aip.orchestration.machine.run_tasks import DONE, FAILED
from aip.orchestration.parse.agents import REMOTE_AGENT
from aip.orchestration.stored_runs import VIEW_FILE, stored_run
from aip.orchestration.views.run_view import short_view
from aip.results.runs import RunView, Waiting
from aip.runtime.ports import PlanKeys, PlannedTools
from aip.runtime.turns.planned_tools import OUTSIDE_AGENT, TOOL_SERVER
from aip.storage.at_rest import write_file

from ..clients.run import RunClient
from ..ipc.request import handles
from ..records.declared_keys import plan_keys
from ..records.run_spec import folder
from .attempted_run import AttemptedRun
from .shared import Shared
from .values import whole_view

# Building a run's status view is slow for a large run, since the view lists all tasks. So after each view, watching clients
# wait this multiple of the time that it took to build.
VIEW_PAUSE_TIMES = 20
VIEW_PAUSE_S_MIN = 0.1  # The shortest pause between views. The end of a run is shown at once.
RESTING = frozenset({RunState.HELD, RunState.PAUSED, RunState.SERVING})


class RunQueries:
    def __init__(
        self, active: AttemptedRun, shared: Shared, at_work: contextlib.AbstractContextManager[object]
    ) -> None:
        """`at_work` marks the process as busy with this run."""
        self._active, self._shared, self._at_work = active, shared, at_work
        self._changed = asyncio.Event()
        self._stopped = asyncio.Event()  # Set while the run has ended, or waits for people or calls.
        self._version = 0
        # Caches the run's status as read from the journal, with the index of the journal's last record.
        self._journaled: tuple[int, RunView] | None = None
        self._last_view: RunView | None = None  # An ended run's view, cached for watchers and its file.
        self._next_view_s = 0.0
        self.waiting: list[Waiting] = []

    def show_waiting(self, waiting: list[Waiting]) -> None:
        if calls := len(self._active.ledger.queue):
            waiting = [*waiting, Waiting(name=self._active.plan.name, reason="budget", calls=calls)]
        if waiting != self.waiting and not self._active.driver.over:
            self.waiting = waiting
            self._wake_watchers()

    def after_step(self) -> None:
        """Wake the requests that wait for a new view."""
        if self._active.machine.run.has_ended or self._active.machine.run.state in RESTING:
            self._stopped.set()
        else:
            self._stopped.clear()
        self._wake_watchers()

    def _wake_watchers(self) -> None:
        self._version += 1
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    @property
    def view_path(self) -> Path:
        return folder(self._active.site.home, self._active.run) / VIEW_FILE

    def write_view(self) -> None:
        write_file(self.view_path, json.dumps(self.current_view()).encode(), sync=False)

    def current_view(self) -> RunView:
        if self._active.driver.is_ahead:
            return self._journaled_view()
        result, version = self._last_view, self._version
        if result is None or result["version"] != version:
            result = whole_view(self._active.machine, self._active.spec, version)
            if self.waiting and not self._active.driver.over:
                result["waiting"] = self.waiting
            self._last_view = result if self._active.machine.run.has_ended else None
        return {**result, "fsyncs": self._active.driver.journal.syncs}

    def _journaled_view(self) -> RunView:
        index = self._active.driver.journal.journal.last_index
        if self._journaled is None or self._journaled[0] != index:
            self._journaled = index, stored_run(self._active.site.home, self._active.run)
        return {**self._journaled[1], "plan_file": self._active.spec.plan_file, "version": self._version}

    @handles(RunClient.view)
    async def _view(self, after: int = -1, wait_s: float = 0.0) -> RunView:
        if wait_s > 0 and after >= 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(wait_s, 30.0)):
                    # Wait for a change only if `after` is the current version. A higher `after` dates from before the run
                    # restarted.
                    if self._version == after:
                        await self._changed.wait()
                    async with asyncio.timeout(self._next_view_s - time.monotonic()):
                        await self._stopped.wait()
        if self._shared.process.replicas is not None and self._active.machine.run.state is RunState.SUCCEEDED:
            # Wait until the run's outputs are replicated before telling the caller that it has succeeded.
            await self._active.driver.journal.durable()
        began_s = time.thread_time()
        with self._at_work:
            result = self.current_view()
        self._next_view_s = time.monotonic() + max(
            VIEW_PAUSE_S_MIN, VIEW_PAUSE_TIMES * (time.thread_time() - began_s)
        )
        return result

    @handles(RunClient.short)
    async def short_view(self) -> RunView:
        return (
            self._journaled_view() if self._active.driver.is_ahead else short_view(self._active.machine.run)
        )

    @handles(RunClient.is_open)
    async def _is_open(self, task: str, unit: int) -> bool:
        found = self._active.machine.run.tasks.get(task)
        phases = found.units.phases[unit : unit + 1] if found and found.units else b""
        return found is not None and not found.state.terminal and DONE not in phases and FAILED not in phases

    @handles(RunClient.addresses)
    async def _addresses(self) -> dict[str, tuple[str, int]]:
        replicas = {
            name: agent.replicas_max for name, agent in self._active.plan.agents.items() if agent.key is None
        }
        return {
            name: (self._active.agents.of(name), replicas.get(name, 1)) for name in self._active.spec.types
        }

    @handles(RunClient.planned_tools)
    async def _planned_tools(self) -> PlannedTools:
        marks = {REMOTE_AGENT: OUTSIDE_AGENT}
        servers = (
            agent
            for agent in self._active.plan.agents.values()
            if agent.safe or agent.may_repeat or (agent.use == TOOL_SERVER and agent.config.get("once_per"))
        )
        return {
            marks.get(agent.use, "") + agent.config["name"]: (agent.safe, agent.may_repeat)
            for agent in servers
        }

    @handles(RunClient.plan_keys)
    async def _plan_keys(self) -> PlanKeys:
        return plan_keys(self._active.spec, self._shared.process.host.release)

    @handles(RunClient.models)
    async def _models(self) -> list[Any]:
        return served((name, agent.config) for name, agent in self._active.plan.agents.items())
