"""Runs that bid for slots start when it is their turn, and pay once for the time that they have them."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest

from aip.actors.records.run_spec import RunSpec, folder, write_spec
from aip.actors.root.slot_markets import SlotMarkets
from aip.actors.runs.sub_run import within_budget
from aip.client.deployment.build import prepare
from aip.economy import slots
from aip.economy.bank import Books, Entry, Written, account_of
from aip.errors import PlanInvalid, PlatformUnavailable
from aip.governance.projects import Demand, RunQueued, SlotBid
from aip.orchestration.parse import parse
from aip.storage.settings import Home

USD = 1_000_000


class Bank:
    """The books, without a process."""

    def __init__(self, **money: int) -> None:
        self.books, self.now, self.is_away = Books(), 1_000.0, False
        for project, usd_micro in money.items():
            entry = Entry(project, self.now, "outside:owner", account_of(project), usd_micro)
            self.write(self.books.transfer(entry))

    def write(self, written: list[Written]) -> None:
        if self.is_away and written:
            raise PlatformUnavailable("the bank is away")
        for kind, payload in written:
            self.books.fold(kind, payload)

    def balance(self, account: str) -> int:
        return self.books.balance(account).usd_micro

    async def of(self, projects: Collection[str]) -> dict[str, int]:
        return {project: self.books.balance(account_of(project)).free for project in projects}

    async def hold(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        if usd_micro:
            self.write(slots.hold(self.books, run, project, kind, usd_micro, seconds, self.now))
        held = slots.held_by(self.books, run)
        return 0 if held is None else held.usd_micro

    async def pay_others(self, running: Collection[str]) -> None:
        self.write(slots.pay_others(self.books, running, self.now))


class Platform:
    def __init__(self, home: Home, bank: Bank, room: int) -> None:
        self.home, self.bank, self.started = home, bank, list[str]()
        self.markets = SlotMarkets(home, self.start, lambda kind: room, bank, self.note, is_unpaid=True)

    async def start(self, run: str) -> None:
        (folder(self.home, run) / "journal").mkdir(exist_ok=True)
        self.started.append(run)

    def note(self, kind: str, subject: str, detail: dict[str, Any]) -> None:
        raise AssertionError(detail)

    async def submit(self, run: str, project: str, bid: int | None = None, kind: str = "gpu") -> None:
        made = None if bid is None else SlotBid(kind, bid, 3_600.0)
        demand = Demand(1, 1, None, {f"pool-{run}": (1, 1)}, (f"pool-{run}",), (kind,), made)
        write_spec(
            self.home,
            RunSpec(run, b"", "p.yaml", b"", {}, [], "user:ada", 0.0, project=project, demand=demand),
        )
        await self.markets.begin(run)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


async def test_the_highest_bid_starts_and_pays_the_second_price_for_its_time(home: Home) -> None:
    """P4."""
    bank = Bank(a=USD, b=USD, c=USD)
    platform = Platform(home, bank, 1)
    await platform.submit("r-1", "a", 200_000)
    await platform.submit("r-2", "b", 400_000)
    await platform.submit("r-3", "c", 300_000)
    assert platform.started == []
    await platform.markets.look()
    assert platform.started == ["r-2"]
    assert platform.markets.row("r-2") == {"kind": "gpu", "bid": None, "price": 300_000}
    assert platform.markets.row("r-1") == {"kind": "gpu", "bid": 200_000, "price": None}
    assert platform.markets.rows() == {"gpu": {"running": 1, "waiting": 2, "highest_bid": 300_000}}
    with pytest.raises(RunQueued):
        platform.markets.refuse_waiting("r-1")
    bank.now += 1_800.0
    platform.markets.ended("r-2")
    await platform.markets.look()
    assert (bank.balance("project:b"), bank.balance("slots:gpu")) == (USD - 150_000, 150_000)
    assert platform.started == ["r-2", "r-3"]


async def test_runs_without_a_bid_start_normally_when_there_are_no_bids(home: Home) -> None:
    platform = Platform(home, Bank(), 1)
    for run in ("r-1", "r-2", "r-3"):
        await platform.submit(run, "a")
    assert platform.started == ["r-1", "r-2", "r-3"]
    await platform.submit("r-4", "a", 100_000)
    await platform.submit("r-5", "b")
    await platform.submit("r-6", "b", kind="edge")
    await platform.markets.look()
    assert platform.started[3:] == ["r-6"], "where one bids, others queue, too; started runs are not stopped"
    for run in ("r-1", "r-2", "r-3"):
        platform.markets.ended(run)
    await platform.markets.look()
    platform.markets.ended("r-4")
    await platform.markets.look()
    assert platform.started[4:] == ["r-4", "r-5"]


async def test_a_restarted_orchestrator_keeps_slot_prices_and_charges_ended_runs(
    home: Home,
) -> None:
    bank = Bank(a=USD, b=USD, c=USD)
    before = Platform(home, bank, 2)
    for run, project, bid in (("r-1", "a", 400_000), ("r-2", "b", 300_000), ("r-3", "c", 200_000)):
        await before.submit(run, project, bid)
    await before.markets.look()
    assert before.started == ["r-1", "r-2"]
    bank.now += 900.0
    after = Platform(home, bank, 2)  # `r-2` ended while there was no orchestrator.
    await after.markets.begin("r-1")
    await after.markets.begin("r-3")
    assert after.started == ["r-1"]
    await after.markets.look()
    assert after.markets.row("r-1") == {"kind": "gpu", "bid": None, "price": 200_000}
    assert after.started == ["r-1", "r-3"]
    assert bank.balance("slots:gpu") == 50_000
    bank.now += 900.0
    after.markets.ended("r-1")
    await after.markets.look()
    assert bank.balance("slots:gpu") == 150_000, "half an hour of r-1, once"


async def test_a_passivated_run_resumes_at_the_current_price(home: Home) -> None:
    bank = Bank(a=USD, b=USD)
    platform = Platform(home, bank, 1)
    await platform.submit("r-1", "a", 400_000)
    await platform.markets.look()
    platform.markets.ended("r-1")
    await platform.submit("r-2", "b", 100_000)
    await platform.markets.look()
    await platform.submit("r-3", "b", 200_000)
    await platform.markets.begin("r-1")
    assert platform.started == ["r-1", "r-2", "r-1"]
    await platform.markets.look()
    assert platform.markets.row("r-1") == {"kind": "gpu", "bid": None, "price": 200_000}


async def test_a_run_waits_until_its_money_can_be_held(home: Home) -> None:
    bank = Bank(a=USD, b=USD)
    platform = Platform(home, bank, 1)
    await platform.submit("r-1", "a", 400_000)
    await platform.submit("r-2", "b", 100_000)
    bank.is_away = True
    await platform.markets.look()
    assert platform.started == []
    bank.is_away = False
    await platform.markets.look()
    assert platform.started == ["r-1"]


def test_slots_and_tasks_share_the_budget_of_a_run(home: Home, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(
        "import aip\n\n\nclass A(aip.Agent):\n    @aip.capability\n    async def work(self) -> None: ...\n"
    )

    def bid(usd: float) -> RunSpec:
        text = f"""
apiVersion: aip/v3
kind: Plan
metadata: {{name: p}}
limits: {{deadline: 2h, slot_price: {{gpu: 0.40}}, budget: {{usd: {usd}}}}}
agents: {{a: {{use: "agents:A", node: gpu, isolation: process, replicas: 3}}}}
tasks: {{t: {{gate: {{question: ok, approvers: ["role:operator"]}}}}}}
"""
        return prepare(home, text.encode(), "plan.yaml", tmp_path, {})

    with pytest.raises(PlanInvalid) as refused:
        bid(2.40)
    (problem,) = refused.value.details["problems"]
    assert "3 slots of gpu, which may cost $2.40 until its deadline" in problem["message"]
    spec = bid(3)
    assert spec.demand.bid == SlotBid("gpu", 400_000, 7_200.0)
    plan = within_budget(parse(spec.plan_source, spec.plan_file), spec)
    assert plan.limits.budget == {"usd_micro": 600_000}, "for the tasks"
