"""Periodic tasks that wake together."""

from __future__ import annotations

import asyncio

import pytest

from aip.runtime.tick import next_tick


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
