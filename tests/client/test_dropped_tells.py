"""A tell that needs an approval is listed for a person, who may continue or dismiss it."""

import sys

import pytest
from address_kit import until

import aip
from aip.runtime.delivery.router import Overtaken
from aip.runtime.turns.activation import Activation
from aip.testing import application

AGENTS = """
import aip

PAID = []


class Desk(aip.Agent):
    @aip.capability
    async def order(self, capability: str, ctx: aip.Context) -> None:
        await ctx.tell("till/A 17", capability, {"usd": 40})


class Till(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def declared(self, usd: int) -> None:
        PAID.append(usd)

    @aip.capability(effect=True)
    async def ruled(self, usd: int, cents: int = 99) -> None:
        PAID.append(usd)

    @aip.capability
    async def halfway(self, usd: int, ctx: aip.Context) -> None:
        await ctx.effect("fee", PAID.append, 1)
        await ctx.call("vault/a", "declared", {"usd": usd})

    @aip.capability
    async def paid(self) -> list[int]:
        return PAID


class Vault(Till):
    pass
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: counter}
rules:
  - {capability: till.ruled, when: args.cents > 50, then: approval}
agents:
  desk: {use: "counter_agents:Desk"}
  till: {use: "counter_agents:Till"}
  vault: {use: "counter_agents:Vault"}
"""


@pytest.mark.parametrize("capability", ["declared", "ruled", "halfway"])
def test_it_is_listed_and_acts_once_after_its_approval(tmp_path, capability):
    (app := tmp_path / "app").mkdir()
    (app / "counter_agents.py").write_text(AGENTS)
    (app / "plan.yaml").write_text(PLAN)
    try:
        with aip.embed(app / "plan.yaml", home=tmp_path / "home") as platform:
            platform.call("counter.desk/a", "order", {"capability": capability})
            (row,) = until(platform.stranded_work)
            assert (row["kind"], row["agent"]) == ("abandoned", "till/A 17")
            assert f"A tell to till.{capability} was dropped" in row["question"]
            if capability == "halfway":  # Its fee would be paid again.
                with pytest.raises(aip.errors.UsageError, match="would do that again"):
                    platform.continue_work(row["id"])
                platform.dismiss_work(row["id"])
                assert (platform.call("counter.till/b", "paid"), platform.stranded_work()) == ([1], [])
                return
            (id,) = platform.continue_work(row["id"])["continues"]
            (approval,) = until(platform.approvals)
            assert platform.call("counter.till/b", "paid") == []
            platform.decide_approval(approval["id"])
            until(lambda: platform.message(id)["state"] == "done")
            assert platform.call("counter.till/b", "paid") == [40]
            assert platform.stranded_work() == []
    finally:
        sys.modules.pop("counter_agents", None)


class Sender(aip.Agent):
    @aip.capability
    async def both(self, ctx: aip.Context) -> None:
        for number in (1, 2):
            await ctx.tell("notes/a", "note", {"number": number})


class Notes(aip.Agent):
    noted = ()

    @aip.capability
    async def note(self, number: int = 0) -> list[int]:
        self.noted += (number,) if number else ()
        return list(self.noted)


def test_an_overtaken_tell_is_listed_and_can_be_continued(monkeypatch):
    sequences = iter([2, 1])
    monkeypatch.setattr(Activation, "next_sequence", lambda self: next(sequences))
    plan = {
        "apiVersion": "aip/v3",
        "metadata": {"name": "late"},
        "agents": {"sender": Sender, "notes": Notes},
    }
    with application(plan=plan) as app:
        app.platform.call("late.sender/a", "both")
        (row,) = until(app.platform.stranded_work)
        assert f"was dropped ({Overtaken.code})" in row["question"]
        assert app.platform.call("late.notes/a", "note") == [1]
        (id,) = app.platform.continue_work(row["id"])["continues"]
        assert app.wait_for(id)["answer"] == [1, 2]
