"""Calls each public method of the vendors' SDKs in a turn, and each way of the frameworks beside their agents.

The methods are found in the installed packages, so a new API is tried as soon as a version has it.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import inspect
from collections import Counter
from collections.abc import AsyncIterable

import pytest
from backstop_kit import endpoint
from vendor_kit import reported, running

from aip.errors import AIPError
from aip.runtime.turns.vendors import VARIABLES
from aip.testing import platform

pytestmark = [pytest.mark.nightly, pytest.mark.filterwarnings("ignore")]
HELLO = [{"role": "user", "content": "Hello"}]
VALUES = {"messages": HELLO, "max_tokens": 9, "file": b"x", "image": b"x", "tools": [], "requests": []}
USUAL = ("model", "input", "prompt", "messages")
CLIENTS = {
    "openai": lambda sdk, url: sdk.AsyncOpenAI(base_url=url, api_key="x", max_retries=0),
    "anthropic": lambda sdk, url: sdk.AsyncAnthropic(base_url=url, api_key="x", max_retries=0),
    "google.genai": lambda sdk, url: sdk.Client(api_key="x", http_options={"base_url": url}).aio,
    # AIP has no hook in these, and does not install them.
    "groq": lambda sdk, url: sdk.AsyncGroq(base_url=url, api_key="x", max_retries=0),
    "ollama": lambda sdk, url: sdk.AsyncClient(url),
    "mistralai.client": lambda sdk, url: sdk.Mistral(api_key="x", server_url=url),
}


def methods(resource, package, path="", seen=()):
    for name in dir(resource):
        if name.startswith(("_", "with_")) or name in (
            "close",
            "aclose",
            "copy",
            "parent_ref",
            "sdk_configuration",
        ):
            continue
        member = getattr(resource, name, None)
        if inspect.ismethod(member):
            yield path + name, member
        elif type(member).__module__.startswith(package) and type(member) not in seen:
            yield from methods(member, package, f"{path}{name}.", (*seen, type(member)))


async def used(method):
    parameters = inspect.signature(method).parameters.values()
    needed = [
        p.name for p in parameters if p.default is p.empty or p.name in USUAL if "VAR" not in p.kind.name
    ]
    result = method(**{name: VALUES.get(name, "x") for name in needed})
    if inspect.isawaitable(result):
        result = await result
    if hasattr(result, "__aenter__"):
        await result.__aenter__()
    elif isinstance(result, AsyncIterable):
        await anext(aiter(result))
    elif inspect.isgenerator(result):
        next(result)


async def outcomes(ways):
    """Whether each way was refused. The others need no request, or reject the made-up arguments."""
    found = {}

    async def program(ctx):
        async with asyncio.timeout(5):  # An SDK may retry after a refusal.
            await ways[name]()

    async with platform(running(program), ungoverned="refuse") as p:
        for name in ways:
            before = len(reported(p, "refused"))
            try:
                await p.call(f"app/{len(found)}", "plain")
                found[name] = "no request"
            except AIPError as error:
                found[name] = "refused" if len(reported(p, "refused")) > before else error.message
    return found


@pytest.fixture
def vendor(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with endpoint() as server:
        monkeypatch.setenv("https_proxy", server.url)  # A method with an address of its own ends here too.
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield server


@pytest.mark.parametrize("package", CLIENTS)
async def test_no_method_of_an_sdk_reaches_its_vendor(vendor, package):
    client = CLIENTS[package](pytest.importorskip(package), vendor.url)
    found = await outcomes(
        {name: functools.partial(used, method) for name, method in methods(client, package)}
    )
    counts = Counter(outcome == "refused" for outcome in found.values())
    print(f"{package}: {counts[True]} of {len(found)} methods were refused")
    assert vendor.lines == []
    assert counts[True] > len(found) / 4


async def test_no_other_framework_api_reaches_a_vendor(vendor, monkeypatch):
    for variable in VARIABLES:
        monkeypatch.setenv(variable, vendor.url)
    for name in ("OPENAI", "ANTHROPIC", "GOOGLE"):
        monkeypatch.setenv(f"{name}_API_KEY", "x")
    names = "agents agents.realtime pydantic_ai pydantic_ai.direct langchain_openai langchain_anthropic langchain_google_genai"
    agents, realtime, pydantic_ai, direct, openai, anthropic, google = map(
        importlib.import_module, names.split()
    )
    request = [pydantic_ai.ModelRequest.user_text_prompt("Hello")]

    async def talk():
        runner = realtime.RealtimeRunner(realtime.RealtimeAgent("a"))
        await (await runner.run(model_config={"url": vendor.url.replace("http", "ws")})).enter()

    ways = {
        "realtime": talk,
        "stored session": lambda: agents.OpenAIConversationsSession().get_items(),
        "completions": lambda: openai.OpenAI().ainvoke("Hello"),
        "responses": lambda: openai.ChatOpenAI(use_responses_api=True).abatch(["Hello"]),
        "embeddings": lambda: openai.OpenAIEmbeddings(check_embedding_ctx_length=False).aembed_query("Hello"),
        "count": lambda: anthropic.ChatAnthropic(model="claude-x").get_num_tokens_from_messages([]),
        "gemini": lambda: google.GoogleGenerativeAI(model="gemini-3").ainvoke("Hello"),
        "gemini's count": lambda: google.ChatGoogleGenerativeAI(model="gemini-3").get_num_tokens("Hello"),
        "gemini's embeddings": lambda: google.GoogleGenerativeAIEmbeddings(model="e").aembed_query("Hello"),
    }
    for model in ("openai:gpt-5", "anthropic:claude-x", "google:gemini-3"):
        ways[model] = functools.partial(direct.model_request, model, request)
        ways[f"stream of {model}"] = direct.model_request_stream(model, request).__aenter__
    for model in ("openai:text-embedding-3-small", "google:gemini-embedding-001"):
        ways[model] = functools.partial(pydantic_ai.Embedder(model).embed_query, "Hello")
    assert await outcomes(ways) == dict.fromkeys(ways, "refused")
    assert vendor.lines == []
