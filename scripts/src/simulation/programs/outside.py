"""The functions that the programs of `families` call, and the ledger behind them.

An *act* is a text such as `pay3 b`: its site and its item. Its receipt is `pay3 b #1`, with the number of that act so far. All
bookkeeping is in the global `books`, so a program's closures and its agent hold only what those of a user would hold.
"""

from __future__ import annotations

import asyncio
import functools
import random
import sqlite3
import sys
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from unittest.mock import patch

from aip.governance.effects.connector import EffectFailed

from .loading import FILE, LINES
from .world import World

DELAYS_S = (0.0, 0.001, 0.02, 0.3)
READS_MAX = 100  # Of one line in one attempt. More is an endless loop.

# The results of the effect that runs now: what a person finds who looks that effect up.
BOOKED: ContextVar[list[Any] | None] = ContextVar("booked", default=None)

Read = tuple[str, int]  # The text of a line, and the number of this pass through it in its attempt.


class Declined(Exception):
    """The outside world has done nothing."""


@dataclass(frozen=True)
class Invoice:
    number: int
    usd: int = 10


class Order:
    def __init__(self, number: int) -> None:
        self.number = number


class Unordered(set[str]):
    """A set of texts in the order of one process, as with hash randomisation."""

    def __init__(self, order: tuple[str, ...]) -> None:
        super().__init__(order)
        self._order = order

    def __iter__(self) -> Iterator[str]:
        return iter(self._order)


IN_A_STEP = "", 0  # The place of a read by the function of a step, which the program has only named.


class Books:
    """What an execution does to the world. `reference.py` and `Observed` decide what it reads."""

    def __init__(self) -> None:
        self.acts: list[str] = []
        self.tries: Counter[str] = Counter()
        self.passes: Counter[str] = Counter()
        self.began: set[int] = set()
        self.ended: set[int] = set()
        self.received: list[str] = []  # The outside events that the code of this attempt has got.
        self.visitors = 0
        self.process = 0

    def book(self, act: str) -> str:
        self.acts.append(act)
        return f"{act} #{self.acts.count(act)}"

    def place(self) -> Read:
        """The line of the program that is reading."""
        frame: Any = sys._getframe()
        while not frame.f_code.co_filename.endswith(FILE):
            if frame.f_back is None:
                return IN_A_STEP
            frame = frame.f_back
        line = LINES[frame.f_code.co_filename][frame.f_lineno - 1].strip()
        self.passes[line] += 1
        if self.passes[line] > READS_MAX:
            raise RuntimeError(f"the loop does not end: {line}")
        return line, self.passes[line]

    async def delay(self, act: str) -> None:
        """Take the time of a request."""

    def start(self, act: str) -> None:
        """Take note of a request that may act."""

    def read(self, value: Any, is_free: bool = True) -> Any:
        """The value of a read. It `is_free` if it does not follow from the program's own acts."""
        return value

    def look(self, place: Read) -> None:
        """Take note of a statement whose outcome depends on the messages that have come before it."""


class Observed(Books):
    """The books of the run under test, through all of its attempts."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world
        self.values: defaultdict[Read, list[Any]] = defaultdict(list)  # Each one that an attempt has read.
        self.visitors_at: defaultdict[Read, list[int]] = defaultdict(list)
        self.is_stopped = False  # By a cancellation or a final kill order.
        self.started: Counter[str] = Counter()  # Until then, and not booked yet.
        self.on_their_way: set[str] = set()  # Calls and messages that had left by then.
        self.in_time: list[str] = []  # The acts that had started until then.
        self.ended_asleep: set[int] | None = None  # `ended` at the cancellation of work that waits.
        self._settled: set[Read] = set()

    def begin_attempt(self) -> None:
        self.passes.clear()

    def suspend(self) -> None:
        """Work that waits has happened: a later message cannot have come before what it has done."""
        self._settled.update(self.visitors_at)

    async def delay(self, act: str) -> None:
        self.world.interrupt()
        try:
            await asyncio.sleep(self.world.rng(act).choice(DELAYS_S))
        except asyncio.CancelledError:
            self.started.pop(act, None)
            raise

    def start(self, act: str) -> None:
        self.started[act] += not self.is_stopped

    def leave(self, request: dict[str, Any]) -> None:
        """A sender cannot take a request back, and learns its outcome only by sending it again."""
        if not self.is_stopped:
            self.on_their_way.add(f"{request['site']} {request['item']}")

    def book(self, act: str) -> str:
        self.world.note(f"acts: {act}")
        if self.started.pop(act, 0) or act in self.on_their_way or not self.is_stopped:
            self.in_time.append(act)
        self.world.interrupt()
        return super().book(act)

    def read(self, value: Any, is_free: bool = True) -> Any:
        if (place := self.place()) != IN_A_STEP and value not in (values := self.values[place]):
            self.world.note(f"reads {value} in `{place[0]}`")
            values.append(value)
        return value

    def look(self, place: Read) -> None:
        if place not in self._settled and self.visitors not in self.visitors_at[place]:
            self.visitors_at[place].append(self.visitors)


books = Books()


@contextmanager
def kept_in(these: Books) -> Iterator[None]:
    with patch(f"{__name__}.books", these):
        yield


@contextmanager
def watched_reads(seed: int) -> Iterator[None]:
    """Pass a program's calls of `time.time`, `random.random` and `uuid.uuid4` through the books."""
    rng = random.Random(f"{seed} reads")

    def watched(real: Callable[[], Any], draw: Callable[[], Any]) -> Callable[[], Any]:
        @functools.wraps(real)
        def function() -> Any:
            return books.read(draw()) if sys._getframe(1).f_code.co_filename.endswith(FILE) else real()

        return function

    with (
        patch("time.time", watched(time.time, time.time)),
        patch("random.random", watched(random.random, lambda: rng.choice((0.1, 0.4, 0.6, 0.9)))),
        patch("uuid.uuid4", watched(uuid.uuid4, lambda: uuid.UUID(int=rng.getrandbits(128), version=4))),
    ):
        yield


# Acts -----------------------------------------------------------------------------------------------------------------


def name_of(item: Any) -> str:
    if isinstance(item, tuple | list):
        return " ".join(map(name_of, item))
    if isinstance(item, dict | sqlite3.Row):
        return str(item["number"])
    return str(item.number if isinstance(item, Invoice | Order) else item)


def _booked(result: Any) -> Any:
    if (results := BOOKED.get()) is not None:
        results.append(result)
    return result


def post(site: str, item: Any) -> str:
    return str(_booked(books.book(f"{site} {name_of(item)}")))


async def pay(site: str, item: Any) -> str:
    books.start(act := f"{site} {name_of(item)}")
    await books.delay(act)
    receipt = post(site, item)
    await books.delay(act)
    return receipt


async def charge(site: str, item: Any) -> str:
    """Pay, but decline the second try."""
    books.tries[site] += 1
    if books.tries[site] == 2:
        raise Declined(f"{site} is declined")
    return await pay(site, item)


async def charge_or_fail(site: str, item: Any) -> str:
    """The same, and say that nothing has happened."""
    try:
        return await charge(site, item)
    except Declined as declined:
        raise EffectFailed(str(declined)) from None


async def pay_and_raise(site: str, item: Any) -> str:
    """Pay, and raise after the first payment."""
    receipt = await pay(site, item)
    books.tries[site] += 1
    if books.tries[site] == 1:
        raise Declined(f"the mail of {site} has bounced")
    return receipt


class Till:
    """A client, which a program declares as a service."""

    async def pay(self, site: str, item: Any) -> str:
        return await pay(site, item)


def send_next(site: str, count: int) -> bool:
    """Send the first mail of an outbox, and tell whether there are more."""
    sent = sum(act.startswith(f"{site} ") for act in books.acts)
    if sent < count:
        books.book(f"{site} {sent}")
    return bool(_booked(sent + 1 < count))


# Reads ----------------------------------------------------------------------------------------------------------------


async def load(site: str, item: Any) -> str:
    await books.delay(f"load {site}")
    return f"{site} {name_of(item)} #0"


async def confirm(site: str, failures: int) -> str:
    """Fail at the first tries."""
    await books.delay(site)
    books.tries[site] += 1
    if books.tries[site] <= failures:
        raise Declined(f"{site} is not confirmed")
    return "confirmed"


def _row(number: int) -> Any:
    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        return database.execute("select ? as number, 10 as usd", (number,)).fetchone()


ITEMS: dict[str, Callable[[int], Any]] = {
    "text": lambda number: "abcdef"[number],
    "int": lambda number: 1_000 + number,
    "uuid": lambda number: uuid.UUID(int=7**40 * (number + 1), version=4),
    "dict": lambda number: {"number": number, "usd": 10},
    "dataclass": Invoice,
    "object": Order,
    "row": _row,
}


def fetch(kind: str, number: int) -> Any:
    return ITEMS[kind](number)


def unpaid_numbers(site: str, kind: str, count: int) -> list[int]:
    left = [one for one in range(count) if f"{site} {name_of(fetch(kind, one))}" not in books.acts]
    return list(books.read(left, is_free=False))


def unpaid(site: str, kind: str, count: int) -> list[Any]:
    return [fetch(kind, number) for number in unpaid_numbers(site, kind, count)]


def customers() -> set[str]:
    return Unordered(books.read(tuple(random.Random(books.process).sample("abcd", 4))))


def price() -> int:
    """A row of a database, which others change each minute."""
    return int(books.read(10 + int(time.time() // 60) % 7))


# Marks for the oracle, which change nothing ---------------------------------------------------------------------------


def noted(value: Any, kind: type) -> Any:
    """A value of `ctx.now`, `ctx.uuid` or `ctx.random`."""
    value = books.read(value)
    if isinstance(books, Observed):
        is_aware = not isinstance(value, datetime) or value.utcoffset() is not None
        books.world.check("W14", isinstance(value, kind) and is_aware, f"{value!r} is no {kind.__name__}")
    return value


def looks_at(site: int, number: int = 0) -> None:
    """Mark a read or an overwrite of state that other messages change: in an update, and on both sides of `ctx.state`."""
    books.look((str(site), number))


def arrived(number: int) -> None:
    books.visitors = max(books.visitors, number)


def began(site: int) -> None:
    books.began.add(site)


def ended(site: int) -> None:
    books.ended.add(site)


def received(*events: str) -> None:
    books.received += events
