"""The agents of the simulator: they do what their messages say, and report to the checker which messages they got.

A message carries a *script*: a list of steps, made by `script.py` from the seed.

    ["sleep", seconds]  ["stubborn", seconds]       the second swallows its cancellation
    ["call", to, script, timeout_s]  ["tell", to, script]  ["stream", to, count, take, timeout_s]  ["compute", to, timeout_s]
    ["both", script, script]                        two branches at once
    ["count"]                                       one more, checkpointed
    ["effect", key, how, idempotent]                how: async, sync, raises, slow
    ["spawn", key]  ["raise"]  ["cancelled"]        the last one: a cancellation of the agent's own making escapes it
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from contextvars import ContextVar
from typing import Any, Protocol, cast

from aip.agent import Agent, Context, capability
from aip.errors import AIPError
from aip.runtime.turns.actions import cell_turn
from aip.runtime.turns.turn import CellTurn

from .invariants import Checker, Place


class SimulatedPlatform(Protocol):
    """The part of `World` that simulated agents use."""

    checker: Checker
    clock: Callable[[], float]

    def is_intent_durable(self, agent: str, key: str) -> bool:
        """Whether the intent of an effect would survive a power cut now."""


WORLD: ContextVar[SimulatedPlatform] = ContextVar("world")

EFFECT_PAUSE_S = 0.01
SCRIPTED_CANCELLATION = "the script says so"


class ScriptedError(Exception):
    """Raised by an agent whose script says so."""


def is_scripted(failure: AIPError) -> bool:
    """Return whether an agent has failed because its script says so."""
    return failure.message.startswith((ScriptedError.__name__, f"CancelledError: {SCRIPTED_CANCELLATION}"))


class _Act:
    """The action of one effect. It is an object, since AIP refuses an inner function that uses local variables."""

    def __init__(self, turn: CellTurn, uid: str, key: str, how: str, idempotent: bool) -> None:
        self._turn, self._world = turn, WORLD.get()
        self._uid, self._key, self._how, self._idempotent = uid, key, how, idempotent

    def _begin(self) -> Callable[[str], None]:
        turn, key = self._turn, self._key
        durable = self._world.is_intent_durable(turn.agent, f"outside:{key}")
        return self._world.checker.action(
            place_of(turn), turn.agent, key, turn.envelope, idempotent=self._idempotent, durable=durable
        )

    def at_once(self) -> str:
        self._begin()("done")
        return self._uid

    async def slowly(self) -> str:
        ended = self._begin()
        await asyncio.sleep(EFFECT_PAUSE_S * (50 if self._how == "slow" else 1))
        ended("raised" if self._how == "raises" else "done")
        if self._how == "raises":
            raise ScriptedError(self._key)
        return self._uid


class Subject(Agent):
    """A simulated agent that handles one message at a time."""

    def __init__(self) -> None:
        self.count = 0

    async def on_start(self, ctx: Context) -> None:
        turn, checker = cell_turn(ctx), WORLD.get().checker
        self.count = ctx.restored or 0
        checker.activated(place_of(turn), ctx.agent, turn.activation.incarnation, self.count)

    async def on_stop(self, ctx: Context) -> None:
        await self._checkpoint(ctx)

    @capability
    async def work(self, uid: str, script: list[Any], ctx: Context) -> str:
        with self._handed(ctx, uid):
            await self._perform(script, ctx, uid)
        return uid

    @capability
    def compute(self, uid: str, ctx: Context) -> str:
        with self._handed(ctx, uid):
            return uid

    @capability
    async def parts(self, uid: str, count: int, ctx: Context) -> AsyncIterator[int]:
        with self._handed(ctx, uid):
            for number in range(count):
                if number % 3 == 0:
                    await asyncio.sleep(0.001)
                yield number

    def _handed(self, ctx: Context, uid: str) -> Any:
        turn = cell_turn(ctx)
        return WORLD.get().checker.turn(
            place_of(turn), turn.envelope, turn.activation.incarnation, uid, reentrant=type(self).reentrant
        )

    # Steps ------------------------------------------------------------------------------------------------------------

    async def _perform(self, script: list[Any], ctx: Context, uid: str) -> None:
        for number, step in enumerate(script):
            await getattr(self, f"_{step[0]}")(ctx, f"{uid}.{number}", *step[1:])

    async def _sleep(self, ctx: Context, uid: str, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _stubborn(self, ctx: Context, uid: str, seconds: float) -> None:
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            await asyncio.sleep(0.01)

    async def _call(self, ctx: Context, uid: str, to: str, script: list[Any], timeout_s: float) -> None:
        arguments = {"uid": uid, "script": script}
        await _watched(ctx, uid, timeout_s, lambda: ctx.call(to, "work", arguments, timeout_s=timeout_s))

    async def _compute(self, ctx: Context, uid: str, to: str, timeout_s: float) -> None:
        await _watched(
            ctx, uid, timeout_s, lambda: ctx.call(to, "compute", {"uid": uid}, timeout_s=timeout_s)
        )

    async def _stream(self, ctx: Context, uid: str, to: str, count: int, take: int, timeout_s: float) -> None:
        async def read() -> str:
            parts = ctx.stream(to, "parts", {"uid": uid, "count": count}, timeout_s=timeout_s)
            await read_stream(WORLD.get().checker, uid, cast(AsyncIterator[int], parts), count, take)
            return uid

        await _watched(ctx, uid, timeout_s, read)

    async def _tell(self, ctx: Context, uid: str, to: str, script: list[Any]) -> None:
        checker = WORLD.get().checker
        checker.tell_sent(uid, place_of(cell_turn(ctx)))
        try:
            await ctx.tell(to, "work", {"uid": uid, "script": script})
        except AIPError as error:
            checker.tell_refused(uid, error.code)
        except asyncio.CancelledError:
            checker.tell_refused(uid, "cancelled")
            raise

    async def _both(self, ctx: Context, uid: str, one: list[Any], other: list[Any]) -> None:
        await asyncio.gather(self._perform(one, ctx, f"{uid}a"), self._perform(other, ctx, f"{uid}b"))

    async def _count(self, ctx: Context, uid: str) -> None:
        self.count += 1
        await self._checkpoint(ctx)

    async def _checkpoint(self, ctx: Context) -> None:
        checker, place = WORLD.get().checker, place_of(cell_turn(ctx))
        if place.alive:
            checker.saving(ctx.agent, self.count)
        value = self.count
        await ctx.checkpoint(value)
        checker.saved(place, ctx.agent, value)

    async def _effect(self, ctx: Context, uid: str, key: str, how: str, idempotent: bool) -> None:
        act = _Act(cell_turn(ctx), uid, key, how, idempotent)
        await ctx.effect(
            "outside", act.at_once if how == "sync" else act.slowly, key=key, idempotent=idempotent
        )

    async def _spawn(self, ctx: Context, uid: str, key: str) -> None:
        await ctx.spawn("subject", key)

    async def _raise(self, ctx: Context, uid: str) -> None:
        raise ScriptedError(uid)

    async def _cancelled(self, ctx: Context, uid: str) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        future.cancel(SCRIPTED_CANCELLATION)
        await future


class Open(Subject):
    """A simulated agent that handles several messages at a time. It keeps no count, for which its turns would race."""

    reentrant = True

    async def _count(self, ctx: Context, uid: str) -> None:
        await asyncio.sleep(0)


KINDS: tuple[type[Agent], ...] = (Subject, Open)


def place_of(turn: CellTurn) -> Place:
    place: Place = cast(Any, turn.cell).process
    return place


async def _watched(ctx: Context, uid: str, timeout_s: float, ask: Callable[[], Awaitable[Any]]) -> None:
    """A call from inside a turn. Its errors are its own, so that one lost branch does not end the whole script."""
    turn, world = cell_turn(ctx), WORLD.get()
    deadline = world.clock() + timeout_s
    if turn.envelope.deadline:
        deadline = min(deadline, turn.envelope.deadline)
    await watched(world.checker, uid, place_of(turn), deadline, ask)


async def watched(
    checker: Checker, uid: str, place: Place, deadline: float, ask: Callable[[], Awaitable[Any]]
) -> str:
    """Make a call and report it to the checker. Returns how it ended; raises only a cancellation of the caller."""
    checker.called(uid, place, deadline)
    try:
        value = await ask()
    except AIPError as error:
        checker.outcome(uid, place, error.code)
        return error.code
    except asyncio.CancelledError:
        checker.outcome(uid, place, "cancelled")
        raise
    checker.outcome(uid, place, "ok", value)
    return "ok"


async def read_stream(checker: Checker, uid: str, parts: AsyncIterator[int], count: int, take: int) -> None:
    """Read up to `take` of `count` parts and leave."""
    read = 0
    async with aclosing(cast(Any, parts)) as stream:
        async for part in stream:
            checker.check("D3", part == read, f"{uid}: part {part} came where {read} was due")
            read += 1
            if read >= take:
                return
    checker.check("D3", read == count, f"{uid} ended well after {read} of {count} parts")
