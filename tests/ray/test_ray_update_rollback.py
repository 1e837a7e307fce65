"""An update of a service whose work fails is refused, listed or rolled back, on the real platform (semantics R14)."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from ray_kit import kill9, pids, until
from test_ray_notifications import receiver  # noqa: F401

from aip.actors.records.run_spec import Rollback, read_spec
from aip.client import Platform
from aip.errors import AgentFailed, AIPError, Denied, PlanInvalid
from aip.runtime.state.update_verdict import FAILURES_MIN

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from scripted_server import Entry, Say, Status, scripted

pytestmark = pytest.mark.ray

AGENTS = """
import aip

NAME = "VERSION"


def price(item: str) -> str:
    '''The price of an item.'''
    return item.upper()


class Seller(aip.LLMAgent):
    model = "writer"
    tools = (price,)

    def instructions(self) -> str:
        return NAME.lower()


class Till(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.sold = ctx.restored or 0

    @aip.capability
    async def sell(self, ledger: str, ctx: aip.Context) -> str:
        await ctx.effect("book", lambda path: print(ctx.agent, file=open(path, "a"), flush=True), ledger)
        version = NAME.strip()
        self.sold += 1
        await ctx.checkpoint(self.sold)
        return f"{version} {self.sold}"

    @aip.capability
    async def connect(self) -> None:
        raise ConnectionRefusedError("the database is down")

    @aip.capability(cost={"tokens": 2_000_000})
    async def squander(self) -> None: ...
"""
KEYED_TILL = """
import aip


class Till(aip.Agent):
    @aip.capability(effect=True%s)
    async def refund(self, order: str, ledger: str) -> None:
        print(order, file=open(ledger, "a"), flush=True)

    @aip.capability
    async def price(self) -> float:
        return %s
"""
CLAIM = """
import aip


class Claim(aip.Agent):
    @aip.capability
    async def settle(self, usd: str) -> int:
        return int(usd) - %d

    @aip.capability(durable=True)
    async def appeal(self, ctx: aip.Context) -> None:
        await ctx.effect("reserve", abs, %d)
        await ctx.wait_for_event("claims-office-verdict")
"""
BATCH = """
apiVersion: aip/v3
kind: Plan
metadata: {name: claims-batch}
agents: {claim: {use: "agents:Claim"}}
tasks:
  sign: {gate: {question: Pay, approvers: ["role:operator"]}}
  pay: {needs: [sign], agent: claim, capability: settle, with: {usd: "300"}}
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: %s}
on_failing_update: rollback
limits: {budget: {tokens: 1000000}}
models:
  writer: {base_url: "%s", model: %s}
agents:
  seller: {use: "agents:Seller"}
  till: {use: "agents:Till"}
"""


def model(request: dict[str, Any]) -> Entry:
    last = request["messages"][-1]
    if request["model"] != "right":
        return Status(404, message="no such model")
    if last["content"] == "over quota":
        return Status(402)
    return Say(calls=(("price", {"item": "a"}),)) if last["role"] == "user" else Say(last["content"])


class Shop:
    def __init__(self, platform: Platform, folder: Path, url: str) -> None:
        self.platform, self._folder, self._url = platform, folder / "shop", url
        self.name, self.ledger = f"bursar-shop-{folder.name[-1]}", folder / "ledger"
        self._folder.mkdir()
        self.run = self.submit("one")

    def submit(
        self, version: str, old: str = "", new: str = "", model: str = "right", rules: str = "[]"
    ) -> str:
        (self._folder / "agents.py").write_text(AGENTS.replace("VERSION", version).replace(old, new))
        (self._folder / "plan.yaml").write_text(PLAN % (self.name, self._url, model) + f"rules: {rules}")
        return self.platform.submit(self._folder / "plan.yaml", {}, update=True)

    def sell(self) -> str:
        return self.platform.call(f"{self.name}.till/ada", "sell", {"ledger": str(self.ledger)})

    def ask(self, prompt: str = "How much?") -> str:
        return self.platform.call(f"{self.name}.seller/ada", "ask", {"prompt": prompt})

    def rollback(self) -> Rollback | None:
        return read_spec(self.platform.home, self.run).rollback


@pytest.fixture
def shop(platform: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with scripted(model) as server:
        made = Shop(platform, tmp_path_factory.mktemp("rollback"), server.url)
        yield made
        platform.cancel(made.run)


def test_a_typo_is_refused_and_an_update_whose_turns_fail_is_rolled_back_and_its_work_retried(
    shop: Shop,
) -> None:
    platform = shop.platform
    assert shop.sell() == "one 1"
    with pytest.raises(PlanInvalid, match=r"agents\.py:17: 'NMAE'"):
        shop.submit("two", "NAME.lower", "NMAE.lower")
    assert shop.sell() == "one 2"

    shop.submit("three", "NAME.strip", "NAME.stirp", rules="[{capability: seller.ask, then: deny}]")
    with pytest.raises(Denied, match=r"plan\.rules\.rule_1"):
        shop.ask()
    content = {"ledger": str(shop.ledger)}
    first = platform.send(f"{shop.name}.till/first", content, "sell")
    until(lambda: platform.message(first)["state"] == "failed")
    assert shop.rollback() is None
    for _ in range(FAILURES_MIN - 1):
        with pytest.raises(AgentFailed):
            shop.sell()
    rollback = until(shop.rollback)
    assert (rollback.agent, rollback.cause) == ("till", "AttributeError at agents.py:27")

    def answers() -> list[str]:
        done = (one for one in platform.messages("done") if f"{shop.name}.till" in one["recipient"])
        return [platform.message(one["message"])["answer"] for one in done]

    assert until(answers) == ["one 1"]
    assert shop.ledger.read_text().count("first") == 1  # The bad version had booked it.
    assert shop.sell() == "one 3"
    assert shop.ask() == "A"  # The rules went back with the plan.
    until(lambda: any("rolled back" in one["text"] for one in platform.logs(shop.run)))
    orchestrator = psutil.Process(pids(platform)["orchestrator"])
    until(lambda: not any(file.path.endswith("/log.jsonl") for file in orchestrator.open_files()), 10)
    until(lambda: any(b"run.rolled_back" in one.read_bytes() for one in platform.home.audit.rglob("*.jsonl")))


def test_bad_rows_leave_an_update_running_until_a_person_rolls_it_back(
    platform: Platform, tmp_path: Path
) -> None:
    plan = tmp_path / "office" / "plan.yaml"
    plan.parent.mkdir()
    plan.write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: claims-office}\nagents: {claim: {use: 'agents:Claim'}}"
    )

    def update(excess: int) -> str:
        plan.with_name("agents.py").write_text(CLAIM % (excess, excess))
        return platform.submit(plan, {}, update=True)

    def settle(usd: str) -> int:
        return platform.call("claims-office.claim/a", "settle", {"usd": usd})

    def failed() -> list[tuple[str, int]]:
        return [(row["cause"], row["count"]) for row in platform.failed_messages(agent="claims-office")]

    run = update(0)
    try:
        update(50)
        waiting = platform.send("claims-office.claim/w", {}, "appeal")
        until(lambda: platform.message(waiting)["state"] == "scheduled")
        for _ in range(FAILURES_MIN + 1):
            with pytest.raises(AgentFailed):
                settle("1,200")
        [row] = until(lambda: platform.stranded_work(kinds=["failing_update"], agent="claims-office"))
        assert f"aip stranded rollback {row['id']}" in row["question"]
        assert (settle("300"), row["question"] in platform.status()["failing_updates"]) == (250, True)

        platform.roll_back_update(row["id"])
        assert (settle("300"), platform.stranded_work(agent="claims-office")) == (300, [])
        platform.send_event("claims-office-verdict")
        assert until(failed) == [("steps.diverged", 1)]
        update(50)
        until(lambda: platform.messages("done", agent="claims-office.claim/w"), 40)
        assert failed() == []
    finally:
        platform.cancel(run)


def test_the_rules_of_a_later_submission_bind_a_run_under_way(platform: Platform, tmp_path: Path) -> None:
    plan = tmp_path / "batch" / "plan.yaml"
    plan.parent.mkdir()
    plan.with_name("agents.py").write_text(CLAIM % (0, 0))

    def submit(rules: str) -> str:
        plan.write_text(BATCH + rules)
        run = platform.submit(plan, {})
        until(lambda: platform.approvals(all=True, id=f"{run}/sign"))
        return run

    def ended(run: str) -> str:
        platform.decide_approval(f"{run}/sign")
        until(lambda: platform.run(run)["finished_at_s"])
        return platform.run(run)["state"]

    first, second, strict = submit(""), submit(""), submit("rules: [{capability: settle, then: deny}]")
    assert ended(first) == "failed"
    assert [ended(run) for run in (submit(""), second, strict)] == ["succeeded", "succeeded", "failed"]


def test_a_failing_update_that_has_added_a_business_key_stays(platform: Platform, tmp_path: Path) -> None:
    plan, ledger = tmp_path / "shop" / "plan.yaml", tmp_path / "ledger"
    plan.parent.mkdir()
    plan.write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: keyed-shop}\nagents: {till: {use: 'agents:Till'}}"
        "\non_failing_update: rollback"
    )
    for key, price in ("", "1"), (", once_per='order'", "1 / 0"):
        plan.with_name("agents.py").write_text(KEYED_TILL % (key, price))
        run = platform.submit(plan, {}, update=True)
    refund = "keyed-shop.till/ada", "refund", {"order": "A17", "ledger": str(ledger)}
    try:
        platform.call(*refund)
        for _ in range(FAILURES_MIN):
            with pytest.raises(AgentFailed):
                platform.call("keyed-shop.till/ada", "price")
        [line] = until(lambda: [one["text"] for one in platform.logs(run) if "rolled back" in one["text"]])
        platform.call(*refund)
        assert ledger.read_text() == "A17\n"
        assert "is not rolled back" in line
        assert "under till.refund by order; submit a mended update" in line
        until(lambda: platform.stranded_work(kinds=["failing_update"], agent="keyed-shop"))
    finally:
        platform.cancel(run)


@pytest.mark.nightly
def test_an_update_that_ends_its_process_is_rolled_back_and_its_work_retried(shop: Shop) -> None:
    platform = shop.platform
    shop.submit("two", "await ctx.effect", "__import__('os')._exit(1); await ctx.effect")
    for number in range(FAILURES_MIN):
        platform.send(f"{shop.name}.till/{number}", {"ledger": str(shop.ledger)}, "sell")
    rollback = until(shop.rollback, 280)
    assert (rollback.agent, rollback.cause) == ("till", "undelivered.agent_lost")
    until(
        lambda: (
            sum(f"{shop.name}.till" in one["recipient"] for one in platform.messages("done")) == FAILURES_MIN
        )
    )
    assert len(set(booked := shop.ledger.read_text().split())) == len(booked) == FAILURES_MIN
    assert shop.sell() == "one 1"


@pytest.mark.nightly
def test_failures_from_outside_do_not_count_against_an_update_and_a_bug_in_a_tool_does(shop: Shop) -> None:
    shop.submit("two", "item.upper", "item.uper")
    for _ in range(FAILURES_MIN + 1):
        for capability in ("connect", "squander"):
            with pytest.raises(AIPError):
                shop.platform.call(f"{shop.name}.till/ada", capability)
        with pytest.raises(AIPError):
            shop.ask("over quota")
    assert shop.sell() == "two 1"

    for _ in range(FAILURES_MIN):
        assert "AttributeError" in shop.ask()
    rollback = until(shop.rollback)
    assert (rollback.agent, rollback.turns, rollback.failures) == ("seller", FAILURES_MIN, FAILURES_MIN)
    until(lambda: "AttributeError" not in shop.ask())


@pytest.mark.nightly
def test_new_orchestrator_rolls_back_an_update_to_an_unknown_model_and_notifies(
    shop: Shop,
    receiver: Any,  # noqa: F811
) -> None:
    settings = shop.platform.home.root / "aip.yaml"
    settings.write_text(settings.read_text().replace('"doubt", "budget"', '"rollback"'))
    receiver.status = 204
    shop.submit("one", model="rihgt")
    kill9(pids(shop.platform)["orchestrator"])
    until(shop.platform.answers)

    def is_rolled_back() -> bool:
        with contextlib.suppress(AIPError):
            shop.ask()
        return shop.rollback() is not None

    until(is_rolled_back)
    heard = until(
        lambda: [
            one for one in receiver.heard.get(("/default", 204), ()) if one["data"].get("id") == shop.run
        ]
    )
    assert (heard[0]["type"], heard[0]["data"]["cause"]) == ("dev.aip.waiting.rollback", "model.rejected")
    assert shop.ask() == "A"
