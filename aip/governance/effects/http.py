"""The HTTP connector, which sends requests to allowed URLs and adds credentials that agents never see.

    ctx.effect("tickets", {"method": "POST", "url": "https://api.example.com/v1/tickets", "json": {"title": "…"}})
    → {"status": 201, "headers": {…}, "body": "…", "encoding": "text", "complete": true}

The configuration restricts the method, host, port and path, and the IP address is checked too (`destination.py`). The connector
uses TLS with the system's or the operator's certificate authorities. It adds the configured headers, which an agent may not
set. It also limits sizes and times. Every attempt sends the effect's key as the header `Idempotency-Key`. That value has no
quotation marks, although draft-ietf-httpapi-idempotency-key-header asks for them.

    a failure occurs                 meaning
    before the first byte is sent    nothing happened
    after the response's headers     the status gives the outcome, even if the body is lost
    in between                       the outcome is unknown (the effect is in doubt)

By default, each connection is closed after one request. A server might close an idle connection just as the next request is
written, leaving that effect's outcome unknown. To reuse connections, set `keep_alive_s` below the server's idle timeout.

Redirects are returned like any other response, and never followed. A response body is dropped if it is too long or too slow.
The result's `complete` is then false. Compressed bodies are not unpacked, since a few kilobytes may become gigabytes.
"""

from __future__ import annotations

import asyncio
import base64
import copy
import ipaddress
import re
import select
import ssl
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from typing import Any, ClassVar, Literal, cast

import h11
from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from ...base.formats.amounts import duration_s
from ...base.system.ownership import owned
from ...base.system.tls import trusting
from ...runtime.envelope import Envelope
from .connector import ConnectorConfig, EffectFailed, NotAllowed, Prepared, Request, json_body
from .destination import (
    Network,
    Resolve,
    Url,
    UrlRule,
    allowed_addresses,
    check_url,
    ip_literal,
    is_loopback,
    resolve,
)
from .proxy import NO_PROXY, Proxy, ProxySettings
from .store_and_forward import check_keep
from .vault import Vault, is_secret

# A function that issues an identity token, given the audience, message, effect key and time.
Identify = Callable[[str, Envelope, str, float], str]
Method = Literal["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"]

RULES_MAX = 256
HEADERS_MAX = 64
HEADER_CHARS_MAX = 8_192
# The limit for a response's headers. Well-known servers and proxies need at most a quarter of it.
HEAD_BYTES_MAX = 64 * 2**10
BODY_BYTES_MAX = 8 * 2**20  # A larger body would not fit in the request message.
INTERIM_MAX = 8  # The maximum number of 1xx responses accepted before the final response.
CONNECT_S = 10.0  # The connect timeout per address. After it, the host's next address is tried.
KEEP_ALIVE_S_MAX = 300.0  # Servers and their proxies seldom keep an idle connection open for longer.
IDLE_MAX = 256  # The maximum number of idle connections that one connector keeps open.

_TOKEN = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}\Z")  # RFC 9110, 5.6.2
# This excludes CR, LF and NUL, so a value cannot end its header early.
_FIELD_TEXT = re.compile(r"[\t\x20-\x7e]*\Z")
_END_OF_REQUEST = h11.EndOfMessage()
# Only the connector may set headers that frame the message, name its receiver or authenticate the sender.
OWN_HEADERS = frozenset(
    {
        "host", "content-length", "transfer-encoding", "connection", "upgrade", "te", "trailer", "expect",
        "keep-alive", "proxy-connection", "proxy-authorization", "proxy-authenticate", "accept-encoding",
        "authorization", "cookie", "forwarded", "x-forwarded-for", "x-forwarded-host", "x-http-method-override",
    }
)  # fmt: skip


def check_headers(headers: dict[str, str]) -> dict[str, str]:
    """Validate HTTP header names and values. Raises `ValueError`, as pydantic expects."""
    if len(headers) > HEADERS_MAX:
        raise ValueError(f"at most {HEADERS_MAX} headers are allowed")
    for name, value in headers.items():
        if not _TOKEN.match(name):
            raise ValueError("a header's name must be a token (RFC 9110)")
        if len(value) > HEADER_CHARS_MAX or not _FIELD_TEXT.match(value):
            raise ValueError(
                f"{name}: must be printable ASCII on one line, at most {HEADER_CHARS_MAX} characters"
            )
    return headers


class HttpRule(BaseModel):
    """A URL pattern and the HTTP methods allowed for it."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    url: str
    methods: tuple[Method, ...] = Field(default=("GET", "HEAD"), min_length=1)

    @field_validator("url")
    @classmethod
    def _is_a_rule(cls, value: str) -> str:
        UrlRule.of(value)
        return value


class WebConfig(ConnectorConfig):
    """The part of the configuration that connectors over HTTP share."""

    # CIDR ranges allowed in addition to public addresses.
    private: tuple[str, ...] = Field(default=(), max_length=64)
    ca_file: str = ""  # A CA bundle to trust instead of the system's certificate authorities.
    response_bytes_max: int = Field(default=2**20, ge=0, le=BODY_BYTES_MAX)
    body_s: float = Field(default=10.0, gt=0, le=600)  # The time limit for reading a response's body.
    # How long an idle connection is kept for the next effect; 0 closes it at once. This must be below the server's idle
    # timeout. Otherwise the server may close the connection just as a request is written, leaving the effect's outcome unknown.
    keep_alive_s: float = Field(default=0.0, ge=0, le=KEEP_ALIVE_S_MAX)
    # How long an undeliverable effect is kept for retries. The receiver must deduplicate by the effect's key.
    keep: str = ""

    _keep = field_validator("keep")(check_keep)

    @field_validator("private")
    @classmethod
    def _are_ranges(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for text in value:
            ipaddress.ip_network(text)
        return value

    @property
    def keep_s(self) -> float:
        return (duration_s(self.keep) or 0.0) if self.keep else 0.0

    @property
    def networks(self) -> list[Network]:
        return [ipaddress.ip_network(text) for text in self.private]


class HttpConfig(WebConfig):
    connector: Literal["http"] = "http"
    allow: tuple[HttpRule, ...] = Field(min_length=1, max_length=RULES_MAX)
    # Headers for every request. Values may hold secret:NAME.
    headers: dict[str, str] = Field(default_factory=dict)
    # If set, requests carry a JWT with this audience instead of a stored secret. The JWT names the agent and the person for
    # whom it acts (`identity.py`).
    identity: str = Field(default="", max_length=HEADER_CHARS_MAX // 8)
    idempotency_header: str = "Idempotency-Key"  # If this is empty, no idempotency key is sent.
    request_bytes_max: int = Field(default=2**20, ge=0, le=BODY_BYTES_MAX)

    _headers = field_validator("headers")(check_headers)

    @model_validator(mode="after")
    def _keeps_its_secrets(self) -> HttpConfig:
        if (self.repeat_in_doubt or self.keep) and not self.idempotency_header:
            name = "keep" if self.keep else "repeat_in_doubt"
            raise ValueError(
                f"the setting {name} needs idempotency_header to be set, so that the server can recognise repeated requests"
            )
        if self.identity and any(name.lower() == "authorization" for name in self.headers):
            raise ValueError(
                "`identity` and `headers` both set Authorization: leave that header out of `headers`"
            )
        if self.identity or any(map(is_secret, self.headers.values())):
            for rule in self.allow:
                url = UrlRule.of(rule.url)
                if url.scheme == "http" and not is_loopback(url.host):
                    raise ValueError(f"a secret would be sent unencrypted to {rule.url}: use https")
        return self


class HttpRequest(Request):
    method: Method = "GET"
    url: str
    headers: dict[str, str] = Field(default_factory=dict)
    body: str | bytes | None = None
    data: Any = Field(default=None, alias="json")

    _url = field_validator("url")(check_url)
    _headers = field_validator("headers")(check_headers)

    @field_validator("headers")
    @classmethod
    def _leaves_ours(cls, value: dict[str, str]) -> dict[str, str]:
        if reserved := sorted(name for name in value if name.lower() in OWN_HEADERS):
            raise ValueError(
                f"the request has reserved headers: only the connector sets {', '.join(reserved)}"
            )
        return value

    @model_validator(mode="after")
    def _has_one_body(self) -> HttpRequest:
        if self.body is not None and "data" in self.model_fields_set:
            raise ValueError("give body or json, not both")
        if self.method in ("GET", "HEAD") and (self.body or "data" in self.model_fields_set):
            raise ValueError(f"a body was given, but {self.method} has no body")
        return self

    @cached_property
    def content(self) -> bytes:
        if "data" in self.model_fields_set:
            return json_body(self.data)
        return self.body.encode() if isinstance(self.body, str) else self.body or b""


class HttpConnector:
    kind: ClassVar[str] = "http"

    def __init__(
        self,
        config: HttpConfig,
        vault: Vault,
        resolve: Resolve = resolve,
        identify: Identify | None = None,
        proxy: Proxy | None = None,
    ) -> None:
        """Create the connector. `identify` issues the token to send if the configuration has an `identity`."""
        self.config = config
        self._identify = identify
        self._cause: Envelope | None = None
        self._vault = vault
        self._client = WebClient(config, vault, resolve, proxy)
        self._rules = [(UrlRule.of(rule.url), frozenset(rule.methods)) for rule in config.allow]

    def check(self, request: Any) -> HttpRequest:
        wish: HttpRequest = HttpRequest.of(request)
        url = Url.of(wish.url)
        matching = [methods for rule, methods in self._rules if rule.allows(url)]
        if not matching:
            raise NotAllowed(f"{url.shown} matches no rule of this connector")
        if not any(wish.method in methods for methods in matching):
            raise NotAllowed(f"the method {wish.method} is not allowed at {url.shown}")
        size = len(wish.content)
        if size > self.config.request_bytes_max:
            raise NotAllowed(
                f"a body of {size} bytes exceeds {self.config.request_bytes_max} (`request_bytes_max`)"
            )
        return wish

    def describe(self, wish: HttpRequest) -> str:
        size = len(wish.content)
        return f"{wish.method} {Url.of(wish.url).shown}" + (f" with {size} bytes" if size else "")

    def keeps(self, wish: HttpRequest) -> bool:
        # Reads are not queued for retries, since a late answer is useless.
        return wish.method not in ("GET", "HEAD")

    def takes(self, result: Any) -> bool:
        return not is_later(result["status"])

    def on_behalf(self, cause: Envelope) -> HttpConnector:
        """Return a copy of this connector for an effect that an agent requested while handling the message `cause`."""
        bound = copy.copy(self)
        bound._cause = cause
        return bound

    async def prepare(self, wish: HttpRequest, key: str, now: float) -> Prepared:
        headers = {"User-Agent": "aip-effects", "Accept": "*/*"}
        if "data" in wish.model_fields_set:
            headers["Content-Type"] = "application/json"
        for name, value in wish.headers.items():
            _put(headers, name, value)
        # Set these last, so that an agent cannot override them.
        for name, value in self.config.headers.items():
            _put(headers, name, self._vault.expand(value))
        if self.config.identity:
            if self._identify is None or self._cause is None:
                raise NotAllowed(
                    "this process cannot issue the `identity` token: only the effect gateway has the signing key"
                )
            token = self._identify(self.config.identity, self._cause, key, now)
            _put(headers, "Authorization", f"Bearer {token}")
        if self.config.idempotency_header:
            _put(headers, self.config.idempotency_header, key)
        return await self._client.open(Url.of(wish.url), wish.method, headers, wish.content)


def is_later(status: int) -> bool:
    """Return whether an HTTP status is a temporary failure that is worth a retry (RFC 9110, 15.5 and 15.6)."""
    return status >= 500 or status in (408, 425, 429)


def _put(headers: dict[str, str], name: str, value: str) -> None:
    """Set a header, replacing any header whose name differs only in case."""
    for known in [known for known in headers if known.lower() == name.lower()]:
        del headers[known]
    headers[name] = value


# Client --------------------------------------------------------------------------------------------------------------------


class WebClient:
    """An HTTP client that applies one connector's configuration: address checks, proxy (`proxy.py`), TLS and limits."""

    def __init__(self, config: WebConfig, vault: Vault, resolve: Resolve, proxy: Proxy | None = None) -> None:
        self._config = config
        self._vault = vault
        self._resolve = resolve
        self._proxy = proxy
        self._networks = config.networks
        # An IP literal never changes, so its check is cached. Names are resolved on every request.
        self._checked = lru_cache(256)(lambda host: allowed_addresses(host, [host], self._networks))
        self._pool = ConnectionPool(config.keep_alive_s)
        self._context: ssl.SSLContext | None = None

    async def open(self, url: Url, method: str, headers: dict[str, str], body: bytes) -> Exchange:
        """Connect and serialise the request, without sending any of it. Raises `EffectFailed` or `NotAllowed`."""
        route = self._proxy.settings if self._proxy else NO_PROXY
        if ip_literal(url.host):
            addresses = self._checked(url.host)
        elif route.resolves(url.scheme, url.host):
            addresses = [url.host]
        else:
            addresses = allowed_addresses(url.host, await self._addresses(url), self._networks)
        headers = {**headers, "Accept-Encoding": "identity"}
        if not self._config.keep_alive_s:
            headers["Connection"] = "close"
        context = self._trust() if url.scheme == "https" else None
        request = _request_bytes(url, method, headers, body)
        connection = self._pool.acquire(url, addresses) or await self._connect(url, addresses, context, route)
        # h11 only parses the response, for which it needs the request's method. The request was serialised above.
        connection.http.send(_request_event(method))
        connection.http.send(_END_OF_REQUEST)
        return Exchange(connection, self._pool, request, self._config, self._vault)

    async def fetch(
        self, url: Url, method: str, headers: dict[str, str], body: bytes = b""
    ) -> dict[str, Any]:
        """Send a request at once, and return the response."""
        exchange = await self.open(url, method, headers, body)
        try:
            exchange.commit()
            return await exchange.result()
        finally:
            await exchange.discard()

    async def _connect(
        self, url: Url, addresses: Sequence[str], context: ssl.SSLContext | None, way: ProxySettings
    ) -> Connection:
        problem, hint = "it has no address", ""
        for address in addresses:
            proxy = self._proxy if way.resolves(url.scheme, url.host) or way.carries(address) else None
            try:
                async with asyncio.timeout(CONNECT_S):
                    target: dict[str, Any] = {"host": address, "port": url.port}
                    if proxy is not None:
                        target = {"sock": await proxy.tunnel(way, address, url.port)}
                    _, connection = await asyncio.get_running_loop().create_connection(
                        partial(Connection, (url.scheme, url.authority, address)),
                        ssl=context,
                        server_hostname=url.host if context else None,
                        **target,
                    )
            except TimeoutError:
                problem = f"no connection in {CONNECT_S:g} s" + (
                    f" through the proxy {way.url}" if proxy else ""
                )
            except EffectFailed as error:
                problem, hint = error.message, error.hint
            # `SSLError` is an `OSError`, so catch it first: a bad certificate is not an unreachable address.
            except ssl.SSLError as error:
                raise EffectFailed(f"{url.authority}: TLS failed: {error.reason or error}") from None
            except OSError as error:
                problem = error.strerror or str(error)
            else:
                return connection
        raise EffectFailed(f"{url.authority} cannot be reached: {problem}", hint=hint, is_unreachable=True)

    async def _addresses(self, url: Url) -> Sequence[str]:
        try:
            return await self._resolve(url.host, url.port)
        except OSError as error:
            hint = ""
            if self._proxy and self._proxy.settings.url:
                hint = "if only the proxy knows the name, list it under `proxy.by_name` in aip.yaml, and use https"
            raise NotAllowed(f"{url.host} has no address: {error.strerror or error}", hint=hint) from None

    def _trust(self) -> ssl.SSLContext:
        """Return the TLS context. It is cached, since loading the system's certificate authorities takes about 20 ms."""
        if self._context is None:
            self._context = trusting(self._config.ca_file)
        return self._context


class Exchange:
    """One HTTP request on an open connection: `commit` sends it, and `result` reads the response."""

    def __init__(
        self, connection: Connection, pool: ConnectionPool, request: bytes, config: WebConfig, vault: Vault
    ) -> None:
        self._connection = connection
        self._pool = pool
        self._request = request
        self._config = config
        self._vault = vault

    def commit(self) -> None:
        """Hand the request to the socket without waiting. The effect is irreversible from the first byte on."""
        if not self._connection.is_open:
            raise EffectFailed("the server closed the connection before the request")
        self._connection.write(self._request)

    async def result(self) -> dict[str, Any]:
        head = await self._head()
        headers: dict[str, str] = {}
        for raw, value in head.headers.raw_items():
            name, text = raw.decode("latin-1").lower(), value.decode("latin-1")
            headers[name] = f"{headers[name]}, {text}" if name in headers else text
        answer = {"status": head.status_code, "headers": headers, "body": "", "encoding": "text"}
        body_s = self._config.body_s
        try:
            body = self._vault.redact(await self._body(asyncio.get_running_loop().time() + body_s))
        except (TimeoutError, OSError, EffectFailed, h11.RemoteProtocolError) as error:
            return {**answer, "complete": False, "problem": str(error) or f"not read in {body_s:g} s"}
        try:
            return {**answer, "body": body.decode(), "complete": True}
        except UnicodeDecodeError:
            return {**answer, "body": base64.b64encode(body).decode(), "encoding": "base64", "complete": True}

    async def discard(self) -> None:
        if self._pool.release(self._connection):
            return
        self._connection.abort()
        await self._connection.closed

    async def _head(self) -> h11.Response:
        for _ in range(INTERIM_MAX + 1):
            event = await self._event()
            if isinstance(event, h11.Response):
                return event
            if not isinstance(event, h11.InformationalResponse):
                raise ConnectionError("the server closed the connection without an answer")
        raise ConnectionError(f"the server sent more than {INTERIM_MAX} interim answers (status 1xx)")

    async def _body(self, until: float) -> bytes:
        body, bytes_max = bytearray(), self._config.response_bytes_max
        while True:
            event = await self._event(until)
            if not isinstance(event, h11.Data):
                return bytes(body)
            body += event.data
            if len(body) > bytes_max:
                raise EffectFailed(f"the response is too large: its body has more than {bytes_max} bytes")

    async def _event(self, until: float | None = None) -> Any:
        http = self._connection.http
        while (event := http.next_event()) is h11.NEED_DATA:
            async with asyncio.timeout_at(until):
                await self._connection.more()
        return event


def _request_bytes(url: Url, method: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Serialise an HTTP/1.1 request (RFC 9112). Header values are checked here, since expanded secrets were not checked yet."""
    if not _FIELD_TEXT.match("".join(headers.values())):
        raise NotAllowed("not a well-formed request: a header's value must be printable ASCII on one line")
    fields = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    head = f"{method} {url.target} HTTP/1.1\r\nHost: {url.authority}\r\n{fields}Content-Length: {len(body)}\r\n\r\n"
    return head.encode("ascii") + body


@lru_cache(16)
def _request_event(method: str) -> h11.Request:
    return h11.Request(method=method, target="/", headers=[("Host", "")])


# Connections ---------------------------------------------------------------------------------------------------------------


class Connection(asyncio.Protocol):
    """A client connection with its HTTP state. It is closed if data arrives while no response is expected."""

    def __init__(self, endpoint: tuple[str, str, str]) -> None:
        # The endpoint is (scheme, authority, address). The certificate was verified for this authority.
        self.endpoint = endpoint
        self.http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
        # The timer that closes the connection while it is idle.
        self.timer: asyncio.TimerHandle | None = None
        self.closed = asyncio.get_running_loop().create_future()
        self._awaits_answer = False
        self._transport: asyncio.Transport | None = None
        self._arrived: asyncio.Future[None] | None = None
        self._ended = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if not self._awaits_answer:
            self.abort()  # Unrequested data would be mistaken for the response to the next request.
            return
        self.http.receive_data(data)
        self._wake()

    def eof_received(self) -> None:
        self._end()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        if not self.closed.done():
            self.closed.set_result(exc)

    def _end(self) -> None:
        if not self._ended:
            self._ended = True
            self.http.receive_data(b"")
            self._wake()

    def _wake(self) -> None:
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    async def more(self) -> None:
        """Wait until data arrives, or the connection ends."""
        if self.closed.done() and (error := self.closed.result()) is not None:
            raise error
        self._arrived = asyncio.get_running_loop().create_future()
        await self._arrived

    def write(self, data: bytes) -> None:
        assert self._transport is not None
        self._awaits_answer = True
        self._transport.write(data)

    def rest(self) -> None:
        """Mark the connection as idle, after its response has been read."""
        self._awaits_answer = False

    @property
    def is_open(self) -> bool:
        return not self._ended and self._transport is not None and not self._transport.is_closing()

    @property
    def is_reusable(self) -> bool:
        """Whether both sides have sent a whole message and no more, and neither wants to close."""
        both_done = self.http.our_state is self.http.their_state is h11.DONE
        return both_done and self.is_open and self.http.trailing_data == (b"", False)

    @property
    def is_quiet(self) -> bool:
        """Whether the connection is open with no unread data. The socket is polled, since the event loop may lag."""
        if self._transport is None or not self.is_open:
            return False
        poller = select.poll()
        poller.register(self._transport.get_extra_info("socket"), select.POLLIN)
        return not poller.poll(0)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class ConnectionPool:
    """Idle connections of one connector, each kept for `keep_alive_s` at most."""

    def __init__(self, keep_alive_s: float) -> None:
        self._keep_alive_s = keep_alive_s
        self._idle: dict[tuple[str, str, str], list[Connection]] = {}
        self._count = 0
        owned(self, ConnectionPool._abort_idle)

    def _abort_idle(self) -> None:
        for idle in self._idle.values():
            for connection in idle:
                connection.abort()

    def acquire(self, url: Url, addresses: Sequence[str]) -> Connection | None:
        """Take the most recently used idle connection to one of the already checked `addresses`, or return None."""
        for address in addresses:
            idle = self._idle.get((url.scheme, url.authority, address), [])
            while idle:
                connection = idle.pop()
                assert connection.timer is not None
                connection.timer.cancel()
                connection.timer = None
                self._count -= 1
                if connection.is_quiet:
                    connection.http.start_next_cycle()
                    return connection
                connection.abort()
        return None

    def release(self, connection: Connection) -> bool:
        """Keep the connection for reuse if possible, and return whether it was kept."""
        if not self._keep_alive_s or self._count >= IDLE_MAX or not connection.is_reusable:
            return False
        connection.rest()
        loop = asyncio.get_running_loop()
        connection.timer = loop.call_later(self._keep_alive_s, self._expire, connection)
        self._idle.setdefault(connection.endpoint, []).append(connection)
        self._count += 1
        return True

    def _expire(self, connection: Connection) -> None:
        idle = self._idle[connection.endpoint]
        idle.remove(connection)
        if not idle:
            del self._idle[connection.endpoint]
        self._count -= 1
        connection.abort()
