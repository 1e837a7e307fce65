"""Messages to processes that one of them ends, on a virtual clock (O7)."""

from __future__ import annotations

import asyncio
import copy
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from simulation.clock import VirtualLoop

from aip.errors import AgentLost
from aip.messaging import ENDED, Delivery, Message, Messages, State
from aip.messaging.poison_messages import APART_S, INTERRUPTIONS_MAX

RESTART_S = 3.0


class World:
    """One process for each pool. A message whose id begins with `bad` ends it."""

    def __init__(self, seed: int) -> None:
        self.now = asyncio.get_running_loop().time
        self.messages, self.rng = Messages(), random.Random(seed)
        self.delivery = Delivery(self.messages, lambda *_: None, self.send, clock=self.now, rng=self.rng)
        self.running: dict[asyncio.Future[None], str] = {}
        self.crashes: list[float] = []
        self.lost: Counter[str] = Counter()
        self.began: dict[str, float] = {}

    def accept(self, id: str, pool: str = "shop") -> None:
        message = Message(id, "a/b", f"clerk@{pool}/{id}", "do", b"\x80", self.now())
        self.delivery.write(*self.messages.accept(message))
        self.delivery.serve(message.line)

    def crash(self) -> None:
        self.crashes.append(self.now())
        for ended, id in self.running.items():
            if not ended.done():
                self.lost[id] += 1
                ended.set_result(None)

    async def send(self, message: Message, answers: bytes) -> bytes:
        id = message.id
        self.began[id] = self.now()
        if "@shop" not in message.recipient:
            return b"\xc0"
        if self.crashes:
            await asyncio.sleep(self.crashes[-1] + RESTART_S - self.now())
        self.running[ended := asyncio.get_running_loop().create_future()] = id
        try:
            await asyncio.wait([ended], timeout=1_000 if id == "slow" else self.rng.uniform(0.5, 3))
            if id.startswith("bad") and not ended.done():
                self.crash()
        finally:
            del self.running[ended]
        if ended.done():
            raise AgentLost("its process has ended")
        return b"\xc0"

    async def ends(self) -> Counter[State]:
        while not self.delivery.is_idle:
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        assert not self.delivery._suspects._pools
        return Counter(progress.state for _, progress in self.messages.listed() if progress.state in ENDED)


def play(story: Callable[[World], Awaitable[None]], seed: int = 0) -> None:
    async def main() -> None:
        await story(World(seed))

    loop = VirtualLoop(random.Random(seed))
    loop.run_until_complete(main())
    loop.close()


@pytest.mark.parametrize("beside", [0, 5, 200])
@pytest.mark.parametrize("seed", range(5))
def test_an_input_that_ends_its_process_fails_alone_and_hits_no_later_message(seed: int, beside: int) -> None:
    async def story(world: World) -> None:
        for id in ("bad", *(f"beside-{number}" for number in range(beside))):
            world.accept(id)
        while not world.crashes:
            await asyncio.sleep(0.1)
        for number in range(150):
            world.accept(f"later-{number}")
            await asyncio.sleep(1)
        assert await world.ends() == {State.DONE: 150 + beside, State.FAILED: 1}
        assert world.lost.pop("bad") == len(world.crashes)
        assert all(id.startswith("beside") and count <= 3 for id, count in world.lost.items())
        waits_s = [
            world.began[one.id] - one.accepted_at for one, _ in world.messages.listed() if "later" in one.id
        ]
        assert max(waits_s) < APART_S

    play(story, seed)


@pytest.mark.parametrize("seed", range(10))
def test_an_input_that_ends_its_process_makes_no_message_of_another_partition_fail(seed: int) -> None:
    async def story(world: World) -> None:
        taken: set[str] = set()

        def pool_lock(pool: str) -> Callable[[], None] | None:
            return None if pool in taken else taken.add(pool) or (lambda: taken.remove(pool))

        worlds = [world, *(copy.copy(world) for _ in range(3))]
        for one in worlds:
            one.messages = Messages()
            one.delivery = Delivery(
                one.messages, lambda *_: None, one.send, clock=one.now, rng=one.rng, pool_lock=pool_lock
            )
        world.accept("bad")
        for number in range(200):
            worlds[number % 4].accept(f"other-{number}")
            await asyncio.sleep(number > 50)
        assert sum([await one.ends() for one in worlds], Counter()) == {State.DONE: 200, State.FAILED: 1}
        assert world.lost.pop("bad") == len(world.crashes)
        assert max(world.lost.values()) <= 3
        assert not taken

    play(story, seed)


def test_the_messages_of_a_killed_process_go_on_together() -> None:
    async def story(world: World) -> None:
        for number in range(500):
            world.accept(f"m-{number}")
        await asyncio.sleep(0.1)
        world.crash()
        assert await world.ends() == {State.DONE: 500}
        assert max(world.began.values()) < RESTART_S

    play(story)


def test_slow_suspected_poison_message_briefly_blocks_only_its_own_pool() -> None:
    async def story(world: World) -> None:
        world.accept("slow")
        await asyncio.sleep(0.1)
        world.crash()
        await asyncio.sleep(5)
        for id, pool in (("next", "shop"), ("cancelled", "shop"), ("elsewhere", "bank")):
            world.accept(id, pool)
        await asyncio.sleep(1)
        assert world.began.keys() == {"slow", "elsewhere"}
        world.delivery.cancel("cancelled")
        await asyncio.sleep(APART_S)
        assert world.began.keys() == {"slow", "elsewhere", "next"}
        assert await world.ends() == {State.DONE: 3, State.CANCELLED: 1}

    play(story)


def test_a_broker_that_stops_begins_no_waiting_message() -> None:
    async def story(world: World) -> None:
        world.accept("lost")
        await asyncio.sleep(0.1)
        world.crash()
        await asyncio.sleep(2)
        world.accept("next")
        await asyncio.sleep(0.1)
        world.delivery.hold()
        assert await world.ends() == {State.DONE: 1}
        assert "next" not in world.began

    play(story)


@pytest.mark.parametrize("is_clean", [False, True])
def test_only_the_message_that_keeps_ending_an_embedded_broker_fails(is_clean: bool) -> None:
    messages = Messages()

    async def live() -> None:
        now, ended, tasks = asyncio.get_running_loop().time, asyncio.Event(), []

        async def send(message: Message, answers: bytes) -> bytes:
            await asyncio.sleep(1 if message.id == "bad" else 2)
            if message.id == "bad":
                ended.set()
                await asyncio.Future()
            return b"\xc0"

        delivery = Delivery(
            messages,
            lambda *_: None,
            send,
            clock=now,
            rng=random.Random(0),
            start_task=lambda work: tasks.append(asyncio.ensure_future(work)),
            durable=lambda: asyncio.sleep(0),
        )
        for id in () if "bad" in messages else ("beside", "bad"):
            delivery.write(*messages.accept(Message(id, "a/b", f"clerk@{id}/a", "do", b"\x80", now())))
        delivery.serve_all()
        with suppress(TimeoutError):
            await asyncio.wait_for(ended.wait(), 60)
        for stop in [delivery.cut] if is_clean else [task.cancel for task in tasks]:
            stop()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def story(_: World) -> None:
        for _ in range(INTERRUPTIONS_MAX + 1):
            await live()
        states = [messages.get(id)[1].state for id in ("beside", "bad")]
        assert states == ([State.WORKING] * 2 if is_clean else [State.DONE, State.FAILED])

    play(story)
