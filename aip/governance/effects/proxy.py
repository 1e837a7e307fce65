"""Routes outgoing connections through an organisation's HTTP proxy, as set in the `proxy` section of aip.yaml.

    proxy:
      url: http://proxy.example.com:3128
      user: aip
      password: "secret:PROXY_PASSWORD"

AIP first resolves and checks the destination (`destination.py`). The proxy gets the checked IP address, so that a second DNS
lookup cannot lead elsewhere:

    the destination is                  the connection goes
    a public address                    through a tunnel to that very address
    an allowed private address          directly, since the proxy would reach another machine at 127.0.0.1 or 10.0.0.7
    in a range listed in `direct`       directly
    an https host listed in `by_name`   through a tunnel to the name, which the proxy resolves

AIP cannot check the address of a host in `by_name`. So the operator must list each such host by its full name. The setting
applies only to https, where the server must show a certificate for that name before it gets the request. TLS always ends at the
destination, not at the proxy.

The tunnel is opened before any of the request is sent. So if the proxy refuses or fails to open it, the effect has certainly
not happened.

The variables HTTPS_PROXY and NO_PROXY are not read, since they would come from whichever shell started the platform.

Sources: RFC 9110, 9.3.6 (CONNECT) and 11.7 (authentication at a proxy); RFC 7617 (Basic).
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import socket
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from ... import secret
from ...errors import AIPError
from ...storage.settings import Home
from ...storage.settings.current import CurrentSettings
from ...storage.settings.file import Section
from .connector import EffectFailed
from .destination import ADDRESSES_MAX, LOCALHOST, Resolve, Url, ip_literal, is_allowed, resolve
from .vault import Vault, check_reference

if TYPE_CHECKING:
    import httpx2

NAME = "proxy"
ENTRIES_MAX = 256  # The maximum number of entries in `by_name` and in `direct`, both written by hand.
ANSWER_BYTES_MAX = 16 * 2**10  # The size limit for the proxy's response headers, normally a few lines.
LOGIN_REQUIRED = 407


def _proxy_url(text: str) -> str:
    if text and ((url := Url.of(text)).scheme != "http" or url.target != "/"):
        raise ValueError(
            "invalid proxy URL: write http://HOST:PORT; TLS to the proxy itself is not supported"
        )
    return text


def _name(text: str) -> str:
    with suppress(ValueError):
        host = Url.of(f"https://{text}").host
        if host == text.lower() and host != LOCALHOST and ip_literal(host) is None:
            return host
    raise ValueError("invalid host: write its whole name without *, port or path, such as api.example.com")


def _range(text: str) -> str:
    ipaddress.ip_network(text)
    return text


class ProxySettings(Section):
    """An HTTP proxy for effects, webhooks, A2A, notifications and payments (docs/operate/cluster.md).

    A change applies to new connections.
    """

    url: Annotated[
        str, AfterValidator(_proxy_url), Field(description="http://HOST:PORT; empty: connections are direct.")
    ] = ""
    user: Annotated[
        str, Field(pattern=r"^[^:]*$", max_length=256, description="For a proxy that needs a login (Basic).")
    ] = ""
    password: Annotated[
        str,
        AfterValidator(lambda text: text and check_reference(text)),
        Field(description="That user's password: secret:NAME."),
    ] = ""
    by_name: list[Annotated[str, AfterValidator(_name)]] = Field(
        default=[],
        max_length=ENTRIES_MAX,
        description="Hosts of https URLs that the proxy resolves; for all others it gets a checked address.",
    )
    direct: list[Annotated[str, AfterValidator(_range)]] = Field(
        default=[],
        max_length=ENTRIES_MAX,
        description="Ranges of public addresses that are reached without it, as private ones are.",
    )

    @model_validator(mode="after")
    def _is_whole(self) -> ProxySettings:
        if not self.url and (self.user or self.password or self.by_name or self.direct):
            raise ValueError("url is missing, but other proxy settings are given")
        if bool(self.user) != bool(self.password):
            raise ValueError("user and password go together: set both or neither")
        return self

    def resolves(self, scheme: str, host: str) -> bool:
        """Return whether the proxy, rather than AIP, resolves this host's name."""
        return scheme == "https" and host in self.by_name

    def carries(self, address: str) -> bool:
        """Return whether connections to this address go through the proxy."""
        if not self.url:
            return False
        ip = ipaddress.ip_address(address)
        return is_allowed(ip, ()) and not any(ip in ipaddress.ip_network(cidr) for cidr in self.direct)


NO_PROXY = ProxySettings()


class Proxy:
    """Connects through the HTTP proxy that a data directory's aip.yaml currently configures."""

    def __init__(self, home: Home, resolve: Resolve = resolve) -> None:
        self._current = CurrentSettings(home, NAME, ProxySettings)
        self._vault = Vault(partial(secret.resolve, home=home), time.time)
        self._resolve = resolve

    @property
    def settings(self) -> ProxySettings:
        return self._current.get()

    async def tunnel(self, settings: ProxySettings, host: str, port: int) -> socket.socket:
        """Open a CONNECT tunnel to a host and return its socket. Raises `EffectFailed`. The caller sets the timeout."""
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        fields = {"Host": target, **self._login(settings)}
        lines = [f"CONNECT {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
        try:
            connection = await self._connect(Url.of(settings.url))
            try:
                await asyncio.get_running_loop().sock_sendall(
                    connection, "\r\n".join([*lines, "", ""]).encode()
                )
                _check_status(await _status(connection), settings)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            raise EffectFailed(
                f"the proxy {settings.url} does not answer: {error.strerror or error}",
                hint="see `proxy.url` in aip.yaml",
            ) from None
        return connection

    async def for_httpx(self, url: str) -> httpx2.Proxy | None:
        """Return the httpx proxy for a URL configured by the operator, or None to connect directly. Raises `EffectFailed`.

        Such a URL is trusted, so its address is not checked.
        """
        import httpx2

        settings, parts = self.settings, urlsplit(url)
        if not settings.url:
            return None
        host = parts.hostname or ""
        if not settings.resolves(parts.scheme, host):
            with suppress(OSError):  # If the local DNS lookup fails, use the proxy, which may know the name.
                addresses = [host] if ip_literal(host) else await self._resolve(host, 0)
                if not any(map(settings.carries, addresses)):
                    return None
        return httpx2.Proxy(settings.url, headers=self._login(settings))

    def _login(self, settings: ProxySettings) -> dict[str, str]:
        if not settings.user:
            return {}
        try:
            pair = f"{settings.user}:{self._vault.resolve(settings.password)}"
        except AIPError as error:
            raise EffectFailed(f"the proxy's password is missing: {error.message}", hint=error.hint) from None
        return {"Proxy-Authorization": f"Basic {base64.b64encode(pair.encode()).decode()}"}

    async def _connect(self, proxy: Url) -> socket.socket:
        problem = OSError("it has no address")
        addresses = [proxy.host] if ip_literal(proxy.host) else await self._resolve(proxy.host, proxy.port)
        for address in addresses[:ADDRESSES_MAX]:
            connection = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
            connection.setblocking(False)
            try:
                await asyncio.get_running_loop().sock_connect(connection, (address, proxy.port))
            except BaseException as error:
                connection.close()
                if not isinstance(error, OSError):
                    raise
                problem = error
            else:
                return connection
        raise problem


async def _status(connection: socket.socket) -> int:
    """Read the proxy's response to CONNECT and return its status code. Raises `OSError` if there is no valid response."""
    import h11

    http = h11.Connection(h11.CLIENT, max_incomplete_event_size=ANSWER_BYTES_MAX)
    # h11 parses a response only after it has seen a request, so give it a dummy that is never sent.
    http.send(h11.Request(method="CONNECT", target="host:1", headers=[("Host", "")]))
    try:
        while (event := http.next_event()) is h11.NEED_DATA:
            http.receive_data(await asyncio.get_running_loop().sock_recv(connection, ANSWER_BYTES_MAX))
    except h11.RemoteProtocolError:
        event = None
    # In HTTP and TLS the client sends first. Data that arrives before the request would be mistaken for its response.
    if not isinstance(event, h11.Response) or (event.status_code < 300 and http.trailing_data[0]):
        raise OSError("the server's response is not that of an HTTP proxy")
    return event.status_code


def _check_status(status: int, settings: ProxySettings) -> None:
    """Raise `EffectFailed` if the proxy refused the tunnel.

    The error omits the address, so that an agent cannot learn what a name resolves to in this network.
    """
    if status == LOGIN_REQUIRED:
        raise EffectFailed(
            f"the proxy {settings.url} needs a login, or refuses ours (HTTP 407)",
            hint="see `proxy.user` and `proxy.password` in aip.yaml",
        )
    if status >= 300:
        raise EffectFailed(
            f"the proxy {settings.url} refused to open a tunnel (HTTP {status})",
            hint="if it allows destinations by their names, list the host under `proxy.by_name` in aip.yaml",
        )
