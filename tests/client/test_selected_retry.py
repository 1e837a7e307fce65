"""A retry of selected items repeats no effect of any other item, and each refusal names a cure that keeps the selection (R8′)."""

import re
from collections import Counter
from unittest import mock

import pytest
from batch_kit import Batches, until
from click.testing import CliRunner

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command
from aip.errors import Refused, UsageError

AGENTS = """
import asyncio
from pathlib import Path

import aip


class Bank(aip.Agent):
    reentrant = True

    @aip.capability(effect=True, approval=aip.Approval("role:operator", when="large", exclude_requester=False))
    async def pay(self, folder: str, id: str, large: bool) -> None:
        with Path(folder, "ledger").open("a") as ledger:
            ledger.write(id + "\\n")
        if id == "doubt" and not Path(folder, "mended").exists():
            raise aip.EffectInDoubt("no answer")


async def settle(ctx, folder, row):
    for step in row.split("-"):
        if step in ("pay", "doubt", "large"):
            await ctx.call("bank", "pay", {"folder": folder, "id": row, "large": step == "large"})
        while step in ("fail", "hang") and not Path(folder, "mended").exists():
            if step == "fail":
                raise ValueError(row)
            await asyncio.sleep(0.02)


class Clerk(aip.Agent):
    reentrant = True

    @aip.capability(durable=True)
    async def durable(self, ctx: aip.Context, folder: str, row: str) -> None:
        await settle(ctx, folder, row)

    @aip.capability
    async def plain(self, ctx: aip.Context, folder: str, row: str) -> None:
        await settle(ctx, folder, row)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: %(name)s}
inputs: {rows: {type: array}, folder: {type: string}}
agents: {clerk: {use: "selected_agents:Clerk"}, bank: {use: "selected_agents:Bank"}}
tasks:
  settle:
    for_each: "${{ inputs.rows }}"
    allow_failures: 100%%
    max_parallel: 2
    retry: {attempts: 1}
    agent: clerk
    capability: %(name)s
    with: {folder: "${{ inputs.folder }}", row: "${{ item }}"}
"""
KINDS = ["durable", "plain"]
# Each row names the steps of its item, and has the state in which the cancellation of the run finds it. That fails the
# running items, and interrupts the waiting ones.
ROWS = {
    "pay-fail-selected": "failed",
    "pay": "succeeded",
    "pay-fail": "failed",
    "doubt": "waiting",
    "large": "waiting",
    "pay-large": "waiting",
    "pay-hang": "running",
    "hang-pay": "running",
    "pay-last": "not_started",
}


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    code = tmp_path_factory.mktemp("code")
    (code / "selected_agents.py").write_text(AGENTS)
    for name in KINDS:
        (code / f"{name}.yaml").write_text(PLAN % {"name": name})
    (code / "any_agent.yaml").write_text((PLAN % {"name": "durable"}).replace("    agent: clerk\n", ""))
    return code


@pytest.fixture(scope="module")
def office(code, tmp_path_factory):
    with (
        mock.patch("aip.client.embedded.application.EARLIER_TOOLS", []),
        aip.embed(code / "durable.yaml", home=tmp_path_factory.mktemp("home")) as platform,
    ):
        yield Batches(platform, code)


def states(office, run):
    return [row["state"] for row in office.platform.items(run)["items"]]


def paid(folder):
    return Counter((folder / "ledger").read_text().split())


def typed(office, *words, **more):
    return CliRunner().invoke(
        command, ["--home", str(office.platform.home.root), *words], obj=Session(), **more
    )


def decide(office, run, approve):
    (row,) = until(lambda: office.platform.items(run, state="waiting")["items"])
    office.platform.decide(run, row["gate"], approve)


def settled(office, run):
    """Approve every call and confirm every effect in doubt, until the run ends."""
    seen = set()

    def has_ended():
        for wait in office.platform.approvals():
            if wait["run"] == run and wait["id"] not in seen:
                seen.add(wait["id"])
                if wait["kind"] == "doubt":
                    office.platform.resolve_effect(wait["id"], True)
                else:
                    office.platform.decide_approval(wait["id"])
        return office.platform.run(run)["finished_at_s"]

    until(has_ended)


@pytest.mark.parametrize("fresh", [False, True])
@pytest.mark.parametrize("kind", ["durable", pytest.param("plain", marks=pytest.mark.nightly)])
def test_no_item_outside_a_selection_pays_twice_in_any_state(office, tmp_path, kind, fresh):
    run = office.submit(tmp_path, list(ROWS), kind)
    until(lambda: states(office, run) == list(ROWS.values()) and paid(tmp_path)["pay-hang"])
    with pytest.raises(UsageError, match="items 3-5 wait for a person"):
        office.platform.retry(run, "settle", items=[0], fresh=fresh)
    office.platform.cancel(run)
    office.ended(run)
    (tmp_path / "mended").touch()
    preview = office.platform.retry(run, "settle", items=[0], fresh=fresh, dry_run=True)
    assert {effect["unit"] for effect in preview["effects"]} == ({0} if fresh else {0, 3, 5})
    preview = office.platform.retry(run, "settle", fresh=fresh, dry_run=True)
    assert {effect["unit"] for effect in preview["effects"]} == {0, 2, 3, 5, 6}
    office.platform.retry(run, "settle", items=[0], fresh=fresh)
    settled(office, run)
    assert states(office, run) == ["succeeded"] * 2 + ["failed"] + ["succeeded"] * 3 + ["failed"] * 2 + [
        "succeeded"
    ]
    once = Counter(dict.fromkeys(ROWS, 1) | {"pay-fail-selected": 1 + fresh, "pay-large": 2})
    assert paid(tmp_path) == once - Counter(["hang-pay"])
    office.platform.retry(run, "settle")
    settled(office, run)
    assert (states(office, run), paid(tmp_path)) == (["succeeded"] * len(ROWS), once)


def test_a_selection_is_refused_if_another_item_may_reach_an_agent_without_its_records(office, tmp_path):
    run = office.submit(tmp_path, ["fail", "doubt"], "any_agent")
    until(lambda: states(office, run) == ["failed", "waiting"])
    office.platform.cancel(run)
    office.ended(run)
    for fresh in (False, True):
        with pytest.raises(UsageError, match="may repeat their effects: 1"):
            office.platform.retry(run, "settle", items=[0], fresh=fresh)


def test_the_hint_keeps_the_selection_and_a_terminal_is_asked_first(office, tmp_path):
    office.ended(run := office.submit(tmp_path, ["pay-a", "pay-b", "pay-c", "pay-d"], "durable"))
    with pytest.raises(UsageError) as refusal:
        office.platform.retry(run, "settle", items=[0, 2, 3])
    words = re.search("`aip (.*?)`", refusal.value.hint)[1].split()
    with mock.patch("click.testing._NamedTextIOWrapper.isatty", return_value=True):
        declined = typed(office, *words, input="n\n")
        assert (declined.exit_code != 0, "3 effects" in declined.output) == (True, True)
        assert typed(office, *words, input="y\n").exit_code == 0
    office.ended(run)
    assert paid(tmp_path) == {"pay-a": 2, "pay-b": 1, "pay-c": 2, "pay-d": 2}


@pytest.mark.parametrize("kind", KINDS)
def test_a_denied_or_repeated_item_asks_again(office, tmp_path, kind):
    run = office.submit(tmp_path, ["pay", "large"], kind)
    decide(office, run, False)
    office.ended(run)
    for fresh in (False, True):
        office.platform.retry(run, "settle", items=[1], fresh=fresh)
        with pytest.raises(Refused, match="waits for a person"):
            office.platform.result(run)
        decide(office, run, True)
        office.ended(run)
        assert paid(tmp_path) == {"pay": 1, "large": 1 + fresh}


def test_a_denied_item_that_has_paid_is_refused_with_the_cure(office, tmp_path):
    run = office.submit(tmp_path, ["pay", "pay-large"], "durable")
    decide(office, run, False)
    office.ended(run)
    with pytest.raises(UsageError, match="item 1 would repeat a denial") as refusal:
        office.platform.retry(run, "settle", items=[1])
    assert "--items 1 --fresh" in refusal.value.hint
    assert "--items 1 --fresh" in typed(office, "retry", f"{run}/settle").output
    office.ended(run)
    assert paid(tmp_path) == {"pay": 1, "pay-large": 1}


def test_current_code_is_refused_until_the_application_has_imported_it(office, code, tmp_path):
    office.ended(run := office.submit(tmp_path, ["fail"], "durable"))
    before = office.platform.items(run)
    (code / "selected_agents.py").write_text(AGENTS + "EDITED = True\n")
    try:
        with pytest.raises(UsageError, match="restart the application"):
            office.platform.retry(run, "settle", items=[0], current_code=True)
        assert typed(office, "retry", f"{run}/settle", "--code", "current").exit_code == 2
    finally:
        (code / "selected_agents.py").write_text(AGENTS)
    assert office.platform.items(run) == before
    assert office.platform.retry(run, "settle", current_code=True)["has_new_code"] is False
    office.ended(run)
