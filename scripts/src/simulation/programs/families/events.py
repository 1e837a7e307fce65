"""Work that races waits for outside events, while events arrive and other work takes some of them.

The winner of a race depends on the timing, so `reference.py` cannot execute these programs. Each event is accounted for instead:

    lost      an event has reached neither the code nor other work, and no longer waits in its queue
    twice     an event has reached the code twice, or the code and also other work or its queue
    order     the code has got an event before an older one of its name
    replay    an attempt has got other events than the one before it, which had not failed
    acts      an event was paid for twice, or the work has paid for one that it has not got in the end
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from aip.errors import Cancelled
from aip.runtime import codec

from ..broker import KILLED, Broker, Ending
from ..generate import Block, Node
from ..outside import Observed
from ..verdict import Fault
from ..writer import Family, Program, Writer, among_others, inner, lines

NAMES = ("add", "remove", "close")
ARRIVALS_S = (0, 0, 0, 0.01, 0.05, 1, 30, 900)  # Each is the latest time of an event after the work's start.
PAUSES_S = (0.002, 0.01, 5, 600)
FAILED = "agent.failed"
RETRIES_MAX = 2
OTHER_WORK = "other work"


# Programs -------------------------------------------------------------------------------------------------------------


def draw(rng: random.Random, node: Callable[..., Node]) -> Block:
    kinds = rng.choices(("race", "race", "time-out", "group", "single", "flaky"), k=rng.randint(1, 3))
    last = rng.choice(((), (), ("left open",), ("race", "fail")))
    return (*among_others(rng, node, "race", *kinds), *map(node, last))


def _pay(write: Writer, node: Node) -> str:
    return write.rng.choice(("pass", "await " + write.act(f"pay{node.site}", "event")))


def _rounds(write: Writer, *body: str) -> str:
    return lines(f"for _ in range({write.rng.randint(1, 4)}):", inner(*body))


def _start_race(write: Writer, node: Node) -> str:
    rng = write.rng
    names = tuple(rng.sample(NAMES, rng.randint(1, 3)))
    rival = rng.choice(
        (f"ctx.sleep({rng.choice(PAUSES_S)})", write.step("load", "load", f'"load{node.site}"', '"x"'))
    )
    return lines(
        f"waits = [asyncio.create_task(ctx.wait_for_event(name)) for name in {names}]",
        f"rival = asyncio.create_task({rival})",
        "done, pending = await asyncio.wait([*waits, rival], return_when=asyncio.FIRST_COMPLETED)",
    )


def _race(write: Writer, node: Node) -> str:
    return _rounds(
        write,
        _start_race(write, node),
        lines("for task in pending:", inner("task.cancel()")),
        "events = [wait.result() for wait in waits if wait in done]",
        "received(*events)",
        write.rng.choice(("", "", "await asyncio.gather(*pending, return_exceptions=True)")),
        lines("for event in events:", inner(_pay(write, node))),
    )


def _left_open(write: Writer, node: Node) -> str:
    """A race whose losers are still waiting when the work returns."""
    return lines(_start_race(write, node), "received(*[wait.result() for wait in waits if wait in done])")


def _limited(write: Writer, node: Node) -> str:
    rng = write.rng
    wait, limit_s = (
        f'ctx.wait_for_event("{rng.choice(NAMES)}", timeout=600)',
        rng.choice((0.003, 0.008, 0.02)),
    )
    limited = rng.choice(
        (
            f"event = await asyncio.wait_for({wait}, {limit_s})",
            lines(f"async with asyncio.timeout({limit_s}):", inner(f"event = await {wait}")),
        )
    )
    return _rounds(
        write,
        "try:",
        inner(f"event = await {wait}" if node.kind == "single" else limited),
        "except (TimeoutError, aip.errors.EventTimeout):",
        inner("continue"),
        "received(event)",
        _pay(write, node),
    )


def _group(write: Writer, node: Node) -> str:
    names = tuple(write.rng.sample(NAMES, write.rng.randint(2, 3)))
    return lines(
        "async def first(wait, results, tasks):",
        inner(
            "results.append(result := await wait)",
            lines("if result is not None:", inner("received(result)")),
            lines("for task in tasks:", inner("task.cancel()")),
        ),
        _rounds(
            write,
            "results, tasks = [], []",
            "async with asyncio.TaskGroup() as group:",
            inner(
                f"for wait in [*map(ctx.wait_for_event, {names}), ctx.sleep({write.rng.choice(PAUSES_S)})]:",
                inner("tasks.append(group.create_task(first(wait, results, tasks)))"),
            ),
        ),
    )


FORMS = {
    "race": _race,
    "left open": _left_open,
    "time-out": _limited,
    "single": _limited,
    "group": _group,
    "flaky": lambda write, node: "await " + write.step("confirm", "confirm", f'"confirm{node.site}"', "1"),
    "fail": lambda write, node: 'raise ValueError("the work fails")',
}


# The broker's events --------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Event:
    name: str
    data: str
    arrives_s: float
    holder: str = ""  # The id of the wait that has claimed it, or `OTHER_WORK`.


class EventBroker(Broker):
    """A broker with outside events. It also repeats work that has failed."""

    def __init__(
        self, seed: int, family: Family, program: Program, books: Observed, versions: Sequence[Any]
    ) -> None:
        super().__init__(seed, family, program, books, versions)
        rng = self._event_rng = random.Random(f"{seed} events")
        times_s = sorted(rng.random() * rng.choice(ARRIVALS_S) for _ in range(rng.randint(2, 10)))
        self.events = [
            Event(name := rng.choice(NAMES), f"{name}{number}", time.time() + after_s)
            for number, after_s in enumerate(times_s)
        ]
        self.received: list[str] = []  # By the code, in the attempt that has come furthest since a failure.
        self._other_share = rng.choice((0, 0, 0.1))  # Of the claims, before which other work takes an event.
        if rng.random() < 0.6:
            self._stop = ""
        self._has_failed, append = False, self.steps.append

        def watched(id: str, attempt: int, number: int, entry: bytes, state: Any) -> asyncio.Future[Any]:
            # A crash may keep these outcomes from their caller. Both drop the records on which nothing has acted.
            self._has_failed |= state == "failed" or (
                state == "interrupted" and books.is_stopped and self._stop == "cancel"
            )
            return append(id, attempt, number, entry, state)

        vars(self.steps)["append"] = watched

    async def _start(self) -> None:
        await super()._start()
        link, services = self._link, self._cell.services

        async def request(action: Callable[[], Any]) -> Any:
            self.world.interrupt()
            await link._travel()
            answer = action()
            await link._travel()
            return answer

        services.claim_event = lambda work, *wait: request(lambda: self._claim(*wait))
        services.release_events = lambda work, waits: request(lambda: self._release(waits))

    def _unclaimed(self, name: str, until_s: float) -> Iterator[Event]:
        return (
            event
            for event in self.events
            if event.name == name and not event.holder and event.arrives_s <= until_s
        )

    def _claim(self, name: str, wait: str, until_s: float) -> tuple[bytes, float] | None:
        if self._event_rng.random() < self._other_share and (
            taken := next(self._unclaimed(name, time.time()), None)
        ):
            taken.holder = OTHER_WORK
            self.world.note(f"{OTHER_WORK} takes {taken.data}")
        claimed = next((event for event in self.events if event.holder == wait), None)
        if claimed is None and (claimed := next(self._unclaimed(name, min(until_s, time.time())), None)):
            claimed.holder = wait
            self.world.note(f"wait {wait[:6]} claims {claimed.data}")
        return (codec.encode({"data": claimed.data}), claimed.arrives_s) if claimed else None

    def _release(self, waits: list[tuple[str, str]]) -> None:
        for event in self.events:
            if (event.name, event.holder) in waits:
                event.holder = ""
                self.world.note(f"{event.data} is released")

    async def _work(self) -> Ending:
        for _ in range(RETRIES_MAX):
            if (ending := await super()._work()).code != FAILED:
                return ending
        return await super()._work()

    async def _attempt(self) -> Ending:
        self.books.received = []
        if self._has_failed:  # A retry may drop the records on which nothing has acted.
            self.received, self._has_failed = [], False
        ending = await super()._attempt()
        shorter, longer = sorted((self.received, self.books.received), key=len)
        self.world.check("replay", longer[: len(shorter)] == shorter, f"got {longer} and {shorter}")
        self.received = longer
        return ending

    async def _wait(self, ending: Ending) -> None:
        """Wake the work early, when an event arrives for one of its waits."""
        for wait in ending.details.get("waits") or [{"details": ending.details}]:
            details = wait["details"]
            if event := next(self._unclaimed(details.get("event", ""), math.inf), None):
                details["until_s"] = max(time.time(), min(details["until_s"], event.arrives_s))
        await super()._wait(ending)


def judge(broker: EventBroker, ending: Ending) -> Fault | None:
    return next(_faults(broker, ending), None)


def _faults(broker: EventBroker, ending: Ending) -> Iterator[Fault]:
    is_stopped = ending.code in (Cancelled.code, KILLED) and broker.books.is_stopped
    if not (
        ending.code == "done"
        or is_stopped
        or broker.spelling.excuses(ending.code)
        or "the work fails" in ending.message
        or "not confirmed" in ending.message
    ):
        yield "live", f"ends in {ending.code}: {ending.message}"
    received = Counter(broker.received)
    for event in broker.events:
        is_held = event.holder not in ("", OTHER_WORK)
        if received[event.data] > is_held:
            yield (
                "twice",
                f"the code has got {broker.received}, and {event.data} is with {event.holder or 'its queue'}",
            )
        # Work that a kill order has ended keeps a claim that was on its way, for a person's retry.
        if is_held and not received[event.data] and ending.code != KILLED:
            yield "lost", f"{event.data} is used up, and the code has got only {broker.received}"
    for name in NAMES:
        in_order = [event.data for event in broker.events if event.name == name and event.data in received]
        if [data for data in broker.received if data in in_order] != in_order:
            yield "order", f"the code has got {broker.received}"
    paid = Counter(item for act in broker.books.acts if (item := act.split()[1]) != "x")
    if paid - received and ending.code != KILLED:
        yield "acts", f"{broker.books.acts} were made for the events {broker.received}"


FAMILY = Family(draw, FORMS, is_cancelled=True, broker=EventBroker, judge=judge)
