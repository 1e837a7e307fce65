"""Keeps messages that may have ended a process apart from other messages. Time and tasks are arguments.

A process that ends takes all its attempts with it, and nothing says which of them was the cause. So each is a *suspect* in its
next attempt, which does not run beside the other messages for the same pool of processes:

    the attempt follows        it runs with
    no lost attempt            all others of this row
    a first failure            all others of this row: most crashes have no culprit, and must not take long
    a second                   an eighth of the others that wait in this row: with fewer than eight, alone
    a later one                no other

Suspects and other messages take turns, and an attempt keeps others waiting only for its first `APART_S`. Durable work replays
its records, so that it soon gets to where it was lost. Nothing here is journaled: a suspect is known by its last error.

The partitions of the broker do not see each other's attempts. There the last two rows also need the pool's lock, which one
partition has at a time: a message that was lost twice does not meet that culprit again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from ..base.ids import type_of
from ..errors import AgentLost
from .states import Message, Progress

APART_S = 15.0  # A process restarts within it, and a short turn ends.
LOOK_S = 0.05
PARTS = 8  # A thousand messages that were lost twice take about fifty turns.

# Takes the lock of a pool: the call that releases it, or None if another partition has it.
PoolLock = Callable[[str], Callable[[], None] | None]


class Suspicion(IntEnum):
    NONE = 0
    FIRST = 1
    SECOND = 2
    LATER = 3


@dataclass(slots=True)
class _Pool:
    running: dict[str, float] = field(default_factory=dict)  # Attempts and their beginnings, the newest last.
    suspicion: Suspicion = Suspicion.NONE  # Of the attempts that began last.
    waiting: dict[str, tuple[Suspicion, asyncio.Future[None]]] = field(default_factory=dict)
    is_watched: bool = False
    release: Callable[[], None] | None = None  # While it has the lock.


def _suspicion(progress: Progress) -> Suspicion:
    error = progress.error
    if (
        error is None or error.code != AgentLost.code or "returned" in error.details
    ):  # That one had not begun.
        return Suspicion.NONE
    return Suspicion(min(progress.failures, Suspicion.LATER))


def _pool_name(message: Message) -> str:
    """Empty for a URL and a connector."""
    return type_of(message.recipient).partition("@")[2]


class Suspects:
    def __init__(
        self,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]],
        start_task: Callable[[Coroutine[Any, Any, None]], object],
        pool_lock: PoolLock | None = None,
    ) -> None:
        self._pool_lock = pool_lock
        self._clock = clock
        self._sleep = sleep
        self._start_task = start_task
        self._pools: dict[str, _Pool] = {}

    def enter(self, message: Message, progress: Progress) -> asyncio.Future[None] | None:
        """The wait before an attempt; None if it may begin now. `leave` must follow in both cases."""
        if not (name := _pool_name(message)):
            return None
        if (pool := self._pools.get(name)) is None:
            pool = self._pools[name] = _Pool()
        suspicion = _suspicion(progress)
        # The retries after one crash come at slightly different times, and pass the messages that came between them.
        joins = suspicion is Suspicion.FIRST or (suspicion is Suspicion.NONE and not pool.waiting)
        is_next = not (pool.waiting or self._needs_lock(suspicion)) and self._is_free(pool)
        if (joins and suspicion is pool.suspicion) or is_next:
            pool.suspicion, pool.running[message.id] = suspicion, self._clock()
            return None
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        pool.waiting[message.id] = suspicion, turn
        if not pool.is_watched:
            pool.is_watched = True
            self._start_task(self._watch(name, pool))
        return turn

    def leave(self, message: Message) -> None:
        if (pool := self._pools.get(name := _pool_name(message))) is not None:
            pool.running.pop(message.id, None)
            pool.waiting.pop(message.id, None)
            if not pool.running and not pool.is_watched:
                del self._pools[name]

    def _is_free(self, pool: _Pool) -> bool:
        # A clock that was set back must not keep the pool waiting.
        return not pool.running or abs(self._clock() - next(reversed(pool.running.values()))) >= APART_S

    async def _watch(self, name: str, pool: _Pool) -> None:
        try:
            while pool.waiting or pool.release:
                if self._is_free(pool):
                    self._release(pool)
                    if pool.waiting:
                        self._admit(name, pool)
                await self._sleep(LOOK_S)
        finally:
            self._release(pool)
            pool.is_watched = False
            if not pool.running:
                del self._pools[name]

    def _needs_lock(self, suspicion: Suspicion) -> bool:
        return self._pool_lock is not None and suspicion >= Suspicion.SECOND

    def _release(self, pool: _Pool) -> None:
        if pool.release:
            pool.release()
            pool.release = None

    def _admit(self, name: str, pool: _Pool) -> None:
        """Begin the next turn. Of the suspects, the least suspect go first."""
        rows = sorted({suspicion for suspicion, _ in pool.waiting.values()})
        is_skipped = rows[0] is pool.suspicion is Suspicion.NONE and len(rows) > 1
        row = rows[is_skipped]
        if self._pool_lock and self._needs_lock(row):
            pool.release = self._pool_lock(name)
            if not pool.release and self._needs_lock(row := rows[0]):
                return
        pool.suspicion = row
        ids = [id for id, (suspicion, _) in pool.waiting.items() if suspicion is pool.suspicion]
        most = {Suspicion.SECOND: 1 + len(ids) // PARTS, Suspicion.LATER: 1}.get(pool.suspicion)
        for id in ids[:most]:
            _, turn = pool.waiting.pop(id)
            if not turn.done():
                pool.running[id] = self._clock()
                turn.set_result(None)
