"""No client takes a request from a turn to a vendor unseen, and the application's other traffic is untouched."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import aiohttp
import grpc
import httpx
import httpx2
import openai
import pytest
import requests
import uvloop
import websockets
import websockets.sync.client
from backstop_kit import endpoint
from google import genai
from hypothesis import given, strategies as st
from langchain_google_genai import ChatGoogleGenerativeAI
from vendor_kit import reported, running

from aip.errors import BudgetExceeded, UsageError
from aip.models.profiles.names import PROVIDERS
from aip.runtime.turns import vendors
from aip.runtime.turns.ungoverned import UngovernedRefused
from aip.runtime.turns.vendors import Destination, why_vendor
from aip.testing import platform

BY_HAND = b"POST /v1/ask HTTP/1.1\r\n\r\n"


@pytest.fixture
def vendor(monkeypatch):
    for variable in (*vendors.VARIABLES, "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
    monkeypatch.setitem(vendors.HOSTS, "acme", "api.acme.invalid")
    vendors._patterns.cache_clear()
    with endpoint() as server:
        monkeypatch.setenv("GROQ_BASE_URL", f"{server.url}/v1")
        yield server
    vendors._patterns.cache_clear()


async def with_httpx(url):
    async with httpx.AsyncClient() as client:
        await client.post(url)


async def with_httpx2(url):
    async with httpx2.AsyncClient() as client:
        await client.post(url)


async def with_aiohttp(url):
    async with aiohttp.ClientSession(trust_env=True) as session, session.post(url):
        pass


async def with_requests(url):
    await asyncio.to_thread(requests.post, url, timeout=30)


async def with_urllib_on_the_loop(url):
    urllib.request.build_opener().open(url, b"{}").close()


async def with_httpx_in_a_pool(url):
    with ThreadPoolExecutor() as pool:
        await asyncio.wrap_future(pool.submit(httpx.post, url))


async def with_websockets(url):
    with contextlib.suppress(websockets.InvalidStatus):
        await websockets.connect(url.replace("http", "ws", 1))


async def with_blocking_websockets(url):
    with contextlib.suppress(websockets.InvalidStatus):
        await asyncio.to_thread(websockets.sync.client.connect, url.replace("http", "ws", 1))


async def with_streams(url):
    reader, writer = await asyncio.open_connection(urlsplit(url).hostname, urlsplit(url).port)
    writer.write(BY_HAND)
    await reader.readline()
    writer.close()


async def with_uvloop(url):
    await asyncio.to_thread(uvloop.run, with_streams(url))


async def with_a_socket(url):
    with socket.socket() as connection:
        connection.connect((urlsplit(url).hostname, urlsplit(url).port))
        connection.sendall(BY_HAND)
        connection.recv(1000)


HTTP = [with_httpx, with_httpx2, with_aiohttp, with_requests, with_urllib_on_the_loop, with_httpx_in_a_pool]
CLIENTS = [*HTTP, with_websockets, with_blocking_websockets, with_streams, with_uvloop, with_a_socket]


async def refused(program, capability="durable"):
    async with platform(running(program), ungoverned="refuse") as p:
        with pytest.raises(UngovernedRefused):
            await p.call("app/a", capability)
        return reported(p, "refused")


@pytest.mark.parametrize("client", CLIENTS)
async def test_a_request_of_any_client_is_refused_or_reported(vendor, client):
    url, report = (
        f"{vendor.url}/v1/ask",
        (f"a request to 127.0.0.1:{vendor.port}", "GROQ_BASE_URL names that address"),
    )
    assert await refused(lambda ctx: client(url)) == [report]
    assert vendor.lines == []
    async with platform(running(lambda ctx: client(url)), ungoverned="allow") as p:
        await client(url)  # Work outside of turns is not reported.
        await p.call("app/a", "durable")
        assert (reported(p), len(vendor.lines)) == ([report], 2)


@pytest.mark.parametrize("client", CLIENTS)
async def test_other_traffic_is_untouched(vendor, client):
    async def program(ctx):
        await client(f"{shop.url}/v1/messages")
        if client in HTTP:
            await client(f"http://localhost:{vendor.port}/orders")

    with endpoint() as shop:
        async with platform(running(program), ungoverned="refuse") as p:
            await p.call("app/a", "durable")
    assert (len(shop.lines), len(vendor.lines)) == (1, client in HTTP)


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("client", HTTP)
async def test_a_proxy_hides_no_vendor(vendor, monkeypatch, client, scheme):
    with endpoint() as proxy:
        monkeypatch.setenv(f"{scheme}_proxy", proxy.url)
        reports = await refused(lambda ctx: client(f"{scheme}://api.acme.invalid/ask"))
    assert (reports, proxy.lines) == ([("a request to api.acme.invalid", "that host belongs to acme")], [])


async def test_an_unknown_client_with_a_tunnel_is_refused_at_the_start_of_tls(vendor):
    async def program(ctx):
        _, writer = await asyncio.open_connection("127.0.0.1", tunnel.port)
        with contextlib.closing(writer):
            await writer.start_tls(
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), server_hostname="api.acme.invalid"
            )

    with endpoint() as tunnel:
        assert await refused(program)
    assert tunnel.lines == []


async def test_a_connection_that_was_opened_before_the_turn_is_checked(vendor):
    url = f"{vendor.url}/v1/ask"
    async with httpx.AsyncClient() as client, aiohttp.ClientSession() as session:
        with requests.Session() as blocking:
            for post in (client.post, session.post, lambda url: asyncio.to_thread(blocking.post, url)):
                await post(url)
                await refused(lambda ctx, post=post: post(url))
                await post(url)
    assert len(vendor.lines) == 6


async def test_an_open_websocket_refuses_a_message_from_a_turn(vendor):
    messages = []

    async def keep(connection):
        with contextlib.suppress(websockets.ConnectionClosed):
            async for message in connection:
                messages.append(message)
                await connection.send("got it")

    async with websockets.serve(keep, "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with websockets.connect(url, user_agent_header="acme-python/1.0") as connection:
            await connection.send("outside")
            await connection.recv()
            await refused(lambda ctx: connection.send("within"))
    assert messages == ["outside"]


async def test_a_call_on_a_grpc_channel_is_refused(vendor):
    with grpc.insecure_channel(f"dns:///127.0.0.1:{vendor.port}") as channel:
        method = channel.unary_unary("/acme.Chat/Ask")
        assert isinstance(method, grpc.UnaryUnaryMultiCallable)
        await refused(lambda ctx: method.with_call(b"Hello"), "in_thread")
    async with grpc.aio.insecure_channel(f"127.0.0.1:{vendor.port}") as channel:
        await refused(lambda ctx: channel.unary_unary("/acme.Chat/Ask")(b"Hello"))
    assert vendor.lines == []


async def test_an_sdk_is_refused_at_an_address_that_only_its_client_knows(vendor):
    with endpoint() as own, genai.Client(api_key="x", http_options={"base_url": own.url}) as gemini:
        realtime = openai.AsyncOpenAI(api_key="x", websocket_base_url=own.url.replace("http", "ws")).realtime
        await refused(lambda ctx: gemini.aio.interactions.create(model="gemini-3", input="Hello"))
        await refused(lambda ctx: realtime.connect(model="gpt-realtime").enter())
    assert own.lines == []


async def test_the_caller_gets_the_refusal_that_an_sdk_has_wrapped(vendor):
    async def program(ctx):
        try:
            await with_httpx(f"{vendor.url}/v1/ask")
        except Exception as error:
            raise ConnectionError("Connection error.") from error

    assert await refused(program)


def test_no_request_leaves_with_the_placeholder_of_a_key(vendor, monkeypatch):
    for variable in ("GOOGLE_API_KEY", "GEMINI_API_KEY"):
        monkeypatch.delenv(variable, raising=False)
    model = ChatGoogleGenerativeAI(model="gemini-3", base_url=vendor.url)
    with pytest.raises(UsageError, match="has no API key"):
        model.invoke("Hello")
    assert vendor.lines == []


async def with_openai(url):
    await openai.AsyncOpenAI(base_url=url, api_key="x").moderations.create(input="Hello")


@pytest.mark.parametrize("client", [with_httpx, with_requests, with_openai])
@pytest.mark.parametrize(("tokens", "sent"), [(200, 2), (250, 3)])
async def test_allowed_requests_stop_once_the_budget_is_spent(vendor, client, tokens, sent):
    async def program(ctx):
        await client(f"{vendor.url}/v1/ask")
        await ctx.spend(tokens=100)

    async with platform(running(program), ungoverned="allow", budget={"tokens": tokens}) as p:
        for number in range(6):
            with pytest.raises(BudgetExceeded) if number > 1 else contextlib.nullcontext():
                await p.call(f"app/{number}", "plain")
    assert len(vendor.lines) == sent


async def test_a_request_goes_out_under_its_own_reservation_of_the_whole_budget(vendor):
    async def program(ctx):
        async with ctx.reserve(tokens=100):
            await with_httpx(f"{vendor.url}/v1/ask")

    async with platform(running(program), ungoverned="allow", budget={"tokens": 100}) as p:
        await p.call("app/a", "durable")
    assert len(vendor.lines) == 1


def test_vendor_hosts_are_distinguished_from_similar_hosts(vendor):
    hosts = [urlsplit(provider.base_url).hostname for provider in PROVIDERS.values() if provider.key]
    hosts += [
        "API.OpenAI.com.",
        "bedrock-runtime.eu-west-1.amazonaws.com",
        "us-east5-aiplatform.googleapis.com",
        "aws-external-anthropic.us-east-1.api.aws",
        "claude.googleapis.com",
    ]
    others = ["s3.amazonaws.com", "storage.googleapis.com", "openai.com", "api.openai.com.example.org"]
    assert [host for host in hosts + others if why_vendor(Destination(host, 443))] == hosts
    for host, of_models, other in (
        ("shop.cognitiveservices.azure.com", "/openai/v1/responses", "/documentintelligence/info"),
        ("ollama.com", "/v1/messages", "/library/qwen3"),
    ):
        assert why_vendor(Destination(host, 443, of_models, "POST"))
        assert not why_vendor(Destination(host, 443, other, "POST"))
    sdks = [
        "AsyncGroq/Python 1.0",
        "cohere/7.4.0",
        "mistral-client-python/3.14.0",
        "shop/1 ollama-python/0.6",
    ]
    agents = [*sdks, "python-httpx/0.29", "together-travel/1.0", "Stripe/v1 PythonBindings/9"]
    asked = [Destination("example.org", 443, "/", "GET", (("user-agent", agent),)) for agent in agents]
    assert [request.headers[0][1] for request in asked if why_vendor(request)] == sdks
    assert why_vendor(Destination("gpu.example.org", 8000, "/v1/chat/completions?x=1", "POST"))


@given(st.text() | st.text(":/[]@.0123456789ahtp"))
def test_a_malformed_variable_stops_no_other_traffic(base_url):
    assert not vendors._lies_under(Destination("shop.example", 443, "/"), base_url, "OPENAI_BASE_URL")
