"""A request past the guard shows in transcript and audit log, and `ungoverned: refuse` stops it."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import agents
import openai
import pydantic_ai
import pytest
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from pydantic_ai.models.fallback import FallbackModel
from scripted_server import Server
from vendor_kit import reported, running, transcript, vendors

import aip
from aip.adapters.calls.turn_limits import current_turn_limits
from aip.adapters.calls.ungoverned import ungoverned
from aip.cli.transcript import _Page
from aip.errors import InputNeeded, Killed, PlanInvalid
from aip.orchestration.parse import parse
from aip.runtime.turns.ungoverned import BLOCKS, REPORTS_MAX, UNSERVED, UngovernedRefused
from aip.testing import configured, platform


@pytest.fixture
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with vendors(monkeypatch) as server:
        yield server


async def of_langchain(ctx: aip.Context) -> Any:
    model = ChatOpenAI(model="gpt-4o").with_retry(wait_exponential_jitter=False, stop_after_attempt=1)
    return (await model.with_fallbacks([ChatOpenAI(model="gpt-4o-mini")]).ainvoke("Hello")).content


async def of_pydantic_ai(ctx: aip.Context) -> Any:
    model = FallbackModel("openai-chat:gpt-4o", "openai-chat:gpt-4o-mini", fallback_on=(Exception,))
    return (await pydantic_ai.Agent(model).run("Hello")).output


async def of_pydantic_ai_alone(ctx: aip.Context) -> Any:
    return (await pydantic_ai.Agent("openai-chat:gpt-4o").run("Hello")).output


async def of_openai_agents(ctx: aip.Context) -> Any:
    provider = agents.OpenAIProvider(use_responses=False)
    config = agents.RunConfig(model_provider=provider, tracing_disabled=True)
    return (
        await agents.Runner.run(agents.Agent("a", model="gpt-4o"), "Hello", run_config=config)
    ).final_output


@pytest.mark.parametrize("program", [of_langchain, of_pydantic_ai_alone, of_openai_agents])
async def test_an_unserved_model_is_reported_once_per_turn(vendor: Server, program: Any) -> None:
    async def twice(ctx: aip.Context) -> Any:
        return [await program(ctx), await program(ctx)]

    async with platform(running(twice), ungoverned="allow") as p:
        for _ in range(2):
            assert await p.call("app/a", "plain") == ["from the vendor"] * 2
        assert reported(p) == [("model gpt-4o", UNSERVED)] * 2


@pytest.mark.parametrize("program", [of_langchain, of_pydantic_ai, of_openai_agents])
async def test_no_fallback_sends_a_refused_request(vendor: Server, program: Any) -> None:
    async with platform(running(program), ungoverned="refuse") as p:
        with pytest.raises(UngovernedRefused, match="gpt-4o") as raised:
            await p.call("app/a", "plain")
        assert not raised.value.retryable
        assert "serves: [" in raised.value.hint
        assert reported(p, "refused")
        assert (vendor.requests, reported(p)) == ([], [])


async def test_catching_an_ungoverned_refusal_still_fails_the_turn() -> None:
    def look() -> str:
        try:
            ungoverned(current_turn_limits(), "model small", UNSERVED)
        except UngovernedRefused:
            return "nothing found"
        return "found"

    async def program(ctx: aip.Context) -> Any:
        return (await pydantic_ai.Agent("test", tools=[look]).run("Look.")).output

    async with platform(running(program), ungoverned="refuse") as p:
        with pytest.raises(UngovernedRefused):
            await p.call("app/a", "durable")
        assert [one["is_refused"] for one in transcript(p)["ungoverned"]] == [True]


async def test_an_ungoverned_call_is_in_the_transcript_once_and_replay_ignores_it() -> None:
    made: list[str] = []

    @tool
    def look(word: str) -> str:
        """Look."""
        return word

    async def program(ctx: aip.Context) -> Any:
        await ctx.step("before", made.append, "before")
        look.invoke({"word": "a"})
        await ctx.step("inside", lambda: ungoverned(current_turn_limits(), "model small", UNSERVED))
        await ctx.effect("pay", made.append, "pay")
        return await ctx.question("Go on?", name="go")

    async with platform(running(program), ungoverned="allow") as p:
        with pytest.raises(InputNeeded):
            await p.call("app/a", "durable", fields={"idempotency_key": "k"})
        p.answers["go"] = "yes"
        assert await p.call("app/a", "durable", fields={"idempotency_key": "k"}) == "yes"
        shown = transcript(p)
    assert made == ["before", "pay"]
    told = [(one["what"], one["why"]) for one in shown["ungoverned"]]
    assert told == [("tool look", BLOCKS), ("model small", UNSERVED)]
    assert "ungoverned  model small  passed the guard" in _Page(100).lines({**shown, "kept_until_s": 1.0})


async def test_an_own_capability_reports_in_the_transcript_of_its_caller() -> None:
    class App(aip.Agent):
        @aip.capability(durable=True)
        async def work(self, ctx: aip.Context) -> None:
            await ctx.call_own("look", {})

        @aip.capability
        def look(self) -> None:
            ungoverned(current_turn_limits(), "model small", UNSERVED)

    async with platform(configured(App, "app"), ungoverned="allow") as p:
        await p.call("app/a", "work")
        assert [one["what"] for one in transcript(p)["ungoverned"]] == ["model small"]


async def test_the_reports_of_a_turn_are_bounded() -> None:
    def program(ctx: aip.Context) -> None:
        for number in range(1_000):
            ungoverned(current_turn_limits(), f"model {number // 2}\ud800" + "x" * 1_000, UNSERVED)

    async with platform(running(program), ungoverned="allow") as p:
        await p.call("app/a", "in_thread")
        await asyncio.sleep(0)
        assert len(set(reported(p))) == len(reported(p)) == REPORTS_MAX
        assert max(len(what) for what, _ in reported(p)) == 200


def test_ungoverned_requests_are_refused_unless_the_plan_allows_them() -> None:
    plan = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: a}\nagents: {a: {use: 'a:A'}}\n"
    lines = "", "ungoverned: allow", "ungoverned: refuse"
    assert [parse((plan + line).encode(), "p.yaml").refuses_ungoverned for line in lines] == [
        True,
        False,
        True,
    ]
    with pytest.raises(PlanInvalid):
        parse(f"{plan}ungoverned: deny".encode(), "p.yaml")


@pytest.mark.parametrize("capability", ["plain", "durable"])
async def test_no_trace_goes_to_the_vendor(vendor: Server, capability: str) -> None:
    from agents.tracing import processors, provider

    traces = provider.DefaultTraceProvider()
    traces.set_disabled(False)
    batch = processors.BatchTraceProcessor(processors.BackendSpanExporter("key", endpoint=vendor.url))
    traces.register_processor(batch)

    async def program(ctx: aip.Context) -> None:
        with traces.create_trace("work"):
            pass

    async with platform(running(program)) as p:
        await p.call("app/a", capability)
    batch.shutdown()
    assert vendor.requests == []


async def test_a_thread_that_outlives_a_kill_order_asks_no_vendor(vendor: Server) -> None:
    has_begun, is_killed, outcome = threading.Event(), threading.Event(), Future()

    def ask(ctx: aip.Context) -> None:
        has_begun.set()
        is_killed.wait()
        try:
            messages = [{"role": "user", "content": "Hello"}]
            outcome.set_result(openai.OpenAI().chat.completions.create(model="gpt-4o", messages=messages))
        except Exception as error:
            outcome.set_result(error)

    async with platform(running(ask)) as p:
        call = asyncio.ensure_future(p.call("app/a", "in_thread"))
        await asyncio.to_thread(has_begun.wait)
        p.kill("app/a")
        await asyncio.gather(call, return_exceptions=True)
        is_killed.set()
        assert isinstance(await asyncio.wrap_future(outcome), Killed)
