"""Runs all jobs on the embedded host or on Ray, as a client and an operator would.

On the embedded host this process holds the platform, so it dies with the agents. Its successor reads from the ledger which jobs
have ended, and repeats the requests of the others under their idempotency keys.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import aip
from aip.client import Platform
from aip.errors import AIPError, NotFound, UsageError

from .decisions import ATTEMPTS_MAX, OF_DEATH, approves, look_up, request_of, tries_again, write_books
from .generate import Job, Program, Workflow, job_of, operations_of, parts_of
from .outside import Ledger
from .reference import answer_to, expected

T = TypeVar("T")

JOBS_AT_ONCE = 80
LOOK_EVERY_S = 0.3
STUCK_S = 120.0  # Without any change for so long, the rest is stuck. The broker's longest pause is 60 s.
PARENT_WAIT_S = 90.0  # A failed parent gets so long to go on after its child has succeeded.
CALL_TIMEOUT_S = 600.0
SEEDS_PER_DEATH = 35
RETRIES_MAX = 8  # A person retries one message or run at most so many times.
VICTIMS = ("broker", "runs-0", "checkpoint-0")  # On Ray these processes are killed too, beside the cells.
RUN_ENDS = ("succeeded", "failed", "cancelled", "killed")


def run(host: str, programs: Sequence[Program], service: str, plan: Path, home: Path, ledger: Ledger) -> None:
    rng = random.Random(f"{programs[0].seed} deaths")
    victims: dict[str, str] = {}
    for number, first in enumerate(range(0, len(programs), SEEDS_PER_DEATH)):
        jobs = [job for program in programs[first : first + SEEDS_PER_DEATH] for job in program.jobs]
        refs = [op.ref for job in jobs for op in operations_of(job.work) if op.kind in ("pay", "transfer")]
        if refs:
            ledger.plant_death(rng.choice(refs))
        if refs and host == "ray":
            victims[rng.choice(refs)] = VICTIMS[(programs[0].seed + number) % len(VICTIMS)]
    if host == "embedded":
        opened: Any = aip.embed(plan, home=home)
    else:
        opened = aip.connect(home, start=True)
        opened.submit(plan, {})
    with opened as platform:
        asyncio.run(_Operator(platform, programs, service, plan.parent, ledger, victims).run())


class _Stuck(Exception):
    """The platform has made no progress for `STUCK_S`."""


class _Operator:
    """`victims` names the process that is killed once the ledger has a ref."""

    def __init__(
        self,
        platform: Platform,
        programs: Sequence[Program],
        service: str,
        folder: Path,
        ledger: Ledger,
        victims: dict[str, str],
    ) -> None:
        self._platform, self._programs, self._service = platform, programs, service
        self._folder, self._ledger, self._victims = folder, ledger, victims
        self._jobs = {job.id: job for program in programs for job in program.jobs}
        self._messages: dict[str, Any] = {}
        self._runs: dict[str, Any] = {}
        self._looked = asyncio.Condition()
        self._submitting = asyncio.Lock()
        self._is_stuck = False

    async def run(self) -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(JOBS_AT_ONCE + 1))
        ended = {ref for kind, ref, *_ in self._ledger.lines() if kind == "ended"}
        slots = asyncio.Semaphore(JOBS_AT_ONCE)
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(self._watch())
            jobs = [
                (program, job) for program in self._programs for job in program.jobs if job.id not in ended
            ]
            await asyncio.gather(*(self._run_job(program, job, slots) for program, job in jobs))
            await self._finish_messages()
            watching.cancel()
        for kind, _, *outputs in list(self._ledger.lines()):
            while kind == "outputs" and outputs:
                write_books(self._ledger, outputs[0]["holder"], outputs[0]["books"])
                outputs += outputs.pop(0)["children"]
        for account in (account for program in self._programs for account in program.accounts):
            books = await self._ask(self._platform.call, f"{self._service}.{account.holder}", "books")
            write_books(self._ledger, account.holder, books)

    async def _ask(self, request: Callable[..., T], *arguments: Any, **keywords: Any) -> T:
        """Make a request that is safe to repeat, until the platform's processes answer."""
        for _ in range(ATTEMPTS_MAX):
            try:
                return await asyncio.to_thread(request, *arguments, **keywords)
            except AIPError as error:
                if not error.code.startswith(OF_DEATH):
                    raise
            await asyncio.sleep(1)
        raise _Stuck

    async def _until(self, condition: Callable[[], object]) -> None:
        async with self._looked:
            await self._looked.wait_for(lambda: condition() or self._is_stuck)
        if not condition():
            raise _Stuck

    async def _next_look(self) -> None:
        """Wait for a view of the platform that was taken after this moment."""
        for _ in range(2):
            async with self._looked:
                await self._looked.wait()

    async def _watch(self) -> None:
        platform, last, changed_s = self._platform, None, time.monotonic()
        while True:
            began_s = time.monotonic()
            await self._kill_victims()
            rows = await self._ask(
                platform.approvals, all=True, kinds=["approval", "question", "doubt", "event"]
            )
            for outcome in await asyncio.gather(*map(self._decide, rows), return_exceptions=True):
                # The work may have gone on since the list was made.
                if outcome is not None and not isinstance(outcome, NotFound | UsageError):
                    raise outcome
            self._messages = {row["message"]: row for row in await self._ask(platform.messages)}
            self._runs = {row["run"]: row for row in await self._ask(platform.runs)}
            states = [row["state"] for row in (*self._messages.values(), *self._runs.values())]
            if (now := (states, len(self._ledger.lines()))) != last:
                last, changed_s = now, time.monotonic()
            self._is_stuck = time.monotonic() - changed_s > STUCK_S
            async with self._looked:
                self._looked.notify_all()
            await asyncio.sleep(max(LOOK_EVERY_S, min(time.monotonic() - began_s, 2.0)))

    async def _kill_victims(self) -> None:
        for ref in [ref for ref in self._victims if self._ledger.has_booked(ref)]:
            for row in await self._ask(self._platform.processes):
                if row["process"] == self._victims.get(ref):
                    self._ledger.write("death", self._victims.pop(ref))
                    with suppress(ProcessLookupError):
                        os.kill(row["pid"], signal.SIGKILL)

    async def _decide(self, row: Mapping[str, Any]) -> None:
        platform = self._platform
        if row["kind"] == "approval":
            await self._ask(platform.decide_approval, row["id"], approves(row["arguments"]))
        elif row["kind"] == "question":
            await self._ask(platform.decide_approval, row["id"], answer=answer_to(row["question"]))
        elif row["kind"] == "doubt":
            if not (row["arguments"] or row["capability"].startswith("pay-")):
                return  # After a death, the row gets the arguments when its work comes back to the effect.
            ref, *found = look_up(self._ledger, row["capability"], row["arguments"])
            self._ledger.write("doubt", ref, row["id"])
            await self._ask(platform.resolve_effect, row["id"], *found)
        elif row["name"].startswith("confirmed:"):
            job = self._jobs[job_of(row["name"].partition(":")[2])]
            if job.kind == "cancel":
                await self._ask(platform.cancel_message, row["message"])
            else:
                await self._ask(platform.send_event, f"late:{job.id}", idempotency_key=f"late-{job.id}")

    async def _run_job(self, program: Program, job: Job, slots: asyncio.Semaphore) -> None:
        async with slots:
            endings: list[str] = []
            try:
                for op in operations_of(job.work):
                    if op.how == "topic" and op.callee:
                        to, name = f"{self._service}.{op.callee.owner.holder}", op.callee.name
                        await self._ask(self._platform.subscribe, f"topic/{name}", to, name)
                for number, entry in enumerate(job.entries):
                    self._ledger.write_once("began", job.id, number if entry == "submit" else 0)
                    work = (
                        self._submit(job, number) if entry == "submit" else self._request(program, job, entry)
                    )
                    endings.append(await work)
            except _Stuck:
                endings.append(f"stuck: nothing has changed for {STUCK_S:g} s")
            except AIPError as error:
                endings.append(f"{error.code}: {error.message} {error.details.get('problems', '')}")
            self._ledger.write("ended", job.id, endings)

    async def _request(self, program: Program, job: Job, entry: str) -> str:
        address, capability, arguments, answer = request_of(program, job)
        platform, target, key = self._platform, f"{self._service}.{address}", f"job-{job.id}"
        if entry == "send":
            id = await self._ask(platform.send, target, arguments, capability, idempotency_key=key)
            return await self._ending(id, job.id, answer)
        for _ in range(ATTEMPTS_MAX):
            try:
                given: Any = await asyncio.to_thread(
                    platform.call,
                    target,
                    capability,
                    arguments,
                    timeout_s=CALL_TIMEOUT_S,
                    idempotency_key=key,
                    on_question=lambda question: answer_to(question.text),
                )
            except AIPError as error:
                if message := error.details.get("message_id"):
                    return await self._ending(message, job.id, answer)
                if job.kind == "cancel" and isinstance(error, aip.errors.Cancelled):
                    return "cancelled"
                if not tries_again(self._ledger, job.id, error.code, error.message):
                    raise
                await self._next_look()
            else:
                return "done" if given == answer else f"wrong answer: {given}"
        return f"endless: {ATTEMPTS_MAX} attempts"

    async def _ending(self, id: str, job: str, answer: str | None = None) -> str:
        """Wait for the end of a message, and retry it as long as faults explain its failure."""
        for _ in range(RETRIES_MAX):
            await self._until(lambda id=id: self._messages.get(id, {}).get("ended_at"))  # type: ignore[misc]
            message = await self._ask(self._platform.message, id)
            if message["state"] == "done" and answer not in (None, message["answer"]):
                return f"wrong answer: {message['answer']}"
            if message["state"] in ("done", "cancelled") or not (error := message["error"]):
                return message["state"]
            if not tries_again(self._ledger, job, error["code"], error["message"]):
                return f"{error['code']}: {error['message']}"
            self._ledger.write_once("retried", job, id)
            id = (await self._ask(self._platform.retry_message, id))["message"]
        return f"endless: {RETRIES_MAX} retries"

    async def _finish_messages(self) -> None:
        """Wait for the messages that agents have sent, and for clean-ups. Each names its job in its capability."""
        judged: set[str] = set()
        while True:
            await self._next_look()
            judged |= {rest[0] for kind, _, *rest in self._ledger.lines() if kind == "retried"}
            rows = [
                row
                for id, row in self._messages.items()
                if id not in judged and row["state"] != "done" and row["capability"].startswith("work_")
            ]
            if not rows:
                return
            for row in rows:
                judged.add(row["message"])
                job = self._jobs[".".join(row["capability"].split("_")[1:3])]
                try:
                    ending = await self._ending(row["message"], job.id)
                except _Stuck:
                    ending = f"stuck as {row['state']}"
                if ending.partition(": ")[0] not in ("done", *expected(job).endings):
                    self._ledger.write(
                        "undone", job.id, f"{row['capability']} at {row['recipient']}: {ending}"
                    )

    async def _submit(self, job: Job, number: int) -> str:
        assert isinstance(job.work, Workflow)
        platform, plan = self._platform, self._folder / f"{job.work.name}.yaml"
        async with self._submitting:
            id = await self._ask(platform.submit, plan, {"run": number}, idempotency_key=f"{job.id}-{number}")
        for _ in range(RETRIES_MAX):
            await self._next_look()
            await self._until(lambda: self._runs.get(id, {}).get("state") in RUN_ENDS)
            view = await self._ask(platform.run, id)
            if view["state"] == "succeeded":
                if not any(line[:2] == ["outputs", f"{job.id}.{number}"] for line in self._ledger.lines()):
                    self._ledger.write("outputs", f"{job.id}.{number}", view["outputs"])
                due = expected(job).credits // len(job.entries)
                self._ledger.write("spent", job.id, view["spend"]["spent"].get("credits", 0), due)
                return "done"
            if view["state"] in RUN_ENDS and (ending := await self._retry(job, id)):
                return ending
        return f"endless: {RETRIES_MAX} retries"

    async def _retry(self, job: Job, id: str) -> str:
        """Retry a failed run by hand. Return its ending instead if no fault explains the failure."""
        platform, names = (
            self._platform,
            [part.name for part in parts_of(job.work) if isinstance(part, Workflow)],
        )

        def family() -> list[Any]:
            since_s = self._runs[id]["accepted_at_s"]
            rows = [
                row for row in self._runs.values() if row["plan"] in names and row["accepted_at_s"] >= since_s
            ]
            return sorted(rows, key=lambda row: (names.index(row["plan"]), row["accepted_at_s"]))

        await self._next_look()
        if not (failed := [row["run"] for row in family() if row["state"] == "failed"]):
            return "" if self._runs[id]["state"] != "cancelled" else "cancelled"
        deepest = await self._ask(platform.run, failed[-1])
        error = next((task["error"] for task in deepest["tasks"].values() if task["error"]), deepest["error"])
        if error and not tries_again(self._ledger, job.id, error["code"], error["message"]):
            return f"{error['code']}: {error['message']}"
        # The parent may follow its child, and end again, before the retry has answered.
        parent = await self._ask(platform.run, id)
        view, failed_at_s = deepest if job.retried_at == "child" else parent, parent["finished_at_s"]
        for name in [name for name, task in view["tasks"].items() if task["state"] == "failed"]:
            self._ledger.write("retry", job.id, view["plan"], name)
            began = len(self._ledger.lines())
            try:
                await self._ask(platform.retry, view["run"], name)
            except UsageError:  # If a death has lost the answer, the repeated request finds the task retried.
                if not any(line[0] == "death" for line in self._ledger.lines()[began:]):
                    raise
        if view["run"] == id:
            return ""
        await self._next_look()
        await self._until(lambda: all(row["state"] in RUN_ENDS for row in family()))
        until_s = time.monotonic() + PARENT_WAIT_S
        while self._runs[id]["finished_at_s"] == failed_at_s and self._runs[view["run"]]["state"] != "failed":
            if time.monotonic() > until_s:
                return "parent stays failed: its child was retried by hand, and has succeeded"
            await self._next_look()
        return ""
