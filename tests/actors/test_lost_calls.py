"""F7: no request outlives the process that it waits for, and the wait for a frozen one leaves time for its successor."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from messages_kit import sending
from processes_kit import POOL, Waiter

from aip.actors.cell.process import CellProcess
from aip.actors.clients.client_cell import ClientCell
from aip.actors.ipc.peers import Peers
from aip.errors import AgentLost, PlatformUnavailable
from aip.runtime.ports import CellLost, NotSent


async def test_without_an_orchestrator_a_call_lasts_as_long_as_its_cell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.actors.clients.client_cell.RENEW_EVERY_S", 0.05)
    async with sending(tmp_path, monkeypatch) as sender, asyncio.timeout(120):
        call = asyncio.ensure_future(
            sender.cell.call(f"waiter@{POOL}/live.1", "wait", {"name": "lost"}, 3_600.0)
        )
        while "lost" not in Waiter.begun:
            await asyncio.sleep(0.01)
        renewals: asyncio.Queue[None] = asyncio.Queue()

        async def join(_: ClientCell) -> bytes:
            renewals.put_nowait(None)
            raise PlatformUnavailable("orchestrator did not answer")

        monkeypatch.setattr(ClientCell, "_join", join)
        for _ in range(3):
            await renewals.get()
        assert not call.done()
        await next(one for one in sender.made._opened if isinstance(one, CellProcess)).endpoint.close()
        with pytest.raises(AgentLost):
            await call


async def test_a_request_that_a_frozen_process_has_held_is_repeated_at_its_successor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s, failures = [0.0], [NotSent("broker"), CellLost("broker")]

    async def request(*_: object) -> bytes:
        now_s[0] += 600.0 if len(failures) == 2 else 10.0
        if failures:
            raise failures.pop()
        return b"answer"

    monkeypatch.setattr("aip.actors.ipc.peers.time", SimpleNamespace(monotonic=lambda: now_s[0]))
    monkeypatch.setattr(Peers, "request", request)
    assert await Peers(tmp_path).request_with_retry("broker", "ping", timeout_s=30.0) == b"answer"
