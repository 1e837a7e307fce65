"""MCP over HTTP: `/mcp` offers all of the caller's agents, `/mcp/TYPE` those of one type.

`aip.protocols.mcp.server` has the protocol. This module connects it to HTTP, by the SDK's transport, and to the agents of the
caller.

**Versions.** A request of 2026-07-28 stands alone, so any replica answers it. Older versions begin with a handshake, after which
the client sends the id of its session. `replicas.py` passes such a request on to the replica that has the session, and so the
answers to questions of agents. A session belongs to the caller who began it. It is kept for a day without requests,
because several clients do not begin a new one. Beyond `SESSIONS_MAX` the caller with the most sessions loses an idle one.

**Calls without news.** The SDK's transport runs a request in two tasks beside its own, so that progress and log lines can precede
the answer. Most requests ask for neither, and are handled at once (`_wants_news`).

**Errors** before the protocol has read a message (no key, wrong host, a body that is too large) are errors of JSON-RPC without an
id, with the status of the same error in `/v1`; `data` has AIP's code and hint.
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

from ..base.ids import ANY
from ..errors import UsageError, to_record
from ..governance.projects import Role
from ..runtime.turns.caller_log import LogReader
from ..storage.settings import DEFAULT_LIMITS, VERSION
from .auth import Caller
from .disconnect import while_connected
from .late_answer import LateAnswer
from .mount import Mount, again
from .problem import headers_of, problem_response
from .service import allowed, unnamed_agent

if TYPE_CHECKING:
    from mcp.server.streamable_http_manager import StreamableHTTPSessionManager

    from ..protocols.mcp.questions import Answers
    from ..protocols.mcp.server import OnProgress, Request
    from .service import Service

PATH, SCOPE = "/mcp", "mcp"
SESSION = "mcp-session-id"
SESSIONS_MAX = 2_000  # Of older clients in one replica: each takes some 40 KiB.
SESSIONS_OPENING_MAX = 100  # Beyond those, until idle ones have made room.
SESSION_IDLE_S = 86_400.0  # Some clients leave without a word; others come back after a night.
INVALID_REQUEST = -32_600  # JSON-RPC 2.0, section 5.1.
FORM_HINT = "POST JSON as application/json, and accept application/json and text/event-stream"


class CallersAgents:
    """The agents of the caller's project; with a `kind`, only those of this type."""

    def __init__(self, service: Service, caller: Caller, kind: str) -> None:
        self._service = service
        self.caller = caller
        self._kind = kind
        self.project = caller.project.tenant
        # Equal for callers who have the same tools.
        self.scope = " ".join((caller.project.name, kind, *sorted(caller.capabilities)))

    async def revision(self) -> int:
        return await self._service.revision()

    async def manifests(self) -> Mapping[str, Mapping[str, Any]]:
        """For a key that is limited to capabilities, only those are there."""
        offered = await self._service.offered(self.caller, self._kind)
        if not self.caller.capabilities:
            return {name: one.manifest for name, one in offered.items()}
        limited = {name: allowed(self.caller, one) for name, one in offered.items()}
        return {name: one for name, one in limited.items() if one["capabilities"]}

    async def call(
        self,
        address: str,
        capability: str,
        arguments: Mapping[str, Any],
        on_progress: OnProgress,
        answers: Answers,
        log: LogReader | None,
    ) -> Any:
        name, _, key = address.partition("/")
        found = (await self._service.offered(self.caller, self._kind)).get(name)
        if found is None:
            raise unknown(name)  # It was removed since the list was made.
        target = unnamed_agent(self.caller, found) if key == ANY else f"{found.name}/{key}"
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

    from ..protocols.mcp.questions import security
    from ..protocols.mcp.server import AgentServer

    def agents_of(request: Request) -> CallersAgents:
        http = request.request
        assert http is not None  # Over HTTP each message has one.
        return CallersAgents(service, http.state.caller, http.scope["path"].removeprefix(PATH).strip("/"))

    def person_of(request: Request) -> str:
        caller = agents_of(request).caller
        return f"{caller.project.name} {caller.person}"

    sealed = security(request_state_key(service.home), person_of)
    server = AgentServer(agents_of, service.updated, VERSION, sealed).server
    # No agent takes arguments from headers (`x-mcp-header`). Without an answer the SDK lists all tools at each call to find out.
    server.get_tool_input_schema = lambda name: None

    def manager(*, json_response: bool) -> StreamableHTTPSessionManager:
        return StreamableHTTPSessionManager(
            server,
            json_response=json_response,
            # The mount has checked both.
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
    requests: int = 0  # Under way, with the stream on which its client listens.


class Sessions:
    """The SDK's app behind ids of sessions that begin with the name of their replica: `REPLICA.ID`."""

    def __init__(
        self, streaming: StreamableHTTPSessionManager, direct: StreamableHTTPSessionManager, service: Service
    ) -> None:
        """`direct` answers requests that stand alone with JSON."""
        self._streaming = streaming
        self._direct = direct
        self._replicas = service.replicas
        self._sessions: dict[str, _Session] = {}  # By the SDK's ids, the least recently used first.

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
                given = MutableHeaders(scope=message)
                if SESSION in given:
                    if not replica and message["status"] < 400:
                        self._sessions[given[SESSION]] = _Session(caller)
                        await self._make_room()  # Before the client can use its new session.
                    given[SESSION] = f"{self._replicas.name}.{given[SESSION]}"
                if message["status"] >= 400 and given.get("content-type") != "application/json":
                    refused = message  # The SDK's transport says it as plain text, or only by its status.
                    return
            if refused is not None:
                await _refusal(refused, message["body"])(scope, receive, send)
                return
            await send(message)

        body = (await receive())["body"]  # `Mounted` hands it over as a whole.
        if not _wants_news(headers, body):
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
        known = self._sessions.get(session)
        if known is None or known.caller.name != caller.name:
            await self._streaming.handle_request(scope, again(body, receive), answer)
            return
        known.requests += 1
        try:
            await self._streaming.handle_request(scope, again(body, receive), answer)
        finally:
            known.requests -= 1
            if self._sessions.pop(session, None) and scope["method"] != "DELETE":
                self._sessions[session] = known

    async def _make_room(self) -> None:
        """End idle sessions beyond the limit, by the request with which their clients would."""

        async def no_body() -> Message:
            return {"type": "http.request"}

        async def unheard(message: Message) -> None:
            pass

        while len(self._sessions) > SESSIONS_MAX:
            idle = [(id, one.caller) for id, one in self._sessions.items() if not one.requests][:-1]
            if not idle:  # But the newest one, whose client is about to use it.
                return
            counts = Counter(one.caller.name for one in self._sessions.values())
            id, caller = max(idle, key=lambda one: counts[one[1].name])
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


_sent = msgspec.json.Decoder(_Sent)


def _wants_news(headers: Headers, body: bytes) -> bool:
    """Whether a request may be answered with more than its result, or is not one that stands alone."""
    from mcp_types.version import MODERN_PROTOCOL_VERSIONS

    if (
        headers.get("mcp-protocol-version") not in MODERN_PROTOCOL_VERSIONS
        or "text/event-stream" not in headers.get("accept", "")  # The SDK refuses that.
    ):
        return True
    try:
        sent = _sent.decode(body)
    except (msgspec.DecodeError, RecursionError):
        return True
    wanted = sent.params.meta.progress, sent.params.meta.log_level
    return sent.method == "subscriptions/listen" or wanted != (msgspec.UNSET, msgspec.UNSET)


def _user(caller: Caller) -> Any:
    """The caller as the SDK knows one: it gives a session to nobody else."""
    from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
    from mcp.server.auth.provider import AccessToken

    token = AccessToken(token="", client_id=caller.name, scopes=[], subject=caller.person)
    return AuthenticatedUser(token)


def _refusal(start: Message, body: bytes) -> Response:
    """A refusal of the SDK's transport, with its status, as an error of JSON-RPC."""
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
