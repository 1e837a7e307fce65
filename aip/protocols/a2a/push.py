"""Push notifications of A2A 1.0 (4.3): webhooks of the broker, whose requests have the protocol's form. Pure.

A change of a task's state is a `statusUpdate`. The last one is the whole task, with its answer. A client of 0.3 gets the
whole task each time, in the form of that version.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from a2a.types import AuthenticationInfo, StreamResponse, TaskPushNotificationConfig, TaskStatusUpdateEvent
from google.protobuf.json_format import MessageToDict

from ...errors import InvalidPayload
from ...results.messages import WebhookView
from .card import LEGACY, VERSION
from .integers import restored
from .legacy import task_json
from .tasks import ENDED, status_of, task_of

FORM = "a2a"  # The name of `notification` in `aip.actors.broker.webhooks.FORMS`.
CHARS_MAX = 4_000  # Of an id, a token or credentials: they are stored, and become headers.

Json = Mapping[str, Any]


def webhook_of(config: TaskPushNotificationConfig, version: str = VERSION) -> WebhookView:
    """The webhook that a client wants. Raises `InvalidPayload`."""
    said = {
        "token": config.token,
        "scheme": config.authentication.scheme,
        "credentials": config.authentication.credentials,
    }
    for name, text in {"id": config.id, **said}.items():
        if len(text) > CHARS_MAX or not text.isprintable():
            raise InvalidPayload(
                f"{name} of a push notification config is no text of up to {CHARS_MAX} characters"
            )
    return {"url": config.url, "webhook": config.id, "form": FORM, "config": {**said, "version": version}}


def push_config(task: str, webhook: Json) -> TaskPushNotificationConfig:
    said = webhook["config"]
    has_scheme = bool(said["scheme"])
    return TaskPushNotificationConfig(
        task_id=task,
        id=webhook["webhook"],
        url=webhook["url"],
        token=said["token"],
        authentication=AuthenticationInfo(scheme=said["scheme"], credentials=said["credentials"])
        if has_scheme
        else None,
    )


def notification(message: Json, id: str, now: float, config: Json) -> tuple[dict[str, str], bytes]:
    """The headers and the body of a request (`aip.messaging.webhooks.Form`)."""
    is_legacy = config.get("version") == LEGACY
    headers = {"Content-Type": "application/json" if is_legacy else "application/a2a+json"}
    if config["token"]:
        headers["X-A2A-Notification-Token"] = config["token"]
    if config["scheme"] and config["credentials"]:
        headers["Authorization"] = f"{config['scheme']} {config['credentials']}"
    if is_legacy:
        return headers, msgspec.json.encode(restored(task_json(task_of(message))))
    if message["state"] in ENDED:
        event = StreamResponse(task=task_of(message))
    else:
        update = TaskStatusUpdateEvent(
            task_id=message["message"], context_id=message["conversation"], status=status_of(message)
        )
        event = StreamResponse(status_update=update)
    return headers, msgspec.json.encode(restored(MessageToDict(event)))
