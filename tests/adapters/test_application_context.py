"""The application's context: given for each person, kept through waits, or the work stops (semantics W28)."""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import agents
import pydantic_ai
import pytest
from adapter_kit import results
from chat_kit import obedient
from langchain.agents import create_agent
from langgraph.prebuilt import ToolRuntime
from vendor_kit import running

import aip
from aip.adapters import langgraph, openai_agents
from aip.adapters.pydantic_ai import agent_of
from aip.errors import UsageError
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.turns.object_forms import is_authors
from aip.testing import ScriptedModel, configured, platform, tool_call


@dataclass
class Wallet:
    owner: str
    usd: int = 100
    more: dict[str, Any] = field(default_factory=dict)

    def spend(self, order: str) -> str:
        self.usd -= 30
        if order == "lock":
            self.more["lock"] = threading.Lock()
        return f"{self.owner} has {self.usd}"


def wallet(ctx: aip.Context) -> Wallet:
    return Wallet(ctx.principal.id)


def of_agents(**more: Any) -> Any:
    def spend(wrapper: agents.RunContextWrapper[Wallet], order: str) -> str:
        return wrapper.context.spend(order)

    return openai_agents.agent_of(agents.Agent("clerk", tools=[agents.function_tool(spend)]), **more)


def of_pydantic(**more: Any) -> Any:
    def spend(ctx: pydantic_ai.RunContext[Wallet], order: str) -> str:
        return ctx.deps.spend(order)

    return agent_of(pydantic_ai.Agent(deps_type=Wallet, tools=[spend]), **more)


def of_langchain(**more: Any) -> Any:
    def spend(order: str, runtime: ToolRuntime[Wallet]) -> str:
        """Spend."""
        return runtime.context.spend(order)

    return langgraph.agent_of(create_agent(langgraph.plan_model(), [spend], context_schema=Wallet), **more)


each_framework = pytest.mark.parametrize("make", [of_agents, of_pydantic, of_langchain])


def clerk(kind: Any, folder: Path) -> tuple[ScriptedModel, Any]:
    (folder / "rules.yaml").write_text(
        "rules: [{capability: spend, when: args.order == 'dear', then: approval}]"
    )
    model = ScriptedModel("writer", *[obedient] * 20)
    return model, platform(
        configured(kind, "clerk"), model, policy=folder, approver=lambda _: True, untrusted="allow"
    )


def left(model: Any) -> list[str]:
    return [one.rpartition(" ")[2] for one in results(model.requests[-1])]


@each_framework
async def test_a_change_of_the_context_survives_an_approval(make: Any, tmp_path: Path) -> None:
    model, running = clerk(make(context=wallet), tmp_path)
    async with running as p:
        await p.call("clerk/a", "ask", prompt="do: spend=cheap spend=dear spend=small")
    assert (left(model), len(p.approvals)) == (["70", "40", "10"], 1)
    assert all(one.startswith("user:test") for one in results(model.requests[-1]))


@each_framework
async def test_a_change_of_a_context_that_turns_share_stops_the_work(make: Any, tmp_path: Path) -> None:
    shared = Wallet("ada")
    _, running = clerk(make(context=lambda _: shared), tmp_path)
    async with running as p:
        with pytest.raises(StepsDiverged, match=r"Wallet\.usd is shared with other turns"):
            await p.call("clerk/a", "ask", prompt="do: spend=cheap spend=dear")
    assert shared.usd == 70


@each_framework
async def test_a_change_that_cannot_be_restored_stops_the_work(make: Any, tmp_path: Path) -> None:
    model, running = clerk(make(context=wallet), tmp_path)
    async with running as p:
        with pytest.raises(StepsDiverged, match=r"Wallet\.more cannot be recorded"):
            await p.call("clerk/a", "ask", prompt="do: spend=lock spend=dear")
    assert left(model) == []


@each_framework
def test_an_object_in_place_of_a_function_is_refused(make: Any) -> None:
    with pytest.raises(UsageError, match="takes a function"):
        make(context=Wallet("everybody"))


async def test_an_output_validator_and_an_approval_predicate_run_once() -> None:
    seen: list[str] = []

    def refund(order: str) -> str:
        return "refunded"

    def is_large(*_: Any) -> bool:
        seen.append("tested")
        return False

    toolset = pydantic_ai.FunctionToolset([refund]).approval_required(is_large)
    agent = pydantic_ai.Agent(deps_type=list, toolsets=[toolset])

    @agent.output_validator
    def check(ctx: pydantic_ai.RunContext[list[str]], text: str) -> str:
        seen.append(text)
        ctx.deps.append(text)
        if not ctx.retry:
            raise pydantic_ai.ModelRetry("once more")
        return text.upper()

    async def program(ctx: aip.Context) -> Any:
        drafts: list[str] = []
        result = await agent.run("Hello", deps=drafts, model="openai:gpt-4o")
        await ctx.sleep("1h")
        return [result.output, drafts]

    writer = ScriptedModel("writer", tool_call("refund", order="A1"), "first", "second")
    async with platform(running(program), writer, skip_time=True) as p:
        assert await p.call("app/a", "durable") == ["SECOND", ["first", "second"]]
    assert seen == ["tested", "first", "second"]


def test_a_pip_installed_package_in_any_folder_is_not_author_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("vendored_db", "own_shop", "vendored_db-1.0.dist-info"):
        (tmp_path / name).mkdir()
    (tmp_path / "vendored_db-1.0.dist-info/RECORD").write_text("vendored_db/__init__.py,,\n")
    for name in ("vendored_db", "own_shop"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__path__=[str(tmp_path / name)]))
    assert [is_authors("vendored_db.engine"), is_authors("own_shop")] == [False, True]
