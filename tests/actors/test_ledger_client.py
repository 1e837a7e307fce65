"""`LedgerClient`: agents wait for the ledger once, not for each message."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from aip.actors.clients.ledger import LedgerClient
from aip.actors.runs.budget import RunLedger
from aip.errors import BudgetExceeded, PlatformUnavailable

ACCOUNT = "r-1/work"
ONE = {"messages": 1}


class Run:
    """The run's process as `Peers` reaches it: its ledger, a while away."""

    def __init__(self, messages: int) -> None:
        self.ledger = RunLedger("r-1", 1, {"messages": messages}, {})
        self.ledger.begin(ACCOUNT, 1, {})
        self.asked: list[str] = []
        self.away = False

    async def request_with_retry(
        self, name: str, method: str, payload: bytes = b"", timeout_s: float = 30.0
    ) -> bytes:
        assert name == "run-r-1" or self.away
        self.asked.append(method)
        await asyncio.sleep(0.001)
        if self.away:
            raise PlatformUnavailable("the run's process restarts")
        answer = getattr(self.ledger, method)(**msgspec.msgpack.decode(payload))
        return msgspec.msgpack.encode(answer)


def ledger_client(run: Run) -> LedgerClient:
    peers: Any = run
    return LedgerClient(peers, "cell-1#1")


async def test_a_lease_is_filled_before_it_is_empty():
    run = Run(100_000)
    paying = ledger_client(run)
    await paying.fill(ACCOUNT, ONE)
    waited = 0
    for _ in range(5_000):
        if paying.leases.of(ACCOUNT).spend(ONE) is not None:
            waited += 1
            await paying.fill(ACCOUNT, ONE)
            assert paying.leases.of(ACCOUNT).spend(ONE) is None
        await asyncio.sleep(0.0001)
    assert waited == 0
    await paying.close(ACCOUNT)
    assert run.ledger.spent() == {"messages": 5_000}


async def test_an_unavailable_ledger_is_retried_on_the_next_spend():
    run = Run(1_000)
    paying = ledger_client(run)
    await paying.fill(ACCOUNT, ONE)
    run.away = True
    while paying.leases.of(ACCOUNT).spend(ONE) is None:
        await asyncio.sleep(0)
    with pytest.raises(PlatformUnavailable):
        await paying.fill(ACCOUNT, ONE)
    run.away = False
    await paying.spend(ACCOUNT, ONE)


async def test_prefetching_leases_never_exceeds_the_budget():
    run = Run(500)
    paying = ledger_client(run)
    spent = 0
    with pytest.raises(BudgetExceeded):
        while True:
            await paying.spend(ACCOUNT, ONE)
            spent += 1
            await asyncio.sleep(0)
    assert spent == 500
