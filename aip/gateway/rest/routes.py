"""The gateway's routes: the REST API under `/v1`, and the public key that verifies agents' identity tokens.

The OpenAPI document (`openapi.py`) describes the requests of each path. Most routes follow from the declared operations
(`declared_routes.py`). Each other handler checks the role and scope that it needs.
"""

from __future__ import annotations

import asyncio
from typing import Any
from urllib.parse import unquote

from pydantic import Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from aip.actors.ipc.platform_keys import identity_key
from aip.actors.keys.issuing import issuing_key
from aip.actors.serving.issuer import LIST_PATH

from ...base.principals import is_same
from ...client.api.kill import ADMINISTER, kill_switch_of
from ...errors import NotFound, UsageError
from ...governance.effects.configuration import FILE_NAME, parse_yaml
from ...governance.effects.identity import discovery, key_set
from ...governance.kill.reset import DOCUMENT_BYTES_MAX as RESET_BYTES_MAX, decode_reset
from ...governance.projects import Role
from ...governance.projects.project import check_member
from ...identity.did import DOCUMENT_PATH, ProofRefused, did_document, web_did
from ...identity.outside_agents import CARD_BYTES_MAX
from ...identity.proof import DOCUMENT_BYTES_MAX
from ...storage.settings import Home
from ..access.auth import DISCOVERY, KEY_SET, Refusal
from ..requests import (
    EVENTS,
    IDEMPOTENCY_KEY,
    PartStream,
    RequestBody,
    accepts,
    bool_parameter,
    caller_of,
    idempotency_key,
    int_parameter,
    json_response,
    read_arguments,
    read_body,
    service_of,
    session_of,
)
from ..transport.body import read_bytes
from ..transport.disconnect import while_connected
from ..transport.openapi import ANY_OBJECT, Operation, Parameter
from ..transport.rate_limits import client_address
from . import paid_calls
from .chat_routes import CHAT_ROUTES
from .declared_routes import DECLARED_ROUTES
from .inbox_routes import INBOX_ROUTES
from .run_routes import RUN_ROUTES
from .transcript_routes import TRANSCRIPT_ROUTES
from .webhook_routes import WEBHOOK_ROUTES

IDENTITY_PATHS = ("/v1/keys", LIST_PATH, DOCUMENT_PATH)  # These paths need no key.


class AnswersBody(RequestBody):
    arguments: dict[str, Any] = Field(default_factory=dict)
    answers: dict[str, Any]


async def health(request: Request) -> Response:
    return json_response({"ok": True})


async def ready(request: Request) -> Response:
    code = await service_of(request).unready()
    return json_response({"ok": False, "code": code}, 503) if code else json_response({"ok": True})


async def about(request: Request) -> Response:
    return json_response(service_of(request).about(request.state.caller))


async def project(request: Request) -> Response:
    caller = caller_of(request, "status", Role.VIEWER)
    with_stored = bool_parameter(request, "stored", True)
    return json_response(await service_of(request).project(caller, with_stored=with_stored))


async def buy(request: Request) -> Response:
    if hasattr(request.state, "stranger"):
        return await paid_calls.sell(request, request.state.stranger)
    service, caller = service_of(request), caller_of(request, "agents", Role.OPERATOR)
    arguments = await read_arguments(request)
    timeout_s = min(int_parameter(request, "timeout_s", 60), service.limits.call_s)
    offer = "{project}/{offer}".format(**request.path_params)
    purchase = service.buy(caller, offer, arguments, timeout_s, idempotency_key(request))
    return json_response(await while_connected(request, purchase))


def _target(request: Request) -> str:
    """Return the address in the path. `GatewayApp` has left its key percent-encoded."""
    return f"{request.path_params['type']}/{unquote(request.path_params['key'], errors='surrogateescape')}"


async def erase_conversations(request: Request) -> Response:
    person = check_member(request.path_params["person"])
    caller = caller_of(
        request, "agents", Role.USER if is_same(person, request.state.caller.person) else Role.ADMIN
    )
    return json_response(await service_of(request).erase_conversations(caller, person))


async def announce(request: Request) -> Response:
    caller, service = caller_of(request, "agents", Role.OPERATOR), service_of(request)
    card = await read_bytes(request, CARD_BYTES_MAX)
    return json_response(
        await service.cell.registry.announce(card, caller.project.tenant, caller.person), 201
    )


async def submit_reset(request: Request) -> Response:
    switch, data = kill_switch_of(session_of(request, ADMINISTER)), await read_bytes(request, RESET_BYTES_MAX)
    return json_response(await asyncio.to_thread(switch.submit_reset, decode_reset(data)))


async def revoked(request: Request) -> Response:
    return json_response(await service_of(request).revoked())


async def new_key(request: Request) -> Response:
    service, data = service_of(request), await read_bytes(request, DOCUMENT_BYTES_MAX)
    try:
        return json_response(await service.exchange(data), 201)
    except ProofRefused as error:
        service.refusals.add(Refusal(error.code, client_address(request.scope)))
        raise


async def call(request: Request) -> Response:
    caller_of(request, "agents", Role.OPERATOR)
    return await _call(request, await read_arguments(request), {})


async def answer(request: Request) -> Response:
    caller_of(request, "agents", Role.OPERATOR)
    body = await read_body(request, AnswersBody)
    if not idempotency_key(request):
        raise UsageError(
            "the Idempotency-Key header is missing: answers need the key of the original call",
            hint="the key is in the `details` of the response that asked the questions",
        )
    return await _call(request, body.arguments, body.answers)


async def _call(request: Request, arguments: dict[str, Any], answers: dict[str, Any]) -> Response:
    service, caller, path = service_of(request), request.state.caller, request.path_params
    timeout_s = min(int_parameter(request, "timeout_s", 60), service.limits.call_s)
    key = idempotency_key(request)
    target, capability = _target(request), path["capability"]
    if accepts(request, EVENTS) and await service.streams(caller, target, capability):
        return PartStream(service.parts(caller, target, capability, arguments, timeout_s, key, answers))
    work = service.call(caller, target, capability, arguments, timeout_s, key, answers=answers, is_exact=True)
    return json_response(await while_connected(request, work))


CALL_PROBLEMS = [
    "payload.invalid",
    "capability.unknown",
    "refused",
    "refused.quota",
    "undelivered",
    "input.needed",
    "agent.failed",
]

CALL_TIMEOUT = Parameter("timeout_s", "Seconds until the call fails; 60 without it", "integer")


def identity_routes(home: Home, url: str = "") -> list[Route]:
    """Return the routes that publish the platform's public keys.

    They serve the key set that verifies agents' tokens (`governance/effects/identity.py`). They also serve the discovery
    document for that key set, and the platform's `did:web` document.
    """

    def keys(request: Request) -> Response:
        return JSONResponse(key_set(identity_key(home)))

    def configuration(request: Request) -> Response:
        file = home.root / FILE_NAME
        issuer = parse_yaml(file.read_bytes()).issuer if file.exists() else None
        if issuer is None:
            raise NotFound("this platform issues no identities", hint="set `issuer:` in effects.yaml")
        return JSONResponse(discovery(issuer))

    def document(request: Request) -> Response:
        if not url.startswith("https://"):
            raise NotFound(
                "this gateway has no public https URL", hint="set `url:` in gateway.yaml to its https address"
            )
        return JSONResponse(did_document(web_did(url), issuing_key(home).public_key()))

    return [Route(KEY_SET, keys), Route(DISCOVERY, configuration), Route(DOCUMENT_PATH, document)]


ROUTES = [
    # Routes are tried in order, and this one gets the most requests.
    Operation(
        "/agents/{type}/{key}/{capability}",
        call,
        "Call an agent with the arguments in the body. Parts come as a list, or with `Accept: text/event-stream` as events",
        body=ANY_OBJECT,
        parameters=[CALL_TIMEOUT, IDEMPOTENCY_KEY],
        problems=CALL_PROBLEMS,
    ),
    Operation(
        "/agents/{type}/{key}/{capability}/answers",
        answer,
        "Repeat a call with the answers to the agent's questions",
        body=AnswersBody,
        parameters=[CALL_TIMEOUT, IDEMPOTENCY_KEY],
        problems=CALL_PROBLEMS,
    ),
    Operation("/health", health, "Whether the replica runs", needs_key=False),
    Operation(
        "/ready",
        ready,
        "Whether the platform can journal and audit new work",
        needs_key=False,
        problems=["platform.unavailable"],
    ),
    Operation("/about", about, "Versions, and your identity"),
    Operation(
        "/project",
        project,
        "The project, its quotas and their use",
        parameters=[
            Parameter(
                "stored", "`false`: without the size of stored data, which takes long to add up", "boolean"
            )
        ],
    ),
    Operation(
        "/offers/{project}/{offer}",
        buy,
        "Call what another project sells, at the expense of yours, or paid over HTTP 402 without a key",
        body=ANY_OBJECT,
        parameters=[CALL_TIMEOUT, IDEMPOTENCY_KEY, paid_calls.PAYMENT],
        problems=[*CALL_PROBLEMS, "refused.funds", *paid_calls.PROBLEMS],
    ),
    Operation(
        "/registry",
        announce,
        "Announce an agent of another platform by its signed card",
        body=ANY_OBJECT,
        problems=["refused.proof", "refused.registry_full"],
        status=201,
    ),
    Operation("/kill/reset/submit", submit_reset, "Submit a signed reset", body=ANY_OBJECT),
    Operation(
        "/conversations/{person:path}",
        erase_conversations,
        "Erase your conversations, or as an admin those of another person",
        methods=["DELETE"],
    ),
    Operation(
        "/keys",
        new_key,
        "Get a short-lived key for a credential of another platform",
        body=ANY_OBJECT,
        problems=["refused.proof"],
        status=201,
        needs_key=False,
    ),
    Operation("/credentials/status", revoked, "Credentials that this platform has revoked", needs_key=False),
    *RUN_ROUTES,
    *WEBHOOK_ROUTES,
    *CHAT_ROUTES,
    *INBOX_ROUTES,
    *TRANSCRIPT_ROUTES,
    *DECLARED_ROUTES,
]
