"""R4, R4‴: budgets by period and person, from a cell through a service's run to the platform's ledger."""

import asyncio
import random
import shutil
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from counted_steps import steps_of

from aip.actors.clients.ledger import LedgerClient, PlatformLedgerClient
from aip.actors.ipc.request import handlers_of
from aip.actors.records.stored_ledger import open_ledger, stored_ledger
from aip.actors.root.ledger import LedgerKeeper
from aip.actors.root.project_quotas import ProjectQuotas
from aip.actors.runs.accounts import RunAccounts
from aip.base.formats.amounts import UNPRICED_USD_MICRO
from aip.errors import BudgetExceeded, PlanInvalid, UsageError
from aip.orchestration import platform_ledger as core
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.parse import parse
from aip.runtime import codec
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.runtime.spending import DAY_S, Charge
from aip.runtime.turns.turn import CURRENT
from aip.storage.settings import Home

SOURCE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
limits: {budget: %s}
agents: {clerk: {use: "office:Clerk"}}
"""
BUDGET = (
    "{tokens: 1000, per_day: {tokens: 100}, per_month: {tokens: 150}, per_person: {per_day: {tokens: 60}}}"
)
ACCOUNT, T0 = "r-1/clerk", datetime(2027, 12, 30, 23, 59, tzinfo=UTC).timestamp()


class Desk:
    def __init__(self, home):
        self.home, self.now, self.cells = home, T0, {"cell-0#1"}
        self.cell, plan = LedgerClient(self, "cell-0#1"), parse((SOURCE % BUDGET).encode(), "plan.yaml")
        storage, given = (
            DiskStorage(home.runs / "r-1", "a test"),
            {"attempt": None, "perform": lambda _: None},
        )
        self.driver = RunDriver(
            plan, storage, ThreadPoolExecutor(1), clock=float, task=asyncio.ensure_future, **given
        )
        self.driver.recover(load=None, rng=random.Random(0))
        self.driver.apply(
            self.driver.machine.accept("r-1", SOURCE % BUDGET, codec.encode({}), "user:ada", 0.0)
        )
        self.accounts = RunAccounts("r-1", plan, self.driver, "", lambda *_: None)
        self.of_run = self.accounts.open(1)
        self.start()

    def start(self):
        self.keeper = LedgerKeeper(self.home, 1, ProjectQuotas(self.home, 1, {}), self.cells.__contains__)
        self.keeper.clock = lambda: self.now

    async def request_with_retry(self, name, method, payload, timeout_s=0):
        handler = handlers_of(self.keeper if name == "orchestrator" else self.accounts)[method]
        if method == "shared_holds":
            await handler(payload)  # Its answer is lost.
        return await handler(payload)

    async def spend(self, person, tokens, account=ACCOUNT):
        """The limit that refuses it, or nothing."""
        try:
            await self.cell.spend(account, {"tokens": tokens}, person)
        except BudgetExceeded as error:
            return error.details["budget"].removesuffix(".tokens")
        finally:
            await self.cell.close(account)

    def shown(self, field):
        return [one[field] for one in self.keeper.budgets()]


@pytest.fixture
async def desk(tmp_path):
    made = Desk(Home(tmp_path))
    reporting = asyncio.create_task(made.accounts.report(PlatformLedgerClient(made)))
    yield made
    reporting.cancel()
    await made.keeper.close()
    await made.driver.journal.close()


@pytest.mark.parametrize("has_database", [False, True])
async def test_a_reservation_waits_for_its_commit_only_with_a_database(desk, has_database, monkeypatch):
    await desk.spend("ada", 1)
    monkeypatch.setattr(desk.keeper, "_home", SimpleNamespace(has_database=has_database))
    monkeypatch.setattr(desk.keeper._journal, "durable", commit := AsyncMock())
    assert await desk.spend("ada", 1) is None
    assert commit.called == has_database


async def test_a_person_cannot_spend_the_whole_daily_budget_and_periods_reset(desk):
    assert await desk.spend("ada", 50) is None
    assert desk.shown("state") == ["ok", "ok", "low"]
    assert await desk.spend("ada", 11) == "per_person.per_day"
    assert await desk.spend("bob", 40) is None
    assert desk.shown("state") == ["low", "ok", "spent"]
    assert await desk.spend("eve", 11) == "per_day"
    desk.now += 60
    assert desk.shown("state") == ["ok", "ok", "ok"]
    assert (await desk.spend("ada", 60), await desk.spend("bob", 1)) == (None, "per_month")
    desk.now += DAY_S
    assert await desk.spend("bob", 1) is None
    assert (desk.of_run.spent(), desk.of_run.holds) == ({"tokens": 151}, {})


async def test_a_part_of_the_budget_is_within_its_persons_limit(desk):
    await desk.cell.split(ACCOUNT, f"{ACCOUNT}/draft", {"tokens": 500})
    assert await desk.spend("ada", 61, f"{ACCOUNT}/draft") == "per_person.per_day"


async def test_a_hold_outlasts_a_restart_and_counts_in_the_period_that_granted_it(desk):
    await desk.cell.hold(ACCOUNT, {"tokens": 60}, "ada")
    await desk.keeper.close()
    desk.start()
    assert (desk.shown("spent"), desk.shown("reserved")) == ([0, 0, None], [60, 60, None])
    assert await desk.spend("ada", 1) == "per_person.per_day"
    desk.now += 60
    desk.cell.unhold(ACCOUNT, {"tokens": 60}, {"tokens": 7}, "ada")
    await desk.cell.close(ACCOUNT)
    assert (desk.shown("spent"), desk.shown("reserved")) == ([0, 7, None], [0, 0, None])


async def test_a_lost_cells_hold_is_charged_but_not_its_unpriced_hold(desk):
    await desk.cell.hold(ACCOUNT, {"tokens": 60, "usd_micro": 5}, "ada")
    await desk.cell.hold(ACCOUNT, {"usd_micro": UNPRICED_USD_MICRO}, "ada")
    desk.cells.clear()
    for spent in (0, 60):
        desk.keeper.sweep(T0)
        assert desk.shown("spent")[0] == spent
    assert desk.keeper.state.spending.report("", T0)["total"]["usd_micro"] == 5


async def test_the_hint_of_a_refusal_advises_waiting_only_if_the_call_would_ever_fit(desk):
    await desk.spend("ada", 50)
    for tokens, advice in (20, "wait until"), (101, "let a model reserve less"):
        with pytest.raises(BudgetExceeded) as refused:
            await desk.cell.spend(ACCOUNT, {"tokens": tokens}, "ada")
        assert refused.value.hint.startswith(advice)
        await desk.cell.close(ACCOUNT)


async def test_a_persons_calls_wait_for_each_other_but_not_for_their_caller(desk):
    async def call(name, *callers, nested=False):
        CURRENT.set(SimpleNamespace(envelope=SimpleNamespace(id=name, chain=callers), agent=name))
        await desk.cell.hold(ACCOUNT, {"tokens": 40}, "ada")
        if nested:
            with pytest.raises(BudgetExceeded, match="this person has 20 of 60 tokens left today"):
                await asyncio.create_task(call("inner", name))
        desk.cell.unhold(ACCOUNT, {"tokens": 40}, {"tokens": 2}, "ada")
        await desk.cell.close(ACCOUNT)

    await asyncio.gather(call("outer", nested=True), *(call(f"call-{one}") for one in range(5)))
    assert (desk.shown("spent")[0], desk.shown("state")) == (12, ["ok"] * 3)


async def test_erasure_removes_the_name_from_the_ledger_but_does_not_reset_the_budget(desk):
    desk.cell.count("", "user:Ashley", Charge("large", 1, 2, 70), "r-1")
    await desk.spend("user:Ashley", 60)
    await desk.keeper._erase("ashley", None)
    (row,) = stored_ledger(desk.home).spending.report("", T0)["people"]
    assert (row["person"], row["usd_micro"]) == (None, 70)
    assert not any(b"Ashley" in one.read_bytes() for one in (desk.home.state / "ledger").iterdir())
    assert await desk.spend("user:Ashley", 1) == "per_person.per_day"


@pytest.mark.parametrize("seed", range(10))
def test_no_order_of_holds_days_and_snapshots_overspends(seed):
    rng, ledger, now, taken, held = random.Random(seed), core.PlatformLedger(), T0, Counter(), []
    limits = {"per_day.tokens": 100, "per_month.tokens": 900, "per_person.per_day.tokens": 40}
    for number in range(400):
        now += rng.choice([0, 0, 60, -60, DAY_S / 4])
        person, amount, day = rng.choice("abcd"), rng.randint(1, 30), datetime.fromtimestamp(now, UTC).date()
        sums = {day: 100, day.month: 900, (day, person): 40}
        hold = core.Hold(
            f"c+{number}", core.plan_account("", "desk", "r-1", limits), {"tokens": amount}, person
        )
        fits = all(taken[key] + amount <= most for key, most in sums.items())
        assert (ledger.refusal(hold, now) is None) == fits
        if fits:
            ledger.change(hold, now)
            taken.update(dict.fromkeys(sums, amount))
            held.append((hold.name, amount, sums))
        if held and rng.random() < 0.4:
            name, amount, sums = held.pop(rng.randrange(len(held)))
            ledger.change(core.Settle(name, {"tokens": (spent := rng.randint(0, amount))}), now)
            taken.subtract(dict.fromkeys(sums, amount - spent))
        if rng.random() < 0.1:
            snapshot, ledger = ledger.snapshot(), core.PlatformLedger()
            ledger.restore(snapshot)


def test_a_call_costs_the_same_with_ten_times_the_people_and_days():
    account = core.plan_account(
        "", "desk", "r-1", {"per_month.tokens": 10**9, "per_person.per_day.tokens": 9}
    )

    def lines(size):
        ledger = core.PlatformLedger()

        def call(person, now):
            hold = core.Hold("c+1", account, {"tokens": 1}, person)
            assert ledger.refusal(hold, now) is None
            for change in (
                hold,
                core.Settle("c+1", hold.amounts),
                core.Used("c+2", "", person, Charge("m", 1, 0, 1)),
            ):
                ledger.change(change, now)

        for day in range(-size, 1):
            for person in range(size):
                call(str(person), T0 + day * DAY_S)
        return steps_of(lambda: call("0", T0))

    assert lines(50) == lines(5)


@pytest.mark.parametrize("is_killed", [False, True])
async def test_legacy_journals_are_migrated_once(tmp_path, monkeypatch, is_killed):
    home, now = Home(tmp_path), time.time()
    shutil.copytree(Path(__file__).parents[1] / "storage" / "journals" / "proxy-1", home.state / "proxy")
    called = Journal(DiskStorage(home.state / "called", "an earlier version"))
    called.append(1, msgspec.msgpack.encode(("acme", int(now // DAY_S), 5)))
    called.snapshot(msgspec.msgpack.encode({"acme": (int(now // DAY_S), 5), "old": (3, 9)}))
    called.append(1, msgspec.msgpack.encode(("acme", int(now // DAY_S), 8)))
    called.close()
    if is_killed:
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "compact", lambda *_: sys.exit())
            with pytest.raises(SystemExit):
                open_ledger(home, "a test")
    for _ in range(3):
        found = stored_ledger(home)
        assert (found.used("key:k1"), list(found.holds)) == ({"tokens": 30}, ["a+2"])
        assert [found.of_calls(f"project:{one}", now) for one in ("acme", "old")] == [(8, 0), (0, 0)]
        await open_ledger(home, "a test")[1].close()
    assert [one.name for one in home.state.iterdir()] == ["ledger"]


@pytest.mark.parametrize(
    "budget",
    [
        "{per_person: {usd: 1}}",
        "{per_day: {messages: 5}}",
        "{per_day: {usd: -1}}",
        "{per_week: {usd: 1}}",
        "{per_day: 1.5}",
        "{per_day: {per_person: {usd: 1}}}",
        "{per_person: []}",
        "{per_day: null}",
        "[]",
    ],
)
def test_an_unenforceable_budget_limit_is_refused(budget):
    with pytest.raises(PlanInvalid, match=r"limits\.budget"):
        parse((SOURCE % budget).encode(), "plan.yaml")


async def test_a_spend_is_in_the_runs_journal_before_its_turn_ends(desk):
    await desk.cell.spend(ACCOUNT, {"fuel": 10})
    run = desk.driver.machine.run
    reserved = sum(call.amounts["fuel"] for call in run.calls_in_flight.values())
    assert run.spent.get("fuel", 0) + reserved == 10
    await desk.cell.close(ACCOUNT)
    assert (run.spent, run.calls_in_flight) == ({"fuel": 10}, {})


async def test_an_invalid_cost_fails_no_other_spend(desk):
    spends = (desk.cell.spend(ACCOUNT, {"fuel": amount}) for amount in (0.5, 1))
    invalid, valid = await asyncio.gather(*spends, return_exceptions=True)
    await desk.cell.close(ACCOUNT)
    assert (type(invalid), valid) == (UsageError, None)
