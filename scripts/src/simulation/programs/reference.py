"""The uninterrupted executions of a program, in plain asyncio and without AIP.

A program has several of them if it leaves something open. Each such place is a choice, and all choices are tried:

    a read of the clock, a set, …       gives one of the values that an attempt has read there
    another message                     comes before a statement if it had come when an attempt was there
    the cancellation                    finds a branch in any wait, step or act, but before an act that had not started by then
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import inspect
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

from simulation.clock import VirtualLoop
from simulation.simulate import end_tasks

from . import outside
from .loading import loaded
from .outside import Books, Observed, Read
from .writer import Program

CANCELLED = "cancelled"
LONG_S = 1_000.0  # More than all of a program's own pauses.


def _capability(function: Any = None, effect: bool = False, **_: Any) -> Any:
    def as_act(method: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *given: _Context(cast("_Chosen", outside.books))._do(method, *given)

    return function or (as_act if effect else lambda marked: marked)


_AIP = SimpleNamespace(Agent=object, Context=object, Service=list, capability=_capability)


@dataclass(frozen=True, slots=True)
class Execution:
    books: Books
    sequences: list[list[str]]  # The acts of each task.
    answer: Any  # Or `CANCELLED`.
    state: Any


class _NotStarted(Exception):
    """The cancellation has come before this act."""


def executions(
    program: Program, observed: Observed, visitors: Sequence[str], is_cancelled: bool
) -> Iterator[Execution]:
    """`visitors` are the capabilities of the other messages, in their order."""
    loop, chosen = VirtualLoop(random.Random(0)), list[int]()
    with loaded(program.text.replace("import aip\n", "\n"), aip=_AIP) as module:
        try:
            while True:
                books = _Chosen(program, observed, chosen, module.Desk(), visitors)
                with outside.kept_in(books):
                    execution = loop.run_until_complete(books.execute(is_cancelled))
                yield execution
                made = books.choices
                while made and made[-1][0] + 1 == made[-1][1]:
                    made.pop()
                if not made:
                    return
                chosen = [*(one for one, _ in made[:-1]), made[-1][0] + 1]
        finally:
            end_tasks(loop)


class _Chosen(Books):
    """The books of one execution, which makes the `chosen` choices, and after them the first of each."""

    def __init__(
        self, program: Program, observed: Observed, chosen: list[int], agent: Any, visitors: Sequence[str]
    ) -> None:
        super().__init__()
        self.choices: list[tuple[int, int]] = []  # Each with the number of its options.
        self.awaits_cancellation = False
        self.state: Any = getattr(agent, "State", dict)()
        self._program, self._observed, self._agent, self._visitors = program, observed, agent, visitors
        self._chosen = itertools.chain(chosen, itertools.repeat(0))
        self._in_time = Counter(observed.in_time)
        self._sequences: defaultdict[Any, list[str]] = defaultdict(list)

    async def execute(self, is_cancelled: bool) -> Execution:
        agent = self._agent
        await agent.on_start(_Context(self))
        self.awaits_cancellation = is_cancelled
        work = asyncio.create_task(agent.work(_Context(self)))
        await asyncio.wait([work], timeout=LONG_S)
        self.awaits_cancellation = False
        work.cancel()
        await asyncio.sleep(LONG_S)
        self._visit(len(self._visitors))
        answer = CANCELLED if work.cancelled() else work.result()
        state = await agent.show(_Context(self)) if hasattr(agent, "State") else None
        return Execution(self, list(self._sequences.values()), answer, state)

    def choose(self, options: Sequence[Any]) -> Any:
        self.choices.append((index := next(self._chosen), len(options)))
        return options[index]

    def book(self, act: str) -> str:
        if act.partition(" ")[0] in self._program.once and act in self.acts:
            return f"{act} #1"
        if self.awaits_cancellation and self.acts.count(act) >= self._in_time[act]:
            raise _NotStarted
        self._sequences[asyncio.current_task()].append(act)
        return super().book(act)

    def read(self, value: Any, is_free: bool = True) -> Any:
        values = self._observed.values.get(place := self.place()) if is_free else None
        if not values:
            return value
        # A value that the ledger shows has been chosen: trying the others would only take time.
        words = {word for act in self._observed.acts for word in act.split()}
        # If the line compares or rounds its value, an equal value in the ledger is that of another line.
        is_compared = "<" in place[0] or "int(" in place[0]
        shown = [one for one in values if len(str(one)) > 6 and str(one) in words and not is_compared]
        return self.choose(shown or values)

    def look(self, place: Read) -> None:
        self._visit(self.choose(self._observed.visitors_at.get(place) or [0]))

    def _visit(self, count: int) -> None:
        for number in range(self.visitors + 1, count + 1):
            with contextlib.suppress(StopIteration):
                getattr(self._agent, self._visitors[number - 1])(number, _Context(self)).send(None)


class _Context:
    """A context that runs each function once, and takes no time."""

    def __init__(self, books: _Chosen) -> None:
        self._books = books

    async def _do(self, function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        try:
            result = function(*arguments, **named)
            result = await result if inspect.isawaitable(result) else result
        except _NotStarted:
            await asyncio.Future()
        if self._books.awaits_cancellation and self._books.choose((False, True)):
            await asyncio.Future()
        return result

    async def effect(self, name: str, action: Any, /, *arguments: Any, key: str = "", **named: Any) -> Any:
        if callable(action):
            return await self._do(action, *arguments, **named)
        return await self._do(outside.post, **action)

    async def step(self, name: str, function: Callable[..., Any], /, *arguments: Any) -> Any:
        return await self._do(function, *arguments)

    async def call(self, target: str, capability: str, arguments: Mapping[str, Any], **_: str) -> Any:
        return await self._do(outside.post, **arguments)

    async def call_own(self, capability: str, arguments: Mapping[str, Any], **_: str) -> Any:
        return await self._do(outside.post, **arguments)

    def key(self, *parts: Any) -> str:
        return ""  # `Program.once` says which equal acts are one.

    async def update(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        if self._books.awaits_cancellation and self._books.choose((False, True)):
            await asyncio.Future()  # As an act, it had not started.
        before = copy.deepcopy(self._books.state)
        try:
            return await self._do(function, self._books.state, *arguments)
        except outside.Declined:
            self._books.state = before
            raise

    async def state(self) -> Any:
        return await self._do(copy.deepcopy, self._books.state)

    async def send(self, target: str, message: Mapping[str, Any], capability: str) -> Any:
        return await self._do(outside.post, **message)

    async def sleep(self, *_: Any) -> None:
        await self._do(lambda: None)

    question = checkpoint = now = uuid = sleep  # `noted` gives the values.

    async def random(self) -> random.Random:
        return random.Random(0)
