"""Intercepts a turn's direct requests to model vendors (`vendors.py`) below the SDKs, and reports or refuses them.

AIP calls the plan's models itself, so every other such request is ungoverned (`ungoverned.py`). The checks hook public
functions, on two levels:

    level        functions                                              sees
    request      httpcore (httpx), aiohttp, urllib3 (requests, boto),   the path and the SDK, also on a pooled connection
                 http.client (urllib), websockets, grpc                 and through a proxy
    connection   socket, uvloop, the start of TLS                       the host of any other client

A checked request opens its connection without a second check, since only the path distinguishes a vendor's route from others on
a shared host. Nothing is checked outside of turns. Child processes and extensions with their own sockets, such as libcurl, are
not seen: only a sandbox confines them.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import ModuleType
from typing import Any
from urllib.parse import urlsplit

from ...errors import UsageError
from ..current_turn import current_turn
from . import ungoverned
from .vendors import PORTS, Destination, Headers, why_vendor

# The (module, class) of each built-in agent whose requests need no check. These agents contact only addresses declared by a
# plan or by `aip guard`. The guard has already checked each call that they handle.
OWN_CLIENTS = (
    ("aip.actors.serving.guard_cell", "OutsideAgent"),
    ("aip.models.agent", "ModelAgent"),
    ("aip.protocols.a2a.remote_agent", "RemoteAgent"),
    ("aip.protocols.mcp.tool_server", "ToolServer"),
)
IS_CHECKED = ContextVar("aip_request_is_checked", default=False)
# Whether an SDK hook has already reported the request.
IS_REPORTED = ContextVar("aip_request_is_reported", default=False)
PLACEHOLDERS: set[str] = (
    set()
)  # Dummy API keys, which AIP gives to clients that lack a real key (`aip/adapters/vendors/missing_keys.py`).
_REQUEST_LINE = re.compile(rb"([A-Z]+) (\S+) HTTP/1\.[01]\r\n")
_HEADER = re.compile(rb"\r\n(host|user-agent): *([^\r]*)", re.IGNORECASE)
_GEMINI_MODEL = re.compile(r"/models/([\w.-]+):[a-z]+[A-Z]")  # As in /models/NAME:generateContent.
_OPENED = "_aip_destination"  # The attribute in which a websocket keeps its handshake's destination.

Locate = Callable[..., Destination | None]


@contextmanager
def flagged(flag: ContextVar[bool]) -> Iterator[None]:
    """Set `flag` for the code of the block."""
    before = flag.get()
    flag.set(True)
    try:
        yield
    finally:
        flag.set(before)  # `reset(token)` would fail if the garbage collector closes the coroutine.


def _watched_turn() -> Any:
    turn = current_turn()
    if turn is None or IS_REPORTED.get():
        return None
    exempt = tuple(getattr(sys.modules.get(module), name, ()) for module, name in OWN_CLIENTS)
    return None if isinstance(getattr(turn, "instance", None), exempt) else turn


def _check_key(destination: Destination | None) -> None:
    """Refuse a request that carries AIP's placeholder instead of a real API key. This applies outside of turns too."""
    if destination and any(key in value for key in PLACEHOLDERS for _, value in destination.headers):
        raise UsageError(
            f"the client for {destination.address} has no API key, and no model of the plan serves this request",
            hint="list its model under `serves` in the plan, or set the vendor's key before the client is made",
        )


def _check(turn: Any, destination: Destination | None) -> None:
    _check_key(destination)
    if destination and (why := why_vendor(destination)):
        ungoverned.check_budget_blocking(turn)
        _report(turn, destination, why)


async def _check_async(turn: Any, destination: Destination | None) -> None:
    _check_key(destination)
    if destination and (why := why_vendor(destination)):
        await ungoverned.check_budget(turn)
        _report(turn, destination, why)


def _report(turn: Any, destination: Destination, why: str) -> None:
    what = ungoverned.REQUEST + destination.address
    if model := _GEMINI_MODEL.search(destination.path or ""):
        what, why = f"model {model[1]}", "AIP does not translate the requests of google.genai"
    ungoverned.report(turn, what, why, is_in_client=True)


def _guard(
    owner: Any, name: str, locate: Locate, *, is_request: bool = False, is_async: bool = False
) -> None:
    """Patch `owner.name` to check each call. `locate` takes the same arguments, and returns the call's destination."""
    original = getattr(owner, name)

    def turn_to_check(arguments: Any, options: Any) -> Any:
        turn = None if IS_CHECKED.get() and not is_request else _watched_turn()
        if turn is None and is_request and PLACEHOLDERS:
            _check_key(locate(*arguments, **options))
        return turn

    def guarded(*arguments: Any, **options: Any) -> Any:
        if (turn := turn_to_check(arguments, options)) is None:
            return original(*arguments, **options)
        _check(turn, locate(*arguments, **options))
        with flagged(IS_CHECKED):
            return original(*arguments, **options)

    async def guarded_async(*arguments: Any, **options: Any) -> Any:
        if (turn := turn_to_check(arguments, options)) is None:
            return await original(*arguments, **options)
        await _check_async(turn, locate(*arguments, **options))
        if not is_request:  # Do not set `IS_CHECKED` for a bare connection: its callbacks would inherit it.
            return await original(*arguments, **options)
        with flagged(IS_CHECKED):
            return await original(*arguments, **options)

    is_async = is_async or inspect.iscoroutinefunction(original)
    setattr(owner, name, functools.wraps(original)(guarded_async if is_async else guarded))


def _text(value: Any) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _headers(pairs: Any) -> Headers:
    return tuple((_text(name).lower(), _text(value)) for name, value in pairs)


def _at(host: Any = None, port: Any = None, *_: Any, **__: Any) -> Destination | None:
    service = _text(port)
    return (
        Destination(_text(host), int(service) if service.isdecimal() else PORTS.get(service))
        if host
        else None
    )


def _of_url(url: str, port: int | None, method: str = "", headers: Headers = ()) -> Destination | None:
    """Parse a URL into a `Destination`. `port` is the default if the URL has neither a port nor a known scheme."""
    try:
        parts = urlsplit(url)
        port = parts.port or PORTS.get(parts.scheme, port)
    except ValueError:  # The client reports a malformed URL itself.
        return None
    return Destination(parts.hostname or "", port, parts.path, method, headers)


# Connections ------------------------------------------------------------------------------------------------------------


def _of_socket(_: Any, address: Any) -> Destination | None:
    return _at(*address) if isinstance(address, tuple) else None


def install_socket(socket: ModuleType) -> None:
    for name in ("getaddrinfo", "gethostbyname", "gethostbyname_ex"):
        _guard(socket, name, _at)
    for name in ("connect", "connect_ex"):
        _guard(socket.socket, name, _of_socket)


def install_ssl(ssl: ModuleType) -> None:
    """Check the server name at the start of TLS, which is known whichever proxy or resolver was used."""

    def server_at(position: int) -> Locate:
        return lambda *arguments, server_hostname=None, **_: _at(
            arguments[position] if len(arguments) > position else server_hostname, "https"
        )

    _guard(ssl.SSLContext, "wrap_socket", server_at(5))
    _guard(ssl.SSLContext, "wrap_bio", server_at(4))


def install_uvloop(uvloop: ModuleType) -> None:
    """Patch uvloop's loop, which resolves names and connects without the `socket` module."""
    located: dict[str, Locate] = {
        "getaddrinfo": lambda _, *arguments, **options: _at(*arguments, **options),
        "create_connection": lambda _, protocol_factory, *arguments, **options: _at(*arguments, **options),
        "sock_connect": lambda _, sock, address: _of_socket(sock, address),
    }
    for name, locate in located.items():
        _guard(uvloop.Loop, name, locate, is_async=True)


# Requests ---------------------------------------------------------------------------------------------------------------


def install_httpcore(httpcore: ModuleType) -> None:
    def locate(_: Any, request: Any) -> Destination:
        url, headers = request.url, _headers(request.headers)
        port = url.port or PORTS.get(_text(url.scheme))
        return Destination(_text(url.host), port, _text(url.target), _text(request.method), headers)

    _guard(httpcore.ConnectionPool, "handle_request", locate, is_request=True)
    _guard(httpcore.AsyncConnectionPool, "handle_async_request", locate, is_request=True)


def install_aiohttp(aiohttp: ModuleType) -> None:
    def locate(_: Any, req: Any, *__: Any, **___: Any) -> Destination | None:
        return _of_url(str(req.url), None, req.method, _headers(req.headers.items()))

    _guard(aiohttp.BaseConnector, "connect", locate, is_request=True)


def install_urllib3(urllib3: ModuleType) -> None:
    def locate(
        pool: Any, method: str, url: str, body: Any = None, headers: Any = None, *_: Any, **__: Any
    ) -> Destination | None:
        headers = _headers((headers or pool.headers).items())
        if url.startswith("/"):
            return Destination(pool.host, pool.port or PORTS.get(pool.scheme), url, method, headers)
        return _of_url(url, None, method, headers)  # An absolute URL means that the pool connects to a proxy.

    _guard(urllib3.HTTPConnectionPool, "urlopen", locate, is_request=True)


def install_http_client(client: ModuleType) -> None:
    def locate(connection: Any, data: Any) -> Destination | None:
        if not isinstance(data, bytes) or not (line := _REQUEST_LINE.match(data)):
            return None if connection.sock else _at(connection.host, connection.port)
        method, target = map(_text, line.groups())
        headers = _headers(_HEADER.findall(data.partition(b"\r\n\r\n")[0]))
        if method == "CONNECT":
            return _at(*target.rsplit(":", 1))
        if target.startswith("/"):
            target = f"//{dict(headers).get('host', f'{connection.host}:{connection.port}')}{target}"
        return _of_url(target, connection.default_port, method, headers)

    _guard(client.HTTPConnection, "send", locate)


def install_websockets(client: ModuleType) -> None:
    """Check the handshake and each message, since a turn may use a websocket that was opened before it."""
    send_request = client.ClientProtocol.send_request

    @functools.wraps(send_request)
    def opening(protocol: Any, request: Any) -> None:
        uri = getattr(protocol, "uri", None) or protocol.wsuri
        destination = Destination(uri.host, uri.port, request.path, "", _headers(request.headers.raw_items()))
        setattr(protocol, _OPENED, destination if why_vendor(destination) else None)
        if turn := _watched_turn():
            _check(turn, destination)
        send_request(protocol, request)

    client.ClientProtocol.send_request = opening
    for name in ("send_text", "send_binary"):
        _guard(client.ClientProtocol, name, lambda protocol, *_, **__: getattr(protocol, _OPENED, None))


def install_websockets_connect(client: ModuleType) -> None:
    """Check a websocket before its connection opens, so that a refused one reaches no proxy and starts no TLS."""

    def locate(uri: str, *_: Any, **options: Any) -> Destination | None:
        more = options.get("additional_headers") or ()
        pairs = (
            more.raw_items() if hasattr(more, "raw_items") else more.items() if hasattr(more, "items") else ()
        )
        return _of_url(uri, None, "", _headers([*pairs, ("user-agent", options.get("user_agent_header"))]))

    if isinstance(client.connect, type):
        _guard(client.connect, "__init__", lambda _, *arguments, **options: locate(*arguments, **options))
    else:
        _guard(client, "connect", locate)


def install_grpc(grpc: ModuleType) -> None:
    """Check each call on a gRPC channel to a vendor, since gRPC bypasses Python's sockets. Other channels are not patched."""

    def checking(open_channel: Any) -> Any:
        @functools.wraps(open_channel)
        def opened(target: str, *arguments: Any, **options: Any) -> Any:
            channel = open_channel(target, *arguments, **options)
            address = _of_url(f"//{_text(target).rpartition('/')[2].removeprefix('dns:')}", PORTS["https"])
            if address and why_vendor(destination := address._replace(path=None)):
                for name in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
                    setattr(
                        channel, name, functools.partial(_grpc_method, getattr(channel, name), destination)
                    )
            return channel

        return opened

    for module in (grpc, grpc.aio):
        for name in ("secure_channel", "insecure_channel"):
            setattr(module, name, checking(getattr(module, name)))


def _grpc_method(make: Any, destination: Destination, /, *arguments: Any, **options: Any) -> Any:
    method = make(*arguments, **options)
    method.__class__ = _guarded_class(method.__class__, destination)
    return method


@functools.cache
def _guarded_class(base: type, destination: Destination) -> type:
    """Return a checking subclass. A wrapper would not work, because Google's clients identify method kinds by class."""
    guarded = type(base.__name__, (base,), {"__slots__": ()})
    for name in ("__call__", "with_call", "future"):
        if hasattr(base, name):
            _guard(guarded, name, lambda *_, **__: destination)
    return guarded


HOOKS: dict[str, Callable[[ModuleType], None]] = {
    "socket": install_socket,
    "ssl": install_ssl,
    "uvloop": install_uvloop,
    "aiohttp": install_aiohttp,
    "grpc": install_grpc,
    "http.client": install_http_client,
    "httpcore": install_httpcore,
    "httpcore2": install_httpcore,
    "urllib3": install_urllib3,
    "websockets.client": install_websockets,
    "websockets.asyncio.client": install_websockets_connect,
    "websockets.sync.client": install_websockets_connect,
}
