"""Turns and calls that only wait cost a sweep nothing."""

from __future__ import annotations

import asyncio

import pytest
from test_probe_cost import call, open_calls

import aip
from aip.errors import Killed
from aip.governance.kill import KillCheck
from aip.testing import platform


@pytest.mark.parametrize("count", [10, 100])
async def test_a_sweep_looks_at_turns_only_after_a_new_order(count, monkeypatch):
    begun, looks, peek = [], [], KillCheck.peek

    async def idle() -> None:
        begun.append(None)
        await asyncio.Event().wait()

    async with platform(aip.agent_of(idle)) as p:
        calls = asyncio.gather(
            *(p.call(f"idle/{key}", "idle") for key in range(count)), return_exceptions=True
        )
        while len(begun) < count:
            await asyncio.sleep(0)
        (cell,) = p.cells.values()
        p.kill("another")
        cell.sweep()
        monkeypatch.setattr(KillCheck, "peek", lambda *given: looks.append(None) or peek(*given))
        cell.sweep()
        assert not looks
        p.kill("idle")
        assert {type(outcome) for outcome in await calls} == {Killed}


@pytest.mark.parametrize("is_awaited", [True, False])
async def test_a_turn_wakes_the_sweeps_of_an_idle_cell(is_awaited, monkeypatch):
    monkeypatch.setattr("aip.runtime.hosting.cell.IDLE_SWEEP_S", 1e9)
    begun, ended = asyncio.Event(), asyncio.Event()

    async def idle() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with platform(aip.agent_of(idle)) as p, asyncio.timeout(60):
        await asyncio.sleep(0)
        sending = asyncio.ensure_future((p.call if is_awaited else p.tell)("idle/a", "idle"))
        await begun.wait()
        p.kill("idle")
        await ended.wait()
        await asyncio.gather(sending, return_exceptions=True)


async def test_a_call_that_waits_ten_minutes_is_probed_ten_times():
    sent = []
    calls = open_calls(sent)
    calls.open(call("long", "a/1", "b/1"), 0.0)
    for second in range(600):
        calls.probe(second)
    assert len(sent) == 10
    calls.close("long")
    calls.probe(1_200)
    assert not calls._by_sender
