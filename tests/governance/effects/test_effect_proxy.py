"""Requests through a small proxy on loopback.

All servers listen on 127.0.0.1. The tests count 127.77.0.0/16 as public: nothing listens there, and the proxy takes every
request to 127.0.0.1, so an answer shows that the way led through it.
"""

from __future__ import annotations

import ast
import asyncio
import base64
import ipaddress
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from certificates import make_certificate
from pydantic import ValidationError

from aip.actors.records.live_settings import LiveSettings
from aip.governance.effects import destination, proxy
from aip.governance.effects.configuration import make_connectors, parse_config
from aip.governance.effects.connector import EffectFailed, NotAllowed
from aip.governance.effects.proxy import Proxy, ProxySettings
from aip.governance.effects.vault import Vault
from aip.governance.notify.senders import senders
from aip.governance.notify.settings import NotifySettings
from aip.protocols.x402.facilitator import Facilitator
from aip.protocols.x402.payment import State
from aip.runtime.notifications import NotDelivered, Notification
from aip.storage.settings import Home

HERE, PUBLIC = "127.0.0.1", "127.77.0.1"
PUBLIC_RANGE = ipaddress.ip_network("127.77.0.0/16")
NAMES = {"api.test": [PUBLIC], "inner.test": [HERE], "both.test": ["127.0.0.9", PUBLIC], "proxy.test": [HERE]}
ANSWER = b'{"isValid": true}'


async def resolve(host: str, port: int) -> list[str]:
    if host not in NAMES:
        raise OSError("unknown name")
    return NAMES[host]


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(65_536):
            writer.write(data)
    writer.close()


@dataclass
class Network:
    """A proxy, and one server for http and one for https behind it."""

    home: Home
    certificate: Path
    ports: dict[str, int] = field(default_factory=dict)
    tunnels: list[str] = field(default_factory=list)  # The heads of the requests to the proxy.
    requests: list[str] = field(default_factory=list)  # Those of the requests to the servers.
    says: bytes | None = None  # Instead of making a tunnel.

    async def proxy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.tunnels.append(head := (await reader.readuntil(b"\r\n\r\n")).decode())
        if self.says is not None:
            writer.write(self.says)
            writer.close()
            return
        answers, onward = await asyncio.open_connection(HERE, int(head.split()[1].rpartition(":")[2]))
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await asyncio.gather(copy(reader, onward), copy(answers, writer))

    async def server(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                await reader.readexactly(int(head.partition("content-length:")[2].split()[0]))
                self.requests.append(head)
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(ANSWER), ANSWER))
        writer.close()

    def configure(self, **more: Any) -> Proxy:
        section = {"url": f"http://{HERE}:{self.ports['proxy']}", **more}
        (self.home.root / "aip.yaml").write_text(json.dumps({"proxy": section}))
        return Proxy(self.home, resolve)

    def url(self, host: str, scheme: str = "https") -> str:
        return f"{scheme}://{host}:{self.ports[scheme]}"

    @property
    def asked_for(self) -> list[str]:
        return [head.split()[1].rpartition(":")[0] for head in self.tunnels]

    def connector(self, way: Proxy, **config: Any) -> Any:
        parsed = parse_config({"connectors": {"out": {"ca_file": str(self.certificate), **config}}})
        return make_connectors(parsed, Vault(lambda _: "s" * 24, lambda: 0.0), resolve, proxy=way)["out"]

    async def get(self, way: Proxy, url: str, **config: Any) -> Any:
        return await done(self.connector(way, connector="http", allow=[{"url": url}], **config), {"url": url})


async def done(connector: Any, request: Any) -> Any:
    prepared = await connector.prepare(connector.check(request), "0" * 64, 1.0)
    try:
        prepared.commit()
        return await prepared.result()
    finally:
        await prepared.discard()


@pytest.fixture
async def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Network]:
    is_allowed = destination.is_allowed
    for module in (destination, proxy):
        monkeypatch.setattr(
            module, "is_allowed", lambda one, private: is_allowed(one, [*private, PUBLIC_RANGE])
        )
    made = Network(Home(tmp_path), make_certificate(tmp_path, "api.test"))
    monkeypatch.setenv("SSL_CERT_FILE", str(made.certificate))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made.certificate)
    servers = {
        "proxy": await asyncio.start_server(made.proxy, HERE),
        "http": await asyncio.start_server(made.server, HERE),
        "https": await asyncio.start_server(made.server, HERE, ssl=context),
    }
    made.ports = {name: server.sockets[0].getsockname()[1] for name, server in servers.items()}
    yield made
    for server in servers.values():
        server.close()


@pytest.mark.parametrize(("host", "scheme"), [("api.test", "https"), ("both.test", "http"), (PUBLIC, "http")])
async def test_the_proxy_is_asked_for_the_address_that_was_checked(
    network: Network, host: str, scheme: str
) -> None:
    way = network.configure(url=f"http://proxy.test:{network.ports['proxy']}")
    assert (await network.get(way, network.url(host, scheme)))["body"] == ANSWER.decode()
    assert network.asked_for == [PUBLIC]
    assert f"host: {host}:" in network.requests[0]


async def test_webhooks_and_other_platforms_use_the_proxy(network: Network) -> None:
    way, url = network.configure(), network.url("api.test")
    hook = network.connector(way, connector="webhook", url=url, secret="secret:HOOK", keep_alive_s=5)
    for _ in range(2):
        assert (await done(hook, {"event": "plan.done"}))["status"] == 200
    assert len(network.tunnels) == 1, "a tunnel is kept like any connection"
    other = network.connector(way, connector="platform", url=url, key="secret:KEY", allow=["stock.sold"])
    assert await done(other, {"target": "stock/a", "capability": "sold"}) == {"answer": json.loads(ANSWER)}
    assert network.asked_for == [PUBLIC, PUBLIC]


@pytest.mark.parametrize("host", ["inner.test", HERE, "unknown.test"])
async def test_a_destination_that_is_refused_is_not_asked_of_the_proxy(network: Network, host: str) -> None:
    with pytest.raises(NotAllowed):
        await network.get(network.configure(), network.url(host, "http"))
    assert (network.tunnels, network.requests) == ([], [])


async def test_private_and_direct_addresses_bypass_the_proxy(network: Network) -> None:
    way = network.configure(direct=[str(PUBLIC_RANGE)])
    assert (await network.get(way, network.url("inner.test", "http"), private=[HERE]))["status"] == 200
    with pytest.raises(EffectFailed, match="cannot be reached"):
        await network.get(way, network.url("api.test"))
    assert network.tunnels == []


async def test_proxy_resolves_a_host_name_only_for_https(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(NAMES, "api.test")
    way = network.configure(by_name=["API.test", "inner.test"])
    with pytest.raises(NotAllowed) as refused:
        await network.get(way, network.url("api.test", "http"))
    assert "by_name" in refused.value.hint
    with pytest.raises(EffectFailed, match="TLS failed"):
        await network.get(way, network.url("inner.test"))
    assert network.requests == []
    assert (await network.get(way, network.url("api.test")))["status"] == 200
    assert network.asked_for == ["inner.test", "api.test"]


async def test_the_login_goes_to_the_proxy_alone(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AT_PROXY", "open-sesame")
    await network.get(
        network.configure(user="aip", password="secret:AT_PROXY"), network.url("api.test", "http")
    )
    assert (
        f"Proxy-Authorization: Basic {base64.b64encode(b'aip:open-sesame').decode()}\r\n"
        in network.tunnels[0]
    )
    assert "authorization" not in network.requests[0]


@pytest.mark.parametrize(
    ("says", "said"),
    [
        (b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n", "proxy.password"),
        (b"HTTP/1.1 403 No\r\nContent-Length: 2\r\n\r\nno", "proxy.by_name"),
        (b"HTTP/1.1 200 OK\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", "not that of an HTTP proxy"),
        (b"SSH-2.0\r\n\r\n", "not that of an HTTP proxy"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"x" * 2 * proxy.ANSWER_BYTES_MAX, "not that of an HTTP proxy"),
        (b"", "not that of an HTTP proxy"),
    ],
    ids=["login", "forbidden", "early data", "no HTTP", "endless head", "nothing"],
)
async def test_a_proxy_that_makes_no_tunnel_leaves_nothing_in_doubt(
    network: Network, says: bytes, said: str
) -> None:
    network.says = says
    with pytest.raises(EffectFailed) as failed:
        await network.get(network.configure(), network.url("api.test", "http"))
    assert said in f"{failed.value.message} {failed.value.hint}"
    assert PUBLIC not in failed.value.message


async def test_proxy_change_applies_at_once_and_invalid_settings_keep_the_old_proxy(network: Network) -> None:
    way, url = Proxy(network.home, resolve), network.url("api.test", "http")
    with pytest.raises(EffectFailed):
        await network.get(way, url)
    network.configure()
    assert (await network.get(way, url))["status"] == 200
    LiveSettings(network.home, proxy.NAME, ProxySettings(), lambda *_: None)  # As the kill switch does.
    (network.home.root / "aip.yaml").write_text("proxy: [")
    for one in (way, Proxy(network.home, resolve)):
        assert (await network.get(one, url))["status"] == 200


async def test_notifications_and_the_facilitator_use_the_proxy(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AT_PROXY", "open-sesame")
    way, url = network.configure(user="aip", password="secret:AT_PROXY"), network.url("api.test")
    assert await way.for_httpx(network.url("inner.test")) is None
    receivers = NotifySettings.model_validate(
        {"receivers": {"pager": {"webhook": {"url": url, "secret": "secret:S"}}}}
    )
    send = senders(receivers, lambda _: "s" * 24, lambda: 1.0, way)["pager"]
    notification, facilitator = Notification("pager", "n-1", b"{}", 1.0, 1.0), Facilitator(url, proxy=way)
    network.says = b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"
    with pytest.raises(NotDelivered, match="Proxy"):
        await send(notification)
    assert (await facilitator.settle(b"{}", "0x1", "eip155:1")).state is State.UNSENT
    network.says = None
    await send(notification)
    await facilitator.verify(b"{}", "0x1")
    await facilitator.close()
    assert network.asked_for == ["api.test"] * 4
    assert all("proxy-authorization: basic" in head.lower() for head in network.tunnels)
    assert [head.split()[1] for head in network.requests] == ["/", "/verify"]


@pytest.mark.parametrize(
    "more",
    [
        {"url": "https://proxy.test"},
        {"url": "proxy.test:3128"},
        {"url": "http://aip:hunter2@proxy.test"},
        {"url": "http://proxy.test/proxy.pac"},
        {"url": "", "by_name": ["api.test"]},
        {"user": "aip"},
        {"user": "aip", "password": "hunter2"},
        {"by_name": ["*.api.test"]},
        {"by_name": ["api.test:443"]},
        {"by_name": ["localhost"]},
        {"by_name": [HERE]},
        {"direct": ["api.test"]},
    ],
)
def test_a_setting_that_cannot_be_obeyed_is_refused(more: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        ProxySettings(**{"url": "http://proxy.test:3128", **more})


def test_every_client_of_the_platform_is_given_the_proxy() -> None:
    root = Path(__file__).parents[3]
    calls = [
        (path.name, len(node.args) + len(node.keywords))
        for path in {one.resolve() for name in ("aip", "actors") for one in (root / name).rglob("*.py")}
        if "WebClient(" in (text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "WebClient"
    ]
    assert calls
    assert [name for name, arguments in calls if arguments < 4] == []
