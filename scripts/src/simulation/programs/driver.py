"""Sends one piece of work until it ends, as the broker does, and interrupts it: crashes, kill orders, an update.

Each attempt has a new cell of `aip.testing`. Steps and effects are kept between them in the real tables, behind slow writes.
People decide one thing at a time, in any order, and look an effect in doubt up in the world's ledger.
"""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

import aip
import aip.testing
from aip.errors import AIPError, to_record
from aip.runtime import codec
from aip.runtime.guard import approval
from aip.runtime.new_message import NewMessage
from aip.runtime.state.memory_checkpoints import MemoryCheckpoints
from aip.runtime.transcripts.step_log import MemorySteps

from .world import World

PLAN = Path(__file__).parent / "plan/plan.yaml"
ATTEMPTS_MAX = 200
FAILURES_MAX = 3
ATTEMPT_S = 600.0
APPROVER = "role:editor"
STOPPED = ("crash", "refused.killed")
WAITS = ("refused.approval", "input.needed", "work.sleeping", "effect.in_doubt")


def bank_of(world: World) -> type[aip.Agent]:
    class Bank(aip.Agent):
        reentrant = True

        @aip.capability(effect=True)
        async def pay(self, site: int, round: int = 0) -> str:
            return await world.act(site)

        @aip.capability(effect=True)
        async def transfer(self, site: int, round: int = 0) -> str:
            return await world.act(site)

        @aip.capability(effect=True, approval=aip.Approval(APPROVER))
        async def refund(self, site: int) -> str:
            return await world.act(site, needs_approval=True)

    return Bank


class Lookup:
    """What a person finds who looks an effect up. That includes its earlier tries, which have raised."""

    def __init__(self) -> None:
        self._results: dict[tuple[str, str], list[Any]] = {}

    def of(self, agent: str, key: str) -> list[Any]:
        """The list for the results of the try that begins under this key."""
        first, is_further, _ = key.partition("~try")
        effect = re.sub("@[0-9a-f]+", "", agent), first
        self._results[effect] = self._results.get(effect, []) if is_further else []
        return self._results[effect]


class Shard:
    """The durable state as one cell reaches it. No write of a cell that has crashed arrives."""

    def __init__(self, driver: Driver) -> None:
        self.is_lost = False
        self._driver = driver
        self._last: asyncio.Future[None] | None = None

    def __getattr__(self, name: str) -> Callable[..., Any]:
        driver = self._driver
        method = getattr(driver.steps if name == "open" else driver.checkpoints, name)

        async def request(first: Any, *more: Any) -> Any:
            # An update hands an agent's effects to its successor.
            first = re.sub("@[0-9a-f]+", "", first) if isinstance(first, str) else first
            if name == "doubt_effect":
                first = msgspec.structs.replace(
                    first, id=f"e-{driver.rng.getrandbits(64):x}", agent=re.sub("@[0-9a-f]+", "", first.agent)
                )
            await self._travel()
            answer = await method(first, *more)
            if name == "begin_effect" and answer.status not in ("done", "doubt"):
                results = driver.lookup.of(first, more[1])
                driver.begun[first, more[1]] = driver.world.booked[asyncio.current_task()] = results
            elif name == "end_effect":
                driver.begun.pop((first, more[1]), None)
            return answer

        return request

    async def committed(self, *, is_synced: bool = False) -> None:
        """Return at once, since the simulated platform has no database."""

    def append(self, *entry: Any) -> asyncio.Future[None]:
        async def write(before: asyncio.Future[None] | None) -> None:
            if before is not None and not before.done():
                await before
            await self._travel()
            await self._driver.steps.append(*entry)

        self._last = asyncio.Task(write(self._last))
        return self._last

    async def send(self, message: NewMessage) -> str:
        await self._travel()
        sent, world = self._driver.sent, self._driver.world
        if message.key not in sent:
            site = codec.decode(message.payload)["site"]
            sent[message.key] = world.token(site)
            world.book(site, sent[message.key])
        return sent[message.key]

    async def _travel(self) -> None:
        if delay_s := self._driver.rng.choice((0, 0, 0.001, 0.004)):
            await asyncio.sleep(delay_s * self._driver.world.pace)
        if self.is_lost:
            raise asyncio.CancelledError


class Driver:
    """`versions` are the agent before and after an update, if there is one."""

    def __init__(self, seed: int, world: World, versions: Sequence[Any], *others: Any) -> None:
        self.world, self.rng = world, random.Random(f"{seed} driver")
        self.steps, self.checkpoints = MemorySteps(), MemoryCheckpoints()
        self.begun: dict[
            tuple[str, str], list[str]
        ] = {}  # Effects without an outcome, with what they have booked.
        self.sent: dict[str, str] = {}
        self.lookup = Lookup()
        self.injected: Counter[str] = Counter()
        self.shown: list[set[int]] = []  # The approvals that people have seen together.
        self._versions, self._others, self._version = versions, (bank_of(world), *others), 0
        self._faults_left = self.rng.choice((0, 1, 2, 4))
        self.grants: list[approval.Grant] = []
        self.answers: dict[str, Any] = {}
        self.options: dict[str, Any] = {}  # These are further arguments of each attempt's platform.

    def prepare(self, platform: Any) -> None:
        """Give the platform of an attempt further state that outlasts it."""

    async def settle(self, capability: str, **arguments: Any) -> tuple[str, Any]:
        """The end of the work: `done` with its answer, or the code and the message of its error."""
        failures = 0
        for _ in range(ATTEMPTS_MAX):
            code, outcome = await self._attempt(capability, arguments)
            self.world.note(f"attempt: {code} {outcome if isinstance(outcome, AIPError) else ''}")
            if code == "done" or self.world.violations:
                return code, outcome
            if code in WAITS:
                await self._decide(outcome)
            elif code not in STOPPED and (
                code != "agent.failed" or (failures := failures + 1) == FAILURES_MAX
            ):
                return code, outcome.message
            if self._version + 1 < len(self._versions) and self.rng.random() < 0.6:
                self._version += 1
                self._inject("update")
        return "endless", f"{ATTEMPTS_MAX} attempts"

    def _inject(self, fault: str) -> None:
        self.injected[fault] += 1
        self.world.note(fault)

    async def _attempt(self, capability: str, arguments: dict[str, Any]) -> tuple[str, Any]:
        loop, shard, before = asyncio.get_running_loop(), Shard(self), asyncio.all_tasks()
        kind = aip.testing.configured(self._versions[self._version], f"desk@{self._version:012}")
        fields = {"idempotency_key": "work", "labels": ((approval.APPROVED, approval.label(self.grants)),)}
        async with aip.testing.platform(
            kind, *self._others, plan=PLAN, answers=self.answers, **self.options
        ) as platform:
            self.prepare(platform)
            cell: Any = next(iter(platform.cells.values()))
            cell.steps = cell.checkpoints = shard
            cell.services.send = shard.send
            call = loop.create_task(
                platform.call_with(f"{kind.name}/a", capability, arguments, ATTEMPT_S, fields)
            )

            def crash() -> None:
                shard.is_lost = cell.tasks.ended = True
                call.cancel()

            def fault(what: str) -> None:
                if self._faults_left and not call.done():
                    self._faults_left -= 1
                    self._inject(what)
                    crash() if what == "crash" else platform.kill(what.removeprefix("kill "))

            def interrupt() -> None:
                if self.rng.random() < 0.15:
                    what = self.rng.choice(("crash", "crash", "crash", "kill desk", "kill bank"))
                    loop.call_later(
                        self.rng.choice((0, 0.003, 1)) * self.rng.random() * self.world.pace, fault, what
                    )

            self.world.interrupt = interrupt
            await asyncio.wait([call])
            if not shard.is_lost:  # Tasks that have outlived the turn get their chance to do harm.
                await asyncio.sleep(self.world.pace)
            crash()
            while left := asyncio.all_tasks() - before:
                for task in sorted(left, key=lambda one: (len(one.get_name()), one.get_name())):
                    task.cancel()
                await asyncio.wait(left, timeout=0.01)
            cell.checkpoints = MemoryCheckpoints()
            cell.host.agents.clear()
        self.world.booked.clear()
        self.world.interrupt = lambda: None
        if call.cancelled():
            return "crash", None
        error = call.exception()
        return ("done", call.result()) if error is None else (to_record(error).code, error)

    async def _decide(self, error: AIPError) -> None:
        """Wait for the earliest sleep, or for one decision of a person."""
        world, rng = self.world, self.rng
        waits = error.details.get("waits") or [{"code": error.code, "details": error.details}]
        due_s = min(one["details"].get("until_s", float("inf")) for one in waits) - time.time()
        asked = [one for one in waits if one["code"] != "work.sleeping"]
        self.shown.append(
            {site_of(one["details"]["approval"]) for one in asked if "approval" in one["details"]}
        )
        takes_s = rng.choice((1, 60, 3_600)) if world.pace == 1 else 0
        if not asked or due_s < takes_s:
            await asyncio.sleep(due_s)
            return
        await asyncio.sleep(takes_s)
        details = rng.choice(asked)["details"]
        if told := details.get("approval"):
            self.decide_approval(told)
        elif questions := details.get("questions"):
            question = rng.choice(questions)
            self.answers[question["id"]] = world.token(int(question["text"].rstrip("?")))
        else:
            while self.begun:
                (agent, key), booked = self.begun.popitem()
                await self.checkpoints.end_effect(agent, 0, key, codec.encode(booked[0]) if booked else None)

    def decide_approval(self, asked: dict[str, Any]) -> None:
        world, site = self.world, site_of(asked)
        if site in world.decided:  # `Declined` is no `EffectFailed`, so its try has used the approval.
            world.check("W7", site in world.declined, f"the approval of {site} is asked for again")
        world.declined.discard(site)
        world.decided[site] = self.rng.random() < 0.85
        if world.decided[site]:
            self.grants.append(approval.Grant(asked["digest"], APPROVER))
        else:
            self.answers[asked["digest"]] = approval.denial("user:ada", "")


def site_of(asked: dict[str, Any]) -> int:
    return int(re.findall(r'"site": (\d+)', "".join(asked["pieces"]))[0])
