"""What watchers of a message hear, and that they hear the same."""

from __future__ import annotations

import asyncio
import random

import pytest

from aip.messaging import Message, Messages, Updates, updates
from aip.messaging.updates import Update, UpdatesLost
from aip.runtime.journal.records import Record


class World:
    def __init__(self) -> None:
        self.now = 1_000.0
        self.start(Messages())
        self.write(*self.messages.accept(Message("m-1", "a/1", "b/1", "do", b"\x80", 0.0)))

    def start(self, messages: Messages) -> None:
        """Begin as the next process does: with the messages, and without their updates."""
        self.messages = messages
        self.updates = Updates(messages, lambda: self.now)

    def write(self, *written: tuple[int, bytes]) -> None:
        for kind, payload in written:
            self.messages.apply(Record(0, 0, kind, payload))


def said(found: list[Update]) -> list[str]:
    return [str(one.progress.state) if one.progress else one.text or one.part.decode() for one in found]


async def test_watchers_hear_states_progress_and_parts_in_order() -> None:
    world = World()
    number = world.updates.position("m-1")
    waiting = [asyncio.create_task(world.updates.after("m-1", number, 10.0)) for _ in range(2)]
    await asyncio.sleep(0)
    world.write(world.messages.begin("m-1", 1.0))
    assert [said(await one) for one in waiting] == [["working"], ["working"]]
    world.updates.tell("m-1", "half")
    world.updates.add_part("m-1", b"one")
    assert world.updates.parts("m-1") == [b"one"]
    world.write(world.messages.done("m-1", b"\xc0", 2.0))
    assert said(await world.updates.after("m-1", number, 0.0)) == ["working", "half", "one", "done"]
    assert world.updates.parts("m-1") == []


async def test_watcher_gets_the_current_state_after_a_broker_restart() -> None:
    world = World()
    number = world.updates.position("m-1")
    world.now += 1.0
    world.start(world.messages)
    assert said(await world.updates.after("m-1", number, 0.0)) == ["accepted"]


async def test_a_watcher_that_is_too_slow_learns_that_updates_are_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(updates, "UPDATES_MAX", 10)
    world = World()
    number = world.updates.position("m-1")
    for part in range(30):
        world.updates.add_part("m-1", b"%d" % part)
    with pytest.raises(UpdatesLost):
        await world.updates.after("m-1", number, 0.0)
    number = world.updates.position("m-1")
    world.now += 2 * updates.UNWATCHED_S
    world.updates.forget_unwatched()
    world.updates.add_part("m-1", b"unheard")
    with pytest.raises(UpdatesLost):
        await world.updates.after("m-1", number, 0.0)


async def test_waiting_for_a_message_returns_on_its_end_a_question_or_timeout() -> None:
    world = World()
    await world.updates.settled("m-1", 0.0)
    waiting = asyncio.create_task(world.updates.settled("m-1", 60.0))
    world.write(world.messages.begin("m-1", 1.0))
    for _ in range(3):
        await asyncio.sleep(0)
    assert not waiting.done()
    world.write(world.messages.done("m-1", b"\xc0", 2.0))
    await waiting
    await world.updates.settled("m-1", 60.0)


@pytest.mark.parametrize("seed", range(20))
async def test_all_watchers_hear_the_same_whenever_they_ask(seed: int) -> None:
    rng, world = random.Random(seed), World()
    number = world.updates.position("m-1")
    heard: list[list[Update]] = [[], [], []]

    async def watch(mine: list[Update]) -> None:
        last = number
        while not mine or not mine[-1].progress or str(mine[-1].progress.state) != "done":
            for one in await world.updates.after("m-1", last, 1.0):
                mine.append(one)
                last = one.number
            for _ in range(rng.randint(0, 3)):
                await asyncio.sleep(0)

    watchers = [asyncio.create_task(watch(mine)) for mine in heard]
    world.write(world.messages.begin("m-1", 1.0))
    for part in range(rng.randint(0, 30)):
        world.updates.add_part("m-1", b"%d" % part)
        if rng.random() < 0.5:
            await asyncio.sleep(0)
    world.write(world.messages.done("m-1", b"\xc0", 2.0))
    await asyncio.gather(*watchers)
    assert heard[0] == heard[1] == heard[2]
