"""The application's context: given for each person, kept through waits and chats, or the work stops (semantics W28)."""

from __future__ import annotations

import functools
import sqlite3
import sys
import threading
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import agents
import pydantic_ai
import pytest
from adapter_kit import results
from chat_kit import chat, obedient
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware, wrap_tool_call
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import BaseTool, StructuredTool
from langgraph.graph import MessagesState, StateGraph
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
    return model, platform(configured(kind, "clerk"), model, policy=folder, approver=lambda _: True)


def left(model: Any) -> list[str]:
    return [one.rpartition(" ")[2] for one in results(model.requests[-1])]


@each_framework
async def test_a_change_of_the_context_survives_an_approval(make: Any, tmp_path: Path) -> None:
    model, running = clerk(make(context=wallet), tmp_path)
    async with running as p:
        await p.call("clerk/a", "ask", prompt="do: spend=cheap spend=dear spend=cheap")
    assert (left(model), len(p.approvals)) == (["70", "40", "10"], 1)
    assert all(one.startswith("user:test") for one in results(model.requests[-1]))


@each_framework
async def test_a_context_that_outlives_the_attempt_is_changed_once(make: Any, tmp_path: Path) -> None:
    shared = Wallet("ada")
    _, running = clerk(make(context=lambda _: shared), tmp_path)
    async with running as p:
        await p.call("clerk/a", "ask", prompt="do: spend=cheap spend=dear")
    assert shared.usd == 40


@each_framework
async def test_a_change_that_cannot_be_restored_stops_the_work(make: Any, tmp_path: Path) -> None:
    model, running = clerk(make(context=wallet), tmp_path)
    async with running as p:
        await p.call("clerk/a", "ask", prompt="do: spend=lock spend=cheap")
        assert left(model) == ["70", "40"]
        with pytest.raises(StepsDiverged, match=r"the context cannot be restored: .* more\.lock"):
            await p.call("clerk/a", "ask", prompt="do: spend=lock spend=dear")
    assert left(model) == ["70"]


@pytest.mark.parametrize("file", [":memory:", "shop.db"])
async def test_an_in_memory_database_in_the_context_is_not_lost_silently(file: str, tmp_path: Path) -> None:
    opened = []

    class Books:
        def __init__(self, _: Any) -> None:
            self.rows = sqlite3.connect(tmp_path / file if "." in file else file, check_same_thread=False)
            self.rows.execute("CREATE TABLE IF NOT EXISTS spent (name)")
            opened.append(self.rows)

        def spend(self, order: str) -> str:
            with self.rows:
                self.rows.execute("INSERT INTO spent VALUES (?)", [order])
            return str(self.rows.execute("SELECT count(*) FROM spent").fetchone()[0])

    model, running = clerk(of_agents(context=Books), tmp_path)
    async with running as p:
        with pytest.raises(StepsDiverged, match="rows") if file == ":memory:" else nullcontext():
            await p.call("clerk/a", "ask", prompt="do: spend=cheap spend=dear")
    for one in opened:
        one.close()
    assert left(model) == (["1"] if file == ":memory:" else ["1", "2"])


@each_framework
async def test_a_conversation_keeps_the_changes_of_its_context(make: Any) -> None:
    async with chat(make(context=wallet)) as talk:
        await talk.say("do: spend=A")
        await talk.say("do: spend=B")
        assert left(talk) == ["70", "40"]
        await talk.platform.call("support/other", "ask", prompt="do: spend=C")
        assert left(talk) == ["70"]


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


class Watching(AgentMiddleware):
    """Notes a tool's call or a model's, or brings a tool at run time."""

    def __init__(self, how: str, tool: Any) -> None:
        self.how, self.tool, self.seen = how, tool, []

    async def awrap_model_call(self, request: Any, handler: Any) -> Any:
        self.seen += ["A1"] if self.how == "model" and not self.seen else []
        return await handler(request.override(tools=[self.tool]))

    async def awrap_tool_call(self, request: Any, handler: Any) -> Any:
        self.seen += ["A1"] if self.how == "tool" else []
        return await handler(request.override(tool=self.tool))


@pytest.mark.parametrize("how", ["model", "tool", "closure of its tool", "decorator"])
async def test_a_replay_restores_the_state_of_a_middleware(how: str) -> None:
    async def program(ctx: aip.Context) -> list[str]:
        paid, wrapped = [], []

        def pay(order: str) -> str:
            """Pay."""
            paid.append(order)
            return "paid"

        @wrap_tool_call
        async def noting(request: Any, handler: Any) -> Any:
            wrapped.append("A1")
            return await handler(request)

        watching = Watching(how, StructuredTool.from_function(pay))
        graph = create_agent(langgraph.plan_model(), middleware=[noting, watching])
        await graph.ainvoke({"messages": ["Pay A1"]})
        await ctx.sleep("1h")
        return {"closure of its tool": paid, "decorator": wrapped}.get(how, watching.seen)

    writer = ScriptedModel("writer", tool_call("pay", order="A1"), "Done.")
    async with platform(running(program), writer, skip_time=True) as p:
        assert await p.call("app/a", "durable") == ["A1"]


class Noting:
    def __init__(self, seen: list[str]) -> None:
        self.seen = seen

    def __call__(self, state: Any) -> Any:
        return note(self.seen, state)


class NotingTool(BaseTool):
    name: str = "pay"
    description: str = "Pay."
    seen: Any
    _lock: Any = None

    def _run(self, order: str) -> str:
        self._lock = self._lock or threading.Lock()
        note(self.seen, None)
        return "paid"


def note(seen: list[str], _: Any) -> Any:
    seen.append("A1")
    return {}


def graph_with(node: Any, route: Any = lambda _: "__end__") -> Any:
    graph: Any = StateGraph(MessagesState).add_node("node", node).add_edge("__start__", "node")
    return graph.add_conditional_edges("node", route).compile().ainvoke({"messages": ["Pay"]})


def handing_over(seen: list[str]) -> Any:
    other = agents.handoff(
        agents.Agent("other"), tool_name_override="pay", on_handoff=lambda wrapper: note(seen, wrapper)
    )
    return agents.Runner.run(agents.Agent("first", handoffs=[other]), "Pay")


def with_output_function(seen: list[str]) -> Any:
    def pay(order: str) -> str:
        note(seen, None)
        return "paid"

    return pydantic_ai.Agent("openai:gpt-4o", output_type=pydantic_ai.ToolOutput(pay, name="pay")).run("Pay")


def with_tool(tool: Any) -> Any:
    return create_agent(langgraph.plan_model(), [tool]).ainvoke({"messages": ["Pay"]})


HOLDERS: dict[str, Any] = {
    "a callable object": lambda seen: graph_with(Noting(seen)),
    "a partial": lambda seen: graph_with(functools.partial(note, seen)),
    "a chain": lambda seen: graph_with(RunnableLambda(lambda one: one) | (lambda one: note(seen, one))),
    "a fallback": lambda seen: graph_with(
        RunnableLambda(lambda _: 1 / 0).with_fallbacks([RunnableLambda(Noting(seen))])
    ),
    "a router": lambda seen: graph_with(lambda _: {}, lambda one: note(seen, one) or "__end__"),
    "a tool's class": lambda seen: with_tool(NotingTool(seen=seen)),
    "a handoff": handing_over,
    "an output function": with_output_function,
}


@pytest.mark.parametrize("holder", HOLDERS)
async def test_a_replay_restores_what_other_code_within_a_step_has_changed(holder: str) -> None:
    async def program(ctx: aip.Context) -> list[str]:
        await HOLDERS[holder](seen := [])
        await ctx.sleep("1h")
        return seen

    writer = ScriptedModel("writer", tool_call("pay", order="A1"), "Done.")
    async with platform(running(program), writer, skip_time=True) as p:
        assert await p.call("app/a", "durable") == ["A1"]


def test_a_pip_installed_package_in_any_folder_is_not_author_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("vendored_db", "own_shop", "vendored_db-1.0.dist-info"):
        (tmp_path / name).mkdir()
    (tmp_path / "vendored_db-1.0.dist-info/RECORD").write_text("vendored_db/__init__.py,,\n")
    for name in ("vendored_db", "own_shop"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__path__=[str(tmp_path / name)]))
    assert [is_authors("vendored_db.engine"), is_authors("own_shop")] == [False, True]
