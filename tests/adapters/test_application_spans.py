"""The application's own spans lie in the trace of their turn, each once, also across a wait."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pydantic_ai
import pytest
from langchain.agents import create_agent
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import DEFAULT_OFF
from pydantic_ai.models.instrumented import InstrumentationSettings
from vendor_kit import running

import aip
from aip.adapters import current_context, langgraph
from aip.adapters.pydantic_ai import agent_of
from aip.errors import AgentFailed
from aip.orchestration.stored_runs.transcript_view import view
from aip.telemetry.step_spans import spans_with_steps
from aip.telemetry.trace import trace_of
from aip.testing import ScriptedModel, configured, platform, tool_call

provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
provider.add_span_processor(SimpleSpanProcessor(exporter))
tracer = provider.get_tracer("shop")
span: Callable[[str], Any] = tracer.start_as_current_span


@pytest.fixture(autouse=True)
def no_spans() -> None:
    exporter.clear()


def mark(name: str) -> None:
    tracer.start_span(name).end()


def paths() -> Counter[str]:
    """Each span by the names from its root, with `!` for an error. A missing parent raises."""
    spans = {(sent.context.trace_id, sent.context.span_id): sent for sent in exporter.get_finished_spans()}
    assert len(spans) == len(exporter.get_finished_spans())

    def path(sent: Any) -> str:
        above = f"{path(spans[sent.context.trace_id, sent.parent.span_id])}/" if sent.parent else ""
        return above + sent.name.rpartition(" ")[2] + "!" * (not sent.status.is_ok)

    return Counter(map(path, spans.values()))


async def test_a_turn_with_waits_is_one_trace_that_its_export_shares(tmp_path: Any) -> None:
    def refund(order: str, reason: str = "none") -> str:
        mark("sql")
        return order

    async def look() -> None:
        mark("before")
        await current_context().sleep(600)
        mark("after")

    agent = pydantic_ai.Agent(name="own", tools=[look, refund])
    agent.instrument = InstrumentationSettings(tracer_provider=provider)
    calls = tool_call("look"), [tool_call("refund", order="A"), tool_call("refund", order="B")]
    things = configured(agent_of(agent), "shop"), ScriptedModel("writer", *calls, "Done")
    (rules := tmp_path / "rules.yaml").write_text("rules: [{capability: refund, then: approval}]")
    options = {"policy": rules, "approver": lambda _: True, "skip_time": True}
    async with platform(*things, **options, repeat_framework_tools=["look"]) as p:
        await (ada := p.as_user("ada", app="shop")).call(
            "shop/a", "ask", prompt="Refund.", fields={"labels": {"conversation": "c-1"}}
        )
    once = dict.fromkeys(
        ["shop", "shop/own", "shop/own/look", "shop/own/look/before", "shop/own/look/after"], 1
    )
    assert paths() == {**once, "shop/own/writer": 3, "shop/own/refund": 2, "shop/own/refund/sql": 2}
    live = exporter.get_finished_spans()
    exported = list(spans_with_steps(trace_of("r-1", {}, []), map(view, p.steps.table.logs.values())))
    assert {(sent.trace_id, sent.error) for sent in exported} == {(live[0].context.trace_id, None)}
    assert [sent.span_id for sent in exported if not sent.parent_id] == [live[-1].context.span_id]
    assert {(sent.attributes["session.id"], sent.attributes["user.id"]) for sent in (*live, *exported)} == {
        ("c-1", ada.person)
    }
    assert {sent.attributes["gen_ai.conversation.id"] for sent in (*live, *exported)} == {"c-1"}
    live_ids, ids = (
        {sent.attributes.get("gen_ai.tool.call.id") for sent in spans} for spans in (live, exported)
    )
    assert live_ids == ids


async def test_a_graph_that_goes_on_from_its_checkpoint_loses_no_span() -> None:
    async def look() -> None:
        """Look an order up."""
        with span("look"), span("inner"):
            mark("before")
            await current_context().sleep(600)

    graph = langgraph.agent_of(lambda model, tools: create_agent(model, [look]))
    model = ScriptedModel("writer", tool_call("look"), tool_call("look"), "Done")
    async with platform(
        configured(graph, "shop"), model, skip_time=True, untrusted="allow", repeat_framework_tools=["look"]
    ) as p:
        await p.call("shop/a", "ask", prompt="Look.")
    assert paths() == {"shop": 1, "shop/look": 2, "shop/look/inner": 4, "shop/look/inner/before": 2}


class Helper(aip.Agent):
    @aip.capability
    def plain(self) -> None:
        mark("plain")

    @aip.capability(durable=True)
    async def slow(self, ctx: aip.Context) -> None:
        with span("slow"):
            await ctx.sleep(600)


async def test_each_turn_has_its_own_trace_with_its_steps_and_callees() -> None:
    async def program(ctx: Any) -> None:
        with span("loop"):
            for _ in range(2):
                await ctx.step("read", mark, "round")
                with span("round"):
                    await asyncio.to_thread(mark, "thread")
                    await ctx.call("helper/a", "plain")
                    await ctx.call("helper/a", "slow")

    async with platform(running(program), Helper, skip_time=True) as p:
        for key in ("first", "second", "second"):
            with span("request"):
                await p.call("app/a", "durable", fields={"idempotency_key": key})
    rounds = dict.fromkeys(
        ["app/loop/round/thread", "app/loop/round/plain", "app/helper", "app/helper/slow"], 4
    )
    assert paths() == {"request": 3, "app": 2, "app/loop": 2, "app/loop/round": 8, **rounds}


async def test_a_failure_is_an_error_and_its_retry_has_spans_of_its_own() -> None:
    async def program(ctx: Any) -> float:
        with span("outer"):
            with span("read"):
                await ctx.step("read", int)
            return 1 / divisors.pop()

    divisors = [1, 0, 0]
    async with platform(running(program)) as p:
        for _ in range(2):
            with pytest.raises(AgentFailed):
                await p.call("app/a", "durable", fields={"idempotency_key": "one"})
        await p.call("app/a", "durable", fields={"idempotency_key": "one"})
    assert paths() >= Counter(["app!", "app!/outer!", "app!/outer!/read", "app!/app!", "app!/app"])


async def test_the_applications_sampler_is_respected() -> None:
    async def program(_: Any) -> bool:
        return (
            TracerProvider(DEFAULT_OFF, shutdown_on_exit=False)
            .get_tracer("off")
            .start_span("off")
            .is_recording()
        )

    async with platform(running(program)) as p:
        assert await p.call("app/a", "durable") is False
