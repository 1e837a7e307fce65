"""L4: a request that never left is not charged. A proxy is obeyed or refused by name, and loopback goes direct."""

import asyncio
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from model_kit import model
from scripted_server import Say, scripted
from test_model_exchange import ASKED, Stage
from test_proxy import HELLO, Proxy

from aip.models import Unreachable
from aip.models.config import ModelConfig
from aip.models.endpoint import Endpoint
from aip.models.route import route_to
from aip.testing import platform

WRITER = "models.writer/any"
ELSEWHERE = "https://model.invalid/v1"  # Only the proxy gets this name, and it forwards nothing.


@pytest.fixture(autouse=True)
def _no_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@asynccontextmanager
async def proxy_that(does, monkeypatch, scheme="http"):
    """Yield a queue of the first lines that a proxy receives. It answers with the bytes `does`, or stalls if that is None."""
    lines = asyncio.Queue()

    async def serve(reader, writer):
        lines.put_nowait((await reader.readuntil(b"\r\n\r\n")).splitlines()[0])
        writer.write(await reader.read() if does is None else does)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        monkeypatch.setenv(
            "ALL_PROXY", f"{scheme}://me:hunter2@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        )
        yield lines


@pytest.mark.parametrize(
    ("scheme", "does"),
    [
        ("socks5", b""),
        ("http", b""),
        ("http", b"\x05\xff\r\n\r\n"),
        ("http", b"HTTP/1.1 407 Who\r\n\r\n"),
        ("http", b"HTTP/1.1 200 OK\r\n\r\n"),
        ("http", None),
    ],
)
async def test_a_proxy_that_fails_is_named_and_nothing_is_charged(scheme, does, monkeypatch):
    server = SimpleNamespace(url=ELSEWHERE)
    async with proxy_that(does, monkeypatch, scheme) as lines:
        idle_s = 0.2 if does is None else 60.0
        async with platform(model(server, retries=0, idle_timeout_s=idle_s), budget={"tokens": 10**6}) as p:
            with pytest.raises(Unreachable, match="ALL_PROXY") as raised:
                _ = [part async for part in p.stream(WRITER, "chat_stream", messages=HELLO)]
            assert not p.spent.get("tokens")
        assert "hunter2" not in str(raised.value) + raised.value.hint
        assert ("write http://127.0.0.1:" in str(raised.value)) == (scheme == "socks5")
        if does is not None:  # A call to a proxy that stalls may time out before it has written.
            assert (
                lines.empty()
                if scheme == "socks5"
                else await lines.get() == b"CONNECT model.invalid:443 HTTP/1.1"
            )
            relay = Proxy(server, {"usd_micro": 10**6})
            assert "ALL_PROXY" in (await relay.post(messages=HELLO)).text
            assert relay.spent == [{"usd_micro": 0, "tokens": 0, "model_calls": 0}]
            await relay.upstreams["openai"].close()


@pytest.mark.parametrize("streamed", [False, True])
async def test_a_call_that_is_stopped_before_the_tunnel_stands_is_not_charged(streamed, monkeypatch):
    async with proxy_that(None, monkeypatch) as lines:
        stage, endpoint = Stage(), Endpoint(ModelConfig(base_url=ELSEWHERE, model="m"), "")
        endpoint.load()
        exchange = stage.exchange()
        exchange.model.sender = endpoint
        call = asyncio.ensure_future(anext(exchange.stream(ASKED)) if streamed else exchange.chat(ASKED))
        await lines.get()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await endpoint.close()
    assert stage.account.spent == {"tokens": 0, "usd_micro": 0}


async def test_this_machine_is_reached_without_the_proxy(monkeypatch):
    async with proxy_that(b"", monkeypatch) as lines:
        with scripted(Say("Hi.")) as server:
            async with platform(model(server)) as p:
                assert (await p.call(WRITER, "chat", messages=HELLO))["text"] == "Hi."
        assert lines.empty()
        assert not any(
            route_to(f"http://{host}:11434/v1").proxy for host in ("localhost", "[::1]", "0.0.0.0")
        )


def test_a_proxy_that_is_no_url_is_refused_without_quoting_it(monkeypatch):
    monkeypatch.setenv("https_proxy", "http://me:hunter2@proxy:port")
    with pytest.raises(Unreachable, match="HTTPS_PROXY is not a valid URL"):
        route_to(ELSEWHERE).check()
    monkeypatch.setenv("no_proxy", "model.invalid")
    route_to(ELSEWHERE).check()
