"""Typed requests between processes. Each is declared once, and mypy checks its handler and its callers against the declaration.

    class BrokerClient(Client):                       # groups the requests to one process
        @idempotent                                   # allows the request to be repeated
        async def cancel(self, id: str) -> Shown:     # declares its name, arguments and result

    @handles(BrokerClient.cancel)                     # the handler, in the receiving process
    async def _cancel(self, id: str) -> Shown: …

    await BrokerClient(peers).cancel(id)              # a call, from any other process

The arguments travel as one MessagePack map. Omitted arguments are not sent, so a declaration marks an optional argument with `=
...`, and the handler defines the default value. A single positional-only argument is the payload itself. An argument or result
of type `Encoded` is passed as raw bytes.

Structs, enums, tuples and sets are decoded as the declaration says. Plain values and `TypedDict`s are not validated.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import cache, cached_property
from types import NoneType, UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Concatenate,
    Generic,
    Literal,
    ParamSpec,
    TypeVar,
    Union,
    get_args,
    get_origin,
    is_typeddict,
    overload,
)

import msgspec

from aip.base.signatures import signature_of
from aip.runtime import codec

if TYPE_CHECKING:
    from .link import Handler
    from .peers import Peers

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S")
Method = Callable[Concatenate[S, P], Coroutine[Any, Any, R]]
Encoded = Annotated[bytes, "encoded"]

TIMEOUT_S = 30.0
_PLAIN = (Any, NoneType, bool, bytes, float, int, str, list, dict, Sequence, Mapping, UnionType, Union)

_encode = msgspec.msgpack.Encoder().encode


class Request(Generic[P, R]):
    """A declared request. Accessed on a client instance, it yields a `BoundRequest`."""

    def __init__(self, declaration: Callable[..., Any], is_idempotent: bool) -> None:
        self.name = declaration.__name__
        self.is_idempotent = is_idempotent
        self.declaration = declaration

    def __set_name__(self, owner: type[Client], name: str) -> None:
        self._owner = owner

    @overload
    def __get__(self, client: None, owner: type[Client]) -> Request[P, R]: ...
    @overload
    def __get__(self, client: Client, owner: type[Client]) -> BoundRequest[P, R]: ...
    def __get__(self, client: Client | None, owner: type[Client]) -> Request[P, R] | BoundRequest[P, R]:
        return self if client is None else BoundRequest(client, self, None)

    def by(self, handler: Callable[P, Awaitable[R]]) -> dict[str, Handler]:
        """Return the entry for an endpoint's method table that serves this request with `handler`."""
        return {self.name: self._serving(handler)}

    def _serving(self, handler: Callable[..., Awaitable[Any]]) -> Handler:
        whole, (decode, typed, result) = self._whole, self._types
        if whole and self._is_encoded and result is Encoded:
            return handler
        encode = self._owner.encode_plain if result is Any else _encode

        async def serve(payload: bytes) -> bytes:
            if whole:
                answer = await handler(decode(payload))
            else:
                arguments = decode(payload) or {}
                for name in typed.keys() & arguments.keys():
                    arguments[name] = msgspec.convert(arguments[name], typed[name])
                answer = await handler(**arguments)
            return answer if result is Encoded else encode(answer)

        return serve

    @cached_property
    def _types(self) -> tuple[Callable[[bytes], Any], dict[str, Any], Any]:
        """Return the payload's decoder, the types of the arguments that need conversion, and the result's type."""
        whole = self._whole
        typed = {} if whole else {name: kind for name in self._names if (kind := self._type(name)) is not Any}
        return (
            _decoder(self._type(whole) if whole else Any, codec.read_exact_mark),
            typed,
            self._type("return"),
        )

    def payload(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        if self._whole:
            return args[0] if self._is_encoded else _encode(args[0])
        return self._owner.encode_plain({**dict(zip(self._names, args, strict=False)), **kwargs})

    @cached_property
    def result(self) -> Callable[[bytes], R]:
        return _decoder(self._type("return"), codec.read_mark)

    @cached_property
    def _names(self) -> list[str]:
        return [*signature_of(self.declaration).parameters][1:]

    @cached_property
    def _whole(self) -> str:
        """Return the name of the argument that forms the entire payload, or "" if there is none."""
        return self._names[0] if self.declaration.__code__.co_posonlyargcount else ""

    @cached_property
    def _is_encoded(self) -> bool:
        return str(self.declaration.__annotations__[self._whole]) == "Encoded"

    def _type(self, name: str) -> Any:
        """Return the type that an argument or the result is decoded as, or `Any` for plain data."""
        names = _AnnotationNamespace(self.declaration.__globals__, self._owner.late_types)
        kind = eval(self.declaration.__annotations__[name], {}, names)  # noqa: S307 - evaluates only our own annotations
        return Any if _is_plain(kind) else kind


class _AnnotationNamespace(dict[str, Any]):
    """Resolves the names in type annotations, by looking them up in `module`.

    `late` maps further names to the modules from which they are imported on demand. Any other name resolves to `Any`.

    So a name imported under `TYPE_CHECKING` must be listed in `Client.late_types`, unless it is a `TypedDict`.
    """

    def __init__(self, module: Mapping[str, Any], late: Mapping[str, str]) -> None:
        super().__init__({**module["__builtins__"], **module})
        self._late = late

    def __missing__(self, name: str) -> Any:
        return getattr(importlib.import_module(self._late[name]), name) if name in self._late else Any


def _is_plain(kind: Any) -> bool:
    origin = get_origin(kind) or kind
    if kind is None or origin is Literal or is_typeddict(kind):
        return True
    return origin in _PLAIN and all(map(_is_plain, get_args(kind)))


def _decoder(kind: Any, read_mark: Callable[[int, memoryview], Any]) -> Callable[[bytes], Any]:
    if kind is Encoded:
        return bytes
    decode = msgspec.msgpack.Decoder(kind, ext_hook=read_mark).decode
    return lambda payload: decode(payload or b"\xc0")


class BoundRequest(Generic[P, R]):
    """A request bound to one process. It raises its handler's error, or `PlatformUnavailable` if the process stays down."""

    __slots__ = ("_client", "_request", "_timeout_s")

    def __init__(self, client: Client, request: Request[P, R], timeout_s: float | None) -> None:
        self._client, self._request, self._timeout_s = client, request, timeout_s

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        request = self._request
        return request.result(
            await self._client.chosen(request, args).retrying(
                request, request.payload(args, kwargs), self._timeout_s
            )
        )

    async def once(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Send the request once, without starting the process. Raises `NotSent` or `CellLost` if the process is down."""
        client, request = self._client, self._request
        return request.result(
            await client.peers.request(client.process, request.name, request.payload(args, kwargs))
        )

    def within(self, timeout_s: float) -> BoundRequest[P, R]:
        """Return the same call with this retry timeout instead of the client's."""
        return BoundRequest(self._client, self._request, timeout_s)


def idempotent(declaration: Method[Any, P, R]) -> Request[P, R]:
    """Declare a request that is repeated while its process is being restarted."""
    return Request(declaration, is_idempotent=True)


def at_most_once(declaration: Method[Any, P, R]) -> Request[P, R]:
    """Declare a request that must not arrive twice. It is repeated only while nothing was sent."""
    return Request(declaration, is_idempotent=False)


def handles(request: Request[P, R]) -> Callable[[Method[S, P, R]], Method[S, P, R]]:
    """Mark a method as the handler of a request, for `handlers_of`."""

    def mark(method: Method[S, P, R]) -> Method[S, P, R]:
        vars(method).setdefault("handles", []).append(request)
        return method

    return mark


def handlers_of(*parts: object) -> dict[str, Handler]:
    """Return an endpoint's method table, built from the `@handles` methods of these objects."""
    handlers: dict[str, Handler] = {}
    for part in parts:
        kind: type = type(part)
        for request, name in _marked(kind):
            handlers |= request.by(getattr(part, name))
    return handlers


@cache
def _marked(kind: type) -> list[tuple[Request[..., Any], str]]:
    """Return the requests that a class handles, each with the name of its method."""
    return [
        (request, name)
        for base in reversed(kind.__mro__)
        for name, method in vars(base).items()
        if inspect.isfunction(method)
        for request in getattr(method, "handles", ())
    ]


class Client:
    """The base class for declaring the requests to one process.

    Requests are retried for `timeout_s` while that process restarts.
    """

    process: str
    # Maps a struct's name in a declaration to its module, for modules too slow to import for every command.
    late_types: ClassVar[Mapping[str, str]] = {}
    # Encodes named arguments, and results that are plain data.
    encode_plain: ClassVar[staticmethod[[Any], bytes]] = staticmethod(_encode)

    def __init__(self, peers: Peers, process: str = "", *, timeout_s: float = TIMEOUT_S) -> None:
        self.peers = peers
        self.process = process or self.process
        self.timeout_s = timeout_s

    def chosen(self, request: Request[..., Any], args: Sequence[Any]) -> Client:
        """Return the client for this request. This is `self`, unless a subclass spreads requests over several processes."""
        return self

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        """Send a request, with retries. An idempotent request is always retried, and any other only if it was never sent.

        Subclasses override this, for example to start the receiving process on demand.
        """
        send = self.peers.request_with_retry if request.is_idempotent else self.peers.request_at_most_once
        return await send(
            self.process, request.name, payload, self.timeout_s if timeout_s is None else timeout_s
        )

    @idempotent
    async def ping(self, payload: Encoded, /) -> Encoded:
        """Return the payload."""
