"""The citations and sources of a hosted search reach the program, and its options and its model's are obeyed or refused."""

from collections.abc import Iterator
from typing import Any

import agents
import pydantic_ai
import pytest
from api_fakes import FAKES, sse
from langchain.agents import create_agent
from langchain_anthropic import ChatAnthropic
from langchain_openai import ChatOpenAI
from model_kit import model
from pydantic_ai.capabilities import WebSearch
from scripted_server import Raw, Reply, Say, Server, scripted

import aip
from aip.errors import AIPError
from aip.testing import platform

FRAMEWORKS, APIS = ["openai-agents", "pydantic-ai", "langchain"], ["chat", "responses", "messages"]
HI = [{"role": "user", "content": "Hi"}]
CITED, FOUND = "https://example.com/rain", "https://example.com/sun"
SOURCES = ["web_search_call.action.sources"]
PAGE = {"url": CITED, "title": "Rain"}
CITATION = {**PAGE, "start_index": 6, "end_index": 15}  # Of "It rains." in the text.
CONFIG = agents.RunConfig(tracing_disabled=True)
CLAUDE = "claude-sonnet-4-5"


def searched(body: dict[str, Any]) -> Any:
    """The answer "Well. It rains." in the API of the request, whole or streamed."""
    usage = {"input_tokens": 9, "output_tokens": 9}
    if "input" in body:
        action: dict[str, Any] = {"type": "search", "query": "rain"}
        if SOURCES[0] in body["include"]:
            action["sources"] = [{"type": "url", "url": FOUND}]
        cited = {"type": "url_citation", **PAGE, "start_index": 0, "end_index": 9}
        texts = [
            {"type": "output_text", "text": "Well. ", "annotations": []},
            {"type": "output_text", "text": "It rains.", "annotations": [cited]},
        ]
        output = [{"type": "web_search_call", "action": action}, {"type": "message", "content": texts}]
        whole = {"status": "completed", "output": output, "usage": usage}
        events: list[Any] = [
            {"type": "response.output_text.delta", "delta": "Well. It rains."},
            {"type": "response.completed", "response": whole},
        ]
    elif "web_search_options" in body:
        notes = {"annotations": [{"type": "url_citation", "url_citation": CITATION}]}
        text = {"content": "Well. It rains."}
        whole = {"choices": [{"message": text | notes, "finish_reason": "stop"}]}
        events = [
            {"type": "chunk", "choices": [{"delta": text}]},
            {"type": "chunk", "choices": [{"delta": notes, "finish_reason": "stop"}]},
        ]
    else:
        cited = {"type": "web_search_result_location", **PAGE}
        results = [{"type": "web_search_result", "url": FOUND}]
        blocks = [
            {"type": "web_search_tool_result", "tool_use_id": "srvtoolu_1", "content": results},
            {"type": "text", "text": "Well. "},
            {"type": "text", "text": "It rains."},
        ]
        whole = {"stop_reason": "end_turn", "content": [*blocks[:2], blocks[2] | {"citations": [cited]}]}
        events = [
            *(
                {"type": "content_block_start", "index": n, "content_block": one}
                for n, one in enumerate(blocks)
            ),
            {
                "type": "content_block_delta",
                "index": 2,
                "delta": {"type": "citations_delta", "citation": cited},
            },
            {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage},
            {"type": "message_stop"},
        ]
    return Raw(sse(events), "text/event-stream") if body.get("stream") else Reply(whole)


def look(word: str) -> str:
    """Look a word up."""
    return word


async def answer_of(chat: Any, streamed: bool) -> Any:
    if not streamed:
        return await chat.ainvoke("Hi")
    first, *others = [one async for one in chat.astream("Hi")]
    return sum(others, first)


async def run_agents(agent: Any, given: Any, streamed: bool) -> Any:
    if not streamed:
        return await agents.Runner.run(agent, given, run_config=CONFIG)
    result = agents.Runner.run_streamed(agent, given, run_config=CONFIG)
    async for _ in result.stream_events():
        pass
    return result


async def shapes(streamed: bool, version: str | None) -> list[Any]:
    """A program's view of an answer with a tool call, and of one with a text."""
    chat = ChatOpenAI(model="gpt-4o", use_responses_api=True, output_version=version).bind_tools([look])
    call, text = await answer_of(chat, streamed), await answer_of(chat, streamed)
    kinds = [[one["type"] for one in blocks] for blocks in (call.content, call.content_blocks, text.content)]
    return [*kinds, call.tool_calls[0]["args"], text.content[0]["text"]]


class Program(aip.Agent):
    @aip.capability(durable=True)
    async def cited(self, framework: str, streamed: bool) -> list[Any]:
        if framework == "langchain":
            chat = ChatOpenAI(model="gpt-4o").bind_tools([{"type": "web_search"}])
            (block,) = (await answer_of(chat, streamed)).content_blocks
            return [
                {name: one[name] for name in CITATION}
                for one in block["annotations"]
                if one["type"] == "citation"
            ]
        if framework == "openai-agents":
            agent = agents.Agent("clerk", model="gpt-4o", tools=[agents.WebSearchTool()])
            (item,) = (await run_agents(agent, "Hi", streamed)).new_items
            return [one.model_dump(exclude={"type"}) for one in item.raw_item.content[0].annotations]
        clerk = pydantic_ai.Agent("openai:gpt-4o", capabilities=[WebSearch()])
        if streamed:
            async with clerk.run_stream("Hi") as result:
                await result.get_output()
        else:
            result = await clerk.run("Hi")
        (one,) = result.response.parts[-1].citations
        place = {"start_index": one.anchor.start, "end_index": one.anchor.end}
        return [{"url": one.sources[0].url, "title": one.sources[0].title, **place}]

    @aip.capability(durable=True)
    async def found(self, framework: str, streamed: bool) -> list[str]:
        """The sources of an answer, after which the conversation goes on."""
        if framework == "langchain":
            chat = ChatOpenAI(model="gpt-4o", include=SOURCES).bind_tools([{"type": "web_search"}])
            answer = await answer_of(chat, streamed)
            await chat.ainvoke([*HI, answer, *HI])
            (call,) = [one for one in answer.content if one["type"] == "web_search_call"]
            return [one["url"] for one in call["action"]["sources"]]
        settings = agents.ModelSettings(response_include=SOURCES)
        agent = agents.Agent("clerk", model="gpt-4o", tools=[agents.WebSearchTool()], model_settings=settings)
        result = await run_agents(agent, "Hi", streamed)
        await run_agents(agent, result.to_input_list() + HI, streamed)
        return [one.url for one in result.new_items[0].raw_item.action.sources]

    @aip.capability(durable=True)
    async def search(self, framework: str, options: dict[str, Any]) -> Any:
        if framework == "langchain":
            tool = {"type": "web_search_20250305", "name": "web_search", **options}
            return (await ChatAnthropic(model=CLAUDE).bind_tools([tool]).ainvoke("Hi")).content
        if framework == "pydantic-ai":
            return (
                await pydantic_ai.Agent("openai:gpt-4o", capabilities=[WebSearch(**options)]).run("Hi")
            ).output
        agent = agents.Agent("clerk", model="gpt-4o", tools=[agents.WebSearchTool(**options)])
        return (await run_agents(agent, "Hi", False)).final_output

    @aip.capability(durable=True)
    async def tuned(self, name: str, options: dict[str, Any]) -> str:
        chat = (ChatAnthropic if name == CLAUDE else ChatOpenAI)(model=name, **options)
        return str((await chat.ainvoke("Hi")).text)

    @aip.capability(durable=True)
    async def shapes(self, streamed: bool, version: str | None) -> list[Any]:
        return await shapes(streamed, version)

    @aip.capability(durable=True)
    async def looped(self, version: str | None) -> str:
        chat = ChatOpenAI(model="gpt-4o", use_responses_api=True, output_version=version)
        return (await create_agent(chat, [look]).ainvoke({"messages": HI}))["messages"][-1].content[0]["text"]


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """The endpoint of the frameworks' own clients."""
    with scripted() as server:
        for name in ("OPENAI_BASE_URL", "OPENAI_API_BASE", "ANTHROPIC_BASE_URL", "ANTHROPIC_API_URL"):
            monkeypatch.setenv(name, server.url)
        for name in ("OPENAI_API_KEY", "ANTHROPIC_API_KEY"):
            monkeypatch.setenv(name, "made-up")
        yield server
        assert server.requests == []


@pytest.mark.matrix
@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_citations_reach_the_program(framework: str, api: str, streamed: bool) -> None:
    with scripted(searched) as server:
        async with platform(Program, model(server, api=api, web_search=True)) as p:
            assert await p.call("program/a", "cited", framework=framework, streamed=streamed) == [CITATION]


@pytest.mark.matrix
@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("framework", ["openai-agents", "langchain"])
async def test_sources_reach_a_program_that_asks_for_them(framework: str, api: str, streamed: bool) -> None:
    with scripted(searched, searched) as server:
        async with platform(Program, model(server, api=api, web_search=True)) as p:
            found = await p.call("program/a", "found", framework=framework, streamed=streamed)
    assert found == ([CITED] if api == "chat" else [FOUND, CITED])
    assert "ws_aip" not in str(server.requests[1])


@pytest.mark.parametrize("framework", ["pydantic-ai", "langchain"])
async def test_the_limits_of_a_search_reach_the_endpoint(framework: str) -> None:
    options = {"allowed_domains": ["example.com"], "max_uses": 3}
    with scripted(searched) as server:
        async with platform(Program, model(server, api="messages", web_search=True)) as p:
            said = await p.call("program/a", "search", framework=framework, options=options)
    assert server.requests[0]["tools"][0].items() >= options.items()
    assert framework != "langchain" or said[0]["citations"][0].items() >= PAGE.items()


@pytest.mark.parametrize(
    ("framework", "api", "options", "named"),
    [
        ("langchain", "chat", {"allowed_domains": ["example.com"]}, "filters"),
        ("langchain", "responses", {"max_uses": 3}, "max_uses"),
        ("pydantic-ai", "responses", {"blocked_domains": ["example.com"]}, "blocked_domains"),
        ("openai-agents", "responses", {"external_web_access": False}, "external_web_access"),
    ],
)
async def test_an_option_that_the_search_lacks_is_refused(
    framework: str, api: str, options: Any, named: str
) -> None:
    with scripted() as server:
        async with platform(Program, model(server, api=api, web_search=True, serves=["*"])) as p:
            with pytest.raises(AIPError, match=named):
                await p.call("program/a", "search", framework=framework, options=options)
    assert server.requests == []


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_search_uses_its_own_client_if_the_default_model_cannot_search(
    framework: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agents.models.openai_provider._http_client", None)  # It would outlive this loop.
    with scripted(Reply({"error": {"message": "own client"}}, 400)) as own, scripted() as server:
        for name in ("OPENAI_BASE_URL", "OPENAI_API_BASE", "ANTHROPIC_BASE_URL", "ANTHROPIC_API_URL"):
            monkeypatch.setenv(name, own.url)
        async with platform(Program, model(server), ungoverned="allow") as p:
            with pytest.raises(AIPError, match="own client"):
                await p.call("program/a", "search", framework=framework, options={})
    assert server.requests == []


THINKING = {"thinking": {"type": "enabled", "budget_tokens": 2000}, "max_tokens": 3000}


@pytest.mark.parametrize(
    ("name", "options", "api", "sent"),
    [
        ("gpt-5", {"reasoning": {"effort": "low"}}, "chat", {"reasoning_effort": "low"}),
        (CLAUDE, THINKING, "messages", THINKING),
        (CLAUDE, {"thinking": {"type": "disabled"}}, "messages", {"thinking": {"type": "disabled"}}),
        (
            CLAUDE,
            {"thinking": {"type": "adaptive"}, "output_config": {"effort": "low"}},
            "chat",
            {"reasoning_effort": "low"},
        ),
    ],
)
async def test_a_models_thinking_settings_reach_the_endpoint(
    name: str, options: Any, api: str, sent: Any
) -> None:
    with scripted(Say("done") if api == "chat" else FAKES[api](Say("done"))) as server:
        async with platform(Program, model(server, api=api, max_output_tokens=4000)) as p:
            assert await p.call("program/a", "tuned", name=name, options=options) == "done"
    assert server.requests[0].items() >= sent.items()


@pytest.mark.parametrize(("options", "named"), [({"top_k": 5}, "top_k"), (THINKING, "thinking of 2000")])
async def test_an_unsupported_model_setting_is_refused(options: Any, named: str) -> None:
    with scripted() as server:
        async with platform(Program, model(server, serves=["*"])) as p:
            with pytest.raises(AIPError, match=named):
                await p.call("program/a", "tuned", name=CLAUDE, options=options)
    assert server.requests == []


async def test_the_plans_reasoning_effort_overrides_a_thinking_budget() -> None:
    with scripted(Say("done")) as server:
        async with platform(Program, model(server, reasoning="low")) as p:
            await p.call("program/a", "tuned", name=CLAUDE, options=THINKING)
    assert server.requests[0]["reasoning_effort"] == "low"


LOOKING = (Say(calls=(("look", {"word": "rain"}),)), Say("It rains."))


@pytest.mark.matrix
@pytest.mark.parametrize("version", [None, "v1"])
@pytest.mark.parametrize("streamed", [False, True])
async def test_a_responses_api_model_returns_content_blocks(streamed: bool, version: str | None) -> None:
    call = "tool_call" if version else "function_call"
    with scripted(*LOOKING) as server:
        async with platform(Program, model(server)) as p:
            seen = await p.call("program/a", "shapes", streamed=streamed, version=version)
    assert seen == [[call], ["tool_call"], ["text"], {"word": "rain"}, "It rains."]


@pytest.mark.parametrize("version", [None, "v1"])
async def test_content_blocks_are_sent_back_as_a_plain_message(version: str | None) -> None:
    with scripted(*LOOKING) as server:
        async with platform(Program, model(server)) as p:
            assert await p.call("program/a", "looped", version=version) == "It rains."
    earlier = server.requests[1]["messages"][1]
    assert (earlier["content"] or "", len(earlier["tool_calls"])) == ("", 1)
