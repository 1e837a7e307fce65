"""The webhook connector: signed messages to one fixed receiver.

The signature follows Standard Webhooks 1.0 (standardwebhooks.com). It is an HMAC-SHA256 over `id.timestamp.body` under a shared
secret. The headers are `webhook-id`, `webhook-timestamp` and `webhook-signature: v1,<base64>`. The id is the effect's
idempotency key. So a receiver can recognise a retry by its id, and a replay attack by its timestamp. `webhook-timestamp` holds
the time of the delivery attempt. The body holds the time when the agent requested the effect, so a resent body stays the same.

The specification writes a secret as `whsec_` followed by base64. Receivers disagree about a secret without that prefix. The
specification's libraries still decode it as base64, while hand-written receivers use the text itself. So `webhook-signature`
then lists a signature for each interpretation.
"""

from __future__ import annotations

import base64
import binascii
import copy
import hmac
from datetime import UTC, datetime
from typing import Any, ClassVar, Literal

from pydantic import Field, field_validator

from .connector import NotAllowed, Prepared, Request, json_body
from .destination import Resolve, Url, check_url, resolve
from .http import BODY_BYTES_MAX, WebClient, WebConfig, is_later
from .proxy import Proxy
from .vault import Vault, check_reference

SECRET_PREFIX = "whsec_"  # noqa: S105 - the specification's mark of a secret, and none itself
KEY_BYTES_MIN = 24  # The minimum key size of the Standard Webhooks specification.
# A secret without the prefix `whsec_` is also decoded as base64, to get a second signing key. That key is used only if it has
# at least this many bytes. The limit is below `KEY_BYTES_MIN`, since 24 characters decode to at most 18 bytes.
DECODED_BYTES_MIN = 16


class WebhookConfig(WebConfig):
    connector: Literal["webhook"] = "webhook"
    url: str
    # A `secret:NAME` reference to the signing secret, which is either `whsec_` followed by base64, or any text.
    secret: str
    request_bytes_max: int = Field(default=256 * 2**10, ge=1, le=BODY_BYTES_MAX)
    # The format of `timestamp` in the body. The specification leaves it open, and its examples use ISO 8601.
    timestamp: Literal["seconds", "iso8601"] = "seconds"

    _url = field_validator("url")(check_url)
    _secret = field_validator("secret")(check_reference)


class WebhookRequest(Request):
    event: str = Field(pattern=r"^[a-z][a-z0-9_]*(\.[a-z0-9_]+)*$", max_length=100)
    payload: Any = None

    def content(self, at: float, form: str = "seconds") -> bytes:
        timestamp = (
            int(at) if form == "seconds" else f"{datetime.fromtimestamp(at, UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
        )
        return json_body({"type": self.event, "timestamp": timestamp, "data": self.payload})


def signature(key: bytes, message_id: str, timestamp: int, body: bytes) -> str:
    """Compute a Standard Webhooks signature, in the form `v1,<base64>`."""
    signed = b".".join((message_id.encode(), str(timestamp).encode(), body))
    return "v1," + base64.b64encode(hmac.digest(key, signed, "sha256")).decode()


def signatures(secret: str, message_id: str, timestamp: int, body: bytes) -> str:
    """Return the value of the `webhook-signature` header. Raises `NotAllowed` for an invalid secret, without quoting it."""
    return " ".join(signature(key, message_id, timestamp, body) for key in signing_keys(secret))


def signing_keys(secret: str) -> list[bytes]:
    """Return the HMAC key for each interpretation of a secret."""
    keys = [signing_key(secret)]
    if not secret.startswith(SECRET_PREFIX) and (decoded := _decoded_anyway(secret)):
        keys.append(decoded)
    return keys


def _decoded_anyway(text: str) -> bytes:
    """Decode a secret as `standardwebhooks.Webhook` 1.x does: it skips characters outside base64, and padding is optional."""
    try:
        key = base64.b64decode(text + "==")
    except ValueError:  # Receivers that use the `standardwebhooks` library cannot decode this secret either.
        return b""
    return key if len(key) >= DECODED_BYTES_MIN else b""


def signing_key(text: str) -> bytes:
    """Return the HMAC key for a webhook secret. Raises `NotAllowed` for an invalid secret, without quoting it."""
    key = text.encode()
    if text.startswith(SECRET_PREFIX):
        encoded = text.removeprefix(SECRET_PREFIX).rstrip("=")
        try:
            key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
        except binascii.Error:
            raise NotAllowed(
                "the webhook's secret is not base64 after whsec_",
                hint="`openssl rand -base64 32` generates one; receivers do not accept URL-safe base64, with - and _",
            ) from None
    if len(key) < KEY_BYTES_MIN:
        raise NotAllowed(f"the webhook's secret has fewer than {KEY_BYTES_MIN} bytes")
    return key


class WebhookConnector:
    kind: ClassVar[str] = "webhook"

    def __init__(
        self, config: WebhookConfig, vault: Vault, resolve: Resolve = resolve, proxy: Proxy | None = None
    ) -> None:
        self.config = config
        self._vault = vault
        self._asked_at: float | None = None
        self._url = Url.of(config.url)
        self._client = WebClient(config, vault, resolve, proxy)

    def check(self, request: Any) -> WebhookRequest:
        wish: WebhookRequest = WebhookRequest.of(request)
        size = len(wish.content(0.0, self.config.timestamp))
        if size > self.config.request_bytes_max:
            raise NotAllowed(
                f"a message of {size} bytes exceeds {self.config.request_bytes_max} (`request_bytes_max`)"
            )
        return wish

    def describe(self, wish: WebhookRequest) -> str:
        return f"send webhook {wish.event} to {self._url.shown}"

    def keeps(self, wish: WebhookRequest) -> bool:
        return True

    def takes(self, result: Any) -> bool:
        return not is_later(result["status"])

    def asked_at(self, at: float) -> WebhookConnector:
        bound = copy.copy(self)
        bound._asked_at = at
        return bound

    async def prepare(self, wish: WebhookRequest, key: str, now: float) -> Prepared:
        body, timestamp = wish.content(self._asked_at or now, self.config.timestamp), int(now)
        secret = self._vault.resolve(self.config.secret)
        headers = {
            "User-Agent": "aip-effects",
            "Content-Type": "application/json",
            "webhook-id": key,
            "webhook-timestamp": str(timestamp),
            "webhook-signature": signatures(secret, key, timestamp, body),
        }
        return await self._client.open(self._url, "POST", headers, body)
