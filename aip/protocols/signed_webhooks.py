"""Verifies signed webhooks and parses their events. Does no I/O.

`aip/orchestration/webhook_senders.py` says what each sender signs, and how it names its events.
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
from ..orchestration.webhook_senders import Sender

TOLERANCE_S = 300  # The allowed clock difference, the same as in the vendors' packages.


class SignatureRefused(Denied):
    """A webhook's signature is missing or wrong, or its timestamp is more than five minutes away."""

    code = "refused.webhook"
    default_hint = "give the sender and the trigger the same secret, and check both clocks"


def verified_event(
    sender: Sender, secret: str, headers: Mapping[str, str], body: bytes, now: float
) -> dict[str, Any]:
    """Verify a webhook and return its event's `id`, `type` and `data`. Raises `SignatureRefused` or `InvalidPayload`."""
    signed_id = _verify(sender, secret, headers, body, now)
    data = _data(body)
    id, type = sender.identify(headers, data if isinstance(data, dict) else {})
    return {
        "id": str(signed_id or id or hashlib.sha256(body).hexdigest()),
        "type": str(type or ""),
        "data": data,
    }


def _verify(sender: Sender, secret: str, headers: Mapping[str, str], body: bytes, now: float) -> str:
    """Check the signature, or raise `SignatureRefused`. Return the event id if a signed header contains it, else ""."""

    def sign(before: str) -> str:
        return hmac.digest(secret.encode(), before.encode() + body, "sha256").hex()

    if of_vendor := sender.signatures(headers, sign, lambda stamp: _recent(stamp, now)):
        id, received, wanted = "", of_vendor[0], [of_vendor[1]]
    else:
        prefix = "webhook" if "webhook-id" in headers else "svix"
        id, stamp, signed = (headers.get(f"{prefix}-{name}", "") for name in ("id", "timestamp", "signature"))
        received, wanted = signed.split(), signatures(secret, id, _recent(stamp, now), body).split()
    if not any(hmac.compare_digest(sig.encode(), valid.encode()) for sig in received for valid in wanted):
        raise SignatureRefused(f"the request has no valid signature of the kind {sender.name}")
    return id


def _recent(stamp: str, now: float) -> int:
    if not re.fullmatch(r"[0-9]{1,12}", stamp) or abs(now - int(stamp)) > TOLERANCE_S:
        raise SignatureRefused(
            f"the timestamp is missing, or more than {TOLERANCE_S} s away from the current time"
        )
    return int(stamp)


def _data(body: bytes) -> Any:
    """Parse the body as JSON or as a form. `Content-Type` is ignored, since it is not signed."""
    with suppress(ValueError, RecursionError):
        if not re.match(rb"\w+=", body):
            return msgspec.json.decode(body.removeprefix(b"\xef\xbb\xbf"))
        form = dict(parse_qsl(body.decode(), keep_blank_values=True))
        return msgspec.json.decode(form["payload"]) if "payload" in form else form
    raise InvalidPayload("the body is neither JSON nor a form, in UTF-8")
