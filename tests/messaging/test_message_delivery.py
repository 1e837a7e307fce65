"""Delivery on a simulated disk and clock, from seeds: agents that fail and ask, processes that are killed, power cuts."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from simulation.disk import SimulatedDisk

from aip.errors import AgentFailed, AIPError, Denied, InputNeeded
from aip.messaging import ENDED, Delivery, Message, Messages, State
from aip.messaging.messages import _PROGRESS, _progress
from aip.messaging.states import MessageProgress
from aip.runtime.journal.state_journal import StateJournal

MESSAGES = 30


class World:
    """One broker after the other on one disk. Agents and people outlive them."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.disk = SimulatedDisk(self.rng)
        self.executor = ThreadPoolExecutor(1)
        self.accepted: list[str] = []  # Durably, in order.
        self.begun: dict[tuple[str, str], list[str]] = defaultdict(list)
        self.tasks: set[asyncio.Task[None]] = set()
        self.start()

    def start(self) -> None:
        self.messages = Messages()
        self.journal = StateJournal(
            self.disk, self.messages, executor=self.executor, start_task=self.task, snapshot_records=10**9
        )
        self.delivery = Delivery(
            self.messages,
            self.journal.append,
            self.send,
            clock=lambda: self.now,
            rng=self.rng,
            start_task=self.task,
            sleep=self.sleep,
        )
        self.delivery.serve(*self.messages.lines())

    def task(self, work) -> None:  # type: ignore[no-untyped-def]
        task = asyncio.ensure_future(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def end(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def sleep(self, pause_s: float) -> None:
        self.now += pause_s
        await asyncio.sleep(0)

    async def send(self, message: Message, answers: bytes) -> bytes:
        if message.id not in self.begun[message.line]:
            self.begun[message.line].append(message.id)
        for _ in range(self.rng.randint(0, 5)):
            await asyncio.sleep(0)
        chance = self.rng.random()
        errors: list[tuple[float, AIPError]] = [
            (0.3, AgentFailed("by chance")),
            (0.35, Denied("by chance")),
            (0.5 if not answers else 0.0, InputNeeded("by chance", questions=[])),
        ]
        for limit, error in errors:
            if chance < limit:
                raise error
        return b"\xc0"

    async def accept(self, number: int) -> None:
        sender, recipient = f"a/{self.rng.randint(0, 1)}", f"b/{self.rng.randint(0, 1)}"
        message = Message(f"m-{number}", sender, recipient, "do", b"\x80", self.now)
        self.delivery.write(*self.messages.accept(message))
        await self.journal.durable()
        self.accepted.append(message.id)
        self.delivery.serve(message.line)

    def answer_all(self) -> None:
        for message, progress in list(self.messages.listed("asking")):
            if self.rng.random() < 0.5:
                self.delivery.write(self.messages.answer(message.id, b"\x80", self.now))
                self.delivery.serve(message.line)
            elif progress.state is State.ASKING and self.rng.random() < 0.2:
                self.delivery.cancel(message.id)

    async def crash(self) -> None:
        self.disk = self.disk.kill() if self.rng.random() < 0.7 else self.disk.power_cut()
        await self.end()
        self.start()

    def progress(self) -> list[tuple[str, MessageProgress]]:
        return [
            _progress.decode(one.payload) for one in self.journal.journal.replay() if one.kind == _PROGRESS
        ]


@pytest.mark.parametrize("seed", range(25))
async def test_no_accepted_message_is_lost_or_overtaken_and_each_ends_once(seed: int) -> None:
    """Q2, Q4."""
    world = World(seed)
    for number in range(MESSAGES):
        await world.accept(number)
        for _ in range(world.rng.randint(0, 4)):
            await asyncio.sleep(0)
        world.answer_all()
        if world.rng.random() < 0.15:
            await world.crash()
    async with asyncio.timeout(60):
        while any(progress.state not in ENDED for _, progress in world.messages.listed()):
            world.answer_all()
            await asyncio.sleep(0)
    assert sorted(message.id for message, _ in world.messages.listed()) == sorted(world.accepted)
    ends = Counter(id for id, progress in world.progress() if progress.state in ENDED)
    assert ends == Counter(world.accepted)
    for line, begun in world.begun.items():
        assert begun == sorted(begun, key=world.accepted.index), line
    await world.end()
    world.executor.shutdown()


async def test_cancelling_a_message_cancels_the_attempt_and_serves_the_next() -> None:
    world, stopped, begun = World(1), [], asyncio.Event()

    async def send(message: Message, answers: bytes) -> bytes:
        if message.id == "m-1":
            begun.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                stopped.append(message.id)
                raise
        return b"\xc0"

    world.delivery._send = send
    for id in ("m-1", "m-2"):
        world.delivery.write(*world.messages.accept(Message(id, "a/1", "b/1", "do", b"\x80", 0.0)))
    world.delivery.serve(("a/1", "b/1"))
    await begun.wait()
    world.delivery.cancel("m-1")
    async with asyncio.timeout(120):
        while not world.delivery.is_idle:
            await asyncio.sleep(0)
    assert stopped == ["m-1"]
    assert [str(progress.state) for _, progress in world.messages.listed()] == ["done", "cancelled"]
    await world.end()
    world.executor.shutdown()


async def test_cancelling_a_message_ends_its_pause_for_those_behind_it() -> None:
    world, pausing = World(1), asyncio.Event()

    async def send(message: Message, answers: bytes) -> bytes:
        if message.id == "m-1":
            raise AgentFailed("busy", retry_after_s=3_600)
        return b"\xc0"

    async def sleep(pause_s: float) -> None:
        pausing.set()
        await asyncio.Event().wait()

    world.delivery._send, world.delivery._sleep = send, sleep
    for id in ("m-1", "m-2"):
        world.delivery.write(*world.messages.accept(Message(id, "a/1", "b/1", "do", b"\x80", 0.0)))
    world.delivery.serve(("a/1", "b/1"))
    await pausing.wait()
    world.delivery.cancel("m-1")
    async with asyncio.timeout(120):
        while not world.delivery.is_idle:
            await asyncio.sleep(0)
    assert [str(progress.state) for _, progress in world.messages.listed()] == ["done", "cancelled"]
    await world.end()
    world.executor.shutdown()
