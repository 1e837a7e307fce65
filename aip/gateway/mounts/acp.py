"""ACP over HTTP: `/acp`. `aip.protocols.acp` has the protocol; this module connects it to the caller's agents and messages."""

from __future__ import annotations

import random
import time
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import AbstractContextManager, asynccontextmanager
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ...base.ids import new_id
from ...client.api.caller import Caller
from ...errors import (
    AIPError,
    ApprovalNeeded,
    EffectInDoubt,
    InputNeeded,
    InvalidPayload,
    NotFound,
    Refused,
    Sleeping,
    UsageError,
    UserError,
    to_record,
)
from ...governance.projects import Role
from ...messaging import addressed, joined
from ...protocols.message_bodies import Draft
from ...runtime.guard.conversations import conversation_key
from ..messages import CallersMessages
from ..service import Service, allowed
from ..transport.disconnect import while_connected
from ..transport.problem import headers_of, problem_response
from .a2a import place_of
from .mount import Mount

PATH, SCOPE = "/acp", "acp"

Json = Mapping[str, Any]


def error_response(error: BaseException) -> Response:
    """Return an ACP error response, with one of ACP's three codes. Its `data` holds the problem document of `/v1`."""
    problem, record = problem_response(error), to_record(error)
    data = msgspec.json.decode(bytes(problem.body))
    code = "server_error"
    if isinstance(error, NotFound):
        code = "not_found"
    elif isinstance(error, InvalidPayload | UsageError):
        code = "invalid_input"
    text = f"{record.message}\n{record.hint}" if record.hint else record.message
    body = {"code": code, "message": text, "data": data}
    return Response(msgspec.json.encode(body), problem.status_code, headers_of(problem), "application/json")


class CallersRuns(CallersMessages):
    """Exposes the agents of the caller's project to ACP, and presents the caller's own messages as ACP runs."""

    def __init__(self, service: Service, request: Request) -> None:
        super().__init__(service, request.state.caller, only_own=True)
        self.base_url = f"{place_of(request, service.configured_url).url}{PATH}"

    async def agents(self) -> Mapping[str, Json]:
        types = await self._service.offered(self._caller)
        return {name: allowed(self._caller, record) for name, record in types.items()}

    async def _recipient(self, agent: str, message: Json) -> tuple[str, Json]:
        """Return the address and the manifest of the agent that handles the message's conversation. Raises `NotFound`."""
        record = (await self._service.offered(self._caller, agent))[agent]
        key = conversation_key(self._caller.person, message["conversation"])
        return f"{record.name}/{key}", record.manifest

    async def call(self, agent: str, message: Json) -> Json:
        recipient, manifest = await self._recipient(agent, message)
        capability, arguments = addressed(manifest, "", message)
        began, id = time.time(), new_id("m", time.time(), random.SystemRandom())
        ended: dict[str, Any] = {"state": "done", "answer": None, "error": None}
        try:
            ended["answer"] = await self._service.call(
                self._caller, recipient, capability, arguments, self._service.limits.call_s, id
            )
            if manifest["capabilities"].get(capability, {}).get("kind") == "stream":
                ended["answer"] = joined(ended["answer"])  # Join the streamed chunks into one answer.
        except InputNeeded:  # Continue as a durable message with the same id, which can wait for the input.
            return await self.exchange(Draft(recipient, message), wait=True, id=id)
        except AIPError as error:
            if isinstance(error, ApprovalNeeded | Sleeping | EffectInDoubt) and "message_id" in error.details:
                # The call was paused, and continues as a durable message. Return that message's state.
                waits = await self.show(error.details["message_id"])
                return {**waits, "conversation": message["conversation"]}
            if isinstance(error, Refused | UserError):
                raise
            ended |= {"state": "failed", "error": msgspec.structs.asdict(to_record(error))}
        return {
            "message": id,
            "recipient": recipient,
            "conversation": message["conversation"],
            "said": [message],
            "accepted_at": began,
            "ended_at": time.time(),
            "failures": 0,
            **ended,
        }

    async def send(self, agent: str, message: Json) -> Json:
        recipient, _ = await self._recipient(agent, message)
        return await self.exchange(Draft(recipient, message), wait=False)

    def stream(self) -> AbstractContextManager[None]:
        return self._service.stream()

    async def while_connected(self, request: Request, work: Awaitable[Json]) -> Json:
        return await while_connected(request, work)


@asynccontextmanager
async def lifespan(service: Service) -> AsyncIterator[ASGIApp]:
    from ...protocols.acp.server import create_app

    app = create_app(error_response, PATH)

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        caller: Caller = scope["state"]["caller"]
        caller.may(SCOPE, Role.OPERATOR)
        runs = CallersRuns(service, Request(scope))
        scope["state"] |= {"runs": runs, "messages": CallersMessages(service, caller)}
        # Treat every body as JSON: the SDK's client sends no content type, and `curl -d` labels every body as a form.
        scope["headers"] = [header for header in scope["headers"] if header[0] != b"content-type"]
        await app(scope, receive, send)

    yield serve


ACP = Mount(PATH, lifespan, scopes=(SCOPE,), problem=error_response, imports=("aip.protocols.acp.server",))
