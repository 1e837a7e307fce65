"""Patterns of public programs, unchanged in a durable capability: an approval or a crash repeats nothing (semantics W22)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import agents
import deepagents
import openai
import pydantic_ai
import pytest
from chat_kit import obedient
from crash_kit import CELL, Crash, across
from langchain.agents import create_agent
from langchain.agents.middleware import SummarizationMiddleware, after_agent, before_model, wrap_tool_call
from langchain_core.callbacks import BaseCallbackHandler
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_stream_writer
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolRuntime
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from scripted_server import scripted

import aip
from aip.adapters import langgraph
from aip.adapters.vendors import chat_completions
from aip.testing import ScriptedModel, platform, tool_call

PROMPT = "do: note=A pay=B note=C"
ORDERS = ["note A", "pay B", "note C"]
ledger: list[str] = []
savers: list[Any] = []  # A checkpointer that outlives an attempt, as a database does.


@dataclass
class Cart:
    lines: list[str] = field(default_factory=list)


def note(order: str) -> str:
    """Note."""
    ledger.append(f"note {order}")
    return "noted"


async def pay(order: str) -> str:
    """Pay."""
    ledger.append(f"pay {order}")
    return "paid"


def clerk(**more: Any) -> Any:
    return agents.Agent("clerk", model="gpt-4o", tools=[*map(agents.function_tool, (note, pay))], **more)


def said(prompt: str) -> Any:
    return {"messages": [{"role": "user", "content": prompt}]}


async def hooks() -> Any:
    class Counting(agents.RunHooks[Any]):
        ended = 0

        async def on_agent_start(self, context: Any, agent: Any) -> None:
            ledger.append("start")

        async def on_tool_end(self, context: Any, agent: Any, tool: Any, result: Any) -> None:
            self.ended += 1
            context.context.lines.append(tool.name)

    cart, counting = Cart(), Counting()
    await agents.Runner.run(clerk(), PROMPT, context=cart, hooks=counting)
    return [counting.ended, cart.lines]


async def guardrail_with_an_agent() -> Any:
    @agents.input_guardrail(run_in_parallel=False)
    async def checked(wrapper: Any, agent: Any, prompt: Any) -> Any:
        verdict = await agents.Runner.run(agents.Agent("judge", model="gpt-4o-mini"), "Is it fine?")
        ledger.append("judged")
        wrapper.context.lines.append(verdict.final_output)
        return agents.GuardrailFunctionOutput(None, False)

    cart = Cart()
    result = await agents.Runner.run(clerk(input_guardrails=[checked]), PROMPT, context=cart)
    return [len(result.input_guardrail_results), cart.lines]


async def handoff_with_a_callback() -> Any:
    async def handed(wrapper: Any) -> None:
        ledger.append("handed")
        wrapper.context.lines.append("seat 12")

    cart = Cart()
    front = agents.Agent("front", handoffs=[agents.handoff(clerk(), on_handoff=handed)])
    result = await agents.Runner.run(front, PROMPT.replace("do:", "do: transfer_to_clerk"), context=cart)
    return [result.last_agent.name, cart.lines]


async def session() -> Any:
    memory = agents.SQLiteSession("ada")
    try:
        for prompt in ("do: note=A", "do: pay=B note=C"):
            await agents.Runner.run(clerk(), prompt, session=memory)
        return [one["content"] for one in await memory.get_items() if one.get("role") == "user"]
    finally:
        memory.close()


async def agent_as_a_tool() -> Any:
    inner = clerk().as_tool("clerk", "Books.", input_builder=lambda _: PROMPT, parameters=Cart)
    return (await agents.Runner.run(agents.Agent("front", tools=[inner]), "do: clerk")).final_output


async def closure_and_usage() -> Any:
    agent, count = pydantic_ai.Agent("anthropic:claude-sonnet-4-5", tools=[pay]), 0

    @agent.tool_plain(name="note")
    def counted(order: str) -> str:
        nonlocal count
        count += 1
        return note(order)

    result = await agent.run(PROMPT)
    return [count, result.usage.requests]


async def history_over_runs() -> Any:
    agent, history = pydantic_ai.Agent("openai:gpt-4o", tools=[note, pay]), list[Any]()
    for order in ORDERS:
        async with agent.run_stream(f"do: {order.replace(' ', '=')}", message_history=history) as result:
            await result.get_output()
        history = result.all_messages()
    return len(history)


async def middleware() -> Any:
    @before_model
    def counted(state: Any, runtime: Any) -> None:
        ledger.append(f"asks after {len(state['messages'])}")

    @wrap_tool_call
    async def noted(request: Any, handler: Any) -> Any:
        result = await handler(request)
        request.runtime.context.lines.append(request.tool_call["name"])
        return result

    cart = Cart()
    graph = create_agent("openai:gpt-4o", [note, pay], middleware=[counted, noted], context_schema=Cart)
    await graph.ainvoke(said(PROMPT), context=cart)
    return cart.lines


async def summariser() -> Any:
    summarise = SummarizationMiddleware("openai:gpt-4o-mini", trigger=("messages", 7), keep=("messages", 2))
    graph = create_agent(ChatOpenAI(model="gpt-4o"), [note, pay], middleware=[summarise])
    return len((await graph.ainvoke(said(PROMPT)))["messages"])


async def store() -> Any:
    def remember(order: str, runtime: ToolRuntime) -> str:
        """Note."""
        runtime.store.put(("orders",), order, {})
        return note(order)

    remember.__name__, kept = "note", InMemoryStore()
    await create_agent("openai:gpt-4o", [remember, pay], store=kept).ainvoke(said(PROMPT))
    return sorted(one.key for one in kept.search(("orders",)))


async def own_interrupts() -> Any:
    def asks(state: MessagesState) -> Any:
        return said(f"do: pay={interrupt('Which order?')} note=C")

    builder: Any = StateGraph(MessagesState).add_node("first", create_agent("openai:gpt-4o", [note]))
    builder.add_node(asks).add_node("agent", create_agent("openai:gpt-4o", [note, pay]))
    builder.add_edge("__start__", "first").add_edge("first", "asks").add_edge("asks", "agent")
    graph, config = builder.compile(InMemorySaver()), {"configurable": {"thread_id": "1"}}
    (asked,) = (await graph.ainvoke(said("do: note=A"), config))["__interrupt__"]
    return [asked.value, len((await graph.ainvoke(Command(resume={asked.id: "B"}), config))["messages"])]


async def streamed_graph() -> Any:
    def written(order: str) -> str:
        """Note."""
        get_stream_writer()(order)
        return note(order)

    written.__name__, found = "note", {"custom": "", "messages": ""}
    events = create_agent("openai:gpt-4o", [written, pay]).astream(said(PROMPT), stream_mode=[*found])
    async for mode, event in events:
        found[mode] += event if mode == "custom" else event[0].text
    return found


async def events_and_a_handler() -> Any:
    class Counting(BaseCallbackHandler):
        ended = 0

        def on_tool_end(self, output: Any, **_: Any) -> None:
            self.ended += 1

    counting, text, tools = Counting(), "", []
    graph = create_agent("openai:gpt-4o", [note, pay])
    async for event in graph.astream_events(said(PROMPT), {"callbacks": [counting]}):
        text += event["data"]["chunk"].text if event["event"] == "on_chat_model_stream" else ""
        tools += [event["name"]] * (event["event"] == "on_tool_end")
    return [counting.ended, text, tools]


async def synchronous_hook_with_a_model() -> Any:
    @after_agent
    def checked(state: Any, runtime: Any) -> Any:
        return {"messages": [ChatOpenAI(model="gpt-4o-mini").invoke("Is it safe?")]}

    return len(
        (await create_agent("openai:gpt-4o", [note, pay], middleware=[checked]).ainvoke(said(PROMPT)))[
            "messages"
        ]
    )


async def lasting_thread() -> Any:
    graph, config = (
        create_agent("openai:gpt-4o", [note, pay], checkpointer=savers[0]),
        {"configurable": {"thread_id": "1"}},
    )
    if not (await graph.aget_state(config)).values:
        await graph.aupdate_state(config, {"messages": [("ai", "Welcome.")]})
    is_waiting = bool((await graph.aget_state(config)).values["messages"][1:])
    await graph.ainvoke(None if is_waiting else said(PROMPT), config)
    return len((await graph.aget_state(config)).values["messages"])


async def deep_sub_agent() -> Any:
    helper: Any = {"name": "clerk", "description": "Books.", "system_prompt": "Book.", "tools": [note, pay]}
    graph = deepagents.create_deep_agent("anthropic:claude-sonnet-4-5", subagents=[helper])
    return (await graph.ainvoke(said("delegate")))["messages"][-1].text


async def side_by_side() -> Any:
    runs = (
        agents.Runner.run(clerk(), "do: note=A"),
        pydantic_ai.Agent("openai:gpt-4o", tools=[pay]).run("do: pay=B"),
        create_agent("openai:gpt-4o", [note]).ainvoke(said("do: note=C")),
    )
    return len(await asyncio.gather(*runs))


# The answer of each, and what it writes to the ledger beside the orders, as the framework alone has them.
async def closure_of_a_tool_in_a_node() -> Any:
    noted = []

    async def note(order: str) -> str:
        """Note."""
        ledger.append(f"note {order}")
        noted.append(order)
        return "noted"

    inner = agents.Agent("clerk", model="gpt-4o", tools=[*map(agents.function_tool, (note, pay))])

    async def delegate(state: MessagesState) -> Any:
        await agents.Runner.run(inner, "do: note=A")
        return {}

    graph: Any = StateGraph(MessagesState).add_node(delegate).add_edge("__start__", "delegate")
    await graph.compile().ainvoke(said("delegate"))
    await create_agent("openai:gpt-4o", [note, pay]).ainvoke(said("do: pay=B note=C"))
    await pydantic_ai.Agent("openai:gpt-4o").run("do:")
    return noted


class Till:
    def __init__(self) -> None:
        self.noted: list[str] = []

    def note(self, order: str) -> str:
        """Note."""
        self.noted.append(order)
        return note(order)


async def method_as_a_tool() -> Any:
    till = Till()
    await create_agent("openai:gpt-4o", [till.note, pay]).ainvoke(said(PROMPT))
    return till.noted


async def files_of_a_deep_agent() -> Any:
    graph = deepagents.create_deep_agent(ChatOpenAI(model="gpt-4o"), [note, pay])
    files = (await graph.ainvoke(said("write")))["files"]
    await graph.ainvoke(said(PROMPT))
    return list(files)


async def error_handler_in_a_thread() -> Any:
    def pay(order: str) -> str:
        """Pay."""
        ledger.append(f"pay {order}")
        return "paid"

    def main() -> Any:
        try:
            return len(create_agent("openai:gpt-4o", [note, pay]).invoke(said(PROMPT))["messages"])
        except Exception:
            ledger.append("alert")

    return await asyncio.to_thread(main)


PROGRAMS: dict[Any, tuple[Any, list[str]]] = {
    hooks: ([3, ["note", "pay", "note"]], ["start"]),
    guardrail_with_an_agent: ([1, ["It is done."]], ["judged"]),
    handoff_with_a_callback: (["clerk", ["seat 12"]], ["handed"]),
    session: (["do: note=A", "do: pay=B note=C"], []),
    agent_as_a_tool: ("It is done.", []),
    closure_and_usage: ([2, 4], []),
    history_over_runs: (12, []),
    middleware: (["note", "pay", "note"], [f"asks after {one}" for one in (1, 3, 5, 7)]),
    summariser: (4, []),
    store: (["A", "C"], []),
    own_interrupts: (["Which order?", 10], []),
    streamed_graph: ({"custom": "AC", "messages": "notedpaidnotedIt is done."}, []),
    events_and_a_handler: ([3, "It is done.", ["note", "pay", "note"]], []),
    synchronous_hook_with_a_model: (9, []),
    lasting_thread: (9, []),
    deep_sub_agent: ("It is done.", []),
    side_by_side: (3, []),
    closure_of_a_tool_in_a_node: (["A", "C"], []),
    method_as_a_tool: (["A", "C"], []),
    files_of_a_deep_agent: (["/notes.md"], []),
    error_handler_in_a_thread: (8, []),
}
# Their tools change a closure, a hook or a store, which a replay does not restore. So only their acts are compared.
WITH_UNRECORDED_STATE = (
    hooks,
    closure_and_usage,
    store,
    events_and_a_handler,
    closure_of_a_tool_in_a_node,
    method_as_a_tool,
)
each_program = pytest.mark.parametrize("program", PROGRAMS, ids=lambda one: one.__name__)


class Shop(aip.Agent):
    @aip.capability(durable=True)
    async def run(self, program: str) -> Any:
        return await globals()[program]()


def writer(request: dict[str, Any]) -> Any:
    messages = [{**one, "content": _text(one["content"])} for one in request["messages"]]
    if not request.get("tools"):
        return "It is done."
    if messages[-1]["content"] == "delegate":
        return tool_call("task", description=PROMPT, subagent_type="clerk")
    if any(one["content"] == "write" for one in messages):
        is_written = messages[-1]["role"] == "tool"
        return "It is done." if is_written else tool_call("write_file", file_path="/notes.md", content="A")
    return obedient({"messages": messages})


def _text(content: Any) -> str:
    return "".join(one["text"] for one in content) if isinstance(content, list) else content or ""


@pytest.fixture(autouse=True)
def vendors(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    ledger.clear()
    with scripted() as server:
        for vendor in ("OPENAI", "ANTHROPIC"):
            monkeypatch.setenv(f"{vendor}_BASE_URL", server.url)
            monkeypatch.setenv(f"{vendor}_API_KEY", "made-up")
        yield
        assert server.requests == []


def shop(folder: Path, rule: str = "", repeats: Sequence[str] = ("clerk", "task")) -> Any:
    """The tools `clerk` and `task` run other agents, so they may run again after those have waited."""
    savers[:] = [InMemorySaver()]
    (folder / "rules.yaml").write_text(f"rules: [{rule}]")
    return platform(
        Shop,
        ScriptedModel("writer", *[writer] * 100),
        policy=folder,
        approver=lambda _: True,
        untrusted="allow",
        repeat_framework_tools=repeats,
    )


@each_program
async def test_a_deny_rule_stops_the_tool(program: Any, tmp_path: Path) -> None:
    async with shop(tmp_path, "{capability: pay, then: deny}") as p:
        await p.call("shop/a", "run", program=program.__name__)
    assert sorted(one for one in ledger if one in ORDERS) == ["note A", "note C"]


@each_program
async def test_approvals_repeat_nothing(program: Any, tmp_path: Path) -> None:
    answer, more = PROGRAMS[program]
    async with shop(tmp_path, "{capability: pay, then: approval}, {capability: note, then: approval}") as p:
        found = await p.call("shop/a", "run", program=program.__name__)
    assert found == answer or program in WITH_UNRECORDED_STATE
    assert Counter(ledger) == Counter([*ORDERS, *more])
    assert len(p.approvals) == 3


# CI crashes one program of each framework and the three together. The night crashes each program at every write.
# A crash between a tool's record and its node's leaves out the stream events of that one tool (docs/guides/adapters.md).
WITHOUT_ONE_TOOLS_EVENTS = {
    streamed_graph: [{"custom": rest, "messages": "notedpaidnotedIt is done."} for rest in "AC"],
    events_and_a_handler: [
        [3, "It is done.", rest] for rest in (["pay", "note"], ["note", "note"], ["note", "pay"])
    ],
}
CRASHED_IN_CI = (hooks, closure_and_usage, lasting_thread, side_by_side)


@pytest.mark.parametrize(
    "program",
    [one if one in CRASHED_IN_CI else pytest.param(one, marks=pytest.mark.nightly) for one in PROGRAMS],
    ids=lambda one: one.__name__,
)
async def test_a_crash_repeats_only_what_it_cuts_off(program: Any, tmp_path: Path, thorough: bool) -> None:
    answer, more = PROGRAMS[program]

    async def crashed(writes: int) -> Crash:
        ledger.clear()
        async with shop(tmp_path, repeats=["*"]) as p:
            crash, fields = Crash(p.cells[CELL], writes), {"idempotency_key": "work"}
            found = await across(
                p, crash, lambda: p.call("shop/a", "run", program=program.__name__, fields=fields)
            )
        assert (
            found in [answer, *WITHOUT_ONE_TOOLS_EVENTS.get(program, ())] or program in WITH_UNRECORDED_STATE
        ), writes
        assert Counter(ledger) >= Counter([*ORDERS, *more]), writes
        assert len(ledger) - len(ORDERS) - len(more) <= (3 if program is side_by_side else 1), writes
        return crash

    count = (await crashed(10**6)).writes
    for writes in range(count) if thorough else (count // 2, count - 2):
        await crashed(writes)


async def test_a_node_cannot_swallow_the_refusal_of_a_call_that_it_would_make(tmp_path: Path) -> None:
    async def research(state: MessagesState) -> Any:
        try:
            return {"messages": [await ChatOpenAI(model="gpt-4o").bind_tools([pay]).ainvoke("do: pay=B")]}
        except Exception:
            return {"messages": [("ai", "There is nothing to pay.")]}

    graph = StateGraph(MessagesState).add_node(research).add_edge("__start__", "research").compile()

    class Desk(aip.Agent):
        @aip.capability(durable=True)
        async def run(self) -> str:
            return (await graph.ainvoke(said("go")))["messages"][-1].text

    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with platform(Desk, ScriptedModel("writer", writer), policy=tmp_path, untrusted="allow") as p:
        with pytest.raises(aip.errors.Denied):
            await p.call("desk/a", "run")


async def test_agent_of_runs_a_synchronous_sub_agent() -> None:
    def delegate(order: str) -> str:
        """Delegate."""
        return create_agent("openai:gpt-4o", [note]).invoke(said(f"do: note={order}"))["messages"][-1].text

    desk = langgraph.agent_of(create_agent("openai:gpt-4o", [delegate]), name="desk")
    async with platform(desk, ScriptedModel("writer", *[writer] * 4), untrusted="allow") as p:
        assert await p.call("desk/a", "ask", prompt="do: delegate=A") == "It is done."
    assert ledger == ["note A"]


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_a_replay_that_fills_an_emptied_session_gets_a_warning(caplog, is_emptied) -> None:
    memory = agents.SQLiteSession("ada")

    class Desk(aip.Agent):
        @aip.capability(durable=True)
        async def run(self, ctx: aip.Context) -> None:
            await agents.Runner.run(agents.Agent("clerk"), "hello", session=memory)
            await ctx.question("Go on?", bool, name="go")

    async with platform(Desk, ScriptedModel("writer", "Hello."), untrusted="allow") as p:
        with pytest.raises(aip.errors.InputNeeded):
            await p.call("desk/a", "run", fields={"idempotency_key": "k"})
        if is_emptied:
            await memory.clear_session()
        p.answers["go"] = True
        await p.call("desk/a", "run", fields={"idempotency_key": "k"})
    memory.close()
    assert ("the session 'ada' is empty, so this replay" in caplog.text) == is_emptied


async def through_sdk(**settings: Any) -> None:
    async with openai.AsyncOpenAI() as client:
        await client.chat.completions.create(model="writer", **said("hello"), **settings)


async def through_agents_sdk(**settings: Any) -> None:
    agent = agents.Agent("clerk", model="writer", model_settings=agents.ModelSettings(extra_args=settings))
    await agents.Runner.run(agent, "hello")


async def through_langchain(**settings: Any) -> None:
    await ChatOpenAI(model="writer").ainvoke("hello", **settings)


@pytest.mark.parametrize("request_with", [through_sdk, through_agents_sdk, through_langchain])
async def test_a_setting_that_the_plans_model_ignores_gets_a_warning(caplog, request_with) -> None:
    class Desk(aip.Agent):
        @aip.capability(durable=True)
        async def run(self, settings: dict) -> None:
            await request_with(**settings)

    chat_completions.warn_of_ignored.cache_clear()
    async with platform(Desk, ScriptedModel("writer", "Hello.", "Hello."), untrusted="allow") as p:
        await p.call("desk/a", "run", settings={})
        assert "ignores a request's" not in caplog.text
        await p.call("desk/a", "run", settings={"timeout": 5, "user": "ada"})
    assert "ignores a request's timeout" in caplog.text
    assert "ignores a request's user" in caplog.text
