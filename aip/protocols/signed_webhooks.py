"""Verifies signed webhooks and parses their events. Does no I/O.

Four kinds of webhook are supported, and all sign with HMAC-SHA256:

    kind        signed                 the event's id
    standard    id.timestamp.body      `webhook-id`, or Svix's `svix-id`
    stripe      timestamp.body         `id` in the body
    slack       v0:timestamp:body      `event_id`; for a post, its channel and time (Slack sends two events for one mention)
    github      body                   the body's digest, since an attacker could change the unsigned `X-GitHub-Delivery`

Slack and GitHub also notify an app of its own actions. An agent that answered such an *echo* would loop forever.

The sources are the packages `standardwebhooks`, `stripe`, `slack-sdk`, `slack-bolt` and `@octokit/webhooks-methods`.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl

import msgspec

from ..errors import Denied, InvalidPayload
from ..governance.effects.webhook import signatures
from ..orchestration.event_filters import NEVER_DELIVERED, SLACK_REVISIONS

TOLERANCE_S = 300  # The allowed clock difference, the same as in the vendors' packages.
REMEMBERED_S = 7 * 86_400  # The broker remembers an event's id for at least this long.
# Slack reports these events with the app itself as the user, so they look like the app's own actions. They are delivered
# anyway, since the app needs to know when it joins or leaves a channel.
SLACK_MEMBERSHIP = ("member_joined_channel", "member_left_channel")


class SignatureRefused(Denied):
    """A webhook's signature is missing or wrong, or its timestamp is more than five minutes away."""

    code = "refused.webhook"
    default_hint = "give the sender and the trigger the same secret, and check both clocks"


def verified_event(
    kind: str, secret: str, headers: Mapping[str, str], body: bytes, now: float
) -> dict[str, Any]:
    """Verify a webhook and return its event's `id`, `type` and `data`. Raises `SignatureRefused` or `InvalidPayload`."""
    id = _verify(kind, secret, headers, body, now)
    data = _data(body)
    named = data if isinstance(data, dict) else {}
    type = headers.get("x-github-event") if kind == "github" else named.get("type") or named.get("command")
    if kind == "stripe":
        id = named.get("id", "")
    elif kind == "slack" and isinstance(inner := named.get("event"), dict):
        id, type = named.get("event_id", ""), inner.get("type")
        # Identify a Slack post by its channel and timestamp. Edits and deletions keep their `event_id`, since they may carry
        # the timestamp of the original post.
        if (
            type in ("message", "app_mention")
            and inner.get("ts")
            and inner.get("subtype") not in SLACK_REVISIONS
        ):
            id = f"{inner.get('channel')}/{inner['ts']}"
    if kind == "slack":
        named.pop("token", None)  # Drop Slack's legacy shared secret.
    return {"id": str(id or hashlib.sha256(body).hexdigest()), "type": str(type or ""), "data": data}


def is_news(kind: str, headers: Mapping[str, str], event: Mapping[str, Any]) -> bool:
    """Return whether a verified event should start work.

    A test of the webhook's URL should not, nor should an event that the receiving app caused itself.
    """
    data = _mapping(event["data"])
    if kind == "slack":
        return "ssl_check" not in data and not _is_slack_echo(data)
    if event["type"] in NEVER_DELIVERED.get(kind, ()):
        return False
    return kind != "github" or not _is_github_echo(headers, data)


def shows_answer(kind: str, event: Mapping[str, Any]) -> bool:
    """Return whether the sender shows a non-empty response body to a person, as Slack does for commands and forms."""
    return kind == "slack" and "event" not in _mapping(event["data"])


def _is_slack_echo(data: Mapping[str, Any]) -> bool:
    event = _mapping(data.get("event"))
    if event.get("type") in SLACK_MEMBERSHIP:
        return False
    if event.get("type") == "app_mention" and _edited_after_s(event) > REMEMBERED_S:
        # Ignore an edit of an old mention: the broker may have forgotten the mention's id, and would deliver it again.
        return True
    # An edit or deletion event contains the post, and with it the author.
    after, before = _mapping(event.get("message")), _mapping(event.get("previous_message"))
    post = after or before or event
    if event.get("subtype") == "message_replied" or (
        after and before and _written(after) == _written(before)
    ):
        return True  # Ignore the event: Slack only updated a reply count or added a link preview.
    bots = [auth.get("user_id") for auth in _mappings(data.get("authorizations")) if auth.get("is_bot")]
    if post.get("user") and post["user"] in bots:
        return True
    app = post.get("app_id") or _mapping(post.get("bot_profile")).get("app_id")
    return bool(app and post.get("bot_id")) and app == data.get("api_app_id")


def _edited_after_s(post: Mapping[str, Any]) -> float:
    try:
        return float(post["edited"]["ts"]) - float(post["ts"])
    except (LookupError, TypeError, ValueError):
        return 0.0


def _written(post: Mapping[str, Any]) -> list[Any]:
    """Return the parts of a Slack post that its author wrote, without link previews."""
    attachments = [item for item in _mappings(post.get("attachments")) if "from_url" not in item]
    return [post.get("text"), post.get("blocks"), post.get("files"), attachments]


def _is_github_echo(headers: Mapping[str, str], data: Mapping[str, Any]) -> bool:
    """Return whether our own GitHub App caused the event. This is detectable only for an app's comments and issues."""
    if headers.get("x-github-hook-installation-target-type") != "integration":
        return False
    app = _mapping(_mapping(data.get("comment") or data.get("issue")).get("performed_via_github_app"))
    is_own = str(app.get("id")) == headers.get("x-github-hook-installation-target-id")
    return is_own and _mapping(data.get("sender")).get("login") == f"{app.get('slug')}[bot]"


def _mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _mappings(value: Any) -> list[Mapping[str, Any]]:
    return [_mapping(item) for item in value] if isinstance(value, list) else []


def _verify(kind: str, secret: str, headers: Mapping[str, str], body: bytes, now: float) -> str:
    """Check the signature, or raise `SignatureRefused`. Return the event id if a signed header contains it, else ""."""

    def digest(before: str) -> str:
        return hmac.digest(secret.encode(), before.encode() + body, "sha256").hex()

    id = ""
    if kind == "github":
        received, wanted = [headers.get("x-hub-signature-256", "")], [f"sha256={digest('')}"]
    elif kind == "slack":
        at = _recent(headers.get("x-slack-request-timestamp", ""), now)
        received, wanted = [headers.get("x-slack-signature", "")], ["v0=" + digest(f"v0:{at}:")]
    elif kind == "stripe":
        received = headers.get("stripe-signature", "").split(",")
        at = _recent(next((part[2:] for part in received if part.startswith("t=")), ""), now)
        wanted = ["v1=" + digest(f"{at}.")]
    else:
        prefix = "webhook" if "webhook-id" in headers else "svix"
        id, stamp, signed = (headers.get(f"{prefix}-{name}", "") for name in ("id", "timestamp", "signature"))
        received, wanted = signed.split(), signatures(secret, id, _recent(stamp, now), body).split()
    if not any(hmac.compare_digest(sig.encode(), valid.encode()) for sig in received for valid in wanted):
        raise SignatureRefused(f"the request has no valid signature of the kind {kind}")
    return id


def _recent(stamp: str, now: float) -> int:
    if not re.fullmatch(r"[0-9]{1,12}", stamp) or abs(now - int(stamp)) > TOLERANCE_S:
        raise SignatureRefused(
            f"the timestamp is missing, or more than {TOLERANCE_S} s away from the current time"
        )
    return int(stamp)


def _data(body: bytes) -> Any:
    """Parse the body as JSON or, for GitHub and Slack, as a form. `Content-Type` is ignored, since it is not signed."""
    with suppress(ValueError, RecursionError):
        if not re.match(rb"\w+=", body):
            return msgspec.json.decode(body.removeprefix(b"\xef\xbb\xbf"))
        form = dict(parse_qsl(body.decode(), keep_blank_values=True))
        return msgspec.json.decode(form["payload"]) if "payload" in form else form
    raise InvalidPayload("the body is neither JSON nor a form, in UTF-8")
