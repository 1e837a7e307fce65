"""W24: with `repeat_framework_tools`, a crash makes no other tool act twice; without it, a repeat is in the audit log."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import agents
import openai
import pydantic_ai
import pytest
from crash_kit import CELL, Crash, across
from langchain.agents import create_agent
from langchain.agents.middleware import wrap_tool_call
from langchain_core.messages import ToolMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import RetryPolicy
from mcp.shared.exceptions import MCPError
from mcp.types import CONNECTION_CLOSED
from nesting_kit import KINDS, Basket, expected, graph_input, ledger, obedient
from vendor_kit import running, vendors

import aip
from aip.adapters import current_context
from aip.errors import AgentFailed, EffectInDoubt
from aip.runtime.durable import sequencer
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.waits import each
from aip.testing import ScriptedModel, TestPlatform, platform, tool_call

KEY = {"idempotency_key": "work"}
ONE = json.dumps([[["pay", {"order": "A"}]]])
TWO = json.dumps([[["pay", {"order": "A"}]], [["pay", {"order": "B"}]]])
NESTED = json.dumps([[["ask", {"kind": "pydantic", "prompt": ONE}]]])
FRAMEWORKS = ["openai", "pydantic", "langchain", "sync-graph"]
SCHEMA = {"type": "object", "properties": {"order": {"type": "string"}, "why": {"type": "string"}}}


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    ledger.clear()
    with vendors(monkeypatch) as server:
        yield
        assert server.requests == []


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """An own loop that is stopped counts as a busy branch, so each stop waits for the whole of `PATIENCE_S`."""
    monkeypatch.setattr(sequencer, "PATIENCE_S", 1.0)


def shop(program: Any, **options: Any) -> Any:
    return platform(
        running(program),
        ScriptedModel("writer", *[obedient] * 50, serves=["*"]),
        untrusted="allow",
        **options,
    )


def pay(order: str, why: str = "") -> str:
    """Pay for an order."""
    ledger.append(("pay", order))
    return "paid"


async def own_loop(prompt: str, in_steps: bool = False, carry_out: Any = None) -> str:
    messages: Any = [{"role": "user", "content": prompt}]
    tools: Any = [{"type": "function", "function": {"name": "pay", "parameters": SCHEMA}}]
    while True:
        reply = await openai.AsyncOpenAI().chat.completions.create(model="x", messages=messages, tools=tools)
        messages.append(message := reply.choices[0].message)
        if not message.tool_calls:
            return str(message.content)
        for call in message.tool_calls:
            order = json.loads(call.function.arguments)["order"]
            if carry_out is not None:
                result = await carry_out(current_context(), order)
            else:
                result = await current_context().step("pay", pay, order) if in_steps else pay(order)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})


async def crashed(p: TestPlatform, writes: int) -> tuple[Crash, Any]:
    """The answer or the error of the attempt after a crash."""
    crash = Crash(p.cells[CELL], writes)
    try:
        return crash, await across(p, crash, lambda: p.call("app/a", "durable", fields=KEY))
    except (EffectInDoubt, StepsDiverged) as error:
        return crash, error


async def outcomes(program: Any, prompt: str, **options: Any) -> Counter[str]:
    """Crash before each write in turn. A person resolves each doubt by the ledger."""
    seen = Counter[str]()
    for writes in range(1_000):
        ledger.clear()
        async with shop(program, **options) as p:
            crash, outcome = await crashed(p, writes)
            if isinstance(outcome, EffectInDoubt):
                (doubt,) = each(outcome)
                listed = p.checkpoints.table.doubts[doubt.details["doubt"]]
                order = json.loads(listed.says)["order"] if listed.says else "A"
                happened = ("pay", order) in ledger
                seen["happened" if happened else "did not happen"] += 1
                p.resolve_effect(listed.id, happened, "paid" if happened else None)
                (outcome,) = await asyncio.gather(
                    p.call("app/a", "durable", fields=KEY), return_exceptions=True
                )
        assert Counter(ledger) <= expected(prompt), writes
        if isinstance(outcome, StepsDiverged):
            assert "has carried out pay by itself" in outcome.message, writes
            seen["stopped"] += 1
        else:
            assert outcome.startswith("Done"), (writes, outcome)
            assert Counter(ledger) == expected(prompt), writes
        if not crash.before:
            return seen
    raise AssertionError


@pytest.mark.parametrize(
    ("kind", "prompt"),
    [
        *((one, ONE) for one in FRAMEWORKS[:3]),
        pytest.param(FRAMEWORKS[3], ONE, marks=pytest.mark.nightly),
        pytest.param("openai", NESTED, marks=pytest.mark.nightly),
    ],
)
async def test_a_tool_that_a_crash_cuts_off_waits_for_a_person(kind: str, prompt: str) -> None:
    seen = await outcomes(lambda _: KINDS[kind](prompt, Basket()), prompt, repeat_framework_tools=["a*"])
    assert seen == {"happened": 1}


@pytest.mark.usefixtures("impatient")
async def test_a_node_that_carries_out_a_call_does_so_once() -> None:
    seen = await outcomes(lambda _: KINDS["by-hand"](ONE, Basket()), ONE, repeat_framework_tools=[])
    assert seen["happened"] == seen["stopped"] == 1
    assert seen["did not happen"]


@pytest.mark.usefixtures("impatient")
async def test_an_own_loop_repeats_no_call() -> None:
    seen = await outcomes(lambda _: own_loop(ONE), ONE, repeat_framework_tools=[])
    assert seen["stopped"] > seen["happened"] > 0


SUM = "rules: [{capability: pay, total: {by: project}, when: total > 1, then: deny}]"


@pytest.mark.nightly
@pytest.mark.usefixtures("impatient")
async def test_a_call_that_a_rule_counts_is_not_repeated_by_an_own_loop(tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text(SUM)
    seen = await outcomes(lambda _: own_loop(ONE), ONE, policy=tmp_path, repeat_framework_tools=["pay"])
    assert seen["stopped"] > seen["happened"] > 0


async def test_an_own_loop_that_is_not_durable_counts_its_call_in_each_attempt(tmp_path: Path) -> None:
    async def failing(_: aip.Context) -> None:
        await own_loop(ONE)
        raise ConnectionRefusedError

    (tmp_path / "rules.yaml").write_text(SUM)
    async with shop(failing, policy=tmp_path) as p:
        with pytest.raises(AgentFailed):
            await p.call("app/a", "plain", fields=KEY)
        with pytest.raises(aip.errors.Denied, match="the total would be 2"):
            await p.call("app/a", "plain", fields=KEY)
    assert ledger == [("pay", "A")]


async def test_an_own_loop_with_steps_goes_on_past_its_finished_calls() -> None:
    async with shop(lambda _: own_loop(TWO, in_steps=True), repeat_framework_tools=[]) as p:
        count = (await crashed(p, 10**6))[0].writes
    ledger.clear()
    async with shop(lambda _: own_loop(TWO, in_steps=True), repeat_framework_tools=[]) as p:
        assert (await crashed(p, count - 2))[1].startswith("Done")
    assert Counter(ledger) == expected(TWO)


TOGETHER = json.dumps([[["pay", {"order": "A"}], ["pay", {"order": "B"}]]])


async def only_the_second_in_a_step(ctx: aip.Context, order: str) -> str:
    return pay(order) if order == "A" else await ctx.effect("pay", pay, order)


async def before_another_step(ctx: aip.Context, order: str) -> str:
    result = pay(order)
    await ctx.step("payment_log", str, order)
    return result


async def beside_a_task(ctx: aip.Context, order: str) -> str:
    task = asyncio.ensure_future(ctx.step("ping", str, order))
    result = pay(order)
    await task
    return result


@pytest.mark.nightly
@pytest.mark.parametrize("carry_out", [only_the_second_in_a_step, before_another_step, beside_a_task])
@pytest.mark.usefixtures("impatient")
async def test_other_steps_do_not_hide_a_call_that_has_none(carry_out: Any) -> None:
    stopped = 0
    for writes in range(1_000):
        ledger.clear()
        async with shop(lambda _: own_loop(TOGETHER, carry_out=carry_out), repeat_framework_tools=[]) as p:
            crash, outcome = await crashed(p, writes)
        stopped += isinstance(outcome, StepsDiverged)
        assert Counter(ledger) <= expected(TOGETHER), writes
        if not crash.before:
            break
    assert stopped


def run_tool(name: str, order: str) -> str:
    return pay(order)


@pytest.mark.parametrize(
    "carry_out",
    [
        lambda ctx, order: ctx.effect("pay", pay, order),
        lambda ctx, order: ctx.effect("tool_pay", pay, order),
        lambda ctx, order: ctx.effect("tool", run_tool, "pay", order),
    ],
)
async def test_a_loop_with_a_step_for_each_call_waits_for_approvals(carry_out: Any, tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: [pay, tool, tool_pay], then: approval}]")
    options: Any = {"policy": tmp_path, "approver": lambda _: True, "repeat_framework_tools": []}
    async with shop(lambda _: own_loop(TOGETHER, carry_out=carry_out), **options) as p:
        assert (await p.call("app/a", "durable")).startswith("Done")
        assert len(p.approvals) >= 2
    assert Counter(ledger) == expected(TOGETHER)


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "by-hand"])
async def test_work_that_is_not_durable_runs_no_unlisted_tool_in_a_second_attempt(kind: str) -> None:
    async def failing(_: aip.Context) -> None:
        await KINDS[kind](TOGETHER, Basket())
        raise ConnectionRefusedError

    for listed, error, times in (([], StepsDiverged, 1), (["pay"], AgentFailed, 2)):
        ledger.clear()
        async with shop(failing, repeat_framework_tools=listed) as p:
            with pytest.raises(AgentFailed):
                await p.call("app/a", "plain", fields=KEY)
            with pytest.raises(error):
                await p.call("app/a", "plain", fields=KEY)
            assert Counter(ledger) == {("pay", "A"): times, ("pay", "B"): times}
            with pytest.raises(AgentFailed):
                await p.call("app/a", "plain", fields={"idempotency_key": "other work"})


async def test_each_crash_asks_anew_and_a_call_that_did_not_happen_runs() -> None:
    started = asyncio.Queue[None]()

    async def slow(order: str, why: str) -> str:
        """Pay for an order."""
        started.put_nowait(None)
        if len(doubts) < 2:
            await asyncio.Event().wait()
        return pay(order)

    async def program(_: aip.Context) -> str:
        agent = pydantic_ai.Agent("openai:gpt-4o", tools=[pydantic_ai.Tool(slow, name="pay")])
        return (await agent.run(ONE)).output

    doubts: list[str] = []
    async with shop(program, repeat_framework_tools=["note"]) as p:
        for generation in (2, 3):
            call = asyncio.ensure_future(p.call("app/a", "durable", fields=KEY))
            await started.get()
            Crash(p.cells[CELL], 0).loses("append")
            call.cancel()
            await asyncio.gather(call, return_exceptions=True)
            p.add_cell(CELL, generation=generation).start()
            for _ in range(2):
                with pytest.raises(EffectInDoubt, match="repeat_framework_tools") as caught:
                    await p.call("app/a", "durable", fields=KEY)
            doubts.append(caught.value.details["doubt"])
            p.resolve_effect(doubts[-1], False)
        assert (await p.call("app/a", "durable", fields=KEY)).startswith("Done")
    assert (ledger, len(set(doubts))) == ([("pay", "A")], 2)


@pytest.mark.parametrize(
    "kind", ["pydantic", *(pytest.param(one, marks=pytest.mark.nightly) for one in ("by-hand", "own loop"))]
)
async def test_each_repeat_of_a_listed_tool_is_audited(kind: str) -> None:
    repeats = 0
    for writes in range(1_000):
        ledger.clear()
        async with shop(
            lambda _: KINDS[kind](ONE, Basket()) if kind in KINDS else own_loop(ONE),
            repeat_framework_tools=["*"],
        ) as p:
            crash, answer = await crashed(p, writes)
            assert answer.startswith("Done")
            if len(ledger) > 1:
                repeats += 1
                assert [detail["tools"] for _, detail in p.audit.of("tool.repeated")] == [["pay"]]
        if not crash.before:
            break
    assert repeats


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "by-hand"])
async def test_an_approval_leaves_nothing_in_doubt(kind: str, tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: approval}]")
    options: Any = {"policy": tmp_path, "approver": lambda _: True, "repeat_framework_tools": []}
    async with shop(lambda _: KINDS[kind](TWO, Basket()), **options) as p:
        assert (await p.call("app/a", "durable")).startswith("Done")
    assert Counter(ledger) == expected(TWO)


async def test_the_repeat_of_a_tool_with_steps_of_its_own_is_in_the_audit_log() -> None:
    async def program(_: aip.Context) -> str:
        async def slow(order: str, why: str) -> str:
            """Pay for an order."""
            pay(order)
            return (await pydantic_ai.Agent("openai:gpt-4o").run("[]")).output

        return (
            await pydantic_ai.Agent("openai:gpt-4o", tools=[pydantic_ai.Tool(slow, name="pay")]).run(ONE)
        ).output

    repeats = 0
    for writes in range(1_000):
        ledger.clear()
        async with shop(program, repeat_framework_tools=["pay"]) as p:
            crash, _ = await crashed(p, writes)
            repeats += len(ledger) > 1
            assert len(ledger) == 1 or p.audit.of("tool.repeated"), writes
        if not crash.before:
            break
    assert repeats > 1


async def test_a_replay_streams_no_message_that_a_node_has_written_as_a_map(tmp_path: Path) -> None:
    async def think(state: MessagesState) -> Any:
        return {"messages": [await ChatOpenAI(model="gpt-4o").ainvoke(state["messages"])]}

    def note(_: MessagesState) -> Any:
        return {"messages": [{"role": "user", "content": "internal"}]}

    async def act(_: MessagesState) -> None:
        await current_context().effect("pay", pay, "A")

    async def program(_: aip.Context) -> str:
        graph = (
            StateGraph(MessagesState)
            .add_sequence([think, note, act])
            .add_edge("__start__", "think")
            .compile()
        )
        return "".join(
            [one.text async for one, _ in graph.astream(graph_input("[]"), stream_mode="messages")]
        )

    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: approval}]")
    async with shop(program, policy=tmp_path, approver=lambda _: True) as p:
        text = await p.call("app/a", "durable")
        assert (text[:4], "internal" in text, len(p.approvals)) == ("Done", False, 1)


def tries_again(request: dict[str, Any]) -> Any:
    results = [one["content"] for one in request["messages"] if one["role"] == "tool"]
    return results[-1] if "booked" in results or len(results) == 2 else [tool_call("pay", order="A")]


@wrap_tool_call
async def hurried(request: Any, handler: Any) -> Any:
    try:
        return await asyncio.wait_for(handler(request), 1)
    except TimeoutError:
        return ToolMessage("timed out", tool_call_id=request.tool_call["id"])


def late_bank(kind: str, late_calls: int = 1, **options: Any) -> Any:
    paying: list[asyncio.Future[Any]] = []

    async def pay(order: str) -> str:
        """Pay for an order."""
        ledger.append(("pay", order))
        if len(ledger) <= late_calls:
            if kind == "mcp":  # pydantic-ai's `MCPToolset` raises this when its server dies.
                raise pydantic_ai.ModelRetry("closed") from MCPError(CONNECTION_CLOSED, "Connection closed")
            if paying:
                paying[-1].get_loop().call_soon_threadsafe(paying[-1].cancel)
            await asyncio.Event().wait()
        return "booked"

    async def think(state: MessagesState) -> Any:
        return {"messages": [await ChatOpenAI(model="gpt-4o").bind_tools([pay]).ainvoke(state["messages"])]}

    async def give_up(state: MessagesState) -> Any:
        paying.append(asyncio.ensure_future(ToolNode([pay]).ainvoke(state)))
        try:
            return await paying[-1]
        except asyncio.CancelledError:
            if asyncio.current_task().cancelling():
                raise
            return {"messages": [ToolMessage("late", tool_call_id=state["messages"][-1].tool_calls[0]["id"])]}

    async def program(_: aip.Context) -> Any:
        if kind in ("pydantic", "mcp"):
            agent = pydantic_ai.Agent("openai:gpt-4o", tools=[pay], tool_timeout=0.1, retries=3)
            return (await agent.run("Pay.")).output
        if kind == "openai":
            clerk = agents.Agent("clerk", model="gpt-4o", tools=[agents.function_tool(pay, timeout=0.1)])
            return (await agents.Runner.run(clerk, "Pay.")).final_output
        graph: Any = create_agent(ChatOpenAI(model="gpt-4o"), [pay], middleware=[hurried])
        if kind in ("node", "cancel"):
            retry = RetryPolicy(initial_interval=0.01, jitter=False, retry_on=Exception)
            nodes = StateGraph(MessagesState).add_node(think).add_edge("__start__", "think")
            if kind == "node":
                nodes.add_node("tools", ToolNode([pay]), timeout=1.5, retry_policy=retry)
            else:
                nodes.add_node("tools", give_up)
            graph = nodes.add_conditional_edges("think", tools_condition).add_edge("tools", "think").compile()
        return (await graph.ainvoke(graph_input("Pay.")))["messages"][-1].text

    writer = ScriptedModel("writer", *[tries_again] * 9, serves=["*"])
    return platform(running(program), writer, approver=lambda _: True, untrusted="allow", **options)


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node's time-out is a busy branch, so the work must be suspended before it expires."""
    monkeypatch.setattr(sequencer, "PATIENCE_S", 0.05)


TIME_LIMITS = ["pydantic", "openai", "node", "middleware", "cancel", "mcp"]


@pytest.mark.matrix
@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize("happened", [True, False])
@pytest.mark.parametrize("kind", TIME_LIMITS)
async def test_a_tool_that_has_timed_out_waits_for_a_person(kind: str, happened: bool) -> None:
    """E4 holds for a framework's own time limits. The second try also waits for an approval, after untrusted text."""
    async with late_bank(kind) as p:
        for _ in range(2):
            with pytest.raises(EffectInDoubt) as held:
                await p.call("app/a", "durable", fields=KEY)
        assert len(ledger) == 1
        p.resolve_effect(held.value.details["doubt"], happened, "booked" if happened else None)
        assert await p.call("app/a", "durable", fields=KEY) == "booked"
    assert len(ledger) == (1 if happened else 2)


@pytest.mark.parametrize("kind", TIME_LIMITS[:2])
async def test_a_tool_that_times_out_again_is_in_doubt_again(kind: str) -> None:
    async with late_bank(kind, late_calls=2) as p:
        for count in (1, 2):
            with pytest.raises(EffectInDoubt) as held:
                await p.call("app/a", "durable", fields=KEY)
            assert len(ledger) == count
            p.resolve_effect(held.value.details["doubt"], False, None)
        assert await p.call("app/a", "durable", fields=KEY) == "booked"


@pytest.mark.parametrize("kind", TIME_LIMITS)
async def test_work_that_is_not_durable_repeats_no_tool_that_has_timed_out(kind: str) -> None:
    async with late_bank(kind) as p:
        await asyncio.gather(p.call("app/a", "plain"), return_exceptions=True)
    assert len(ledger) == 1


@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize("kind", TIME_LIMITS[:3])
async def test_a_repeatable_tool_runs_again_after_its_time_out(kind: str) -> None:
    async with late_bank(kind, repeat_framework_tools=["pay"]) as p:
        assert await p.call("app/a", "durable", fields=KEY) == "booked"
    assert len(ledger) == 2


@pytest.mark.usefixtures("hasty")
async def test_no_crash_lets_a_cancelled_tool_run_again() -> None:
    """A replay skips the node that has cancelled the tool, so it must learn of that call from the records."""
    for writes in range(0, 100, 4):
        ledger.clear()
        async with late_bank("cancel") as p:
            crash, outcome = await crashed(p, writes)
        assert isinstance(outcome, EffectInDoubt), (writes, outcome)
        assert len(ledger) <= 1, writes
        if not crash.before:
            break


async def test_a_model_reads_that_a_tools_picture_is_left_out(caplog: pytest.LogCaptureFixture) -> None:
    def pay(order: str) -> Any:
        """Pay for an order."""
        return [
            agents.ToolOutputText(text="booked"),
            agents.ToolOutputImage(image_url="data:image/png;base64,AA=="),
        ]

    def reads(request: dict[str, Any]) -> Any:
        last = request["messages"][-1]
        return str(last["content"]) if last["role"] == "tool" else [tool_call("pay", order="A")]

    async def program(_: aip.Context) -> Any:
        clerk = agents.Agent("clerk", model="gpt-4o", tools=[agents.function_tool(pay)])
        return (await agents.Runner.run(clerk, "Pay.")).final_output

    async with platform(
        running(program), ScriptedModel("writer", reads, reads, serves=["*"]), untrusted="allow"
    ) as p:
        assert "cannot be shown to you" in await p.call("app/a", "durable")
    assert "does not reach the model" in caplog.text
