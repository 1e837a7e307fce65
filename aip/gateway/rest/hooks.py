"""`POST /hooks/[PROJECT/]SERVICE/TRIGGER`: signed webhooks. They need no key, and are acknowledged once they are on disk."""

from __future__ import annotations

import asyncio
import logging
import time

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from aip.actors.records.triggers import find

from ... import secret
from ...errors import AIPError, Killed, NotFound, PlatformUnavailable
from ...governance.projects import DEFAULT
from ...orchestration.triggers import WebhookTrigger
from ...protocols.bodies import check_json
from ...protocols.signed_webhooks import (
    SignatureRefused,
    challenge_answer,
    is_named_by_sender,
    verified_event,
)
from ...runtime import codec
from ..access.auth import Refusal
from ..requests import json_response, service_of
from ..transport.body import read_bytes
from ..transport.rate_limits import client_address

PUBLIC = {"/hooks/": 200.0}  # The maximum number of requests per second from one client address.
BODY_BYTES_MAX = 4 * 2**20
SAME_BODY = (
    "a delivery started no work, since an earlier one had the same body, which is right for a redelivery"
)

log = logging.getLogger(__name__)


async def receive(request: Request) -> Response:
    service, path = service_of(request), request.path_params
    tenant = "" if (project := path.get("project", DEFAULT)) == DEFAULT else project
    named = tenant, path["service"], path["trigger"]
    try:
        _, trigger = find(await service.records(), *named)
    except NotFound:  # The service may be newer than the cached types, and a sender may not repeat its event.
        service.forget_revision()
        _, trigger = find(await service.records(), *named)
    if not isinstance(trigger, WebhookTrigger):
        raise NotFound(f"the trigger {trigger.name} is not a webhook")
    body = await read_bytes(request, BODY_BYTES_MAX)
    check_json(body)
    try:
        key = await asyncio.to_thread(secret.resolve, trigger.secret, service.home)
    except AIPError:  # Replace the error with a generic one, since the client is not authenticated.
        raise PlatformUnavailable(
            "the trigger's secret cannot be read", hint="store the secret with `aip secret set NAME`"
        ) from None

    def audit(fault: str) -> str:
        reason = f"{path['service']}.{trigger.name}: {fault}"
        service.refusals.add(
            Refusal(SignatureRefused.code, client_address(request.scope), "", project, reason=reason)
        )
        return reason

    try:
        event = verified_event(trigger.sender, key, request.headers, body, time.time())
    except SignatureRefused as error:
        audit(error.message)
        raise
    if (reply := challenge_answer(trigger.sender, key, event)) is not None:
        return PlainTextResponse(reply) if isinstance(reply, str) else json_response(reply)
    message = None
    dropped = trigger.why_unwanted(event) if trigger.sender.is_news(request.headers, event) else "echo"
    if not dropped:
        codec.encode(event)  # This raises if the event is nested too deeply.
        try:
            message, is_repeat = await service.cell.broker.receive_event(*named, event)
        except Killed:  # A sender takes the status 403 as final, and would never send this event again.
            raise PlatformUnavailable("a kill order is in force", hint="send the event again later") from None
        if is_repeat:
            dropped = "same_id" if is_named_by_sender(trigger.sender, request.headers, event) else "same_body"
    if dropped == "same_body":  # Only AIP takes this for a repeat, so the operator must learn of it too.
        log.warning("%s", audit(f"{SAME_BODY}; {trigger.sender.on_equal_bodies}"))
    if (expected := trigger.sender.answer_to(event)) is None:
        answer = json_response({"message": message})
    else:
        answer = Response(expected.body, media_type=expected.content_type)
    if dropped:
        answer.headers["AIP-Dropped"] = dropped
    return answer


HOOK_ROUTES = [
    Route(f"/hooks{project}/{{service}}/{{trigger}}", receive, methods=["POST"])
    for project in ("", "/{project}")
]
