"""HTTP routes that register webhooks for a message's changes."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from ...governance.effects.destination import URL_CHARS_MAX
from ...governance.effects.webhook import signing_key
from ...governance.projects import Role
from ..messages import CallersMessages
from ..requests import (
    KEY_CHARS_MAX,
    RequestBody,
    caller_of,
    json_response,
    read_body,
    service_of,
)
from ..transport.openapi import Operation


class WebhookBody(RequestBody):
    url: Annotated[str, Field(max_length=URL_CHARS_MAX)]
    secret: Annotated[str, Field(max_length=KEY_CHARS_MAX)] = ""  # The key that signs webhook requests.


def _messages(request: Request, role: Role = Role.OPERATOR) -> CallersMessages:
    return CallersMessages(service_of(request), caller_of(request, "agents", role))


async def webhooks(request: Request) -> Response:
    hooks = await _messages(request, Role.VIEWER).webhooks(request.path_params["message"])
    return json_response([{"webhook": hook["webhook"], "url": hook["url"]} for hook in hooks])


async def add_webhook(request: Request) -> Response:
    broker, body = _messages(request), await read_body(request, WebhookBody)
    if body.secret:
        signing_key(body.secret)  # This raises if the secret is not a usable signing key.
    config = {"secret": body.secret} if body.secret else {}
    hook = await broker.add_webhook(
        request.path_params["message"], {"webhook": "", "url": body.url, "form": "messages", "config": config}
    )
    return json_response({"webhook": hook["webhook"], "url": hook["url"]}, 201)


async def remove_webhook(request: Request) -> Response:
    await _messages(request).remove_webhook(request.path_params["message"], request.path_params["webhook"])
    return Response(status_code=204)


WEBHOOK_ROUTES = [
    Operation("/messages/{message}/webhooks", webhooks, "The URLs that are told of a message's changes"),
    Operation(
        "/messages/{message}/webhooks",
        add_webhook,
        "Have the present state of a message, and each change of it, posted to a URL",
        body=WebhookBody,
        problems=["refused"],
        status=201,
    ),
    Operation(
        "/messages/{message}/webhooks/{webhook}",
        remove_webhook,
        "Tell a URL no more of a message",
        methods=["DELETE"],
        status=204,
    ),
]
