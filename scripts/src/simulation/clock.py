"""A virtual event loop: time passes when nothing is left to do, and then exactly to the next timer.

Guarantees: no thread, no file, no socket, no real clock; callbacks run in the order in which they were scheduled, timers in order
of their time; two runs of the same program take the same steps. Work for an executor runs on the loop after a pause of its own,
so that whatever may happen while a real thread works can happen here too.

`Stalled` is raised if a task waits although nothing will ever happen again. Source of the idea: trio's autojump clock.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any, TypeVar

from aip.runtime.delivery.platform_time import NANO, PlatformTime

T = TypeVar("T")

EPOCH_S = 1_000_000.0  # What the cells take for the Unix epoch: small, so that floats stay exact to a tenth of a nanosecond.
RESOLUTION_S = 1e-9
THREAD_PAUSE_S = 0.002  # At most; before the work of a virtual thread and after it.

# Of the clocks of other nodes.
ASK_EVERY_S = 5.0  # As `actors/base/clock.py` does it, and so many questions first.
QUESTIONS_FIRST = 4
PACE_MAX = 200e-6  # Twice as wrong as a cheap quartz.
QUICK_S, SLOW_S, SLOW = 0.005, 0.04, 0.2  # One way; how often it is a slow one.


class Stalled(RuntimeError):
    """A deadlock: no timer is scheduled any more, and the main task still waits."""


class _NoInput:
    """Stands in for the selector of a loop: to wait for input is to let time pass."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def select(self, timeout_s: float | None) -> list[Any]:
        if timeout_s is None:
            raise Stalled("nothing is left to happen")
        self._loop.pass_time(timeout_s)
        return []


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng
        self._now_s = 0.0
        self._selector = _NoInput(self)
        self._clock_resolution = RESOLUTION_S

    def time(self) -> float:
        return self._now_s

    def clock(self) -> float:
        """Seconds since the simulated epoch."""
        return EPOCH_S + self._now_s

    def pass_time(self, seconds: float) -> None:
        self._now_s += max(0.0, seconds)
        # After 194 days, adding a nanosecond no longer changes the float, and a timer that is due would never ring.
        self._clock_resolution = max(RESOLUTION_S, math.ulp(self._now_s))

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """Let some time pass for any positive delay. Code that waits for what rounding has left of a time-out would else spin."""
        delay = max(delay, 2 * self._clock_resolution) if delay > 0 else delay
        return super().call_later(delay, callback, *args, context=context)

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """`func` as a virtual thread would run it: a little later, all at once, its result known a little later still."""
        future: asyncio.Future[T] = self.create_future()

        def work() -> None:
            if future.cancelled():
                return  # Not begun, so a real executor would not begin it either.
            try:
                result = func(*args)
            except BaseException as error:  # noqa: BLE001 - a future carries whatever its work raised
                self.call_later(self._pause_s(), _settle, future, None, error)
            else:
                self.call_later(self._pause_s(), _settle, future, result, None)

        slow_s = executor.pause_s if isinstance(executor, SlowDisk) else 0.0
        self.call_later(self._pause_s() + slow_s, work)
        return future

    def _pause_s(self) -> float:
        return self._rng.random() * THREAD_PAUSE_S

    # Required of a loop, and without use in this one.

    def _process_events(self, event_list: list[Any]) -> None:
        assert not event_list

    def _write_to_self(self) -> None:
        """Wakes the loop from another thread, and there is none."""


def _settle(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    if future.done():
        return  # Its waiter was cancelled; what the thread did is done.
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


class NoThreads(Executor):
    """An executor for constructors that want one; the loop itself runs the work."""


class SlowDisk(NoThreads):
    """An executor whose work, mostly an fsync, begins `pause_s` later."""

    pause_s = 0.0


class OtherClock:
    """The clock of another node, a little too fast or too slow. `time` is the platform's time as this node knows it."""

    def __init__(self, loop: VirtualLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng
        self._began_s = rng.uniform(0.0, 1e6)
        self._pace = 1.0 + rng.uniform(-PACE_MAX, PACE_MAX)
        self.time = PlatformTime([0], lambda: self._own_ns(loop.time()))
        for _ in range(QUESTIONS_FIRST):
            self._ask_time()
        self._again()

    def _own_ns(self, at_s: float) -> int:
        return int((self._began_s + at_s * self._pace) * NANO)

    def _again(self) -> None:
        self._loop.call_later(ASK_EVERY_S, self._again)
        self._ask_time()

    def _ask_time(self) -> None:
        """An answer comes in just now: the question went `there`, the answer came `back`, and mostly one took longer."""
        now_s, there_s, back_s = self._loop.time(), self._way_s(), self._way_s()
        said_ns = int((self._loop.clock() - back_s) * NANO)
        self.time.learn(self._own_ns(now_s - back_s - there_s), said_ns, self._own_ns(now_s))

    def _way_s(self) -> float:
        return self._rng.random() * (SLOW_S if self._rng.random() < SLOW else QUICK_S)
