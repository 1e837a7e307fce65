"""The agents that the benchmarks run on the real platform; this file is copied beside their plans as `agents.py`.

What is timed is timed inside the cell, by the agent that asks, through its public `Context`: no client and no process boundary is
in the numbers that do not name one. Each round takes the platform and its floor in turns, so that whatever else the machine does
is done to both.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar

import aip
from aip.errors import UserError

WARM_UP = 300
ASKERS_AT_ONCE = 256  # Below the bound of a mailbox: so that calls are measured, not back-pressure.
FLOOR_FACTOR = 4  # The floor is that much quicker; more of it makes its figure as steady.

Ask = Callable[[int], Awaitable[Any]]


class Echo(aip.Agent):
    """Answers each call."""

    @aip.capability
    async def echo(self, n: int) -> int:
        return n

    @aip.capability
    async def process(self) -> int:
        """The cell of this agent, which its address does not contain."""
        return os.getpid()


class Sleeper(aip.Agent):
    """Lets its mailbox fill up."""

    @aip.capability
    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class Asker(aip.Agent):
    """Calls other agents and measures the time."""

    @aip.capability(timeout_s=300.0)
    async def measure(
        self, targets: list[str], here: bool, rounds: int, count: int, ctx: aip.Context
    ) -> dict[str, Any]:
        """Rounds of calls to agents in this process (`here`) or in another: one by one, and many at once."""
        own = os.getpid()
        pids = {target: await ctx.call(target, "process") for target in targets}
        chosen = [target for target, pid in pids.items() if (pid == own) is here]
        if not chosen:
            raise UserError(f"no agent {'in this' if here else 'in another'} process; all: {pids}")

        async def ask(n: int) -> None:
            await ctx.call(chosen[0], "echo", {"n": n})

        async def ask_any(n: int) -> None:
            await ctx.call(chosen[n % len(chosen)], "echo", {"n": n})

        async def tell_any(n: int) -> None:
            await ctx.tell(chosen[n % len(chosen)], "echo", {"n": n})

        floor = QueueActor()
        await one_by_one(ask, WARM_UP)
        found: dict[str, Any] = {"targets": len(chosen), "rounds": []}
        for _ in range(rounds):
            gc.collect()
            one_floor = await one_by_one(floor.ask, count * FLOOR_FACTOR)
            one = await one_by_one(ask, count)
            many_floor = await at_once(floor.ask, count * FLOOR_FACTOR)
            many = await at_once(ask_any, count * 2)
            began = time.perf_counter()
            await at_once(tell_any, count * 2)
            await asyncio.gather(
                *map(ask_any, range(len(chosen)))
            )  # Each is answered after the tells before it.
            told = {"per_s": count * 2 / (time.perf_counter() - began)}
            found["rounds"].append(
                {"one": one, "one_floor": one_floor, "many": many, "many_floor": many_floor, "told": told}
            )
        floor.close()
        return found

    @aip.capability(timeout_s=300.0)
    async def compare(
        self, targets: list[str], rounds: int, count: int, ctx: aip.Context
    ) -> list[list[float]]:
        """Rounds of calls to each agent in turn. Returns for each agent the median of each round, in microseconds."""

        async def p50_us(target: str, count: int) -> float:
            return (await one_by_one(lambda n: ctx.call(target, "echo", {"n": n}), count))["p50_us"]

        for target in targets:
            await p50_us(target, WARM_UP)
        taken = [[await p50_us(target, count) for target in targets] for _ in range(rounds)]
        return [list(of_one) for of_one in zip(*taken, strict=True)]

    @aip.capability(timeout_s=300.0)
    async def wake(self, prefix: str, count: int, ctx: aip.Context) -> dict[str, Any]:
        """Activate `count` agents with a first message each, call each once more, and measure their processes."""
        pids: set[int] = {await ctx.call(f"{prefix}-warm.{n}", "process") for n in range(64)}
        gc.collect()
        before = weigh(pids)

        async def process(n: int) -> None:
            pids.add(await ctx.call(f"{prefix}.{n}", "process"))

        woken = await at_once(process, count)
        again = await at_once(process, count)
        gc.collect()
        # A process that was not there for the first weighing counts whole: that errs against us.
        bytes_each = (sum(weigh(pids).values()) - sum(before.values())) / count
        return {"woken": woken, "again": again, "bytes_each": bytes_each, "processes": len(pids)}

    @aip.capability(timeout_s=60.0)
    async def fill(self, target: str, count: int, seconds: float, ctx: aip.Context) -> int:
        """A message that keeps `target` busy, and `count` more behind it."""
        await ctx.tell(target, "sleep", {"seconds": seconds})
        for _ in range(count):
            await ctx.tell(target, "sleep", {"seconds": 0.0})
        return count


class EffectSender(aip.Agent):
    """Performs effects at an outside HTTP sink, through the effect gateway."""

    @aip.capability
    async def process(self) -> int:
        return os.getpid()

    @aip.capability
    async def prefix(self, ctx: aip.Context) -> str:
        """The beginning of the live agents' addresses: this type, in this version of its code."""
        return f"{ctx.agent.partition('/')[0]}/live"

    @aip.capability
    async def hit(self, url: str, first: str, count: int, folder: str, ctx: aip.Context) -> None:
        """Perform many effects at once, each under a key of its own."""
        tally = Tally.at(folder)

        async def one(number: int) -> None:
            key = f"{first}.{number}"
            try:
                await ctx.effect("sink", {"method": "POST", "url": url, "body": key}, key=key)
            except aip.AIPError as error:
                tally.count(error.code)
            else:
                tally.count("done")

        await asyncio.gather(*(one(number) for number in range(count)))


class LoadGenerator(aip.Agent):
    """Requests effects from live agents at a constant rate, whatever their outcome."""

    TICK_S = 0.01

    @aip.capability(timeout_s=900.0)
    async def offer(
        self, prefix: str, agents: int, url: str, per_s: int, each: int, folder: str, ctx: aip.Context
    ) -> int:
        """Run until the file `stop` is in the folder. Returns the number of requested effects."""
        stop, tally = Path(folder) / "stop", Tally.at(folder)
        told, began = 0, time.monotonic()
        while not stop.exists():
            # What could not be offered within a second is not made up for: a rate is offered, not a backlog.
            due = int((time.monotonic() - began) * per_s / each)
            for number in range(max(told, due - per_s // each), due):
                tally.count("offered", each)
                request = {"url": url, "first": f"{os.getpid()}-{number}", "count": each, "folder": folder}
                try:
                    await ctx.tell(f"{prefix}.{number * 7_919 % agents}", "hit", request)
                except aip.AIPError as error:
                    tally.count(error.code, each)
            told = due
            await asyncio.sleep(self.TICK_S)
        return told * each


class Tally:
    """A process's counts, as one line of JSON in a file that is overwritten regularly."""

    EVERY_S = 0.2
    _known: ClassVar[dict[str, Tally]] = {}

    def __init__(self, folder: str) -> None:
        self._path = Path(folder) / f"tally-{os.getpid()}.json"
        self._counts: dict[str, int] = {}
        self._due = 0.0

    @classmethod
    def at(cls, folder: str) -> Tally:
        return cls._known.setdefault(folder, cls(folder))

    def count(self, what: str, times: int = 1) -> None:
        self._counts[what] = self._counts.get(what, 0) + times
        now = time.monotonic()
        if now >= self._due:
            self._due = now + self.EVERY_S
            fresh = self._path.with_suffix(".new")
            fresh.write_text(json.dumps(self._counts))
            fresh.replace(self._path)


class Worker(aip.Agent):
    """A step of a plan that does nothing."""

    @aip.capability
    async def step(self, n: int = 0) -> int:
        return n


class Waiter(aip.Agent):
    """Keeps its run at work."""

    @aip.capability(timeout_s=900.0)
    async def wait(self, folder: str, name: str) -> None:
        """Leave a file of this name in the folder, and return when the file `stop` is there."""
        (Path(folder) / name).touch()
        stop = Path(folder) / "stop"
        while not stop.exists():  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(2.0)


class Keeper(aip.Agent):
    """Counts its calls, and answers only after the count is durable."""

    async def on_start(self, ctx: aip.Context) -> None:
        self._count: int = ctx.restored or 0

    @aip.capability
    async def add(self, ctx: aip.Context) -> int:
        self._count += 1
        await ctx.checkpoint(self._count)
        return self._count

    @aip.capability
    async def count(self) -> int:
        return self._count


class Flow(aip.Agent):
    """Calls many keepers for a while, and then checks that each still knows all that it has answered."""

    TICK_S = 0.02

    @aip.capability(timeout_s=900.0)
    async def run(self, agents: int, seconds: float, per_s: int, ctx: aip.Context) -> dict[str, Any]:
        answered: dict[int, int] = {}
        errors: dict[str, int] = {}
        times: list[float] = []

        async def ask(number: int) -> None:
            began = time.perf_counter()
            try:
                count = await ctx.call(f"keeper/flow.{number}", "add")
            except aip.AIPError as error:
                errors[error.code] = errors.get(error.code, 0) + 1
            else:
                times.append(time.perf_counter() - began)
                answered[number] = max(count, answered.get(number, 0))

        await self._at_a_rate(ask, agents, seconds, per_s)
        lost = living = 0
        for first in range(0, agents, ASKERS_AT_ONCE):
            numbers = range(first, min(first + ASKERS_AT_ONCE, agents))
            counts = await asyncio.gather(*(ctx.call(f"keeper/flow.{number}", "count") for number in numbers))
            living += len(counts)
            lost += sum(max(0, answered.get(n, 0) - count) for n, count in zip(numbers, counts, strict=True))
        times.sort()
        return {
            "answered": len(times),
            "refused": sum(errors.values()),
            "errors": errors,
            "lost": lost,
            "living": living,
            "met": len(answered),
            "p50_ms": times[len(times) // 2] * 1e3,
            "p99_ms": times[len(times) * 99 // 100] * 1e3,
        }

    async def _at_a_rate(
        self, ask: Callable[[int], Awaitable[None]], agents: int, seconds: float, per_s: int
    ) -> None:
        """Call the agents in turn at a constant rate. Missed calls are not made up for."""
        began, asked = time.monotonic(), 0
        open_asks: set[asyncio.Task[None]] = set()
        while (passed := time.monotonic() - began) < seconds:
            due = int(passed * per_s)
            for _ in range(max(0, min(due - asked, ASKERS_AT_ONCE - len(open_asks)))):
                task = asyncio.ensure_future(ask(asked % agents))
                open_asks.add(task)
                task.add_done_callback(open_asks.discard)
                asked += 1
            await asyncio.sleep(self.TICK_S)
        await asyncio.gather(*open_asks)


class QueueActor:
    """The floor: a queue, a task that serves it, and a future for each answer. A Python actor needs at least that."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[tuple[int, asyncio.Future[int]]] = asyncio.Queue()
        self._task = asyncio.ensure_future(self._serve())

    async def _serve(self) -> None:
        while True:
            n, answer = await self._queue.get()
            answer.set_result(n)

    async def ask(self, n: int) -> int:
        answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._queue.put_nowait((n, answer))
        return await answer

    def close(self) -> None:
        self._task.cancel()


async def one_by_one(ask: Ask, count: int) -> dict[str, float]:
    """One call after the other."""
    times: list[float] = []
    cpu_s = time.process_time()
    for n in range(count):
        began = time.perf_counter()
        await ask(n)
        times.append(time.perf_counter() - began)
    cpu_s = time.process_time() - cpu_s
    times.sort()
    return {
        "p50_us": times[count // 2] * 1e6,
        "p99_us": times[count * 99 // 100] * 1e6,
        "cpu_us": cpu_s / count * 1e6,
    }


async def at_once(ask: Ask, count: int) -> dict[str, float]:
    """Many callers at the same time, each with one call after the other."""
    numbers = iter(range(count))

    async def asker() -> None:
        for n in numbers:
            await ask(n)

    cpu_s, began = time.process_time(), time.perf_counter()
    await asyncio.gather(*(asker() for _ in range(ASKERS_AT_ONCE)))
    took_s = time.perf_counter() - began
    return {
        "per_s": count / took_s,
        "cpu_us": (time.process_time() - cpu_s) / count * 1e6,
        "took_s": took_s,
    }


def weigh(pids: set[int]) -> dict[int, int]:
    """Proportional set size by process, in bytes: a page that several share is counted once."""
    found = {}
    for pid in pids:
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                found[pid] = int(line.split()[1]) * 1024
    return found


class Till(aip.Agent):
    """Performs effects whose receiver is away, so that they are kept."""

    @aip.capability(timeout_s=300.0)
    async def sell(self, url: str, first: str, count: int, at_once: int, ctx: aip.Context) -> float:
        """The effects a second, after a first one for which the gateway reads the plan."""
        left = iter(range(count))

        async def one(number: int) -> None:
            request = {"method": "POST", "url": url, "json": {"n": number}}
            assert await ctx.effect("away", request, key=f"{first}.{number}") == {"kept": True}

        async def some() -> None:
            for number in left:
                await one(number)

        await one(count)
        began = time.perf_counter()
        await asyncio.gather(*(some() for _ in range(at_once)))
        return count / (time.perf_counter() - began)
