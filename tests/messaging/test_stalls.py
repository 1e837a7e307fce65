"""Messages wait out what is not their fault, on a virtual clock (Q2, Q3, Q17, Q18)."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from simulation.clock import VirtualLoop

from aip.errors import (
    AgentFailed,
    AgentLost,
    AIPError,
    BudgetExceeded,
    DeadlineExceeded,
    Denied,
    PlatformUnavailable,
    Sleeping,
    Unavailable,
)
from aip.governance.projects import QuotaExceeded
from aip.messaging import Delivery, Message, Messages, State, retries
from aip.messaging.message_limits import KEPT_S
from aip.models.errors import CutOff, QuotaExhausted, RateLimited, Rejected, Unreachable
from aip.runtime import outages
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.journal.records import Record
from aip.runtime.outages import PROBED, RESTARTS

HOUR_S = 3_600.0
DOWN = Unreachable("503")
SPENT = BudgetExceeded("spent", account="r-1/per_day", budget="per_day.usd")
PERSON_SPENT = BudgetExceeded("spent", account="r-1/per_person", budget="per_person.per_day.usd")
OUTSIDE = [
    *(DOWN, SPENT, RateLimited("429"), Rejected("key", status=401), QuotaExhausted("no credit")),
    *(PlatformUnavailable("restarts"), Unavailable("paused", is_paused=True), AgentLost("", returned=1)),
    *(BudgetExceeded("spent", account="r-1"), QuotaExceeded("today", retry=True)),
]


class World:
    """Each attempt ends in what `fault` gives for its message."""

    def __init__(self, fault: Callable[[Message], AIPError | None]) -> None:
        self.fault, self.loop = fault, VirtualLoop(random.Random(0))
        self.journal: list[tuple[int, bytes]] = []
        self.attempts: Counter[str] = Counter()
        self.done: list[str] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.start(Messages())

    def start(self, messages: Messages) -> None:
        self.messages = messages
        self.delivery = Delivery(
            messages,
            lambda *written: self.journal.extend(written),
            self.send,
            clock=self.loop.time,
            rng=random.Random(0),
            start_task=lambda work: self.tasks.append(self.loop.create_task(work)),
        )
        self.delivery.serve(*messages.lines())
        self.delivery.set_alarm()

    def stop(self) -> None:
        self.passes(0)
        for task in self.tasks:
            task.cancel()
        self.passes(0.001)

    async def send(self, message: Message, answers: bytes) -> bytes:
        self.attempts[message.id] += 1
        await asyncio.sleep(1)
        if error := self.fault(message):
            raise error
        self.done.append(message.id)
        return b"\xc0"

    def accept(self, id: str, to: str = "", sender: str = "client/ada", **more: Any) -> None:
        message = Message(id, sender, to or f"clerk@1/{id}", "do", b"\x80", self.loop.time(), **more)
        self.delivery.write(*self.messages.accept(message))
        self.delivery.serve(message.line)

    def passes(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def heals(self, seconds: float = HOUR_S) -> None:
        self.fault = lambda _: None
        self.passes(seconds)

    def state(self, id: str) -> State:
        return self.messages.get(id)[1].state


@pytest.fixture
def failing():
    made: list[World] = []

    def make(fault):
        made.append(World(fault if callable(fault) else lambda _: fault))
        return made[-1]

    yield make
    for world in made:
        world.stop()
        world.loop.close()


@pytest.mark.parametrize("error", OUTSIDE, ids=lambda one: one.code)
def test_message_survives_a_day_long_outage_without_counting_failures(failing, error):
    world = failing(error)
    world.accept("m")
    world.passes(24 * HOUR_S)
    assert world.state("m") in (State.SCHEDULED, State.WORKING)
    assert (world.messages.get("m")[1].failures, world.attempts["m"] < 250) == (0, True)
    world.heals(1.3 * outages.STALL_PAUSE_S_MAX)
    assert (world.done, len(world.messages.stalled)) == (["m"], 0)


@pytest.mark.parametrize(
    ("error", "state", "attempts"),
    [
        (Denied("no"), State.REFUSED, 1),
        (Rejected("no such model", status=404), State.FAILED, 1),
        (BudgetExceeded("its own part", account="r-1/ask/part"), State.REFUSED, 1),
        (BudgetExceeded("its run has ended"), State.REFUSED, 1),
        (QuotaExceeded("never fits", retry=False), State.FAILED, retries.FAILURES_MAX),
        (AgentFailed("no"), State.FAILED, retries.FAILURES_MAX),
        (AgentLost("crashed"), State.FAILED, retries.FAILURES_MAX),
        (DeadlineExceeded("hangs"), State.FAILED, retries.FAILURES_MAX),
        (PlatformUnavailable("void", may_last=True), State.FAILED, retries.FAILURES_MAX),
        (CutOff("may be charged"), State.FAILED, retries.COSTLY_FAILURES_MAX),
    ],
)
def test_error_that_the_message_may_have_caused_ends_it(failing, error, state, attempts):
    world = failing(error)
    world.accept("m")
    world.passes(3 * HOUR_S)
    assert (world.state("m"), world.attempts["m"]) == (state, attempts)


def test_outage_does_not_use_up_the_failure_limit(failing):
    world = failing(DOWN)
    world.accept("m")
    world.passes(HOUR_S)
    before, world.fault = world.attempts["m"], lambda _: AgentFailed("no")
    world.passes(HOUR_S)
    assert (world.state("m"), world.attempts["m"] - before) == (State.FAILED, retries.FAILURES_MAX)


def test_a_person_in_a_conversation_gets_the_error_soon(failing):
    world = failing(lambda message: DOWN if message.id == "down" else SPENT)
    for id in ("down", "spent"):
        world.accept(id, f"clerk@1/{conversation_key('user:ada', id)}")
    world.passes(120)
    assert (world.state("down"), world.state("spent")) == (State.FAILED, State.REFUSED)


def test_a_stall_ends_after_seven_days_with_its_cause(failing):
    world = failing(DOWN)
    world.accept("m")
    world.passes(KEPT_S + HOUR_S)
    progress = world.messages.get("m")[1]
    assert (progress.state, progress.error.code, world.attempts["m"] < 1_000) == ("expired", DOWN.code, True)


@pytest.mark.matrix
@pytest.mark.parametrize("error", [DOWN, SPENT, AgentFailed("no")])
@pytest.mark.parametrize("attempts", [1, 3, 8])
def test_explicit_attempt_limit_counts_every_attempt(failing, error, attempts):
    world = failing(error)
    world.accept("m", attempts=attempts)
    world.passes(HOUR_S)
    assert (world.state("m") in (State.FAILED, State.REFUSED), world.attempts["m"]) == (True, attempts)


@pytest.mark.parametrize("error", [DOWN, SPENT, RateLimited("", after_s=9_000), Sleeping("", until_s=1e12)])
def test_explicit_deadline_ends_any_wait(failing, error):
    world = failing(error)
    for id in "ab":
        world.accept(id, "clerk@1/one", within_s=600)
    world.passes(599)
    assert world.state("a") is not State.EXPIRED
    world.passes(3)
    world.heals()
    assert (world.state("a"), world.state("b"), world.done) == (State.EXPIRED, State.EXPIRED, [])


@pytest.mark.matrix
@pytest.mark.parametrize("error", [DOWN, SPENT, PERSON_SPENT])
@pytest.mark.parametrize("source", ["journal", "snapshot"])
def test_messages_keep_their_order_through_a_stall_and_a_restart(failing, error, source):
    world = failing(lambda message: error if message.id == "a" else None)
    for id in "abc":
        world.accept(id, "clerk@1/one")
    world.accept("other", "clerk@1/one", "client/bob")
    world.passes(HOUR_S)
    world.stop()
    restored = Messages()
    if source == "snapshot":
        restored.restore(world.messages.snapshot())
    for kind, payload in world.journal if source == "journal" else ():
        restored.apply(Record(0, 0, kind, payload))
    world.start(restored)
    world.passes(HOUR_S)
    world.heals()
    assert world.done == ["other", *"abc"]


def test_one_persons_budget_does_not_hold_up_what_an_agent_sends_for_others(failing):
    world = failing(lambda message: PERSON_SPENT if message.id == "ada" else None)
    for id in ("ada", "bob"):
        world.accept(id, "clerk@1/one", "desk@1/front")
    world.passes(60)
    world.heals()
    assert world.done == ["bob", "ada"]


def test_cancelling_a_stalled_message_unblocks_the_next(failing):
    world = failing(lambda message: SPENT if message.id == "a" else None)
    for id in "ab":
        world.accept(id, "clerk@1/one")
    world.passes(100)
    world.delivery.cancel("a")
    world.passes(2)
    assert world.done == ["b"]


def test_stalled_messages_back_off_together_and_resume_after_one_succeeds(failing):
    world = failing(DOWN)
    for number in range(1_000):
        world.accept(f"m{number}")
    world.passes(HOUR_S)
    assert world.attempts.total() < 2_000 + 2.5 * HOUR_S
    world.heals(30)
    assert len(world.done) == 1_000


@pytest.mark.parametrize(
    ("error", "done"), [(DOWN, ["m"]), (SPENT, ["m"]), (RateLimited("", after_s=500), [])]
)
def test_a_pause_can_be_ended_unless_a_server_has_asked_for_it(failing, error, done):
    world = failing(error)
    world.accept("m")
    world.passes(1.1)
    world.delivery.wake("m")
    world.heals(1.1)
    assert world.done == done


def plain_work(failing, is_probe_right=True, **more):
    """Work without a record in an outage. Its starts are in `starts`."""

    def fault(message):
        if is_probe_right and retries.probe_labels(world.messages.get(message.id)[1], world.loop.time()):
            return Unreachable("503", **{RESTARTS: "clerk@1", PROBED: True})
        world.starts.append(world.loop.time())
        return Unreachable("503", **{RESTARTS: "clerk@1"})

    world = failing(fault)
    world.starts = []
    world.accept("m", **more)
    return world


def test_non_durable_work_starts_five_times_in_the_longest_outage(failing):
    world = plain_work(failing)
    world.passes(200)
    assert len(world.starts) == 2
    world.passes(KEPT_S - 2 * HOUR_S)
    assert len(world.starts) == retries.FAILURES_MAX
    world.heals(1.3 * outages.STALL_PAUSE_S_MAX)
    assert world.done == ["m"]


def test_starts_become_rare_where_the_probe_passes_and_the_work_stalls(failing):
    world = plain_work(failing, is_probe_right=False)
    world.passes(KEPT_S)
    assert 15 <= len(world.starts) <= 21


def test_manual_retry_and_explicit_attempt_limit_skip_the_probe(failing):
    world = plain_work(failing)
    world.passes(100)
    for probes, starts in ((True, 2), (False, 3)):
        while not world.delivery.wake("m", probes=probes):
            world.passes(1)
        world.passes(2)
        assert len(world.starts) == starts
    limited = plain_work(failing, attempts=8)
    limited.passes(200)
    assert (len(limited.starts), limited.state("m")) == (8, State.FAILED)
