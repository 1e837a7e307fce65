"""A program's settings and its hosted search reach the plan's model in the form of its API, or are refused by name."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import agents
import pydantic_ai
import pytest
from api_fakes import FAKES
from langchain_openai import ChatOpenAI
from model_kit import model
from pydantic_ai.capabilities import WebSearch
from scripted_server import Reply, Say, Server, scripted

import aip
from aip.client.deployment.model_settings import unbounded_models
from aip.errors import AIPError
from aip.orchestration.parse import parse
from aip.testing import platform

FRAMEWORKS, APIS = ["openai-agents", "pydantic-ai", "langchain"], ["chat", "responses", "messages"]
HI = [{"role": "user", "content": "Hi"}]
SENT = {
    "chat": {"top_p": 0.5, "parallel_tool_calls": False, "reasoning_effort": "low"},
    "responses": {"top_p": 0.5, "parallel_tool_calls": False, "reasoning": {"effort": "low"}},
    "messages": {
        "top_p": 0.5,
        "tool_choice": {"type": "auto", "disable_parallel_tool_use": True},
        "output_config": {"effort": "low"},
    },
}


def look(word: str) -> str:
    """Look a word up."""
    return word


async def run_agents(**options: Any) -> str:
    agent, config = agents.Agent("clerk", model="gpt-4o", **options), agents.RunConfig(tracing_disabled=True)
    return (await agents.Runner.run(agent, "Hi", run_config=config)).final_output


class Program(aip.Agent):
    @aip.capability(durable=True)
    async def tuned(self, framework: str) -> str:
        if framework == "langchain":
            chat = ChatOpenAI(model="gpt-4o", top_p=0.5, reasoning_effort="low")
            return str((await chat.bind_tools([look], parallel_tool_calls=False).ainvoke("Hi")).content)
        given: Any = {"top_p": 0.5, "parallel_tool_calls": False}
        if framework == "pydantic-ai":
            given["openai_reasoning_effort"] = "low"
            return (
                await pydantic_ai.Agent("openai:gpt-4o", tools=[look], model_settings=given).run("Hi")
            ).output
        settings = agents.ModelSettings(**given, reasoning={"effort": "low"})
        return await run_agents(tools=[agents.function_tool(look)], model_settings=settings)

    @aip.capability(durable=True)
    async def search(self, framework: str) -> str:
        if framework == "langchain":
            return str(
                (await ChatOpenAI(model="gpt-4o").bind_tools([{"type": "web_search"}]).ainvoke("Hi")).text
            )
        if framework == "pydantic-ai":
            return (await pydantic_ai.Agent("openai:gpt-4o", capabilities=[WebSearch()]).run("Hi")).output
        return await run_agents(tools=[agents.WebSearchTool()])


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The endpoint of the frameworks' own clients, which must get no request."""
    with scripted() as server:
        for name in ("OPENAI_BASE_URL", "OPENAI_API_BASE", "ANTHROPIC_BASE_URL", "ANTHROPIC_API_URL"):
            monkeypatch.setenv(name, server.url)
        monkeypatch.setenv("OPENAI_API_KEY", "made-up")
        yield
        assert server.requests == []


@contextmanager
def endpoint(api: str) -> Iterator[Server]:
    """Those of Responses and Messages refuse a request that does not fit their vendor's types."""
    with scripted(Say("done") if api == "chat" else FAKES[api](Say("done"))) as server:
        yield server


async def sent(api: str, config: dict[str, Any], **arguments: Any) -> dict[str, Any]:
    with endpoint(api) as server:
        async with platform(model(server, api=api, **config)) as p:
            await p.call("models.writer/a", "chat", messages=HI, **arguments)
    return server.requests[0]


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_the_settings_of_a_program_reach_the_endpoint(framework: str, api: str) -> None:
    fake = Say("done") if api == "chat" else FAKES[api](Say("done"))

    def answer(body: dict[str, Any]) -> Any:
        # Anthropic's types lack `top_p`, which only its older models take.
        return fake({name: one for name, one in body.items() if name != "top_p"}) if callable(fake) else fake

    with scripted(answer) as server:
        async with platform(Program, model(server, api=api)) as p:
            assert await p.call("program/a", "tuned", framework=framework) == "done"
    assert {name: server.requests[0].get(name) for name in SENT[api]} == SENT[api]


async def test_the_plans_settings_override_the_programs() -> None:
    plan = {"top_p": 0.1, "reasoning": "high", "extra_body": {"text": {"verbosity": "high"}}}
    body = await sent(
        "responses", plan, settings={"top_p": 0.5, "reasoning_effort": "low", "verbosity": "low"}
    )
    assert (body["top_p"], body["reasoning"], body["text"]) == (
        0.1,
        {"effort": "high"},
        {"verbosity": "high"},
    )


async def test_each_api_gets_the_settings_that_only_it_has() -> None:
    settings = {"seed": 7, "presence_penalty": 0.5, "frequency_penalty": -1, "verbosity": "low"}
    assert (await sent("chat", {}, settings=settings)).items() >= settings.items()
    assert (await sent("responses", {}, settings={"verbosity": "low"}))["text"] == {"verbosity": "low"}


@pytest.mark.parametrize(
    ("api", "arguments", "named"),
    [
        ("responses", {"settings": {"seed": 7}}, "seed"),
        ("messages", {"settings": {"presence_penalty": 1}}, "presence_penalty"),
        ("messages", {"settings": {"verbosity": "low"}}, "verbosity"),
        ("chat", {"settings": {"n": 2}}, "`n`"),
        ("chat", {"settings": {"top_p": 2}}, "top_p"),
        ("chat", {"web_search": {"filters": {"allowed_domains": ["example.com"]}}}, "filters"),
        ("messages", {"web_search": {"search_context_size": "high"}}, "search_context_size"),
        ("responses", {"web_search": {"type": "code_interpreter"}}, "`type`"),
    ],
)
async def test_unsupported_settings_are_refused_by_name(api: str, arguments: Any, named: str) -> None:
    with endpoint(api) as server:
        async with platform(model(server, api=api, web_search=True), budget={}) as p:
            with pytest.raises(AIPError, match=named):
                await p.call("models.writer/a", "chat", messages=HI, **arguments)
            assert (server.requests, p.spent.get("tokens", 0)) == ([], 0)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_hosted_search_is_sent_in_the_form_of_the_api(framework: str, api: str) -> None:
    with endpoint(api) as server:
        async with platform(Program, model(server, api=api, web_search=True)) as p:
            assert await p.call("program/a", "search", framework=framework) == "done"
    (body,) = server.requests
    assert (
        "web_search_options" in body if api == "chat" else body["tools"][0]["type"].startswith("web_search")
    )


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_search_that_the_plan_does_not_allow_is_refused(framework: str) -> None:
    with endpoint("chat") as server:
        async with platform(Program, model(server, serves=["*"])) as p:
            with pytest.raises(AIPError, match="web_search: true"):
                await p.call("program/a", "search", framework=framework)
    assert server.requests == []


@pytest.mark.parametrize("api", ["responses", "messages"])
async def test_a_search_keeps_its_place_and_its_domains(api: str) -> None:
    place, domains = {"city": "Oslo"}, {"allowed_domains": ["example.com"]}
    search = {"user_location": {"type": "approximate", "approximate": place}, "filters": domains}
    (tool,) = (await sent(api, {"web_search": True}, web_search=search))["tools"]
    assert tool["user_location"] == {"type": "approximate", **place}
    assert tool.get("filters", tool).items() >= domains.items()


SEARCHED: dict[str, Any] = {
    "responses": {
        "status": "completed",
        "output": [
            {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": {"type": "search"}},
            {"type": "message", "content": [{"type": "output_text", "text": "It rains.", "annotations": []}]},
        ],
    },
    "messages": {
        "stop_reason": "end_turn",
        "content": [
            {"type": "server_tool_use", "id": "srvtoolu_1", "name": "web_search", "input": {"query": "rain"}},
            {"type": "web_search_tool_result", "tool_use_id": "srvtoolu_1", "content": []},
            {"type": "text", "text": "It rains.", "citations": []},
        ],
    },
}
USAGE = {"usage": {"input_tokens": 50_000, "output_tokens": 10}}


@pytest.mark.parametrize("api", list(SEARCHED))
async def test_search_tokens_are_charged_and_the_conversation_continues(api: str) -> None:
    with scripted(Reply(SEARCHED[api] | USAGE), FAKES[api](Say("done"))) as server:
        async with platform(model(server, api=api, web_search=True), budget={}) as p:
            first = await p.call("models.writer/a", "chat", messages=HI, web_search={})
            assert (first["text"], first["tool_calls"], p.spent["tokens"]) == ("It rains.", [], 50_010)
            later = await p.call(
                "models.writer/a", "chat", messages=[*HI, first["message"], *HI], web_search={}
            )
    assert later["text"] == "done"


def test_the_check_of_a_plan_says_that_searches_have_no_bound() -> None:
    source = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
models: {writer: {model: "openai:gpt-5", web_search: true}}
tasks: {greet: {agent: models.writer, capability: chat}}
"""
    (warning,) = unbounded_models(parse(source, "plan.yaml"))
    assert "budgets do not bound" in warning.message
