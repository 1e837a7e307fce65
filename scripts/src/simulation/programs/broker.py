"""Sends the work of a program of `families` until it ends, as the broker does, with all that can happen to its agent meanwhile.

Unlike in `driver.py`, a cell and its instance of the agent last from one attempt to the next, until a crash, a passivation or an
update ends them. The agent has its real address in the real checkpoint table, and an update is a real succession.

    during an attempt    a crash, a kill order that is lifted again, the cancellation, other messages to a reentrant agent
    between attempts     a crash, a passivation, an update, the cancellation, other messages, the decisions of people
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any

import msgspec

import aip
import aip.testing
from aip.errors import AIPError, Cancelled, to_record
from aip.runtime import codec
from aip.runtime.envelope import Kind
from aip.runtime.new_message import NewMessage
from aip.runtime.state.memory_checkpoints import MemoryCheckpoints
from aip.runtime.transcripts.step_log import MemorySteps

from . import outside
from .driver import ATTEMPT_S, ATTEMPTS_MAX, PLAN, WAITS, Lookup
from .outside import Observed
from .writer import Family, Program

KILLED = "refused.killed"
CANCEL = "aip.cancel", "1"
VISITORS_MAX = 3
SETTLE_S = 0.7  # Longer than an act takes.


@dataclass(slots=True)
class Ending:
    code: str
    answer: Any = None
    message: str = ""
    hint: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    visitors: list[str] = field(default_factory=list)
    states: dict[str, Any] = field(default_factory=dict)


class Bank(aip.Agent):
    reentrant = True

    @aip.capability(effect=True)
    async def pay(self, site: str, item: str) -> str:
        return await outside.pay(site, item)


class Link:
    """The way of one cell to the durable state. A crash loses a request, or only its answer."""

    def __init__(self, broker: Broker) -> None:
        self.is_lost = False
        self.held: dict[str, int] = {}  # The incarnation of each agent of this cell.
        self._broker = broker
        self._last: asyncio.Future[None] | None = None

    def __getattr__(self, name: str) -> Callable[..., Any]:
        broker = self._broker
        method = getattr(broker.steps if hasattr(broker.steps, name) else broker.checkpoints, name)

        async def request(*given: Any, **named: Any) -> Any:
            if name == "doubt_effect":  # Each cell of `aip.testing` makes the same ids.
                given = msgspec.structs.replace(given[0], id=f"e-{broker.rng.getrandbits(64):x}"), *given[1:]
            elif name == "save":
                broker.world.interrupt()
            await self._travel()
            answer = await method(*given, **named)
            if name == "activate" and answer.incarnation:
                self.held[given[0]] = answer.incarnation
            elif name == "begin_effect" and answer.status not in ("done", "doubt"):
                outside.BOOKED.set(results := broker.lookup.of(given[0], given[2]))
                broker.begun[given[0], given[2]] = results
            elif name == "end_effect":
                broker.begun.pop((given[0], given[2]), None)
            await self._travel()
            return answer

        return request

    async def committed(self, *, is_synced: bool = False) -> None:
        """Return at once, since the simulated platform has no database."""

    def append(self, *entry: Any) -> asyncio.Future[None]:
        async def write(before: asyncio.Future[None] | None) -> None:
            if before is not None and not before.done():
                await asyncio.wait([before])
            await self._travel()
            await self._broker.steps.append(*entry)

        self._last = asyncio.Task(write(self._last))
        return self._last

    async def send(self, message: NewMessage) -> str:
        sent, request = self._broker.sent, codec.decode(message.payload)
        self._broker.books.leave(request)
        await self._travel()
        if message.key not in sent:
            sent[message.key] = _post(request)
        await self._travel()
        return sent[message.key]

    async def _travel(self) -> None:
        if delay_s := self._broker.delays.choice((0, 0, 0.001, 0.004)):
            await asyncio.sleep(delay_s)
        if self.is_lost:
            raise asyncio.CancelledError


def _post(request: dict[str, Any]) -> str:
    """The act of a message or a connector. It takes no time, so it is never in doubt."""
    return outside.books.book(f"{request['site']} {request['item']}")


class Broker:
    """`versions` are the agent before and after an update that only moves its lines."""

    def __init__(
        self, seed: int, family: Family, program: Program, books: Observed, versions: Sequence[Any]
    ) -> None:
        self.world, self.injected = books.world, Counter[str]()
        self.rng, self.delays = random.Random(f"{seed} broker"), random.Random(f"{seed} delays")
        self.steps, self.checkpoints = MemorySteps(), MemoryCheckpoints()
        self.begun: dict[tuple[str, str], list[Any]] = {}  # Effects without an outcome, with their results.
        self.sent: dict[str, str] = {}
        self.lookup, self.spelling = Lookup(), program.spelling
        self._family, self.books, self._versions, self._version = family, books, versions, 0
        self._faults_left = self.rng.choice((0, 1, 2, 4)) if program.is_durable else 0
        self._restarts = self.rng.choice((0.0, 0.3, 0.8))  # The share of the waits.
        self._may_update = self.rng.random() < 0.25
        self._visitors_max = self.rng.randint(0, VISITORS_MAX) if family.has_visitors else 0
        self._stop = self.rng.choice(("cancel",) * 6 + ("kill",)) if family.is_cancelled else ""
        self._stops_running = self.rng.random() < 0.4
        self._visitors: list[str] = []
        self._visit: asyncio.Task[None] | None = None
        self._answers: dict[str, Any] = {}
        self._call: asyncio.Task[Ending] | None = None
        self._is_cut = False  # The running attempt, by a fault after which it is sent again.
        self._closing = AsyncExitStack()

    async def settle(self) -> Ending:
        await self._start()
        ending = await self._work()
        ending.visitors = self._visitors
        if ending.code in ("done", Cancelled.code) and hasattr(self._versions[0], "show"):
            await self._finish_visitors()
            ending.states["in memory"] = (await self._own("show")).answer
            if not self._family.is_cancelled:  # A cancellation may cut the last checkpoint off.
                await self._restart("crash")
                ending.states["after a restart"] = (await self._own("show")).answer
        await self._crash()
        return ending

    async def _work(self) -> Ending:
        for _ in range(ATTEMPTS_MAX):
            ending = await self._attempt()
            if self._is_cut:
                await self._meanwhile()
            elif ending.code in WAITS:
                await self._wait(ending)
            else:
                return ending
        return Ending("endless", message=f"{ATTEMPTS_MAX} attempts")

    def _inject(self, fault: str) -> None:
        self.injected[fault] += 1
        self.world.note(fault)

    # Cells ------------------------------------------------------------------------------------------------------------

    @property
    def _type(self) -> str:
        return f"desk@{self._version:012}"

    async def _start(self) -> None:
        self.books.process += 1
        self._before, self._link = asyncio.all_tasks(), Link(self)
        kind = aip.testing.configured(self._versions[self._version], self._type)
        self._platform: Any = await self._closing.enter_async_context(
            aip.testing.platform(kind, Bank, plan=PLAN, effects={"books": _post})
        )
        self._platform.checkpoints.table, self._platform.answers = self.checkpoints.table, self._answers
        self._cell = next(iter(self._platform.cells.values()))
        self._cell.steps = self._cell.checkpoints = self._link
        self._cell.services.send, dispatch = self._link.send, self._cell.dispatch

        def watched(envelope: Any, *more: Any, **named: Any) -> Any:
            if envelope.capability == "pay":
                self.books.leave(codec.decode(envelope.payload))
            return dispatch(envelope, *more, **named)

        self._cell.dispatch = watched
        if self.books.is_stopped and self._stop == "kill":
            self._platform.kill("desk")

    async def _crash(self) -> None:
        self._link.is_lost = self._cell.tasks.ended = True
        while left := asyncio.all_tasks() - self._before:
            for task in sorted(left, key=lambda one: (len(one.get_name()), one.get_name())):
                task.cancel()
            await asyncio.wait(left, timeout=0.01)
        self._cell.checkpoints = MemoryCheckpoints()
        self._cell.host.agents.clear()
        await self._closing.aclose()
        for agent, incarnation in self._link.held.items():
            await self.checkpoints.release(agent, incarnation)

    async def _restart(self, how: str) -> None:
        """A crash, a passivation or an update."""
        if how != "crash":
            await asyncio.sleep(SETTLE_S)
            for activation in list(self._cell.host.agents.values()):
                await asyncio.create_task(self._cell.host.stop(activation))
        if how == "passivation":
            return
        await self._crash()
        if how == "update":
            older, table = self._type, self.checkpoints.table
            self._version += 1
            if record := table.upgrades.decide_succeed(self._type, [older]):
                table.apply(record)
        await self._start()

    # Messages ---------------------------------------------------------------------------------------------------------

    async def _send(self, capability: str, arguments: dict[str, Any], **fields: Any) -> Ending:
        cell, envelope = self._platform._envelope(
            f"{self._type}/a", capability, arguments, Kind.CALL, ATTEMPT_S, fields
        )
        try:
            return Ending("done", codec.decode(await cell.dispatch(envelope) or b"\xc0"))
        except AIPError as error:
            return Ending(to_record(error).code, None, error.message, error.hint or "", error.details)

    async def _own(self, capability: str, number: int = 0) -> Ending:
        """Send a message that is not the work, and that nothing disturbs."""
        arguments, key = {"number": number} if number else {}, f"{capability}-{number or self.books.process}"
        ending = await self._send(capability, arguments, idempotency_key=key)
        is_fine = ending.code == "done" or (capability, ending.code) == ("subscribe", "work.sleeping")
        self.world.check("live", is_fine, f"{capability} ends in {ending.code}: {ending.message}")
        return ending

    async def _next_visitor(self) -> None:
        if len(self._visitors) < self._visitors_max:
            self._visitors.append(self.rng.choice(("deposit", "deposit", "subscribe")))
            self._inject("other message")
            await self._own(self._visitors[-1], len(self._visitors))

    async def _finish_visitors(self) -> None:
        for number, capability in enumerate(self._visitors, 1):
            if capability == "subscribe":
                await _skip(5)
                await self._own(capability, number)

    async def _attempt(self) -> Ending:
        books, loop = self.books, asyncio.get_running_loop()
        books.begin_attempt()
        labels = (CANCEL,) if books.is_stopped and self._stop == "cancel" else ()
        call = self._call = loop.create_task(self._send("work", {}, idempotency_key="work", labels=labels))
        self._is_cut = False

        def interrupt() -> None:
            if self.rng.random() < 0.2:  # Never at once: what takes no time is not cut in two.
                loop.call_later(self.rng.choice((0.003, 0.01, 0.3)) * self.rng.random(), self._disturb, call)

        self.world.interrupt = interrupt
        interrupt()
        await asyncio.wait([call])
        self.world.interrupt = lambda: None
        ending = Ending("cut off") if call.cancelled() else call.result()
        self.world.note(f"attempt: {ending.code} {ending.message}")
        if self._link.is_lost:
            await self._restart("crash")
            return ending
        if self._visit is not None:
            await self._visit
        await asyncio.sleep(SETTLE_S)  # Tasks that have outlived the turn get their chance to do harm.
        if self._is_cut and not (books.is_stopped and self._stop == "kill"):
            self._platform.lift("desk")
        self._is_cut &= ending.code in ("cut off", KILLED)
        return ending

    def _disturb(self, call: asyncio.Task[Ending]) -> None:
        if call.done() or self._is_cut or not (self._visit is None or self._visit.done()):
            return
        rng, books = self.rng, self.books
        if self._stop and self._stops_running and not books.is_stopped and rng.random() < 0.6:
            self._stop_work()
            if self._stop == "cancel":
                self._is_cut = call.cancel()
        elif self._versions[0].reentrant and len(self._visitors) < self._visitors_max and rng.random() < 0.7:
            self._visit = asyncio.create_task(self._next_visitor())
        elif self._faults_left:
            self._faults_left -= 1
            self._is_cut = True
            if rng.random() < 0.2 and not books.is_stopped:
                self._inject("kill desk")
                self._platform.kill("desk")
            else:
                self._inject("crash")
                self._link.is_lost = self._cell.tasks.ended = True
                call.cancel()

    def _stop_work(self) -> None:
        self._inject(self._stop)
        self.books.is_stopped = True
        if self._stop == "kill":
            self._platform.kill("desk")
            # Until the next sweep the turn could still send, and only a real broker would stop that message.
            self._cell.host.enforce(time.time())

    # Waits ------------------------------------------------------------------------------------------------------------

    async def _meanwhile(self) -> None:
        for _ in range(2):
            if self.rng.random() < 0.4:
                await self._next_visitor()
            if self.rng.random() < self._restarts / 2:
                may_update = self._may_update and not self._version
                self._inject(how := self.rng.choice(("crash", "passivation", *["update"] * 2 * may_update)))
                await self._restart(how)

    async def _wait(self, ending: Ending) -> None:
        """Wait for the earliest sleep or for one decision of a person, unless the work is stopped first."""
        books, rng = self.books, self.rng
        waits = ending.details.get("waits") or [{"code": ending.code, "details": ending.details}]
        is_in_doubt = any(one["code"] == "effect.in_doubt" for one in waits)
        if not is_in_doubt:
            books.suspend()
        await self._meanwhile()
        due_s = min(one["details"].get("until_s", float("inf")) for one in waits) - time.time()
        if self._stop and not books.is_stopped and rng.random() < (0.2 if self._stops_running else 0.5):
            self._stop_work()
            books.ended_asleep = None if is_in_doubt or due_s < 1 else set(books.ended)
            return
        asked = [one["details"] for one in waits if one["code"] != "work.sleeping"]
        takes_s = rng.choice((1, 60, 3_600))
        await _skip(min(due_s, takes_s) if asked else due_s)
        if not asked or due_s < takes_s:
            return
        if questions := rng.choice(asked).get("questions"):
            self._answers[rng.choice(questions)["id"]] = "yes"
            return
        while self.begun:
            (agent, key), results = self.begun.popitem()
            await self.checkpoints.end_effect(agent, 0, key, codec.encode(results[0]) if results else None)


async def _skip(seconds: float) -> None:
    """Let time pass in one leap: a living cell would tick through all of it."""
    loop: Any = asyncio.get_running_loop()
    loop.pass_time(seconds)
    await asyncio.sleep(0.01)
