"""A2A over HTTP: `/a2a/TYPE` offers the agents of one type of the caller's project, by JSON-RPC and by HTTP+JSON.

    path                                        serves
    POST /a2a/greeter                           JSON-RPC
    /a2a/greeter/message:send, …/tasks/ID, …    HTTP+JSON
    /a2a/greeter/.well-known/agent-card.json    the agent card, which needs no key if the type is public
    /.well-known/agent-card.json                the card of the first public type in gateway.yaml

A trailing slash is ignored. `aip.protocols.a2a` implements the protocol. This module connects that implementation to the
caller's messages, and to HTTP through the A2A SDK's dispatchers.

**Cards** contain the URL from gateway.yaml, or else the address that the request was sent to. A request can name any host. So
the platform signs a card only if the card's URL is known to be the gateway's own.

**Versions.** A request without a version means 0.3 (A2A 1.0, 3.6.2). But clients of 1.0 often fetch the card without a version
too. For such a request, the card under `/a2a/TYPE` has the fields of both versions. It also has two signatures: one over the
full card, and one over the 1.0 fields. The card at the host's root differs, because A2A's conformance tests reject extra fields
in it. It has the 0.3 fields only if the request names 0.3.

**Content types.** HTTP+JSON responses are `application/a2a+json` for clients that send or accept that type. Other clients, such
as those of A2A 1.0.0, get `application/json`.
"""

from __future__ import annotations

import asyncio
import hashlib
import importlib
import logging
import re
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from email.utils import formatdate
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from aip.actors.records.name_resolution import unknown

from ...base.ids import base_type
from ...client.api.caller import Caller
from ...errors import NotFound
from ...governance.projects import Role
from ...protocols.a2a.card import LEGACY, PATH, SCOPE, VERSION, WELL_KNOWN, Json, agent_card, sign_card
from ...protocols.a2a.integers import FREE_FORM, protected_body, restored_body
from ...protocols.bodies import check_envelope
from ...protocols.message_bodies import Draft
from ...results.messages import MessagePage, MessageView, WebhookView
from ...runtime.guard.conversations import conversation_key
from ..messages import CallersMessages
from ..service import Service, allowed
from ..transport.disconnect import while_connected
from ..transport.problem import MediaType, WrongMethod, headers_of, problem_response
from .mount import OWN_NAMES, Mount

if TYPE_CHECKING:
    from aip.actors.records.deployed_types import TypeRecord


CARDS_PER_S = 5.0  # The rate limit per client address. A card is a few kilobytes, and clients may cache it.
# The values in a request, with its data. The SDK converts and checks each in Python, and blocks the event loop meanwhile.
VALUES_MAX = 20_000
CARD_S = 60  # How long a client may cache a card. After an upgrade, the card can be stale for this long.
A2A_JSON, JSON = "application/a2a+json", "application/json"
VERSION_HEADER = "A2A-Version"
ERRORS_MODULE = "aip.protocols.a2a.errors"
# The SDK writes the JSON of an event on one line.
EVENT_DATA = re.compile(rb"^(data: ?)([^\r\n]+)", re.MULTILINE)

Endpoint = Callable[[Request], Awaitable[Response]]


class CallersTasks(CallersMessages):
    """A caller's messages to the agents of one type, which A2A presents as tasks."""

    def __init__(self, service: Service, caller: Caller, kind: str, place: Place) -> None:
        super().__init__(service, caller, only_own=True)
        self._kind = kind
        self._place = place

    async def _type(self) -> TypeRecord:
        """Return the record of the agent type. Raises `NotFound`."""
        return (await self._service.offered(self._caller, self._kind))[self._kind]

    async def send(
        self, message: Mapping[str, Any], capability: str, *, wait: bool, webhook: WebhookView | None = None
    ) -> MessageView:
        agent = conversation_key(self._caller.person, message["conversation"])
        # There is no idempotency key, so a client's retry counts as a new message.
        return await self.exchange(
            Draft(f"{(await self._type()).name}/{agent}", message, capability), wait, webhook
        )

    async def show(self, id: str) -> MessageView:
        view = await super().show(id)
        if base_type(view["recipient"]) != base_type((await self._type()).name):
            raise NotFound(f"there is no task {id[:80]!r} of the agent type {self._kind}")
        return view

    async def sent(
        self,
        conversation: str,
        states: Sequence[str],
        since: float,
        before: tuple[float, str] | None,
        limit: int,
    ) -> MessagePage:
        kind = base_type((await self._type()).name)
        return await self._broker.sent(
            self.sender, self.tenant, kind, conversation, states, since, before, limit
        )

    async def card(self) -> Json:
        """Return the agent card, with only the capabilities that the caller's key allows."""
        record = await self._type()
        return await card_of(self._service, self._kind, record, self._place, self._caller)


# Cards -------------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Place:
    """The URL at which a client reaches the gateway. `is_known` is true if the URL certainly belongs to this gateway."""

    url: str
    is_known: bool


def place_of(request: Request, url: str) -> Place:
    """Return the gateway's URL for this request. The `url` from gateway.yaml takes precedence if it is set."""
    if url:
        return Place(url, True)
    server = request.scope.get("server") or ("",)
    return Place(str(request.base_url).rstrip("/"), request.url.hostname in (*OWN_NAMES, server[0]))


async def card_of(
    service: Service,
    name: str,
    found: TypeRecord,
    place: Place,
    caller: Caller | None = None,
    spoken: str = VERSION,
) -> Json:
    from ...protocols.a2a.legacy import card_for_both

    manifest = found.manifest if caller is None else allowed(caller, found)
    version = found.name.rpartition("@")[2].rpartition(".")[2]
    card = agent_card(name, manifest, place.url, version=version)
    sent, readings = (card_for_both(card), [card]) if spoken == LEGACY else (card, [])
    # Sign in a thread, because signing makes blocking network calls if the signing key is stored on other nodes.
    return await asyncio.to_thread(sign_card, sent, service.issuer.key, *readings) if place.is_known else sent


def card_response(request: Request, card: Mapping[str, Any], deployed_at: float) -> Response:
    """Return the card with its ETag, or 304 if the client has this version cached."""
    body = msgspec.json.encode(card)
    tag = f'"{hashlib.sha256(body).hexdigest()}"'
    headers = {
        "ETag": tag,
        "Last-Modified": formatdate(deployed_at, usegmt=True),
        "Cache-Control": f"max-age={CARD_S}",
        "Vary": f"Authorization, Host, {VERSION_HEADER}",
    }
    if tag in request.headers.get("if-none-match", ""):
        return Response(status_code=304, headers=headers)
    return Response(body, 200, headers, JSON)


# Requests ----------------------------------------------------------------------------------------------------------------


class ErrorResponse(Response):
    """A response for an error that A2A does not define, in the format of the request's binding (JSON-RPC or HTTP+JSON).

    The status is the same as in `/v1`, except that a parsed JSON-RPC request with an `id` gets 200. With any other status,
    clients would not read the error.
    """

    def __init__(self, error: BaseException, id: str | int | None = None) -> None:
        problem = problem_response(error)
        super().__init__(b"", problem.status_code, headers_of(problem), JSON)
        self._error = error
        self._id = id

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # The A2A SDK is not loaded yet if the very first request is refused. Import it in a thread, since that is slow.
        if ERRORS_MODULE not in sys.modules:
            await asyncio.to_thread(importlib.import_module, ERRORS_MODULE)
        from ...protocols.a2a.errors import http_error, rpc_error

        is_rpc = scope["method"] == "POST" and not split(scope["path"])[1]
        status = self.status_code
        body = rpc_error(self._error, status, self._id) if is_rpc else http_error(self._error, status)
        if is_rpc and self._id is not None:
            self.status_code = 200
        self.body = msgspec.json.encode(body)
        self.headers["Content-Length"] = str(len(self.body))
        await super().__call__(scope, receive, send)


class ProtectedRequest(Request):
    """A request whose large integers are encoded so that the SDK's protobuf parser cannot round them."""

    async def body(self) -> bytes:
        return protected_body(await super().body())


async def send_restored(response: Response, scope: Scope, receive: Receive, send: Send) -> None:
    """Send an SDK response with its whole numbers restored to integers. Stream events are sent without buffering."""

    async def send_event(message: Message) -> None:
        if body := message.get("body"):
            message = {**message, "body": EVENT_DATA.sub(lambda at: at[1] + restored_body(at[2]), body)}
        await send(message)

    if response.media_type == "text/event-stream":
        await response(scope, receive, send_event)
        return
    if response.body:
        response.body = restored_body(bytes(response.body))
        response.headers["Content-Length"] = str(len(response.body))
    await response(scope, receive, send)


def version_named(request: Request) -> str:
    """Return the A2A version from the header, or else from the query parameter (A2A 1.0, 3.6.1)."""
    return request.headers.get(VERSION_HEADER) or request.query_params.get(VERSION_HEADER, "")


def version_spoken(request: Request) -> str:
    return LEGACY if version_named(request).partition(".")[0] in ("", "0") else VERSION


def split(path: str) -> tuple[str, str]:
    """Split a path into the agent type and the remainder, which is empty or begins with a slash."""
    kind, slash, rest = path.removeprefix(PATH).strip("/").partition("/")
    return kind, f"{slash}{rest}"


class AgentApp:
    """The ASGI app that serves A2A for all agent types."""

    def __init__(self, service: Service, url: str) -> None:
        from a2a.server.routes import create_rest_routes
        from a2a.server.routes.jsonrpc_dispatcher import JsonRpcDispatcher

        from ...protocols.a2a.server import Tasks

        # The SDK would log every client mistake, with the client's data. `Tasks` logs real defects itself.
        logging.getLogger("a2a").setLevel(logging.CRITICAL)
        tasks, builder = Tasks(), context_builder()
        self._service = service
        self._url = url
        self._rpc: Endpoint = JsonRpcDispatcher(tasks, builder, enable_v0_3_compat=True).handle_requests
        # Only the SDK's plain routes are kept. Its sub-app for tenants is not needed, since each agent type has its own path.
        routes = create_rest_routes(tasks, builder, enable_v0_3_compat=True)
        self._routes = [route for route in routes if isinstance(route, Route)]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = ProtectedRequest(scope, receive)
        body = await request.body()  # `while_connected` requires that the body has been read.
        check_envelope(body, (), VALUES_MAX)
        check_envelope(body, FREE_FORM)
        response = await self._respond(request)
        media_types = f"{request.headers.get('accept')} {request.headers.get('content-type')}"
        if response.media_type == A2A_JSON and A2A_JSON not in media_types:
            response.headers["Content-Type"] = JSON
        await send_restored(response, scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        from ...protocols.a2a.server import RequestState

        place = place_of(request, self._url)
        kind, rest = split(request.scope["path"])
        caller: Caller | None = getattr(request.state, "caller", None)
        if (is_hosts := request.scope["path"] == WELL_KNOWN) or rest == WELL_KNOWN:
            if request.method not in ("GET", "HEAD"):
                raise WrongMethod(request.method, request.scope["path"], ["GET", "HEAD"])
            return await self._card(request, "" if is_hosts else kind, place, caller)
        assert caller is not None
        caller.may(SCOPE, Role.OPERATOR)
        if not kind:
            raise NotFound(
                f"there is no {request.scope['path']}", hint=f"use {PATH}/TYPE, such as {PATH}/greeter"
            )
        endpoint = self._endpoint(request, rest)
        check_type(request)
        limit_s = self._service.limits.call_s
        messages = CallersTasks(self._service, caller, kind, place)
        call = request.state.call = RequestState(
            messages, limit_s, time.monotonic, self._service.stream, version_spoken(request)
        )
        response = await while_connected(request, endpoint(request))
        if call.refusal is not None:
            return ErrorResponse(call.refusal, request_id(request) if not rest else None)
        return response

    async def _card(self, request: Request, kind: str, place: Place, caller: Caller | None) -> Response:
        """Return the A2A card of the agent type `kind`. An empty `kind` means the first public type. Raises `NotFound`."""
        if caller is not None:
            types = await self._service.offered(caller, kind)
        else:
            types = await self._service.public_types()
        name = kind or next(iter(types), "")
        if not name:
            raise NotFound(
                "this gateway has no public agent type",
                hint="list a type in gateway.yaml: `public: [greeter]`",
            )
        if name not in types:
            raise unknown(name)
        spoken = version_spoken(request) if kind or version_named(request) else VERSION
        card = await card_of(self._service, name, types[name], place, caller, spoken)
        return card_response(request, card, types[name].at)

    def _endpoint(self, request: Request, rest: str) -> Endpoint:
        """Return the SDK's handler for the request. Raises `NotFound` or `WrongMethod`."""
        path = request.scope["path"]
        if not rest:
            if request.method != "POST":
                raise WrongMethod(request.method, path, ["POST"])
            return self._rpc
        scope, methods = {**request.scope, "path": rest, "root_path": ""}, set()
        for route in self._routes:
            match, matched = route.matches(scope)
            if match is Match.FULL:
                request.scope["path_params"] = matched["path_params"]
                return route.endpoint

            if match is Match.PARTIAL:
                methods |= route.methods or set()
        if methods:
            raise WrongMethod(request.method, path, sorted(methods))
        raise NotFound(
            f"unknown path: there is no {path}", hint="see docs/advanced.md#connect-agents-over-a2a"
        )


def check_type(request: Request) -> None:
    """Raises `MediaType` for a body that is not JSON."""
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()[:100]
    if request.method == "POST" and media_type not in ("", JSON) and not media_type.endswith("+json"):
        raise MediaType(f"the body is {media_type}, and A2A takes JSON", hint=f"send Content-Type: {JSON}")


def request_id(request: Request) -> str | int | None:
    """Return the id of a JSON-RPC request whose body the SDK has already parsed."""
    body = getattr(request, "_json", None)
    id = body.get("id") if isinstance(body, dict) else None
    return id if isinstance(id, str | int) else None


def context_builder() -> Any:
    from a2a.extensions.common import get_requested_extensions
    from a2a.server.context import ServerCallContext
    from a2a.server.routes import ServerCallContextBuilder

    class ContextBuilder(ServerCallContextBuilder):
        def build(self, request: Request) -> ServerCallContext:
            return ServerCallContext(
                state={"call": request.state.call, "headers": {VERSION_HEADER: version_named(request)}},
                requested_extensions=get_requested_extensions(request.headers.getlist("A2A-Extensions")),
            )

    return ContextBuilder()


@asynccontextmanager
async def lifespan(service: Service) -> AsyncIterator[ASGIApp]:
    yield AgentApp(service, service.configured_url)


A2A = Mount(
    PATH,
    lifespan,
    scopes=(SCOPE,),
    public={WELL_KNOWN: CARDS_PER_S, f"{PATH}/{{type}}{WELL_KNOWN}": CARDS_PER_S},
    problem=ErrorResponse,
    imports=("a2a.server.routes", "aip.protocols.a2a.server"),
)
