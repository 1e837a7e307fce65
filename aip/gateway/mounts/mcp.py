"""MCP over HTTP: `/mcp` offers all of the caller's agents, `/mcp/TYPE` those of one type.

`aip.protocols.mcp.server` implements the protocol. This module connects that implementation to the caller's agents, and to HTTP
through the MCP SDK's transport.

**Versions.** Requests of version 2026-07-28 are stateless, so any replica can handle them. Older versions begin with a
handshake, after which the client sends a session id. `replicas.py` forwards each request with a session id to the replica that
holds the session. That includes answers to agents' questions. A session belongs to the caller who began it. An idle session is
kept for a day, because some MCP clients cannot recover from an expired session. Above `SESSIONS_MAX`, the caller with the most
sessions loses an idle one.

**Calls without notifications.** The SDK's transport starts two extra asyncio tasks per request, so that progress and log
notifications can precede the result. Most requests need no notifications, and are handled without these tasks
(`_needs_stream`).

**Errors** can occur before the JSON-RPC message is read: a missing key, a wrong host, or too large a body. They are sent as
JSON-RPC errors without an id. They have the same HTTP status as in `/v1`, and their `data` holds AIP's code and hint.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request as HttpRequest
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from aip.actors.ipc.platform_keys import request_state_key
from aip.actors.records.name_resolution import unknown

from ...base.ids import ANY, escaped, key_as_written
from ...base.principals import is_same
from ...client.api.caller import Caller
from ...errors import Denied, UsageError, to_record
from ...governance.projects import Role
from ...protocols.bodies import check_envelope
from ...runtime.guard.conversations import conversation_owner
from ...runtime.state.owners import declared_owner
from ...runtime.turns.caller_log import LogReader
from ...storage.settings import DEFAULT_LIMITS, VERSION
from ..service import Service, allowed
from ..transport.disconnect import while_connected
from ..transport.event_stream import LateAnswer
from ..transport.problem import headers_of, problem_response
from .mount import Mount, again

if TYPE_CHECKING:
    from mcp.server.streamable_http_manager import StreamableHTTPSessionManager

    from ...protocols.mcp.questions import Answers, Request
    from ...protocols.mcp.server import OnProgress

PATH, SCOPE = "/mcp", "mcp"
SESSION = "mcp-session-id"
# The maximum number of sessions (of older clients) per replica. Each takes about 40 KiB.
SESSIONS_MAX = 2_000
# How many sessions may exceed `SESSIONS_MAX` while idle sessions are being evicted.
SESSIONS_OPENING_MAX = 100
SESSION_IDLE_S = 86_400.0  # Some clients never close their session, while others resume it the next day.
INVALID_REQUEST = -32_600  # JSON-RPC 2.0, section 5.1.
FORM_HINT = "POST JSON as application/json, and accept application/json and text/event-stream"


class CallersAgents:
    """The agents of the caller's project, restricted to the type `kind` if one is given."""

    def __init__(self, service: Service, caller: Caller, kind: str) -> None:
        self._service = service
        self.caller = caller
        self._kind = kind
        self.project = caller.project.tenant
        # The cache key for the tool list. It is the same for callers who see the same tools.
        self.scope = " ".join((caller.project.name, kind, *sorted(caller.capabilities)))

    async def revision(self) -> int:
        return await self._service.revision()

    async def manifests(self) -> Mapping[str, Mapping[str, Any]]:
        """Return the manifests by type. A key that is limited to certain capabilities sees only those."""
        offered = await self._service.offered(self.caller, self._kind)
        if not self.caller.capabilities:
            return {name: record.manifest for name, record in offered.items()}
        limited = {name: allowed(self.caller, record) for name, record in offered.items()}
        return {name: manifest for name, manifest in limited.items() if manifest["capabilities"]}

    async def call(
        self,
        address: str,
        capability: str,
        arguments: Mapping[str, Any],
        on_progress: OnProgress,
        answers: Answers,
        log: LogReader | None,
    ) -> Any:
        name, _, key = escaped(address).partition("/")
        record = (await self._service.offered(self.caller, self._kind)).get(name)
        if record is None:
            raise unknown(name)  # The type was removed after the tools were listed.
        target = f"{record.name}/{key}"
        owner = declared_owner(record.manifest.get("belongs_to", ""), key_as_written(target))
        if owner and not is_same(owner, self.caller.person) and not conversation_owner(target):
            raise Denied(f"{name}/{key} belongs to another person", hint="name your own key, or leave it out")
        if key == ANY:
            target = await self._service.agent_for_key(
                self.caller, record, capability, dict(arguments), answers.key
            )
        return await self._service.call(
            self.caller,
            target,
            capability,
            dict(arguments),
            self._service.limits.call_s,
            answers.key,
            on_progress,
            answers.given,
            log,
        )


@asynccontextmanager
async def lifespan(service: Service) -> AsyncIterator[ASGIApp]:
    from mcp.server.streamable_http_manager import StreamableHTTPSessionManager
    from mcp.server.transport_security import TransportSecuritySettings

    from ...protocols.mcp.questions import security
    from ...protocols.mcp.server import AgentServer

    def agents_of(request: Request) -> CallersAgents:
        http = request.request
        assert http is not None  # Over HTTP, every MCP message has an HTTP request.
        return CallersAgents(service, http.state.caller, http.scope["path"].removeprefix(PATH).strip("/"))

    def person_of(request: Request) -> str:
        caller = agents_of(request).caller
        return f"{caller.project.name} {caller.person}"

    protection = security(request_state_key(service.home), person_of)
    server = AgentServer(agents_of, service.updated, VERSION, protection).server
    # Without this override, the SDK lists all tools on each call, to find arguments that are passed as HTTP headers
    # (`x-mcp-header`). No agent has such arguments.
    server.get_tool_input_schema = lambda name: None

    def manager(*, json_response: bool) -> StreamableHTTPSessionManager:
        return StreamableHTTPSessionManager(
            server,
            json_response=json_response,
            # The mount has already checked the Host and Origin headers.
            security_settings=TransportSecuritySettings(enable_dns_rebinding_protection=False),
            max_request_body_size=DEFAULT_LIMITS.payload_bytes_max,
            max_sessions=SESSIONS_MAX + SESSIONS_OPENING_MAX,
            session_idle_timeout=SESSION_IDLE_S,
        )

    streaming, direct = manager(json_response=False), manager(json_response=True)
    async with streaming.run(), direct.run():
        yield Sessions(streaming, direct, service)


@dataclass(slots=True)
class _Session:
    caller: Caller
    requests: int = 0  # The requests in progress, including the client's listening stream.


class Sessions:
    """Wraps the SDK's app, and prefixes each session id with the name of its replica: `REPLICA.ID`."""

    def __init__(
        self, streaming: StreamableHTTPSessionManager, direct: StreamableHTTPSessionManager, service: Service
    ) -> None:
        """Use `direct` for stateless requests, which get a plain JSON response, and `streaming` for all others."""
        self._streaming = streaming
        self._direct = direct
        self._replicas = service.replicas
        self._sessions: dict[str, _Session] = {}  # The sessions by their SDK id, least recently used first.

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        caller: Caller = scope["state"]["caller"]
        caller.may(SCOPE, Role.OPERATOR)
        headers = Headers(scope=scope)
        replica, _, session = headers.get(SESSION, "").partition(".")
        if replica and replica != self._replicas.name:
            await self._replicas.pass_on(replica, scope, receive, send)
            return

        refused: Message | None = None

        async def answer(message: Message) -> None:
            nonlocal refused
            if message["type"] == "http.response.start":
                outgoing = MutableHeaders(scope=message)
                if SESSION in outgoing:
                    if not replica and message["status"] < 400:
                        self._sessions[outgoing[SESSION]] = _Session(caller)
                        await self._make_room()  # Evict before the client can use its new session.
                    outgoing[SESSION] = f"{self._replicas.name}.{outgoing[SESSION]}"
                if message["status"] >= 400 and outgoing.get("content-type") != "application/json":
                    # Hold back this non-JSON error response of the SDK, to send it as a JSON-RPC error instead.
                    refused = message
                    return
            if refused is not None:
                await _refusal(refused, message["body"])(scope, receive, send)
                return
            await send(message)

        body = (await receive())["body"]  # `Mounted` delivers the complete body in one message.
        check_envelope(body, ("arguments",) if _calls_tool(body) else ())
        if not _needs_stream(headers, body):
            late = LateAnswer(send)
            send = late.send
            work = self._direct.handle_request(scope, again(body, receive), answer)
            try:
                await while_connected(HttpRequest(scope, receive), work)
            finally:
                late.close()
            return
        scope = {**scope, "headers": list(scope["headers"]), "user": _user(caller)}
        if replica:
            MutableHeaders(scope=scope)[SESSION] = session
        entry = self._sessions.get(session)
        if entry is None or entry.caller.name != caller.name:
            await self._streaming.handle_request(scope, again(body, receive), answer)
            return
        entry.requests += 1
        try:
            await self._streaming.handle_request(scope, again(body, receive), answer)
        finally:
            entry.requests -= 1
            if self._sessions.pop(session, None) and scope["method"] != "DELETE":
                self._sessions[session] = entry

    async def _make_room(self) -> None:
        """Evict idle sessions above the limit, by sending the DELETE request that their clients would send."""

        async def no_body() -> Message:
            return {"type": "http.request"}

        async def unheard(message: Message) -> None:
            pass

        while len(self._sessions) > SESSIONS_MAX:
            idle = [(id, entry.caller) for id, entry in self._sessions.items() if not entry.requests][:-1]
            if not idle:  # `idle` omits the newest session, since its client is about to use it.
                return
            counts = Counter(entry.caller.name for entry in self._sessions.values())
            id, caller = max(idle, key=lambda pair: counts[pair[1].name])
            del self._sessions[id]
            headers = [(SESSION.encode(), id.encode())]
            scope = {
                "type": "http",
                "method": "DELETE",
                "path": PATH,
                "headers": headers,
                "user": _user(caller),
            }
            await self._streaming.handle_request(scope, no_body, unheard)


class _Meta(msgspec.Struct):
    progress: msgspec.Raw | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="progressToken")
    log_level: msgspec.Raw | msgspec.UnsetType = msgspec.field(
        default=msgspec.UNSET, name="io.modelcontextprotocol/logLevel"
    )


class _Params(msgspec.Struct):
    meta: _Meta = msgspec.field(name="_meta")


class _Sent(msgspec.Struct):
    method: str
    params: _Params


class _Method(msgspec.Struct):
    method: str


_sent, _method = msgspec.json.Decoder(_Sent), msgspec.json.Decoder(_Method)


def _calls_tool(body: bytes) -> bool:
    try:
        return _method.decode(body).method == "tools/call"
    except msgspec.DecodeError, ValueError, RecursionError:
        return False


def _needs_stream(headers: Headers, body: bytes) -> bool:
    """Return whether a request needs the streaming transport: it may get notifications, or it is not stateless."""
    from mcp_types.version import MODERN_PROTOCOL_VERSIONS

    if (
        headers.get("mcp-protocol-version") not in MODERN_PROTOCOL_VERSIONS
        or "text/event-stream" not in headers.get("accept", "")  # The SDK refuses such a request.
    ):
        return True
    try:
        sent = _sent.decode(body)
    except msgspec.DecodeError, RecursionError:
        return True
    wanted = sent.params.meta.progress, sent.params.meta.log_level
    return sent.method == "subscriptions/listen" or wanted != (msgspec.UNSET, msgspec.UNSET)


def _user(caller: Caller) -> Any:
    """Return the caller as an SDK user. The SDK lets only the same user continue a session."""
    from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
    from mcp.server.auth.provider import AccessToken

    token = AccessToken(token="", client_id=caller.name, scopes=[], subject=caller.person)
    return AuthenticatedUser(token)


def _refusal(start: Message, body: bytes) -> Response:
    """Convert a refusal from the SDK's transport to a JSON-RPC error with the same HTTP status."""
    text = body.decode() or HTTPStatus(start["status"]).phrase
    response = error_response(UsageError(text, hint=FORM_HINT))
    response.status_code = start["status"]
    if allow := Headers(raw=start["headers"]).get("allow"):
        response.headers["Allow"] = allow
    return response


def error_response(error: BaseException) -> Response:
    problem, record = problem_response(error), to_record(error)
    data = {"code": record.code, "retryable": record.retryable, "hint": record.hint, **record.details}
    body = {
        "jsonrpc": "2.0",
        "id": None,
        "error": {"code": INVALID_REQUEST, "message": record.message, "data": data},
    }
    return Response(msgspec.json.encode(body), problem.status_code, headers_of(problem), "application/json")


MCP = Mount(
    PATH,
    lifespan,
    scopes=(SCOPE,),
    problem=error_response,
    imports=("mcp.server.streamable_http_manager", "aip.protocols.mcp.server"),
)
