"""Isolates possible poison messages. A poison message is one that crashes the process that handles it.

A crash loses every attempt that is running in the process, and nothing shows which message caused it. So the message of each
lost attempt becomes a *suspect*. A suspect is retried apart from the other messages for the same pool of processes. The
isolation gets stricter after each crash:

    the message's last failure       its next attempt may run alongside
    none, or not a crash             other messages that are not suspects
    a crash, as its first failure    all other first-time suspects, since most crashes are no message's fault
    a crash, as its second failure   one eighth of the waiting second-time suspects; none if fewer than eight wait
    a crash, as a later failure      no other message

Suspects and other messages run alternately. An attempt blocks other attempts for at most `APART_S` seconds. That is long
enough, because durable work replays its recorded steps and soon reaches the point of the crash. Nothing here is journaled: a
suspect is recognised by its last error.

Broker partitions do not see each other's attempts. So after its second failure, a suspect also needs a lock on the pool. Only
one partition holds that lock at a time. Without the lock, the suspect could again run alongside a poison message from another
partition.

In an embedded platform, a crash also ends the broker, so no failure is recorded. The next broker finds the message `working`.
Before it repeats the attempt, it journals an error that counts these *interruptions*. Any outcome replaces that error, and a
clean stop removes it. Such suspects are isolated only from each other, in whichever pool, and fail at `INTERRUPTIONS_MAX`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from ..base.ids import type_of, unversioned
from ..errors import AgentLost
from .states import Message, MessageProgress

APART_S = 15.0  # Long enough for a process to restart and a short turn to end.
LOOK_S = 0.05
# Messages that were running during two crashes are retried in groups, to find the one that causes the crashes. Each group is
# one eighth of the messages still waiting. A thousand messages take about fifty groups.
PARTS = 8
# This is higher than the limit of failures, since each kill -9 and each lost lease interrupts all running attempts.
INTERRUPTIONS_MAX = 10
WHOLE_PROCESS = "*"  # The pool of all interrupted messages.

# Tries to lock a pool. Returns the function that releases the lock, or None if another partition holds it.
PoolLock = Callable[[str], Callable[[], None] | None]


class Suspicion(IntEnum):
    NONE = 0
    FIRST = 1
    SECOND = 2
    LATER = 3


@dataclass(slots=True)
class _Pool:
    running: dict[str, float] = field(default_factory=dict)  # Start times by message id, newest last.
    # How strongly the most recently started attempts are suspected of causing a crash.
    suspicion: Suspicion = Suspicion.NONE
    waiting: dict[str, tuple[Suspicion, asyncio.Future[None]]] = field(default_factory=dict)
    is_watched: bool = False
    release: Callable[[], None] | None = None  # Releases the pool's lock; None unless the lock is held.


def interruptions(progress: MessageProgress) -> int:
    """Return how many attempts in a row have ended with the broker's process, apart from the last one."""
    error = progress.error
    return int(error.details.get("interruptions", 0)) if error and error.code == AgentLost.code else 0


def interrupted(message: Message, count: int) -> AgentLost:
    return AgentLost(
        f"message {message.id} to {unversioned(message.recipient)} ({message.capability}) was running at {count} ends of "
        f"its process in a row; the limit is {INTERRUPTIONS_MAX}",
        hint=f"if its handler crashes the process, mend that, and see `aip messages show {message.id}`",
        interruptions=count,
    )


def _suspicion(progress: MessageProgress) -> Suspicion:
    error = progress.error
    # "returned" means that the process sent the call back without starting it, so the call cannot have caused the crash.
    if error is None or error.code != AgentLost.code or "returned" in error.details:
        return Suspicion.NONE
    return Suspicion(min(interruptions(progress) or progress.failures, Suspicion.LATER))


def _pool_name(message: Message, progress: MessageProgress) -> str:
    """Return the name of the recipient's pool, which is empty for a URL or a connector."""
    return WHOLE_PROCESS if interruptions(progress) else type_of(message.recipient).partition("@")[2]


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

    def enter(self, message: Message, progress: MessageProgress) -> asyncio.Future[None] | None:
        """Admit an attempt at `message`. Return None if it may begin now, or else a future to await first.

        In both cases, call `leave` with the same arguments after the attempt.
        """
        if not (name := _pool_name(message, progress)):
            return None
        if (pool := self._pools.get(name)) is None:
            pool = self._pools[name] = _Pool()
        suspicion = _suspicion(progress)
        # After a crash, the first retries of the lost messages arrive at slightly different times. They should run as one
        # group. So such a retry joins a running group at once, even if other messages are waiting.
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

    def leave(self, message: Message, progress: MessageProgress) -> None:
        if (pool := self._pools.get(name := _pool_name(message, progress))) is not None:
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
        """Admit the next group of waiting attempts. Among suspects, the lowest suspicion level goes first."""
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
