"""Sends webhooks: only to origins that were granted to the project, and to public addresses.

A private address is reached where the grant spells it out: `aip project grant acme origin:http://10.0.0.7:8080`. What a name
leads to is checked for each request (`aip/governance/effects/destination.py`). Redirects are not followed.

A URL that answers with `Retry-After` gets no request of its project until then, whichever message it is about.
"""

from __future__ import annotations

import asyncio
import importlib
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, cast

import h11
import msgspec

from aip.errors import Denied, UsageError
from aip.governance.effects.destination import (
    Resolve,
    Url,
    allowed_addresses,
    ip_literal,
    named_range,
    resolve,
)
from aip.governance.effects.http import WebClient, WebConfig
from aip.governance.effects.proxy import Proxy
from aip.governance.effects.vault import Vault
from aip.governance.effects.webhook import signatures
from aip.governance.projects import DEFAULT, ProjectStore
from aip.governance.projects.project import origin_of
from aip.messaging.webhooks import Form
from aip.runtime.backoff import ASKED_S_MAX, retry_after_s
from aip.runtime.codec import as_json
from aip.runtime.notifications import NotDelivered
from aip.storage.settings import Home

ANSWER_S = 10.0  # A receiver that needs longer works before it answers.
GONE = 410  # The receiver wants no more.
# URLs whose `Retry-After` is remembered. Each message keeps its own pause in the journal.
PAUSED_MAX = 10_000

# The functions that make the requests of each protocol, imported by their first use.
FORMS = {
    "messages": "aip.actors.broker.webhooks:standard_webhook",
    "a2a": "aip.protocols.a2a.push:notification",
}


def form_named(name: str) -> Form:
    module, _, function = FORMS[name].partition(":")
    return cast(Form, getattr(importlib.import_module(module), function))


def standard_webhook(
    message: Mapping[str, Any], id: str, now: float, config: Mapping[str, Any]
) -> tuple[dict[str, str], bytes]:
    """The message as `GET /v1/messages/MESSAGE` shows it, as Standard Webhooks 1.0 says; signed where there is a secret."""
    headers, body = request(f"message.{message['state']}", message, id, now, message["changed_at"])
    if secret := config.get("secret"):
        headers["webhook-signature"] = signatures(secret, id, int(now), body)
    return headers, body


def request(
    type: str, data: Mapping[str, Any], id: str, now: float, at: float
) -> tuple[dict[str, str], bytes]:
    """`at` is the time of the event, for the body; the header has that of the attempt."""
    body = msgspec.json.encode(as_json({"type": type, "timestamp": int(at), "data": data}))
    return {"webhook-id": id, "webhook-timestamp": str(int(now))}, body


class WebhookSender:
    def __init__(self, home: Home, resolve: Resolve = resolve) -> None:
        self._projects = ProjectStore(home)
        self._resolve = resolve
        self._proxy = Proxy(home, resolve)
        # By project and URL: until when, and the status.
        self._paused: dict[tuple[str, str], tuple[float, int]] = {}
        vault = Vault(str, time.time)  # There are no secrets in these requests that an answer could repeat.
        self._client = lru_cache(64)(
            lambda private: WebClient(
                WebConfig(private=private, response_bytes_max=0), vault, resolve, self._proxy
            )
        )

    async def check(self, tenant: str, url: str) -> None:
        """Raises `Denied` for a URL to which the project may not send, and `UsageError` for what is none."""
        read = self._granted(tenant, url)
        if self._proxy.settings.resolves(read.scheme, read.host):
            return  # Only the proxy knows its address.
        try:
            found = [read.host] if ip_literal(read.host) else await self._resolve(read.host, read.port)
        except OSError as error:
            raise Denied(f"{read.host} has no address: {error.strerror or error}", hint="") from None
        allowed_addresses(read.host, found, WebConfig(private=named_range(read.host)).networks)

    def _granted(self, tenant: str, url: str) -> Url:
        try:
            read = Url.of(url)
        except ValueError as error:
            raise UsageError(f"no URL for a webhook: {error}") from None
        project, origin = self._projects.page().project(tenant or DEFAULT), origin_of(url)
        if not project.allows(f"origin:{origin}"):
            raise Denied(
                f"the project {project.name} may not send webhooks to {origin}",
                hint=f"the platform's owner allows it: aip project grant {project.name} origin:{origin}",
            )
        return read

    async def post(self, tenant: str, url: str, headers: Mapping[str, str], body: bytes) -> None:
        """Raises `NotDelivered`, `Denied` where the grant was taken back, or `AIPError`."""
        read = self._granted(tenant, url)
        until, status = self._paused.get((tenant, url), (0.0, 0))
        if (left_s := until - time.monotonic()) > 0:
            raise NotDelivered(
                f"not sent: the receiver has asked for a pause (HTTP {status})", retry_after_s=left_s
            )
        headers = {"User-Agent": "aip-webhooks", "Content-Type": "application/json", **headers}
        try:
            async with asyncio.timeout(ANSWER_S):
                answer = await self._client(named_range(read.host)).fetch(read, "POST", headers, body)
        except (TimeoutError, OSError, h11.RemoteProtocolError) as error:
            raise NotDelivered(f"{type(error).__name__}: {error}") from None
        if 200 <= (status := answer["status"]) < 300:
            return
        asked_s = retry_after_s(answer["headers"].get("retry-after"), time.time())
        if asked_s:
            if len(self._paused) >= PAUSED_MAX:
                del self._paused[next(iter(self._paused))]
            self._paused[tenant, url] = time.monotonic() + min(asked_s, ASKED_S_MAX), status
        raise NotDelivered(f"HTTP {status}", final=status == GONE, retry_after_s=asked_s)
