"""Held and scheduled messages on a clock that the test moves."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from aip.errors import AgentFailed, AIPError, ApprovalNeeded, EffectInDoubt, InputNeeded, Sleeping, UsageError
from aip.messaging import Delivery, Message, Messages, State, approvals, timers, views
from aip.messaging.message_limits import KEPT_S
from aip.runtime.guard.question import decode_answers, encode_answers
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.journal.records import Record
from aip.runtime.new_message import Timer
from aip.runtime.waits import WaitRequest, combined

AGENT, DAY_S = "clerk@000000000000/ada", 86_400.0


class World:
    def __init__(self) -> None:
        self.now = 1_000.0
        self.attempt_s = 0.0
        self.written: list[tuple[int, bytes]] = []
        self.delivered: list[str] = []  # Capabilities.
        self.errors: list[AIPError] = []  # Of the next attempts.
        self.ended_runs: set[str] = set()
        self.tasks: list[asyncio.Future[None]] = []
        self._ids = (f"m-{n}" for n in itertools.count())
        self._moved = asyncio.Event()
        self.messages = Messages()
        self.start(self.messages)

    def start(self, messages: Messages) -> None:
        for task in self.tasks:
            task.cancel()
        self.messages = messages
        self.delivery = Delivery(
            messages,
            lambda *written: self.written.extend(written),
            self._send,
            clock=lambda: self.now,
            rng=random.Random(len(self.written)),
            start_task=lambda work: self.tasks.append(asyncio.ensure_future(work)),
            sleep=self._sleep,
            has_ended=self.ended_runs.__contains__,
        )
        self.delivery.set_alarm()

    def restart(self, from_snapshot: bool) -> None:
        again = Messages()
        if from_snapshot:
            again.restore(self.messages.snapshot())
        else:
            for kind, payload in self.written:
                again.apply(Record(0, 0, kind, payload))
        assert again.size_bytes == self.messages.size_bytes
        self.start(again)

    async def _sleep(self, pause_s: float) -> None:
        until = self.now + pause_s
        while self.now < until:
            await self._moved.wait()

    async def _send(self, message: Message, answers: bytes) -> bytes:
        self.delivered.append(message.capability)
        await self._sleep(self.attempt_s)
        if self.errors:
            raise self.errors.pop(0)
        return b"\xc0"

    async def pass_time(self, duration_s: float = 0.0) -> None:
        self.now += duration_s
        self._moved.set()
        self._moved = asyncio.Event()
        for _ in range(50):
            await asyncio.sleep(0)
        self.delivery.write(*self.messages.outdated(self.now))

    async def send(self, name: str, work: str = "", sender: str = AGENT, run: str = "", **timer: Any) -> str:
        id = next(self._ids)
        message = Message(
            id,
            sender,
            sender,
            name,
            b"\x80",
            self.now,
            work,
            run=run,
            timer=Timer(**timer) if timer else None,
        )
        id, written = timers.accept(self.messages, message) if timer else (id, self.messages.accept(message))
        self.delivery.write(*written)
        self.delivery.serve(message.line)
        await self.pass_time()
        return id

    def state(self, id: str) -> State:
        return self.messages.get(id)[1].state

    async def approve(self, id: str, digest: str = "d") -> None:
        self.delivery.write(
            approvals.decide(self.messages, id, digest, Decision(True), Decider("user:bob"), self.now)
        )
        self.delivery.serve(*self.messages.lines())
        await self.pass_time()


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = World()
    yield made
    for task in made.tasks:
        task.cancel()
    ends = await asyncio.gather(*made.tasks, return_exceptions=True)
    assert not [one for one in ends if isinstance(one, Exception)]


def needed(digest: str = "d", **more: Any) -> ApprovalNeeded:
    asked = WaitRequest(run="", digest=digest, question="May it?", approvers=("user:bob",), **more)
    return ApprovalNeeded("ask", approval=msgspec.to_builtins(asked))


@pytest.mark.parametrize("from_snapshot", [False, True])
async def test_an_approval_expires_and_durable_work_goes_on_without_it(
    world: World, from_snapshot: bool
) -> None:
    world.errors = [needed(expires_s=60.0), needed(expires_s=30 * DAY_S, goes_on=True), needed()]
    brief, durable, open_ended = [await world.send(name) for name in "abc"]
    world.restart(from_snapshot)
    world.now += 60.0
    with pytest.raises(UsageError, match="has expired"):
        await world.approve(brief)
    await world.pass_time(KEPT_S)
    assert [world.state(id) for id in (brief, durable, open_ended)] == ["expired", "held", "expired"]
    await world.pass_time(23 * DAY_S)
    assert world.state(durable) is State.DONE
    assert decode_answers(world.messages.get(durable)[1].answers) == {"d": {"denied_by": "", "comment": ""}}


async def test_work_that_asks_again_for_what_was_approved_is_refused(world: World) -> None:
    world.errors = [needed(), needed()]
    id = await world.send("a")
    await world.approve(id)
    assert world.state(id) is State.REFUSED


async def test_message_retries_when_too_many_approvals_are_pending(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(approvals, "HELD_MAX", 1)
    world.errors = [needed(), needed()]
    first, second = await world.send("a"), await world.send("b")
    error = world.messages.get(second)[1].error
    assert error is not None
    assert (world.state(second), error.code) == ("accepted", approvals.TooManyApprovals.code)
    world.delivery.cancel(first)
    world.errors = [needed()]
    await world.pass_time(60.0)
    assert world.state(second) is State.HELD


@pytest.mark.parametrize("from_snapshot", [False, True])
async def test_the_seven_days_of_a_sleep_and_a_timer_begin_when_they_are_due(
    world: World, from_snapshot: bool
) -> None:
    """Q12."""
    world.errors = [Sleeping("z", until_s=world.now + 30 * DAY_S)]
    waiting = [await world.send("sleeps"), await world.send("timer", after_s=30 * DAY_S)]
    await world.send("other")
    world.restart(from_snapshot)
    await world.pass_time(30 * DAY_S - 1)
    assert world.delivered == ["sleeps", "other"]
    world.errors = [AgentFailed("once")]
    await world.pass_time(1.0)
    await world.pass_time(60.0)
    assert [world.state(id) for id in waiting] == ["done", "done"]


@pytest.mark.parametrize("until_s", [None, "soon", float("nan")])
async def test_a_sleep_without_a_time_is_a_failure(world: World, until_s: Any) -> None:
    world.errors = [Sleeping("z", until_s=until_s)]
    assert world.state(await world.send("a")) is State.FAILED


async def test_a_key_replaces_and_cancels_a_timer_also_after_an_upgrade(world: World) -> None:
    upgraded = AGENT.replace("000000000000", "111111111111")
    await world.send("first", key="k", after_s=10.0)
    await world.send("of another", sender="clerk@000000000000/eve", key="k", after_s=15.0)
    await world.send("second", sender=upgraded, key="k", after_s=20.0)
    await world.send("third", key="other", after_s=5.0)
    await world.send("", key="other", cancels=True)
    await world.pass_time(19.0)
    assert world.delivered == ["of another"]
    await world.pass_time(1.0)
    assert world.delivered == ["of another", "second"]


async def test_a_repeated_attempt_neither_cancels_nor_sets_a_timer_again(world: World) -> None:
    """Q12."""
    for _ in range(2):
        await world.send("", "work 1", key="k", cancels=True)
        await world.send("remind", "work 2", key="k", after_s=10.0)
        await world.pass_time(5.0)
    assert world.delivered == ["remind"]


async def test_timers_that_are_set_again_at_each_start_keep_their_times(world: World) -> None:
    for _ in range(9):
        await world.send("tick", key="tick", every_s=100.0)
        await world.send("noon", key="noon", at=1_040.0)
        await world.send("grid", key="grid", at=50.0, every_s=200.0)
        await world.pass_time(30.0)
    assert world.delivered == ["noon", "grid", "tick", "tick", "grid"]
    assert world.messages.timers_set(AGENT) == 2


async def test_a_timer_that_repeats_piles_nothing_up_and_ends_with_its_run(world: World) -> None:
    id = await world.send("tick", run="r-1", key="k", every_s=60.0)
    world.errors = [needed()]
    await world.pass_time(DAY_S)
    world.restart(from_snapshot=True)
    await world.pass_time(60.0)
    assert world.delivered == ["tick"]
    world.delivery.cancel(next(iter(world.messages.held)))
    await world.pass_time(60.0)
    world.ended_runs.add("r-1")
    await world.pass_time(60.0)
    assert (world.delivered, world.state(id)) == (["tick", "tick"], "cancelled")


async def test_timers_have_limits(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "TIMERS_MAX", 1)
    for _ in range(20):
        await world.send("a", key="k", after_s=10.0)
    assert len(world.messages._due) <= 3
    with pytest.raises(timers.TooManyTimers):
        await world.send("b", after_s=10.0)
    for bad in (
        {"every_s": 0.01},
        {"after_s": -1.0},
        {"at": 1.7e12},
        {"at": float("nan")},
        {"key": "k" * 201},
    ):
        with pytest.raises(UsageError):
            await world.send("c", **bad)


def listed(world: World, id: str) -> dict[str, float]:
    """The open waits, each with its expiry."""
    return {
        one["approval"] or "question": one["expires_at"] for one in views.waiting(*world.messages.get(id))
    }


@pytest.mark.parametrize("from_snapshot", [False, True])
@pytest.mark.parametrize("order", ["abc", "cab", "bca"])
async def test_approvals_are_decided_in_any_order_while_the_work_runs(
    world: World, order: str, from_snapshot: bool
) -> None:
    """Q10"""
    first, second, third = order
    world.errors = [combined([needed(one) for one in asked]) for asked in ("abc", order[1:], third)]
    id = await world.send("a")
    before, world.attempt_s = listed(world, id), 5.0
    assert list(before) == ["a", "b", "c"]
    world.restart(from_snapshot)
    await world.approve(id, first)
    await world.approve(id, second)
    assert world.state(id) is State.WORKING
    await world.pass_time(5.0)
    await world.pass_time(5.0)
    assert (world.state(id), listed(world, id)) == (State.HELD, {third: before[third]})
    await world.approve(id, third)
    await world.pass_time(5.0)
    assert (world.state(id), world.messages.pending) == (State.DONE, {})


async def test_each_wait_ends_at_its_own_time_and_one_that_is_not_asked_again_is_withdrawn(
    world: World,
) -> None:
    brief, question = needed("a", expires_s=60.0, goes_on=True), InputNeeded("?", questions=[{"id": "q"}])
    world.errors = [
        combined([brief, needed("b"), question, Sleeping("", until_s=world.now + 30)]),
        combined([brief, question]),
        combined([question, Sleeping("", until_s=world.now + 90)]),
    ]
    id = await world.send("a")
    await world.pass_time(30.0)
    assert list(listed(world, id)) == ["a", "question"]
    with pytest.raises(UsageError):
        await world.approve(id, "b")
    await world.pass_time(30.0)
    assert (world.state(id), list(decode_answers(world.messages.get(id)[1].answers))) == (State.ASKING, ["a"])
    await world.pass_time(30.0)
    assert world.state(id) is State.DONE


async def test_an_answer_and_a_resolution_during_an_attempt_are_not_lost(world: World) -> None:
    others = [InputNeeded("?", questions=[{"id": "q"}]), EffectInDoubt("?", doubt="e-1")]
    world.errors = [combined([needed(), *others]), combined(others)]
    id = await world.send("a")
    world.attempt_s = 5.0
    await world.approve(id)
    world.delivery.write(world.messages.answer(id, encode_answers({"q": 1}), world.now))
    world.delivery.resolved({"e-1"})
    assert listed(world, id) == {}
    await world.pass_time(5.0)
    await world.pass_time(5.0)
    assert world.state(id) is State.DONE


async def test_a_denial_cuts_off_no_attempt(world: World) -> None:
    world.errors = [combined([needed("a"), needed("b")]), needed("b")]
    id = await world.send("a")
    world.attempt_s = 5.0
    await world.approve(id, "a")
    world.delivery.write(
        approvals.decide(world.messages, id, "b", Decision(False), Decider("user:bob"), world.now)
    )
    assert world.state(id) is State.WORKING
    await world.pass_time(5.0)
    assert world.state(id) is State.REFUSED
