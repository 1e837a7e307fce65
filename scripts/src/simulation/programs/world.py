"""The world outside of a generated program, and the oracle: its own ledger, which knows nothing of AIP's records.

Delays and answers differ at each try. With each act the ledger takes what the acting branch has seen so far. One uninterrupted
execution could have written a ledger if:

    E2     no site has acted twice, and none that the program has seen declined
    W1     each answer was given to its own site
    W7     an act that needs an approval has one
    W8     a sleep ends neither early, nor long after its time
    W16    all acts, and the result, agree on each answer, error, time-out and order that they have seen
    W14    each value has its type
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import aip
from aip.agent import turn_of
from aip.errors import AgentFailed
from aip.governance.effects.connector import EffectFailed
from simulation.invariants import Violation

from .generate import ADDED

DELAYS_S = (0.0, 0.0, 0.001, 0.02, 0.3, 1.5)
LATE_S = 300.0  # More than the time that crashes and kill orders take here.
NOON = datetime(2030, 3, 30, 12, tzinfo=ZoneInfo("Europe/Berlin"))

Seen = list[list[str]]  # Pairs of a fact and its value.


class Declined(Exception):
    def __init__(self, site: int, *, token: str) -> None:
        super().__init__(f"declined {token}")
        self.site = site


@dataclass(frozen=True)
class Quote:
    token: str
    usd: Decimal
    at: datetime


class World:
    """`w` in a program. `interrupt` is called at each moment that is worth a fault."""

    Declined = Declined

    def __init__(self, seed: int, pace: float = 1.0) -> None:
        self.violations: list[Violation] = []
        self.events: list[tuple[float, str]] = []
        self.acted: dict[int, str] = {}
        self.decided: dict[int, bool] = {}  # Approvals.
        self.declined: set[int] = set()  # These sites have raised since their last approval.
        self.booked: dict[Any, list[str]] = {}  # By the task that does an effect.
        self.cut_off: list[int] = []
        self.interrupt: Callable[[], None] = lambda: None
        self.declines = random.Random(f"{seed} declines").choice((0.0, 0.1, 0.3))
        self.says_failed = False  # Its acts decline with `EffectFailed`.
        self._seed, self.pace = seed, pace
        self._tries: Counter[Any] = Counter()
        self._given: defaultdict[int, set[str]] = defaultdict(set)
        self._intents: dict[int, tuple[int, Seen]] = {}
        self._facts: dict[str, str] = {}
        self._asleep: dict[int, float] = {}
        self._woken: set[int] = set()

    def note(self, text: str) -> None:
        self.events.append((asyncio.get_running_loop().time(), text))

    def check(self, row: str, holds: bool, text: str) -> None:
        if not holds:
            self.violations.append(Violation(row, text, asyncio.get_running_loop().time()))

    def rng(self, about: Any) -> random.Random:
        """A stream for this try of one site, so that a smaller program meets the same world."""
        self._tries[about] += 1
        return random.Random(f"{self._seed} {about} {self._tries[about]}")

    def jitter(self) -> float:
        return (0.001 + self.rng("jitter").random()) * self.pace

    def token(self, site: int) -> str:
        self._given[site].add(token := f"{site}#{self.rng(site).randrange(10**6)}")
        return token

    async def _work(self, site: int, says_failed: bool = False) -> str:
        rng = self.rng(site)
        self.interrupt()
        await self._delay(rng)
        if rng.random() < self.declines and site != ADDED:
            self.note(f"{site} declines")
            if says_failed:
                raise EffectFailed(f"declined {self.token(site)}")
            self.declined.add(site)
            raise Declined(site, token=self.token(site))
        return self.token(site)

    async def _delay(self, rng: random.Random) -> None:
        await asyncio.sleep(rng.choice(DELAYS_S) * self.pace)

    async def read(self, site: int) -> Quote | str:
        token = await self._work(site)
        return token if self._seed % 4 else Quote(token, Decimal("1.10"), NOON)

    async def act(self, site: int, needs_approval: bool = False) -> str:
        try:
            token = await self._work(site, self.says_failed)
            self.check("W7", self.decided.get(site) or not needs_approval, f"{site} acts without an approval")
            self.book(site, token)
            self.booked.get(asyncio.current_task(), []).append(token)
            await self._delay(self.rng(site))
        except asyncio.CancelledError:
            self.cut_off.append(site)
            raise
        return token

    def book(self, site: int, token: str) -> None:
        self.note(f"{site} acts: {token}")
        self.check("E2", site not in self.acted, f"{site} has acted twice")
        self.acted[site] = token
        if site in self._intents:
            round, seen = self._intents[site]
            self.agree([*seen, [f"{site}.{round}", token]], f"the act of {site}")
        self.interrupt()

    def agree(self, seen: Seen, who: str) -> None:
        for fact, value in seen:
            if "#" in value:
                site = int(fact.partition(".")[0])
                is_own = value.rpartition(" ")[2] in self._given[site]
                self.check("W1", is_own, f"{who} rests on {fact} = {value}, the answer of another site")
            first = self._facts.setdefault(fact, value)
            self.check("W16", first == value, f"{who} rests on {fact} = {value}, an earlier act on {first}")

    # For the programs -----------------------------------------------------------------------------------------------

    async def see(self, seen: Seen, site: int, round: int, operation: Awaitable[Any]) -> None:
        self._intents[site] = round, list(seen)
        try:
            value = await operation
        except (Declined, AgentFailed, EffectFailed) as error:
            self.check(
                "W14",
                isinstance(error, AgentFailed | EffectFailed) or hasattr(error, "site"),
                f"the error of {site} has changed",
            )
            seen.append([f"{site}.{round}", f"{type(error).__name__} {error}"])
            raise
        if isinstance(value, Quote | dict):
            self.check(
                "W14",
                repr(value) == repr(Quote(_token(value), Decimal("1.10"), NOON)),
                f"{site} gets {value}",
            )
            value = _token(value)
        self.note(f"{site} sees {value}")
        seen.append([f"{site}.{round}", str(value)])

    async def slept(self, site: int, ctx: aip.Context, seconds: float) -> None:
        now = asyncio.get_running_loop().time
        is_over = getattr(turn_of(ctx), "stopped", None)  # In a `finally` of an attempt that has ended.
        due_s = now() + seconds if is_over else self._asleep.setdefault(site, now() + seconds)
        await ctx.sleep(seconds)
        self.check("W8", now() >= due_s - 1e-6, f"{site} wakes {due_s - now():g} s early")
        # A retry after a failure may sleep anew, and an added operation may wait for a person first.
        if site not in self._woken and not self.declines and ADDED not in self._intents:
            self.check("W8", now() < due_s + LATE_S, f"{site} wakes {now() - due_s:g} s late")
        self._woken.add(site)

    def join(self, seen: Seen, site: int, ends: list[Any], raises: bool = False) -> None:
        """Add what these branches have seen, and their order."""
        told = [type(one).__name__ if isinstance(one, BaseException) else one[-1][0] for one in ends]
        for one in ends:
            seen += [] if isinstance(one, BaseException) else [fact for fact in one if fact not in seen]
        seen.append([str(site), " ".join(told)])
        for one in ends:
            if raises and isinstance(one, Exception):
                raise one

    async def caught(self, part: Awaitable[Seen]) -> Seen | Exception:
        try:
            return await part
        except Exception as error:  # noqa: BLE001 - as careless as programs are
            return error

    @contextlib.contextmanager
    def cancelling(self, tasks: list[asyncio.Task[Any]]) -> Iterator[None]:
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    async def run(self, part: Callable[[Seen], Awaitable[Seen]], seen: Seen) -> Seen:
        return await part(seen)

    def reader(self, site: int) -> Callable[[], Any]:
        return _Opaque(self.read, site).run

    def actor(self, site: int) -> Callable[[], Any]:
        return _Opaque(self.act, site).run

    def opaque(self, function: Callable[[Any], Any], given: Any) -> Callable[[], Any]:
        return _Opaque(function, given).run


class _Opaque:
    def __init__(self, function: Callable[[Any], Any], given: Any) -> None:
        self._function, self._given = function, given

    async def run(self) -> Any:
        return await self._function(self._given)


def _token(value: Any) -> str:
    return str(value["token"] if isinstance(value, dict) else value.token)
