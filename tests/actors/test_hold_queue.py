"""A hold that only other holds keep from fitting waits for them (R4″)."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest
from test_run_accounts import ACCOUNT, Run, run as run, tokens

from aip.actors.clients.ledger import WAITS, Reserve
from aip.actors.runs import hold_queue
from aip.actors.runs.budget import RunLedger
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.turns.turn import CURRENT


@pytest.fixture
def ledger() -> RunLedger:
    made = RunLedger("r-1", 1, tokens(100), {})
    made.begin(ACCOUNT, 1, {})
    return made


def ask(ledger: RunLedger, name: str, amount: int, *callers: str, account: str = ACCOUNT) -> str:
    answer = ledger.queue.ask(Reserve(name, account, tokens(amount), f"turn {name}", name, callers))
    return "held" if answer is None else "waits" if answer == WAITS else "refused"


def test_small_holds_do_not_starve_a_large_one(ledger: RunLedger) -> None:
    assert [ask(ledger, "a", 30), ask(ledger, "large", 90), ask(ledger, "b", 10)] == [
        "held",
        "waits",
        "waits",
    ]
    ledger.unhold("a", ACCOUNT, tokens(5))
    assert [ask(ledger, "large", 90), ask(ledger, "b", 10)] == ["held", "waits"]
    ledger.unhold("large", ACCOUNT, tokens(90))
    assert ask(ledger, "b", 10) == "refused"


def test_a_nested_hold_never_waits_for_its_caller(ledger: RunLedger) -> None:
    assert [ask(ledger, "parent", 60), ask(ledger, "other", 50)] == ["held", "waits"]
    assert [ask(ledger, "large", 50, "parent"), ask(ledger, "small", 40, "parent")] == ["refused", "held"]
    assert ask(ledger, "other", 50) == "waits"


def test_the_waiting_holds_of_a_lost_cell_cost_nothing(ledger: RunLedger) -> None:
    for name in ("a", "lost+1", "lost+2", "b"):
        ask(ledger, name, 60)
    ledger.unhold("a", ACCOUNT, {})
    ledger.lost(lambda cell: cell != "lost")
    assert (ask(ledger, "b", 60), ledger.spent()) == ("held", {})


async def test_a_stalled_hold_is_refused(ledger: RunLedger, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [ask(ledger, "a", 60), ask(ledger, "b", 60)] == ["held", "waits"]
    monkeypatch.setattr(hold_queue, "STALLED_S", -1)
    monkeypatch.setattr(hold_queue, "NEWS_S", 0)
    assert await ledger.queue.news("b") == ["b"]
    assert ask(ledger, "b", 60) == "refused"


@pytest.mark.parametrize("seed", range(100))
def test_nested_holds_in_parts_all_end_within_the_budget(ledger: RunLedger, seed: int) -> None:
    rng, accounts = random.Random(seed), [ACCOUNT, f"{ACCOUNT}/a", f"{ACCOUNT}/b"]
    for part in accounts[1:]:
        ledger.split(ACCOUNT, part, tokens(60))
    calls: dict[str, tuple[int, tuple[str, ...], str]] = {}
    for step in range(400):
        states = {
            name: ask(ledger, name, most, *above, account=account)
            for name, (most, above, account) in calls.items()
        }
        calls = {name: call for name, call in calls.items() if states[name] != "refused"}
        leaves = [
            name
            for name in calls
            if states[name] == "held" and not any(name in one[1] for one in calls.values())
        ]
        if step < 100 and rng.random() < 0.6:
            parent = rng.choice(["", "", *leaves])
            calls[str(step)] = (
                rng.randint(1, 45),
                (*calls[parent][1], parent) if parent else (),
                rng.choice(accounts),
            )
        elif leaves:
            del calls[ended := rng.choice(leaves)]
            ledger.unhold(ended, ACCOUNT, tokens(rng.randint(0, 1)))
        else:
            ledger.queue.look_again()
        assert ledger.taken("tokens")[0] <= 100
    assert (calls, len(ledger.queue), ledger.holds) == ({}, 0, {})


async def as_turn(number: int, work) -> None:
    CURRENT.set(SimpleNamespace(envelope=SimpleNamespace(id=str(number), chain=()), agent="model/a"))
    await work


async def test_calls_and_costs_wait_across_a_restart_of_the_run(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.actors.clients.ledger.ASK_AGAIN_S", 0.02)
    await run.cell.hold(ACCOUNT, tokens(99))
    work = [*(run.call(40, 1) for _ in range(10)), run.cell.spend(ACCOUNT, tokens(5))]
    left, *waiting = (asyncio.create_task(as_turn(*one)) for one in enumerate(work))
    while len(run.ledger.queue) < len(work):
        await asyncio.sleep(0)
    await run.restart()
    left.cancel()
    await run.end_call(99, 1)
    await asyncio.gather(*waiting)
    await run.cell.close(ACCOUNT)
    assert (run.state.spent, run.ledger.holds) == (tokens(15), {})


@pytest.mark.parametrize("turns", [10, 100])
async def test_turns_share_their_requests_and_writes(
    run: Run, turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    writes, append = [], DiskStorage.append
    monkeypatch.setattr(DiskStorage, "append", lambda *given: writes.append(append(*given)))

    async def turn() -> None:
        await run.cell.spend(ACCOUNT, {"messages": 1})
        await run.call(1, 1)

    await asyncio.gather(*(as_turn(number, turn()) for number in range(turns)))
    assert (run.requests, len(writes)) == (4, 2)
    assert run.ledger.spent() == {"messages": turns, "tokens": turns}
