"""The embeddings of the vendors' SDKs and of the frameworks are calls of the plan's models."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import openai
import pydantic_ai
import pytest
import tiktoken
from google import genai
from langchain_google_genai import GoogleGenerativeAIEmbeddings
from langchain_openai import OpenAIEmbeddings
from scripted_server import Reply, Server, scripted
from vendor_kit import reported, running, vendors

from aip.adapters.pydantic_ai import agent_of
from aip.adapters.vendors import vendor_embeddings
from aip.errors import InvalidPayload
from aip.models import embeddings
from aip.models.agent import ModelAgent
from aip.models.errors import CallLimitReached
from aip.runtime.turns.ungoverned import UNSERVED, UngovernedRefused
from aip.testing import ScriptedModel, configured, platform, tool_call

SMALL, GEMINI = "text-embedding-3-small", "gemini-embedding-001"
OF_VENDOR = {"data": [{"index": 0, "embedding": [9.0]}], "usage": {"prompt_tokens": 1}}


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    ranks = {bytes([byte]): byte for byte in range(256)}
    encoding = tiktoken.Encoding("bytes", pat_str=".", mergeable_ranks=ranks, special_tokens={})
    monkeypatch.setitem(tiktoken.registry.ENCODINGS, "cl100k_base", encoding)  # The real one is a download.
    with vendors(monkeypatch, Reply(OF_VENDOR)) as server:
        yield server


def search() -> ScriptedModel:
    script = [lambda request: [[len(text), 0.5] for text in request["texts"]]] * 20
    return ScriptedModel("search", *script, serves=["text-embedding-*", GEMINI])


async def vectors(given: Any = "lamp", model: str = SMALL, **options: Any) -> Any:
    answer = await openai.AsyncOpenAI().embeddings.create(model=model, input=given, **options)
    return [item.embedding for item in answer.data]


async def outcome(program: Any, *models: Any, ungoverned: str = "refuse") -> Any:
    async with platform(running(program), *models, ungoverned=ungoverned) as p:
        return await p.call("app/a", "durable")


async def test_each_sdk_and_framework_is_served(vendor: Server) -> None:
    async def program(_: Any) -> Any:
        google, raw = genai.Client(), openai.OpenAI().embeddings.with_raw_response
        return [
            *await vectors(),
            *await vectors(list(b"lamp")),
            (await asyncio.to_thread(raw.create, model=SMALL, input=["lamp"])).parse().data[0].embedding,
            (await google.aio.models.embed_content(model=GEMINI, contents=["lamp"])).embeddings[0].values,
            await OpenAIEmbeddings(model=SMALL).aembed_query("lamp"),
            await asyncio.to_thread(
                GoogleGenerativeAIEmbeddings(model=f"models/{GEMINI}").embed_query, "lamp"
            ),
            *(await pydantic_ai.Embedder(f"openai:{SMALL}").embed_query("lamp")).embeddings,
            *(await pydantic_ai.Embedder(f"google:{GEMINI}").embed_query("lamp")).embeddings,
        ]

    assert await outcome(program, model := search()) == [[4, 0.5]] * 8
    assert (model.requests, vendor.requests) == ([{"texts": ["lamp"]}] * 8, [])


async def test_a_large_request_is_divided_in_order_with_its_settings() -> None:
    texts, model = ["x"] * 299 + ["lamp"], search()
    found = await outcome(lambda _: vectors(texts, dimensions=2, encoding_format="base64"), model)
    assert found == ["AACAPwAAAD8="] * 299 + ["AACAQAAAAD8="]
    assert [(len(request["texts"]), request["dimensions"]) for request in model.requests] == [
        (256, 2),
        (44, 2),
    ]
    assert [*map(len, embeddings.batches(["x" * 2**20] * 3, None, ""))] == [2, 1]
    assert [*map(len, embeddings.batches(texts, 4_096, ""))] == [192, 108]
    assert [*map(len, embeddings.batches(texts, None, "gemini"))] == [100] * 3


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"extra_body": {"input_type": "query"}}, "input_type"),
        ({"given": [[1]], "model": GEMINI}, "tiktoken"),
    ],
)
async def test_an_untranslatable_embedding_request_is_refused_with_its_cause(
    options: Any, named: str
) -> None:
    with pytest.raises(InvalidPayload, match=named):
        await outcome(lambda _: vectors(**options), search())


@pytest.mark.parametrize(("name", "pattern"), [("writer", "*"), ("fast", "text-*"), ("writer", SMALL)])
async def test_a_chat_model_gets_no_embeddings(name: str, pattern: str) -> None:
    model = ScriptedModel(name, serves=[pattern])
    async with platform(running(lambda _: vectors()), model, ungoverned="allow") as p:
        assert await p.call("app/a", "durable") == [[9]]
        assert [what for what, _ in reported(p)] == [f"model {SMALL}"]
    with pytest.raises(UngovernedRefused, match=UNSERVED):
        await outcome(lambda _: vectors(), model)
    assert not model.requests


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_work_that_waits_embeds_once_and_outlasts_the_upgrade(
    is_upgraded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def program(ctx: Any) -> Any:
        with monkeypatch.context() as older:
            if is_upgraded and not found:
                older.setattr(vendor_embeddings, "governed_turn", lambda: None)
            found.append(await vectors())
        await openai.AsyncOpenAI().chat.completions.create(
            model="gpt-4o", messages=[{"role": "user", "content": "Hi"}]
        )
        await ctx.effect("note", lambda: None, key=ctx.key("note"))
        await ctx.sleep(600)

    found, model, writer = [], search(), ScriptedModel("writer", "Hello", serves=["gpt-*"])
    async with platform(running(program), model, writer, ungoverned="allow", skip_time=True) as p:
        await p.call("app/a", "durable")
    assert (len(found), found[-1], len(model.requests)) == (2, [[4, 0.5]], 1)


async def test_the_budget_of_an_agent_stops_the_embeddings_of_its_tool(vendor: Server) -> None:
    async def look() -> Any:
        return await vectors("lamp " * 500)

    agent = configured(agent_of(pydantic_ai.Agent(tools=[look])), "shop", budget={"tokens": 100})
    model = configured(ModelAgent, "models.search", base_url=vendor.url, model=SMALL)
    async with platform(agent, model, ScriptedModel("writer", tool_call("look")), ungoverned="refuse") as p:
        with pytest.raises(CallLimitReached):
            await p.call("shop/a", "ask", prompt="Look.")
    assert not vendor.requests


async def test_gemini_gets_the_task_as_its_own_sdk_sends_it(vendor: Server) -> None:
    async def program(_: Any) -> Any:
        return await GoogleGenerativeAIEmbeddings(model=GEMINI, output_dimensionality=1).aembed_query("lamp")

    with scripted(Reply({"embeddings": [{"values": [0.25]}]})) as google:
        config = {
            "base_url": f"{google.url}/openai",
            "model": GEMINI,
            "serves": [GEMINI],
            "api_key": "secret:GOOGLE_API_KEY",
        }
        assert await outcome(
            program, configured(ModelAgent, "models.search", provider="gemini", **config)
        ) == [0.25]
        with pytest.raises(Exception, match="takes no `task`"):
            await outcome(program, configured(ModelAgent, "models.search", **config))
    (sent,) = google.requests
    assert (google.paths[0], google.headers[0]["x-goog-api-key"]) == (
        f"/v1/models/{GEMINI}:batchEmbedContents",
        "of-the-author",
    )
    settings = {"model": f"models/{GEMINI}", "taskType": "RETRIEVAL_QUERY", "outputDimensionality": 1}
    assert sent == {"requests": [{**settings, "content": {"parts": [{"text": "lamp"}]}}]}
