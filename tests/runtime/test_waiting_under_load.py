"""Overload makes work wait, and never fails it (semantics D1′, O3, O8, O9). Time is virtual, except where threads work."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from contextlib import nullcontext
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
from pydantic import BaseModel
from simulation.clock import VirtualLoop

import aip
import aip.testing
from aip.actors.clients import effects
from aip.errors import AgentFailed, AIPError, CircuitOpen, DeadlineExceeded
from aip.orchestration.breaker import BreakerCheck, BreakerConfig, Breakers, BreakerState
from aip.runtime.envelope import Envelope
from aip.runtime.hosting.run_queue import PACE_MAX
from aip.runtime.state.memory_checkpoints import MemoryCheckpoints
from aip.storage.settings import DEFAULT_LIMITS

LIMITS = DEFAULT_LIMITS.but(mailbox_max=20, stalled_max=30, starts_max=5, frame_items_max=50)
seen: Counter[str] = Counter()


class Trips(BaseModel):
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count


class Truck(aip.Agent):
    State = Trips

    @aip.capability
    async def drive(self, ctx: aip.Context, seconds: float = 0) -> int:
        if seen["is broken"]:
            raise RuntimeError("the truck is broken")
        await asyncio.sleep(seconds)
        seen["trips"] += 1
        return await ctx.update(Trips.add)

    @aip.capability
    def load(self, seconds: float) -> int:
        time.sleep(seconds)
        return 1

    @aip.capability(effect=True)
    def pay(self, seconds: float) -> int:
        return self.load(seconds)

    @aip.capability(durable=True)
    async def order(self, seconds: float, ctx: aip.Context) -> int:
        await ctx.step("look", time.sleep, seconds / 2)
        await ctx.effect("order", time.sleep, seconds / 2)
        return 1


class Depot(aip.Agent):
    @aip.capability
    async def dispatch(
        self,
        trucks: list[str],
        ctx: aip.Context,
        seconds: float = 0,
        limit_s: float | None = None,
        work: str = "drive",
    ) -> list[int | str]:
        calls = (ctx.call(f"truck/{key}", work, {"seconds": seconds}, timeout_s=limit_s) for key in trucks)
        ends = await asyncio.gather(*calls, return_exceptions=True)
        return [end.code if isinstance(end, AIPError) else end for end in ends]

    @aip.capability
    async def send_out(self, count: int, ctx: aip.Context) -> list[int]:
        async def break_down() -> int:
            seen["attempts"] += 1
            await asyncio.sleep(seen["fails after"])
            if seen["attempts"] == 1:
                raise RuntimeError("a node has died")
            return 0

        trips = [
            ctx.call(f"truck/{number % 5}", "drive", {"seconds": 1 + number % 5}) for number in range(count)
        ]
        return (await asyncio.gather(break_down(), *trips))[1:]

    @aip.capability
    async def notify(self, count: int, seconds: float, ctx: aip.Context) -> int:
        for _ in range(count):
            await ctx.tell("truck/one", "drive", {"seconds": seconds})
        return await ctx.call("truck/one", "drive")

    @aip.capability
    async def branch(self, depth: int, ctx: aip.Context) -> int:
        if seen["is broken"]:
            raise RuntimeError("the depot is broken")
        calls = (ctx.call(f"{ctx.agent}-{n}", "branch", {"depth": depth - 1}) for n in range(8 * bool(depth)))
        return 1 + sum(await asyncio.gather(*calls))


class Office(aip.Agent):
    @aip.capability
    async def ask(self, work: str, given: dict, ctx: aip.Context) -> object:
        """Call a depot under the default deadline, which a client's call does not have."""
        return await ctx.call("depot/a", work, given)


class Switchboard(aip.Agent):
    reentrant = True

    @aip.capability
    async def connect(self, to: str, ctx: aip.Context) -> None:
        await ctx.call(to, "ring", {"other": to})


class Caller(aip.Agent):
    @aip.capability
    async def ring(self, other: str, ctx: aip.Context) -> None:
        await asyncio.sleep(1)
        await ctx.call(f"switchboard/{other.partition('/')[2]}", "connect", {"to": other})

    @aip.capability
    async def start(self, count: int, ctx: aip.Context) -> list[str]:
        calls = (
            ctx.call(f"caller/{n}", "ring", {"other": f"caller/{(n + 1) % count}"}) for n in range(count)
        )
        return [end.code for end in await asyncio.gather(*calls, return_exceptions=True)]


class Opening(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        await asyncio.gather(*(ctx.call("truck/one", "drive", {"seconds": 10}) for _ in range(20)))

    @aip.capability
    async def is_open(self) -> bool:
        return True


class Fleet:
    def __init__(self, cells, limits=LIMITS):
        seen.clear()
        self.breakers = Breakers(BreakerConfig(slow_s=float("inf")), random.Random(0))
        checks = [BreakerCheck(self.breakers)]
        self._platform = aip.testing.platform(
            Truck, Depot, Office, Opening, cells=cells, limits=limits, checks=checks
        )

    async def __aenter__(self):
        self.p = await self._platform.__aenter__()
        return self

    async def __aexit__(self, *error):
        await self._platform.__aexit__(*error)

    async def ask(self, capability, **given):
        return await self.p.call("office/a", "ask", work=capability, given=given, timeout_s=80_000)

    def circuits(self):
        return {breaker.state for breaker in self.breakers}


@pytest.fixture
def virtual(monkeypatch):
    loop = VirtualLoop(random.Random(1))
    monkeypatch.setattr("time.time", loop.clock)
    asyncio.set_event_loop(loop)
    yield loop.run_until_complete
    asyncio.set_event_loop(None)
    loop.close()


def slow_shard(monkeypatch, seconds):
    """Let the shard answer one start at a time, and note the most starts that have waited at once."""
    activate, lock = MemoryCheckpoints.activate, asyncio.Lock()

    async def slowly(self, agent, cell, *more):
        seen[cell] += agent.startswith("truck/")
        seen["most starts"] = max(seen["most starts"], seen[cell])
        async with lock:
            await asyncio.sleep(seconds)
        seen[cell] -= agent.startswith("truck/")
        return await activate(self, agent, cell, *more)

    monkeypatch.setattr(MemoryCheckpoints, "activate", slowly)


# For each queue: the trucks that are called at once, and the time of a turn and of a start. Each takes over three deadlines.
QUEUES = {
    "mailbox": (["one"] * 20, 10, 0),
    "backlog": (["one"] * 200, 1, 0),
    "starts": ([str(number) for number in range(200)], 0, 1),
}


@pytest.mark.parametrize("cells", [1, 3])
@pytest.mark.parametrize("queue", QUEUES)
def test_time_in_a_queue_does_not_use_up_a_default_deadline(queue, cells, virtual, monkeypatch):
    trucks, turn_s, start_s = QUEUES[queue]

    async def story():
        async with Fleet(cells) as fleet:
            slow_shard(monkeypatch, start_s)
            trips = await fleet.ask("dispatch", trucks=trucks, seconds=turn_s)
            assert trips == [trucks[: place + 1].count(key) for place, key in enumerate(trucks)]
            assert fleet.circuits() == {BreakerState.CLOSED}
            assert seen["most starts"] <= LIMITS.starts_max

    virtual(story())


@pytest.mark.parametrize("limit_s", [0.2, 25])
@pytest.mark.parametrize("cells", [1, 3])
@pytest.mark.parametrize("queue", QUEUES)
def test_a_written_limit_passes_in_a_queue_and_opens_no_circuit(queue, cells, limit_s, virtual, monkeypatch):
    trucks, turn_s, start_s = QUEUES[queue]

    async def story():
        async with Fleet(cells) as fleet:
            slow_shard(monkeypatch, start_s)
            await fleet.ask("dispatch", trucks=[])
            began = time.time()
            ends = await fleet.ask("dispatch", trucks=trucks * 2, seconds=turn_s, limit_s=limit_s)
            assert time.time() - began < limit_s + 5
            assert ends.count(DeadlineExceeded.code) > 30
            assert fleet.circuits() == {BreakerState.CLOSED}

    virtual(story())


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize(("work", "cells"), [("load", 3), ("pay", 1), ("order", 1)])
async def test_time_in_the_queue_for_a_thread_does_not_use_up_a_default_deadline(work, cells):
    async with Fleet(cells, LIMITS.but(threads_max=1, call_timeout_s=3.0)) as fleet:
        trucks = [str(number) for number in range(40 * cells)]
        assert await fleet.ask("dispatch", trucks=trucks, seconds=0.1, work=work) == [1] * len(trucks)


def test_the_calls_to_an_agent_that_hangs_do_not_take_a_deadline_each(virtual):
    async def story():
        async with Fleet(2) as fleet:
            began = time.time()
            with pytest.raises(DeadlineExceeded):
                await fleet.ask("dispatch", trucks=["one"] * 15, seconds=70_000)
            assert time.time() - began < 4 * LIMITS.call_timeout_s

    virtual(story())


def test_an_agent_that_hangs_still_fails_its_calls_and_opens_its_circuit(virtual):
    async def story():
        async with Fleet(1, DEFAULT_LIMITS) as fleet:
            await fleet.p.tell("truck/one", "drive", seconds=70_000)
            began = time.time()
            with pytest.raises(DeadlineExceeded):
                await fleet.ask("notify", count=0, seconds=0)
            assert time.time() - began < 3 * LIMITS.call_timeout_s
            for number in range(25):
                await fleet.ask("dispatch", trucks=[str(number)], seconds=100, limit_s=1)
            assert await fleet.ask("dispatch", trucks=["two"]) == [CircuitOpen.code]

    virtual(story())


@pytest.mark.parametrize("cells", [1, 3])
def test_a_full_queue_holds_the_sender_of_tells_back_and_loses_none(cells, virtual):
    async def story():
        async with Fleet(cells) as fleet:
            assert await fleet.ask("notify", count=500, seconds=1) == 501
            assert not fleet.p.audit.of("tell.failed")

    virtual(story())


@pytest.mark.parametrize("cells", [1, 3])
@pytest.mark.parametrize("count", [2, 100])
def test_a_deadlock_that_no_probe_finds_ends_at_its_deadline(count, cells, virtual):
    async def story():
        async with aip.testing.platform(Caller, Switchboard, cells=cells) as p:
            assert DeadlineExceeded.code in await p.call("caller/first", "start", count=count, timeout_s=180)

    virtual(story())


@pytest.mark.parametrize("fails_after_s", [0, 7])
@pytest.mark.parametrize("cells", [1, 3])
def test_the_queued_calls_of_a_failed_attempt_do_not_fail_the_next_one(cells, fails_after_s, virtual):
    async def story():
        async with Fleet(cells) as fleet:
            seen["fails after"] = fails_after_s
            attempt = partial(
                fleet.p.call,
                "depot/a",
                "send_out",
                count=150,
                timeout_s=900,
                fields={"idempotency_key": "one"},
            )
            with pytest.raises(AgentFailed):
                await attempt()
            assert sorted(await attempt()) == [1 + number // 5 for number in range(150)]
            assert fleet.circuits() == {BreakerState.CLOSED}

    virtual(story())


def test_time_in_a_queue_does_not_use_up_the_time_of_on_start(virtual):
    async def story():
        async with Fleet(2) as fleet:
            assert await fleet.p.call("opening/a", "is_open", timeout_s=600)

    virtual(story())


@pytest.mark.parametrize("cells", [1, 3])
def test_callers_that_wait_for_their_callees_do_not_keep_them_from_starting(cells, virtual, monkeypatch):
    async def story():
        async with Fleet(cells, LIMITS.but(starts_max=1)) as fleet:
            slow_shard(monkeypatch, 0.5)
            assert await fleet.ask("branch", depth=3) == 1 + 8 + 8**2 + 8**3

    virtual(story())


@pytest.mark.parametrize("has_recovered", [True, False])
def test_a_wide_gather_waits_for_the_test_calls_of_a_half_open_circuit(has_recovered, virtual):
    trucks = [str(number) for number in range(200)]

    async def story():
        async with Fleet(2) as fleet:
            seen["is broken"] = True
            await fleet.ask("dispatch", trucks=trucks)
            assert BreakerState.OPEN in fleet.circuits()
            await asyncio.sleep(15)
            seen["is broken"] = not has_recovered
            ends = Counter(await fleet.ask("dispatch", trucks=trucks, seconds=40))
            assert ends == ({1: 200} if has_recovered else {"agent.failed": 3, CircuitOpen.code: 197})

    virtual(story())


def test_a_half_open_circuit_lets_its_test_calls_call_agents_of_their_own_type(virtual):
    async def story():
        async with Fleet(1) as fleet:
            seen["is broken"] = True
            await asyncio.gather(*(fleet.ask("branch", depth=2) for _ in range(30)), return_exceptions=True)
            await asyncio.sleep(15)
            seen["is broken"] = False
            assert await fleet.ask("branch", depth=2) == 1 + 8 + 8**2

    virtual(story())


@pytest.mark.parametrize("is_reentrant", [False, True])
async def test_a_cell_begins_a_bounded_number_of_turns_in_one_round_of_its_loop(is_reentrant):
    rounds: Counter[int] = Counter()

    class Quick(aip.Agent):
        reentrant = is_reentrant

        @aip.capability
        async def work(self) -> None:
            rounds[seen["round"]] += 1

    async with aip.testing.platform(Quick) as p:
        calls = asyncio.gather(
            *(p.call(f"quick/{n % (4 if is_reentrant else 4_000)}", "work") for n in range(4_000))
        )
        while not calls.done():
            seen["round"] += 1
            await asyncio.sleep(0)
    assert (rounds.total(), max(rounds.values()) <= 2 * PACE_MAX) == (4_000, True)


def test_an_agent_that_works_for_another_caller_is_released_only_when_it_is_idle(virtual):
    async def story():
        async with Fleet(1) as fleet:
            host = fleet.p.cells["cell-test-0"].host
            trips = asyncio.ensure_future(fleet.ask("dispatch", trucks=["one"] * 30, seconds=16))
            await asyncio.sleep(1)
            host.stop_when_idle(host.agents["truck/one"])
            assert await trips == list(range(1, 31))
            await asyncio.sleep(1)
            assert "truck/one" not in host.agents
            assert fleet.p.checkpoints.table.incarnation("truck/one") == 1

    virtual(story())


@pytest.mark.parametrize("is_default", [True, False])
def test_only_a_written_limit_passes_while_an_effect_waits_for_its_connector(
    is_default, virtual, monkeypatch
):
    async def slow_gateway(stamp_and_body):
        left_s.append(stamp_and_body[0].deadline - time.time())
        await asyncio.sleep(25)
        return b"\x01"

    monkeypatch.setattr(effects, "AT_ONCE", 2)
    monkeypatch.setattr(effects, "cell_stamp_key", lambda *_: b"key")
    monkeypatch.setattr(effects, "signed", lambda stamp, *_: stamp)
    check, left_s = Mock(**{"orders.epoch": 0, "credential.return_value": None}), []
    facts = {"names": lambda _: (), "left": lambda _: (), "reputation": lambda *_: 1.0}
    stamped = effects.StampedEffects(Mock(), Mock(), "cell", 1, int, check, time.time, **facts)
    stamped._gateway = Mock(start=AsyncMock(), **{"effect.within.return_value": slow_gateway})
    until = time.time() + 60
    cause = Envelope("m", 0, "a/b", "a/c", "pay", b"", deadline=until, deadline_max=until + 86_400)

    async def story():
        in_queue = nullcontext() if is_default else None
        pay = (stamped.perform(cause, "a/c", 1, "bank", {}, str(n), until, in_queue) for n in range(10))
        return await asyncio.gather(*pay, return_exceptions=True)

    assert virtual(story()).count(1) == (10 if is_default else 6)
    assert min(left_s) == pytest.approx(60 if is_default else 10, abs=0.1)


def test_a_tell_returns_although_others_keep_the_backlog_of_its_receiver_full(virtual):
    async def story():
        async with Fleet(1) as fleet:

            async def keep_calling():
                while True:
                    await fleet.p.call("truck/one", "drive", seconds=1, timeout_s=80_000)

            callers = [asyncio.ensure_future(keep_calling()) for _ in range(LIMITS.mailbox_max + 10)]
            await asyncio.sleep(5)
            try:
                async with asyncio.timeout(3 * LIMITS.call_timeout_s):
                    await fleet.p.tell("truck/one", "drive")
            finally:
                for caller in callers:
                    caller.cancel()

    virtual(story())
