"""A model that the plan has not chosen for a name gives way to the code's own client where it cannot take a request."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any

import agents
import openai
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from model_kit import model
from scripted_server import Reply, Say, Server, Status, _completion, scripted
from vendor_kit import reported, running, vendors

import aip
from aip.errors import AIPError, InputNeeded
from aip.testing import platform

HELLO: Any = [{"role": "user", "content": "Hello"}]
# A setting, and the API of a plan's model that lacks it.
SETTINGS = {
    "logit_bias": ({"logit_bias": {"1": 1}}, "chat"),
    "presence_penalty": ({"presence_penalty": 1}, "responses"),
}
ledger: list[str] = []


def pay(order: str) -> str:
    """Pay for an order."""
    ledger.append(order)
    return "paid"


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    ledger.clear()
    orders = itertools.count(1)

    def answer(body: dict[str, Any]) -> Say | Reply:
        said = Say("from the vendor")
        if body.get("tools") and body["messages"][-1]["role"] != "tool":
            said = Say(None, (("pay", {"order": f"A{next(orders)}"}),))
        return said if body.get("stream") else Reply({**_completion(said), "model": "gpt-4o", "created": 1})

    with vendors(monkeypatch, *[answer] * 20) as server:
        yield server


async def of_agents(settings: Any, is_streamed: bool) -> str:
    own = agents.OpenAIChatCompletionsModel("gpt-4o", openai.AsyncOpenAI())
    given = agents.ModelSettings(extra_args=settings) if "logit_bias" in settings else settings
    agent = agents.Agent("clerk", model=own, model_settings=given, tools=[agents.function_tool(pay)])
    if not is_streamed:
        return (await agents.Runner.run(agent, "Hello")).final_output
    result = agents.Runner.run_streamed(agent, "Hello")
    async for _ in result.stream_events():
        pass
    return result.final_output


async def of_pydantic_ai(settings: Any, is_streamed: bool) -> str:
    agent = pydantic_ai.Agent("openai-chat:gpt-4o", model_settings=settings, tools=[pay])
    if not is_streamed:
        return (await agent.run("Hello")).output
    async with agent.run_stream("Hello") as result:
        return await result.get_output()


async def of_graph(settings: Any, is_streamed: bool) -> str:
    graph = create_agent(ChatOpenAI(model="gpt-4o", streaming=is_streamed, **settings), [pay])
    return (await graph.ainvoke({"messages": HELLO}))["messages"][-1].text


async def of_langchain(settings: Any, is_streamed: bool) -> str:
    chat = ChatOpenAI(model="gpt-4o", **settings)
    if is_streamed:
        return "".join([one.text async for one in chat.astream("Hello")])
    return (await chat.ainvoke("Hello")).text


async def of_langchain_in_thread(settings: Any, is_streamed: bool) -> str:
    chat = ChatOpenAI(model="gpt-4o", **settings)
    return await asyncio.to_thread(
        lambda: "".join(one.text for one in (chat.stream("Hello") if is_streamed else [chat.invoke("Hello")]))
    )


async def of_sdk(settings: Any, is_streamed: bool) -> str:
    reply = await openai.AsyncOpenAI().chat.completions.create(
        model="gpt-4o", messages=HELLO, stream=is_streamed, **settings
    )
    if is_streamed:
        return "".join([choice.delta.content or "" async for one in reply for choice in one.choices])
    return reply.choices[0].message.content


WITH_TOOLS = [of_agents, of_pydantic_ai, of_graph]
PROGRAMS = [*WITH_TOOLS, of_langchain, of_langchain_in_thread, of_sdk]
streamed = pytest.mark.parametrize("is_streamed", [False, True], ids=["whole", "streamed"])


@pytest.mark.matrix
@streamed
@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.parametrize("program", PROGRAMS)
async def test_a_setting_that_the_plans_model_lacks_keeps_the_own_client(
    vendor: Server, program: Any, name: str, is_streamed: bool
) -> None:
    settings, api = SETTINGS[name]
    with scripted() as server:
        writer = model(server, api=api, model="gpt-4o")
        async with platform(
            running(lambda _: program(settings, is_streamed)), writer, ungoverned="allow", untrusted="allow"
        ) as p:
            assert await p.call("app/a", "durable") == "from the vendor"
            ((what, why),) = reported(p)
    assert what.endswith("gpt-4o")
    assert why.startswith(f"{name}: ")
    assert vendor.requests[0].items() >= settings.items()
    assert server.requests == []


@pytest.mark.matrix
@pytest.mark.parametrize(("serves", "ungoverned"), [(["gpt-4o"], "allow"), ([], "refuse")])
@pytest.mark.parametrize("program", PROGRAMS)
async def test_an_unsupported_setting_fails_if_the_plan_forbids_the_own_client(
    vendor: Server, program: Any, serves: list[str], ungoverned: Any
) -> None:
    settings, api = SETTINGS["presence_penalty"]
    with scripted() as server:
        writer = model(server, api=api, model="gpt-4o", serves=serves)
        async with platform(
            running(lambda _: program(settings, True)), writer, ungoverned=ungoverned, untrusted="allow"
        ) as p:
            with pytest.raises(AIPError, match="presence_penalty"):
                await p.call("app/a", "durable")
    assert vendor.requests == []


@pytest.mark.parametrize("program", PROGRAMS)
async def test_only_an_invalid_request_falls_back_to_the_own_client(vendor: Server, program: Any) -> None:
    """A key that is refused, a filter and a spent account must not send the prompt to another endpoint."""
    app = running(lambda _: program({}, False))
    for answer in (Status(401), Status(402), Status(400, message="rejected by our safety system")):
        with scripted(*[answer] * 3) as server:
            async with platform(
                app, model(server, model="gpt-4o"), ungoverned="allow", untrusted="allow"
            ) as p:
                with pytest.raises(AIPError):
                    await p.call("app/a", "durable")
    assert vendor.requests == []
    with scripted(*[Status(400, message="temperature is out of range")] * 3) as server:
        async with platform(app, model(server, model="gpt-4o"), ungoverned="allow", untrusted="allow") as p:
            assert await p.call("app/a", "durable") == "from the vendor"


@pytest.mark.matrix
@streamed
@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.parametrize("program", WITH_TOOLS)
async def test_a_replay_gets_the_answers_of_the_own_client(
    vendor: Server, program: Any, name: str, is_streamed: bool
) -> None:
    settings, api = SETTINGS[name]

    async def asking(ctx: aip.Context) -> str:
        return f"{await program(settings, is_streamed)}: {await ctx.question('Was that right?')}"

    with scripted() as server:
        async with platform(
            running(asking), model(server, api=api), ungoverned="allow", untrusted="allow"
        ) as p:
            fields: Any = {"idempotency_key": "work"}
            for _ in range(2):
                with pytest.raises(InputNeeded):
                    await p.call("app/a", "durable", fields=fields)
    assert (ledger, len(vendor.requests)) == (["A1"], 2)
