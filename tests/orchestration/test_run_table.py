"""A `for_each` over a long table: each row costs the same, and rows that wait for people hold up no others."""

from __future__ import annotations

import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from run_kit import World, plan, task
from test_run_waits import decide, refund

import aip
from aip.cli.run import follow, screen
from aip.cli.run.view import read
from aip.documents.table import TableInvalid
from aip.errors import to_record
from aip.orchestration.views.run_view import view


def table_world(rows: int) -> World:
    return World(plan(task("pay", for_each=list(range(rows)), with_={"row": "${{ item }}"}), concurrency=2))


def each_fifth_asks(call: Any) -> Any:
    return refund() if call.unit % 5 == 0 and not call.approved else "paid"


def cost_of_a_row(rows: int) -> tuple[float, float]:
    """Return the rounds of loops and the bytes of journal for each row of a table."""
    world, jumps, monitoring = table_world(rows), 0, sys.monitoring

    def count(*_: object) -> None:
        nonlocal jumps
        jumps += 1

    monitoring.use_tool_id(tool := monitoring.OPTIMIZER_ID, "loops")
    monitoring.register_callback(tool, monitoring.events.JUMP, count)
    monitoring.set_events(tool, monitoring.events.JUMP)
    try:
        world.run_through(each_fifth_asks)
    finally:
        monitoring.free_tool_id(tool)
    units = world.machine.run.tasks["pay"].units
    assert (world.state, units.done, len(units.delays)) == ("held", rows * 4 // 5, rows // 5)
    return jumps / rows, sum(map(len, world.journal)) / rows


def test_a_row_costs_the_same_in_a_long_table_with_thousands_of_open_approvals() -> None:
    for short, long in zip(cost_of_a_row(1_000), cost_of_a_row(10_000), strict=True):
        assert long < 1.1 * short


def test_decided_rows_go_on_after_a_crash() -> None:
    world = table_world(20)
    world.run_through(each_fifth_asks)
    decide(world, "pay.approval-2")
    world.crash()
    for number, word in ((1, "approve"), (3, "approve"), (4, "approve")):
        decide(world, f"pay.approval-{number}", word)
    world.run_through(each_fifth_asks)
    assert world.state == "succeeded"


def test_the_progress_stays_on_the_screen_and_shows_the_time_left() -> None:
    world = table_world(1_000)
    before = read(view(world.machine))
    with pytest.raises(AssertionError, match="does not end"):
        world.run_through(each_fifth_asks, steps_max=250)
    shown, now_s = read(view(world.machine)), world.now_s + 10
    progress = "200/1000, 50 waiting for a person, 25/s, about 30"
    assert progress in list(screen.frame(shown, now_s, 120, 12, True))[1].plain
    lines = follow.changes(before, shown, now_s)
    assert lines[0].startswith(f"pay {progress}")
    assert len(lines) == 1 + 2 * follow.GATES_SHOWN_MAX


OFFICE = """
from datetime import date
from decimal import Decimal
import aip, pydantic

class Claim(pydantic.BaseModel):
    id: str
    amount: Decimal
    day: date

class Till(aip.Agent):
    @aip.capability(approval=aip.Approval("role:operator", when="amount > 1000"))
    async def pay(self, amount: Decimal) -> str:
        return repr(amount)

class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context, claim: Claim) -> str:
        return f"{claim.id} {claim.day:%d %b} {await ctx.call('till', 'pay', dict(amount=claim.amount))}"
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: claims}
inputs: {claims: {type: table}}
agents: {clerk: {use: "table_office:Clerk"}, till: {use: "table_office:Till"}}
tasks:
  settle: {for_each: "${{ inputs.claims }}", max_parallel: 1, agent: clerk, capability: settle, with: {claim: "${{ item }}"}}
outputs: {paid: "${{ tasks.settle.outputs }}"}
"""


@pytest.mark.nightly
def test_a_spreadsheet_is_settled_while_its_first_row_waits_for_an_approval(tmp_path: Path) -> None:
    (folder := tmp_path / "app").mkdir()
    (folder / "table_office.py").write_text(OFFICE)
    (path := folder / "plan.yaml").write_text(PLAN)
    (claims := tmp_path / "claims.csv").write_text(
        "ID;Amount;Day\n001;1.234;03/04/2027\n002;7,50;25/04/2027\n"
    )
    with aip.embed(path, home=tmp_path / "home") as platform:
        with pytest.raises(TableInvalid, match="index 0, column day"):
            platform.submit(path, {"claims": [{"id": "1", "amount": 5, "day": "soon"}]})
        run = platform.submit(path, {"claims": claims})
        held = next(shown for shown in platform.watch(run) if shown["state"] != "running")
        assert (held["state"], held["tasks"]["settle"]["items"]["done"]) == ("held", 1)
        [row] = platform.approvals(all=True)
        platform.decide_approval(row["id"])
        *_, ended = platform.watch(run)
    assert ended["outputs"] == {"paid": ["001 03 Apr Decimal('1234')", "002 25 Apr Decimal('7.50')"]}


@pytest.mark.parametrize("asked_s", [None, 20])
def test_the_rows_return_soon_after_an_outage_and_not_before_they_may(asked_s: float | None) -> None:
    world, tried = table_world(1_000), dict[int, list[float]]()
    back_s = world.now_s + 120

    def bank(call: Any) -> Any:
        tried.setdefault(call.unit, []).append(world.now_s)
        return to_record(aip.Outage("bank", retry_after_s=asked_s)) if world.now_s < back_s else "paid"

    while world.now_s < back_s + 30:
        world.run_through(bank)
        world.wait(0.5)
    assert world.state == "succeeded"
    assert sum(map(len, tried.values())) < 3_000
    assert min(later - at for times in tried.values() for at, later in pairwise(times)) >= (asked_s or 0)
