"""`platform(plan=…)` runs a plan's agents under its version, its budget and its settings."""

import sys

import pytest

import aip
from aip.errors import ApprovalNeeded, BudgetExceeded, PlanInvalid, UsageError
from aip.models.scripted import ScriptEnded
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import ScriptedModel, configured, platform

AGENTS = """
import aip, pydantic

class Till(aip.Agent):
    class Config(pydantic.BaseModel):
        fee: int = 0

    @aip.capability(durable=True)
    async def twice(self, ctx: aip.Context) -> list:
        return [await ctx.effect("charge", abs, self.config.fee) for _ in range(2)]

    @aip.capability(durable=True)
    async def obey(self, ctx: aip.Context) -> int:
        await ctx.data_labels("untrusted")
        return await ctx.effect("charge", abs, 1)

    @aip.capability
    async def once(self, ctx: aip.Context) -> int:
        return await ctx.effect("charge", abs, 1)

    @aip.capability
    async def spend(self, ctx: aip.Context) -> None:
        async with ctx.reserve(tokens=600) as held:
            held.settle(tokens=600)
"""
PLAN = """
apiVersion: {version}
kind: Plan
metadata: {{name: shop}}
limits: {{budget: {{tokens: 5000, per_person: {{per_day: {{tokens: 1000}}}}}}}}
models: {{writer: {{base_url: "http://127.0.0.1:9/v1", model: small, serves: ["gpt-*"]}}}}
tools: {{git: {{command: [no-such-program], allow: ["*"]}}}}
agents:
  cashier: {{use: "planned_tills:Till", config: {{fee: 7}}}}
  support: {{use: "aip.models:LLMAgent", config: {{model: writer, instructions: Help.}}}}
"""


@pytest.fixture
def plan(tmp_path):
    def written(version="aip/v3"):
        (tmp_path / "planned_tills.py").write_text(AGENTS)
        (tmp_path / "plan.yaml").write_text(PLAN.format(version=version))
        return tmp_path / "plan.yaml"

    yield written
    sys.modules.pop("planned_tills", None)
    assert str(tmp_path) not in sys.path


async def test_the_settings_of_the_plan_hold(plan):
    async with platform(plan=plan()) as p:
        with pytest.raises(StepsDiverged):
            await p.call("cashier/a", "twice")
        with pytest.raises(ApprovalNeeded):
            await p.call("cashier/a", "obey")
        assert await p.call("cashier/b", "once") == 1
        p.approver = lambda asked: True
        assert await p.call("cashier/a", "obey") == 1


async def test_the_lowest_limit_of_the_plan_holds(plan):
    async with platform(plan=plan()) as p:
        await p.call("cashier/a", "spend")
        with pytest.raises(BudgetExceeded):
            await p.call("cashier/a", "spend")


async def test_models_answer_only_from_scripts(plan):
    async with platform(model := ScriptedModel("writer", "Hello."), plan=plan()) as p:
        assert await p.call("support/a", "ask", prompt="Hi.") == "Hello."
        assert [kind.config["serves"] for kind in p._kinds if kind.name == "models.writer"] == [["gpt-*"]]
    assert model.requests[0]["messages"][0]["content"] == "Help."
    async with platform(plan=plan()) as p:
        with pytest.raises(ScriptEnded):
            await p.call("support/a", "ask", prompt="Hi.")


async def test_a_given_agent_stands_in_for_that_of_its_name(plan):
    class Double(aip.Agent):
        @aip.capability
        async def twice(self) -> str:
            return "double"

    async with platform(configured(Double, "cashier"), plan=plan()) as p:
        assert await p.call("cashier/a", "twice") == "double"


async def test_a_bad_plan_or_a_bad_version_is_refused(plan):
    for options, error in [
        ({"plan": plan("aip/v0")}, PlanInvalid),
        ({"plan": "no-such-plan.yaml"}, UsageError),
        ({"api_version": "v2"}, UsageError),
    ]:
        with pytest.raises(error):
            async with platform(**options):
                pass
