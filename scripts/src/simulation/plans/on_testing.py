"""Runs the jobs that consist of calls on `aip.testing.platform`: one seed after another, and the jobs of a seed together."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aip.testing
from aip.errors import AIPError, Cancelled, EffectInDoubt, InputNeeded, Sleeping
from aip.runtime.waits import CANCEL, each
from simulation.clock import VirtualLoop

from .decisions import ATTEMPTS_MAX, approves, look_up, request_of, tries_again, write_books
from .generate import Job, Program
from .outside import Ledger
from .reference import answer_to, expected

WRITES = ("append", "save", "begin_effect", "end_effect")


def run(programs: Sequence[Program], plan: Path, ledger: Ledger) -> None:
    async def run_all() -> None:
        async with aip.testing.platform(
            plan=plan, approver=lambda asked: approves(asked.arguments)
        ) as platform:
            for program in programs:
                await _Seed(platform, program, ledger).run()

    loop = VirtualLoop(random.Random(programs[0].seed))
    loop.set_exception_handler(lambda *_: None)  # A crashed cell leaves the errors of its tasks unread.
    with patch("time.time", loop.clock):
        loop.run_until_complete(run_all())


class _Port:
    """A store as one cell reaches it. No request of a crashed cell arrives."""

    def __init__(self, seed: _Seed, cell: Any, store: Any) -> None:
        self._seed, self._cell, self._store = seed, cell, store

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._store, name)

        def write(*arguments: Any, **keywords: Any) -> Any:
            return self._seed.write(self._cell, lambda: method(*arguments, **keywords))

        return write if name in WRITES else method


class _Seed:
    def __init__(self, platform: Any, program: Program, ledger: Ledger) -> None:
        self._platform, self._program, self._ledger = platform, program, ledger
        self._crashes, self._writes = list(program.crashes), 0
        self._attempts: set[asyncio.Task[Any]] = set()
        self._restart: asyncio.Task[None] | None = None

    async def run(self) -> None:
        platform, ledger = self._platform, self._ledger
        jobs = self._program.jobs
        self._start_cell()
        platform.answers.clear()
        before = platform.spent.get("credits", 0)
        await asyncio.gather(*map(self._run_job, jobs))
        self._crashes.clear()
        await asyncio.sleep(1)  # Work that has outlived its request gets the time to do harm.
        for account in self._program.accounts:
            write_books(ledger, account.holder, await platform.call(account.holder, "books"))
        due = sum(expected(job).credits for job in jobs)
        ledger.write("spent", jobs[0].id, platform.spent.get("credits", 0) - before, due)
        await self._cell.stop()

    def _start_cell(self) -> None:
        platform = self._platform
        name, old = next(iter(platform.cells.items()))
        cell = self._cell = platform.add_cell(name, old.generation + 1)
        cell.steps = _Port(self, cell, platform.steps)
        cell.checkpoints = _Port(self, cell, platform.checkpoints)
        cell.start()

    def write(self, cell: Any, request: Callable[[], Any]) -> Any:
        """Make a write of a cell, unless the cell crashes before it or has crashed."""
        if not cell.tasks.ended:
            self._writes += 1
            if not self._crashes or self._writes <= self._crashes[0][0]:
                return request()
            self._writes, (_, arrives) = 0, self._crashes.pop(0)
            self._ledger.write("death", "cell")
            cell.tasks.ended = True
            for task in [*cell.tasks.running, *self._attempts]:
                task.cancel()
            self._restart = asyncio.Task(self._replace_cell(request() if arrives else None))
        lost = asyncio.get_running_loop().create_future()
        lost.cancel()
        return lost

    async def _replace_cell(self, last_write: Any) -> None:
        if last_write is not None:
            await asyncio.gather(last_write, return_exceptions=True)
        await asyncio.sleep(0.1)
        self._start_cell()

    async def _run_job(self, job: Job) -> None:
        self._ledger.write("began", job.id)
        self._ledger.write("ended", job.id, [await self._request(job) for _ in job.entries])

    async def _request(self, job: Job) -> str:
        target, capability, arguments, answer = request_of(self._program, job)
        labels: dict[str, str] = {}
        for _ in range(ATTEMPTS_MAX):
            while self._restart and not self._restart.done():
                await self._restart
            fields = {"idempotency_key": f"job-{job.id}", "labels": labels}
            attempt = asyncio.Task(self._platform.call_with(target, capability, arguments, None, fields))
            self._attempts.add(attempt)
            await asyncio.wait([attempt])
            self._attempts.discard(attempt)
            if attempt.cancelled():
                continue
            if (error := attempt.exception()) is None:
                return "done" if attempt.result() == answer else f"wrong answer: {attempt.result()}"
            if not isinstance(error, AIPError):
                raise error
            if isinstance(error, Cancelled) and labels:
                return "cancelled"
            if isinstance(error, EffectInDoubt | InputNeeded | Sleeping):
                await self._decide(job, error, labels)
            elif not tries_again(self._ledger, job.id, error.code, error.message):
                return f"{error.code}: {error.message}"
        return f"endless: {ATTEMPTS_MAX} attempts"

    async def _decide(self, job: Job, error: AIPError, labels: dict[str, str]) -> None:
        platform = self._platform
        for wait in each(error):
            if isinstance(wait, EffectInDoubt):
                if doubt := platform.checkpoints.table.doubts.get(wait.details.get("doubt", "")):
                    ref, *found = look_up(self._ledger, doubt.effect, json.loads(doubt.says or "{}"))
                    self._ledger.write("doubt", ref)
                    platform.resolve_effect(doubt.id, *found)
            elif isinstance(wait, InputNeeded):
                platform.answers |= {
                    asked["id"]: answer_to(asked["text"]) for asked in wait.details["questions"]
                }
            elif "event" not in wait.details:
                await asyncio.sleep(wait.details["until_s"] - time.time())
            elif job.kind == "cancel":
                labels[CANCEL] = "1"  # `platform.cancel` sets this label, but forgets its call in a crash.
            elif wait.details["event"].startswith("confirmed") and self._ledger.write_once("event", job.id):
                platform.send_event(f"late:{job.id}")
