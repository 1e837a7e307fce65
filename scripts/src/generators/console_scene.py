"""Runs for the console without a platform: the machine of a run works on a clock of its own, and its journal goes to a home.

`Scene.add` records a run of a plan, in which agents answer as a function says. `Scene.served` serves the gateway's app for it,
and yields the link that signs a browser in. The tests of the console in a browser use it.
"""

from __future__ import annotations

import asyncio
import heapq
import json
import random
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.base.ids import new_id
from aip.client.local_runs import StoredRuns
from aip.errors import ErrorRecord
from aip.gateway.app import application
from aip.gateway.transport.listen import Endpoint, listening
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.sign_in import new_code
from aip.orchestration.artifact import ArtifactRef
from aip.orchestration.machine import run_events as ev, run_messages as msg
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.orchestration.stored_runs import VIEW_FILE
from aip.orchestration.stored_runs.index import RunIndex
from aip.orchestration.views.run_view import view
from aip.results.runs import RunRow, RunView, TaskDetail
from aip.runtime import codec
from aip.runtime.guard.row_index import Found
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.settings import DEFAULT_LIMITS, Home

Json = dict[str, Any]
# What an attempt takes in seconds, its answer or error, and what it spends in micro-dollars.
Outcome = tuple[float, Any, int]

CODE = "0" * 64  # The folder of the agents' code.
SPENT_USD_MICRO = 1_840_000


def no_artifacts(ref: ArtifactRef) -> Any:
    raise LookupError("answers of a scene are short")


async def no_work(*query: object) -> Found[Any]:
    return Found([], 0)


async def no_roles(project: str | None) -> list[Any]:
    return []


async def no_cautions(calls: list[Any], end_user: str | None) -> list[None]:
    return [None] * len(calls)


class Scene:
    """Also stands for the platform that the gateway asks."""

    def __init__(self, home: Home, code: Path | None = None) -> None:
        """`code`: the folder of the agents' code, which errors quote."""
        self.home = home
        self.live: dict[str, RunMachine] = {}  # Runs at work, by id.
        self.version = 0
        self.record = SimpleNamespace(platform_id="scene")
        self.shard = self.broker = SimpleNamespace(
            stranded=no_work, doubt_page=no_work, doubt_roles=no_roles, cautions=no_cautions
        )
        self.orchestrator = SimpleNamespace(
            stranded=no_work,
            project_use=lambda tenant: {"usd_a_day": SPENT_USD_MICRO},
            money_today=lambda tenant: {"spent": SPENT_USD_MICRO, "reserved": 0},
        )
        self._index = RunIndex(home)
        self._stored = StoredRuns(home)
        self._runs = self
        home.make()
        if code is not None:
            shutil.copytree(code, home.code / CODE)

    # Runs

    def add(
        self,
        plan: str,
        outcome: Callable[[msg.Dispatch], Outcome],
        *,
        lasts_s: float,
        ended_at_s: float | None = None,
        log: Mapping[str, list[str]] | None = None,
    ) -> str:
        """Record a run that has worked for so long until now, or until `ended_at_s`; its id."""
        until_s = time.time() if ended_at_s is None else ended_at_s
        now_s = until_s - lasts_s
        run = new_id("r", now_s, random.Random(plan))
        source = plan.encode()
        machine = RunMachine(
            parse(source, "plan.yaml", DEFAULT_LIMITS), load=no_artifacts, rng=random.Random(7)
        )
        events: list[ev.AnyEvent] = []
        coming: list[tuple[float, int, msg.Dispatch, Outcome]] = []

        def take(step: msg.Step) -> None:
            events.extend(step.events)
            for command in step.commands:
                if isinstance(command, msg.Dispatch):
                    found = outcome(command)
                    heapq.heappush(coming, (now_s + found[0], command.lease, command, found))

        take(machine.accept(run, plan, codec.encode({}), "user:ada", now_s))
        while coming and coming[0][0] <= until_s:
            now_s, lease, dispatch, (_, value, usd_micro) = heapq.heappop(coming)
            spent = {"usd_micro": usd_micro} if usd_micro else {}
            if isinstance(value, ErrorRecord):
                take(machine.handle(msg.Failed(dispatch.attempt, lease, value, spent), now_s))
            else:
                take(
                    machine.handle(msg.Succeeded(dispatch.attempt, lease, codec.encode(value), spent), now_s)
                )
        self._write(run, source, events)
        self._write_log(run, log or {}, machine)
        if machine.run.state is not None and machine.run.state.terminal:
            (self.home.runs / run / VIEW_FILE).write_text(json.dumps(self._view(run, machine)))
        else:
            self.live[run] = machine
        return run

    def _write(self, run: str, source: bytes, events: list[ev.AnyEvent]) -> None:
        pool = PoolUse(PoolSpec("demo", {}, f"/{CODE}"), {})
        write_spec(
            self.home, RunSpec(run, source, "plan.yaml", codec.encode({}), {}, [pool], "user:ada", 0.0)
        )
        journal = Journal(DiskStorage(self.home.runs / run / "journal", holder="scene"), form=ev.FORM)
        journal.append_many((ev.RECORD, ev.encode(event)) for event in events)
        journal.sync()
        journal.close()

    def _write_log(self, run: str, log: Mapping[str, list[str]], machine: RunMachine) -> None:
        lines = [
            {
                "at": (machine.run.tasks[task].started_at_s or 0.0) + n,
                "task": task,
                "level": "INFO",
                "text": text,
            }
            for task, texts in log.items()
            for n, text in enumerate(texts)
        ]
        (self.home.runs / run / "log.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))

    # The platform, as far as the console asks it

    def _view(self, run: str, machine: RunMachine) -> RunView:
        return {**view(machine), "outputs": None, "version": self.version}

    def runs(self) -> list[RunRow]:
        return self._index.rows(live=lambda run: self.run(run) if run in self.live else None)

    def run(self, run: str) -> RunView:
        machine = self.live.get(run)
        return self._stored.run(run) if machine is None else self._view(run, machine)

    def views(self, run: str) -> Iterator[RunView | None]:
        seen = -1
        while True:
            now = self.version
            yield self.run(run) if now != seen else None
            seen = now
            time.sleep(0.1)

    def task(self, run: str, task: str, unit: int | None = None) -> TaskDetail:
        return self._stored.task(run, task, unit)

    def _waits(self, reader: Any, query: Any) -> Json:
        return {"rows": [], "total": 0, "next": ""}

    def _budgets(self, project: str | None = None) -> list[Any]:
        return []

    def _failures(self, chosen: Any, project: str | None = None) -> list[Any]:
        return []

    def get(self, answer: Any) -> Any:
        """Return the answer to a request, which is either ready or a coroutine."""
        return asyncio.run(answer) if asyncio.iscoroutine(answer) else answer

    # The gateway

    @contextmanager
    def served(self, port: int, role: Role = Role.ADMIN) -> Iterator[str]:
        """The link that opens the console, while the gateway's app is served."""
        app = application(self.home, [Endpoint("127.0.0.1", port)])
        app.state.service.platform = self
        app.state.service.record = lambda changes: None  # A scene has no audit log.
        loop = asyncio.new_event_loop()
        begun, over = threading.Event(), asyncio.Event()

        async def serve() -> None:
            async with listening(app, [Endpoint("127.0.0.1", port)], self.home):
                begun.set()
                await over.wait()

        thread = threading.Thread(target=lambda: loop.run_until_complete(serve()), name="scene")
        thread.start()
        begun.wait(60)
        try:
            yield f"http://127.0.0.1:{port}/console#code={self.code(role)}"
        finally:
            loop.call_soon_threadsafe(over.set)
            thread.join()
            loop.close()

    def code(self, role: Role = Role.ADMIN) -> str:
        with ProjectStore(self.home).changed(lambda changes: None) as page:
            return new_code(page, DEFAULT, role, "user:ada", time.time())
