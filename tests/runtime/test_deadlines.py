"""Deadlines of open calls, which one timer watches (docs/reference/semantics.md, D1), tested in virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from simulation.clock import VirtualLoop

from aip.errors import DeadlineExceeded
from aip.runtime.delivery.calls import NEVER, OpenCalls, PendingCall
from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.envelope import Envelope, Kind


def virtual(story: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def test() -> None:
        loop = VirtualLoop(random.Random(0))
        loop.run_until_complete(story())
        loop.close()

    return test


class Looked(OpenCalls):
    """Counts how often all calls were looked at."""

    __slots__ = ("looks",)

    def __iter__(self) -> Iterator[PendingCall]:
        self.looks = getattr(self, "looks", 0) + 1
        return super().__iter__()


class Watched:
    """Open calls on the loop's own clock, and which of them expired, in order."""

    def __init__(self) -> None:
        self.clock = asyncio.get_running_loop().time
        self.calls = Looked("here", Placement(Membership(epoch=0)), self.clock, 10, lambda cell, item: None)
        self.expired: list[str] = []

    def open(self, name: str, in_s: float) -> None:
        deadline = self.clock() + in_s
        envelope = Envelope(name, Kind.CALL, "a/1", "b/1", "do", b"", deadline=deadline)
        self.calls.open(envelope, self.clock()).future.add_done_callback(
            lambda done: self._ended(name, deadline, done)
        )

    def _ended(self, name: str, deadline: float, done: asyncio.Future[bytes | None]) -> None:
        assert isinstance(done.exception(), DeadlineExceeded)
        assert self.clock() >= deadline
        self.expired.append(name)


@virtual
async def test_calls_expire_in_the_order_of_their_deadlines_however_they_were_opened():
    watched = Watched()
    for name, in_s in (("late", 0.06), ("soon", 0.01), ("between", 0.03), ("past", -1.0), ("far", 60.0)):
        watched.open(name, in_s)
    await asyncio.sleep(0.15)
    assert watched.expired == ["past", "soon", "between", "late"]
    assert watched.calls.next_deadline > watched.clock() + 50


@virtual
async def test_closed_call_does_not_expire_and_the_next_still_does():
    watched = Watched()
    watched.open("answered", 0.01)
    watched.open("silent", 0.03)
    watched.calls.close("answered")
    await asyncio.sleep(0.1)
    assert watched.expired == ["silent"]
    assert watched.calls.next_deadline == NEVER


@virtual
async def test_close_deadlines_are_checked_in_batches():
    watched = Watched()
    for number in range(1_000):
        watched.open(str(number), 0.01 + number * 1e-6)
    await asyncio.sleep(0.1)
    assert sorted(watched.expired, key=int) == [str(number) for number in range(1_000)]
    assert watched.calls.looks < 100
