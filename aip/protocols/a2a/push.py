"""A2A 1.0 push notifications (4.3), implemented as broker webhooks with the protocol's request format. Does no I/O.

Each change of a task's state is sent as a `statusUpdate`. The final notification is the complete task with its answer. A 0.3
client gets the complete task every time, in the 0.3 format.
"""

from __future__ import annotations

import msgspec
from a2a.types import AuthenticationInfo, StreamResponse, TaskPushNotificationConfig, TaskStatusUpdateEvent
from google.protobuf.json_format import MessageToDict

from ...errors import InvalidPayload
from ...results.messages import WebhookView
from .card import LEGACY, VERSION
from .integers import restored
from .legacy import task_json
from .tasks import ENDED, Json, status_of, task_of

FORM = "a2a"  # The name of this webhook format in `aip.actors.broker.webhooks.FORMS`.
CHARS_MAX = 4_000  # The maximum length of an id, token or credentials. These are stored and sent as headers.


def webhook_of(config: TaskPushNotificationConfig, version: str = VERSION) -> WebhookView:
    """Convert a client's push notification config to a webhook. Raise `InvalidPayload` if a field is invalid."""
    fields = {
        "token": config.token,
        "scheme": config.authentication.scheme,
        "credentials": config.authentication.credentials,
    }
    for name, text in {"id": config.id, **fields}.items():
        if len(text) > CHARS_MAX or not text.isprintable():
            raise InvalidPayload(
                f"invalid {name} of a push notification config: it must be printable text of up to {CHARS_MAX} characters"
            )
    return {"url": config.url, "webhook": config.id, "form": FORM, "config": {**fields, "version": version}}


def push_config(task: str, webhook: Json) -> TaskPushNotificationConfig:
    config = webhook["config"]
    has_scheme = bool(config["scheme"])
    return TaskPushNotificationConfig(
        task_id=task,
        id=webhook["webhook"],
        url=webhook["url"],
        token=config["token"],
        authentication=AuthenticationInfo(scheme=config["scheme"], credentials=config["credentials"])
        if has_scheme
        else None,
    )


def notification(message: Json, id: str, now: float, config: Json) -> tuple[dict[str, str], bytes]:
    """Return the headers and body of the HTTP request that notifies a client of the state of its durable `message`."""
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
