"""R4: a call that costs is in the run's journal before it begins, and is charged once whichever process is lost."""

from __future__ import annotations

import asyncio
import errno
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aip.actors.clients.ledger import LedgerClient
from aip.actors.ipc.request import handlers_of
from aip.actors.runs.accounts import RunAccounts
from aip.errors import BudgetExceeded, ErrorRecord, NotFound
from aip.orchestration.machine import run_events as ev, run_messages as msg
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.parse import parse
from aip.runtime import codec
from aip.runtime.delivery.placement import CellRecord
from aip.runtime.journal.disk import DiskStorage

SOURCE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: spending}
limits: {budget: {tokens: 100}}
agents: {clerk: {use: "office:Clerk"}}
tasks:
  ask: {agent: clerk, capability: ask, retry: {attempts: 3, on: [any]}%s}
"""
ACCOUNT = "r-1/ask"


def tokens(amount: int) -> dict[str, int]:
    return {"tokens": amount}


class Run:
    """The process of a run with one attempt in flight, as a cell reaches it."""

    def __init__(self, folder: Path, own_budget: bool) -> None:
        self.folder, self.life = folder, 0
        self.source = SOURCE % (", budget: {tokens: 100}" if own_budget else "")
        peers: Any = self
        self.cell = LedgerClient(peers, "cell-0#1")
        self.requests = 0

    async def start(self) -> None:
        plan, self.life = parse(self.source.encode(), "plan.yaml"), self.life + 1
        began = asyncio.Event()

        async def attempt(dispatch: Any) -> None:
            self.ledger.begin(ACCOUNT, self.state.tasks["ask"].generation, dispatch.budget)
            self.dispatch = dispatch
            began.set()

        self.driver = RunDriver(
            plan,
            DiskStorage(self.folder, "a test"),
            ThreadPoolExecutor(1),
            clock=lambda: 0.0,
            task=asyncio.ensure_future,
            attempt=attempt,
            perform=lambda command: None,
        )
        step = self.driver.recover(load=lambda ref: None, rng=random.Random(0))
        step = step or self.driver.machine.accept("r-1", self.source, codec.encode({}), "user:ada", 0.0)
        self.state = self.driver.machine.run
        self.accounts = RunAccounts("r-1", plan, self.driver, "", lambda *_: None)
        self.ledger = self.accounts.open(self.life)
        self.driver.apply(step)
        await began.wait()

    async def restart(self) -> None:
        await self.driver.journal.close()
        await self.start()

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float = 0) -> bytes:
        self.requests += 1
        return await handlers_of(self.accounts)[method](payload)

    async def call(self, held: int, spent: int) -> None:
        await self.cell.hold(ACCOUNT, tokens(held))
        await self.end_call(held, spent)

    async def end_call(self, held: int, spent: int) -> None:
        self.cell.unhold(ACCOUNT, tokens(held), tokens(spent))
        await self.cell.close(ACCOUNT)

    def end_attempt(self, error: ErrorRecord | None = None) -> None:
        one, spent = self.dispatch, self.accounts.spent_by(self.dispatch)
        kind, outcome = (msg.Succeeded, b"\xc0") if error is None else (msg.Failed, error)
        self.driver.submit(kind(one.attempt, one.lease, outcome, spent))
        self.driver.flush()


@pytest.fixture(params=[False, True], ids=["the plan pays", "the task pays"])
async def run(request, tmp_path):
    run = Run(tmp_path, request.param)
    await run.start()
    yield run
    await run.driver.journal.close()


async def test_a_call_takes_two_requests_and_is_charged_immediately_and_once(run: Run) -> None:
    await run.call(90, 10)
    await run.call(90, 10)
    assert (run.requests, run.state.spent) == (4, tokens(20))
    run.end_attempt()
    assert (run.state.spent, run.state.tasks["ask"].spent) == (tokens(20), tokens(20))


@pytest.mark.parametrize("has_database", [False, True])
async def test_a_hold_waits_for_its_commit_only_with_a_database(run: Run, has_database, monkeypatch) -> None:
    run.accounts._has_database = has_database
    monkeypatch.setattr(run.driver.journal, "durable", commit := AsyncMock())
    await run.call(90, 10)
    assert commit.await_count == has_database


async def test_a_calls_hold_survives_a_run_restart_and_settles_at_the_reported_cost(
    run: Run,
) -> None:
    await run.call(50, 10)
    await run.cell.hold(ACCOUNT, tokens(60))
    await run.restart()
    with pytest.raises(BudgetExceeded):
        await run.cell.hold(ACCOUNT, tokens(31))
    await run.end_call(60, 5)
    await run.call(85, 1)
    run.end_attempt()
    assert run.state.spent == tokens(16)


@pytest.mark.parametrize("with_the_run", [False, True])
async def test_the_call_of_a_lost_cell_is_charged_in_full(run: Run, with_the_run: bool) -> None:
    await run.cell.hold(ACCOUNT, tokens(60))
    if with_the_run:
        await run.restart()
    run.accounts.charge_lost(list(run.ledger.holds), [CellRecord("cell-0", "pool", "node-0", 1)])
    assert run.state.spent == {}
    run.accounts.charge_lost(list(run.ledger.holds), [CellRecord("cell-0", "pool", "node-0", 2)])
    assert run.state.spent == tokens(60)
    await run.end_call(60, 5)
    run.end_attempt()
    assert run.state.spent == tokens(60)


async def test_a_call_that_ends_between_two_attempts_counts_once_and_survives_a_crash(run: Run) -> None:
    await run.cell.hold(ACCOUNT, tokens(60))
    run.end_attempt(ErrorRecord("agent.failed", "no tea"))
    await run.end_call(60, 5)
    assert run.state.spent == tokens(5)
    assert run.accounts.spent_by(run.dispatch) == {}


async def test_the_unused_part_of_a_lease_is_available_to_a_call(run: Run) -> None:
    await run.cell.spend(ACCOUNT, tokens(10))
    await run.call(90, 3)
    run.end_attempt()
    assert run.state.spent == tokens(13)


async def test_a_run_that_has_ended_pays_for_no_call(run: Run) -> None:
    run.end_attempt()
    with pytest.raises(NotFound, match="has ended"):
        await run.cell.hold(ACCOUNT, tokens(1))
    await run.cell.close(ACCOUNT)


def no_room(storage: DiskStorage, data: bytes) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


async def test_on_a_full_disk_a_call_waits_and_steps_are_journaled_later_in_their_order(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F1: nothing follows from an event that the journal lacks."""
    monkeypatch.setattr("aip.orchestration.machine.run_driver.ROOM_AGAIN_S", 0.01)
    first, index = run.dispatch, run.driver.journal.journal.last_index
    performed: list[Any] = []
    run.driver._command = performed.append
    with monkeypatch.context() as full:
        full.setattr(DiskStorage, "append", no_room)
        holding = asyncio.ensure_future(run.cell.hold(ACCOUNT, tokens(60)))
        while not run.driver.is_ahead:
            await asyncio.sleep(0)
        run.end_attempt()
        durable = asyncio.ensure_future(run.driver.durable())
        await asyncio.sleep(0.05)
        assert (holding.done(), durable.done(), performed) == (False, False, [])
        assert (run.driver.journal.journal.last_index, run.dispatch) == (index, first)
    await asyncio.gather(holding, durable)
    assert [type(command) for command in performed] == [msg.Finish]
    replayed = RunMachine(run.state.plan, load=lambda ref: None, rng=random.Random(0)).run
    for _, event in ev.recorded(run.driver.journal.journal):
        replayed.apply(event)
    assert (str(replayed.state), replayed.spent) == ("succeeded", run.state.spent)
