"""Periodic tasks that wake together."""

from __future__ import annotations

import asyncio
import threading

import pytest

from aip.runtime.tick import Ticker, next_tick


@pytest.mark.parametrize(
    ("now_s", "period_s", "pause_s"),
    [
        (1_000.13, 0.2, 0.07),
        (1_000.93, 1.0, 0.07),
        (1_000.2, 0.2, 0.2),
        (1_000.1999, 0.2, 0.2),
        (7.0, 0.0, 0.001),
    ],
)
async def test_a_pause_ends_at_the_next_multiple_of_its_period_and_is_never_empty(
    monkeypatch: pytest.MonkeyPatch, now_s: float, period_s: float, pause_s: float
) -> None:
    pauses: list[float] = []

    async def sleep(delay_s: float) -> None:
        pauses.append(delay_s)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep)
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
        await next_tick(period_s)
    assert pauses == [pause_s]


async def test_a_task_without_work_sleeps_until_it_is_woken() -> None:
    ticker, work, wakes = Ticker(), list[str](), list[None]()
    ticker.on_wake = lambda: wakes.append(None)
    sleepers = [asyncio.ensure_future(ticker.next(lambda: work, 0.001)) for _ in range(2)]
    assert not (await asyncio.wait(sleepers, timeout=0.05))[0]
    work.append("first")
    ticker.wake()
    ticker.wake()
    assert len(wakes) == 1
    await asyncio.wait_for(asyncio.gather(*sleepers), 60)


async def test_work_that_another_thread_adds_right_after_the_look_is_not_missed() -> None:
    ticker = Ticker()

    def has_work() -> bool:
        (adding := threading.Thread(target=ticker.wake)).start()
        adding.join()
        return False

    await asyncio.wait_for(ticker.next(has_work, 0.001), 60)


@pytest.mark.parametrize(("has_work", "period_s", "idle_period_s"), [(True, 0.001, 1e6), (False, 1e6, 0.001)])
async def test_a_task_ticks_at_the_period_of_its_state(
    has_work: bool, period_s: float, idle_period_s: float
) -> None:
    ticker = Ticker()
    ticker.on_wake = lambda: pytest.fail("no task is asleep")
    await asyncio.wait_for(ticker.next(lambda: has_work, period_s, idle_period_s), 60)
    ticker.wake()
