"""Sends webhooks, but only to public addresses whose origin was granted to the project.

A private address is allowed only if the grant names it literally: `aip project grant acme origin:http://10.0.0.7:8080`. The
addresses that a host name resolves to are checked for each request (`aip/governance/effects/destination.py`). Redirects are not
followed.

If a URL answers with `Retry-After`, the project sends it no request for any message until that time has passed.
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

ANSWER_S = 10.0  # The response timeout. A receiver should answer first and do its work afterwards.
GONE = 410  # This status means that the receiver wants no more requests.
# The maximum number of URLs whose `Retry-After` is remembered. Each message also keeps its own pause in the journal.
PAUSED_MAX = 10_000

# The functions that build each protocol's requests, imported at first use.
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
    """Build a Standard Webhooks 1.0 request with the body of `GET /v1/messages/MESSAGE`, signed if there is a secret."""
    headers, body = request(f"message.{message['state']}", message, id, now, message["changed_at"])
    if secret := config.get("secret"):
        headers["webhook-signature"] = signatures(secret, id, int(now), body)
    return headers, body


def request(
    type: str, data: Mapping[str, Any], id: str, now: float, at: float
) -> tuple[dict[str, str], bytes]:
    """Return a webhook's headers and body. The body has the event's time, `at`; the header has the attempt's time, `now`."""
    body = msgspec.json.encode(as_json({"type": type, "timestamp": int(at), "data": data}))
    return {"webhook-id": id, "webhook-timestamp": str(int(now))}, body


class WebhookSender:
    def __init__(self, home: Home, resolve: Resolve = resolve) -> None:
        self._projects = ProjectStore(home)
        self._resolve = resolve
        self._proxy = Proxy(home, resolve)
        # (project, URL) -> (end of the pause, HTTP status)
        self._paused: dict[tuple[str, str], tuple[float, int]] = {}
        vault = Vault(str, time.time)  # A dummy: webhooks have no secrets to redact from responses.
        self._client = lru_cache(64)(
            lambda private: WebClient(
                WebConfig(private=private, response_bytes_max=0), vault, resolve, self._proxy
            )
        )

    async def check(self, tenant: str, url: str) -> None:
        """Raise `Denied` for a URL to which the project may not send, and `UsageError` for an invalid URL."""
        read = self._granted(tenant, url)
        if self._proxy.settings.resolves(read.scheme, read.host):
            return  # Only the proxy can resolve this host.
        try:
            addresses = [read.host] if ip_literal(read.host) else await self._resolve(read.host, read.port)
        except OSError as error:
            raise Denied(f"{read.host} has no address: {error.strerror or error}", hint="") from None
        allowed_addresses(read.host, addresses, WebConfig(private=named_range(read.host)).networks)

    def _granted(self, tenant: str, url: str) -> Url:
        try:
            read = Url.of(url)
        except ValueError as error:
            raise UsageError(f"not a valid URL for a webhook: {error}") from None
        project, origin = self._projects.page().project(tenant or DEFAULT), origin_of(url)
        if not project.allows(f"origin:{origin}"):
            raise Denied(
                f"the project {project.name} may not send webhooks to {origin}",
                hint=f"the platform's owner can allow it: aip project grant {project.name} origin:{origin}",
            )
        return read

    async def post(self, tenant: str, url: str, headers: Mapping[str, str], body: bytes) -> None:
        """Post a webhook. Raises `NotDelivered`, `Denied` if the grant was revoked, or another `AIPError`."""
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
