"""Polls a site's headquarters for kill orders (`aip/governance/kill/site.py`). It runs in the kill switch's process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any

import h11
import msgspec

from aip import secret
from aip.errors import AIPError, Undelivered
from aip.governance.effects.destination import Url, resolve
from aip.governance.effects.http import WebClient, WebConfig
from aip.governance.effects.proxy import Proxy
from aip.governance.effects.vault import Vault
from aip.governance.kill import Fence, KillOrder
from aip.governance.kill.site import (
    NAME,
    PROBLEM_CHARS_MAX,
    Contact,
    SiteSettings,
    read_contact,
    stricter_here,
    write_contact,
)
from aip.runtime.tick import next_tick
from aip.storage import stores
from aip.storage.settings import Home

from ..records.live_settings import LOOK_EVERY_S, LiveSettings

# While the connection is up, an order from headquarters takes effect here within this time.
ASK_EVERY_S = 5.0
ANSWER_S = 10.0
ANSWER_BYTES_MAX = 8 * 2**20  # This is enough for about 20,000 orders.
# Any address is allowed: the owner configured it, and it may be in a private network.
ANYWHERE = "0.0.0.0/0", "::/0"


class _Answer(msgspec.Struct):
    """The response body of `GET /v1/kill/orders`."""

    orders: list[KillOrder]


_answer = msgspec.json.Decoder(_Answer)


class Headquarters:
    def __init__(self, home: Home, fence: Fence, note: Callable[[str, str, Mapping[str, Any]], None]) -> None:
        self._folder = stores.KILL.at(home)
        self._fence = fence
        self._note = note
        self._settings = LiveSettings(home, NAME, SiteSettings(), note)
        self._vault = Vault(lambda reference: secret.resolve(reference, home), time.time)
        self._proxy = Proxy(home)
        self._contact = read_contact(self._folder)
        self._ask_at = 0.0
        self._apply()

    async def follow(self) -> None:
        while True:
            if self._settings.poll():
                self._apply()
            if self._contact is not None and time.monotonic() >= self._ask_at:
                await self._keep_contact(self._contact)
                self._ask_at = time.monotonic() + ASK_EVERY_S
            await next_tick(LOOK_EVERY_S)

    def _apply(self) -> None:
        """Apply the `site` settings, which set the time at which effects stop if headquarters stays unreachable.

        For a newly configured headquarters, the allowed offline period (`alone_s`) starts now.
        """
        settings, contact = self._settings.value, self._contact
        if not settings.of:
            self._store(None)
            return
        heard_at = contact.heard_at if contact is not None and contact.of == settings.of else time.time()
        self._store(Contact(settings.of, heard_at, int(heard_at + settings.alone_s)))
        self._ask_at = 0.0

    def _store(self, contact: Contact | None) -> None:
        if contact != self._contact:
            write_contact(self._folder, contact)
        self._contact = contact
        self._fence.lease.alone_until = contact.alone_until if contact else 0

    async def _keep_contact(self, before: Contact) -> None:
        try:
            for order in await self._ask():
                await asyncio.to_thread(self._fence.write, order)
        except (AIPError, TimeoutError, OSError, h11.RemoteProtocolError) as error:
            problem = str(error)[:PROBLEM_CHARS_MAX] or "no answer in time"
            if problem != before.problem:
                self._note("site.alone", before.of, {"error": problem, "until": before.alone_until})
            self._store(msgspec.structs.replace(before, problem=problem))
            return
        now = time.time()
        if before.problem:
            self._note("site.heard", before.of, {"silent_s": round(now - before.heard_at, 1)})
        self._store(Contact(before.of, now, int(now + self._settings.value.alone_s)))

    async def _ask(self) -> list[KillOrder]:
        """Fetch the kill orders of the headquarters platform, and return those that are stricter than the local orders."""
        settings = self._settings.value
        config = WebConfig(private=ANYWHERE, ca_file=settings.ca_file, response_bytes_max=ANSWER_BYTES_MAX)
        headers = {"User-Agent": "aip-site", "Authorization": f"Bearer {self._vault.resolve(settings.key)}"}
        url = Url.of(f"{settings.of.rstrip('/')}/v1/kill/orders")
        async with asyncio.timeout(ANSWER_S):
            response = await WebClient(config, self._vault, resolve, self._proxy).fetch(url, "GET", headers)
        if response["status"] != 200 or not response["complete"]:
            raise Undelivered(
                f"{url.shown} answers {response['status']}: {response['body'][:PROBLEM_CHARS_MAX]}"
            )
        try:
            orders = _answer.decode(response["body"]).orders
        except msgspec.DecodeError as error:
            raise Undelivered(f"{url.shown} did not answer with kill orders: {error}") from None
        standing = await asyncio.to_thread(self._fence.orders)
        return list(stricter_here(orders, standing, time.time()))
