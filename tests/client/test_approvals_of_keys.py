"""An approval of an agent's call covers one recipient of a service."""

import json
import sys

import pytest
from address_kit import until

import aip

FIRM = """
import aip

paid = []


class Employee(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def bonus(self, usd: int) -> None:
        paid.append(usd)

    @aip.capability(durable=True)
    async def pay(self, names: list[str], ctx: aip.Context) -> None:
        for name in names:
            await ctx.call(name, "bonus", {"usd": 5}, idempotency_key=ctx.key("january"))
"""


@pytest.mark.parametrize("names", [["employee", "employee/bob"], ["employee/bob", "employee"]])
def test_an_agent_without_a_key_and_one_with_a_key_need_an_approval_each(tmp_path, names, request):
    agents = {name: {"use": "bonus_firm:Employee"} for name in ("boss", "employee")}
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "firm"}, "agents": agents}
    (folder := tmp_path / "app").mkdir()
    (folder / "bonus_firm.py").write_text(FIRM)
    (folder / "plan.yaml").write_text(json.dumps(plan))
    request.addfinalizer(lambda: sys.modules.pop("bonus_firm", None))
    with aip.embed(folder / "plan.yaml", home=tmp_path / "home") as platform:
        message, paid = platform.send("firm.boss/a", {"names": names}, "pay"), sys.modules["bonus_firm"].paid
        for count in (0, 1):
            (row,) = until(platform.approvals)
            assert len(paid) == count
            platform.decide_approval(row["id"], True)
        until(lambda: platform.message(message)["state"] == "done")
        assert paid == [5, 5]
