"""Proxies model requests for access keys, within one gateway replica.

Each key has its own budget and private transcripts, and a kill order on `guard.key/ID` stops its requests.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from aip.actors.clients.proxy_ledger import Account, SharedBudget
from aip.actors.serving.guard_cell import GuardCell, Origin
from aip.actors.serving.model_proxy import KINDS, ModelProxy
from aip.actors.serving.proxy_transcript import ProxyTranscript

from ... import secret
from ...base.ids import GUARDED
from ...client.api.caller import Caller
from ...errors import NotFound, Unavailable
from ...governance.projects.project import AccessKey
from ...models.api_key import ApiKey, Token
from ...models.prices import Prices
from ...models.profiles.names import PROVIDERS
from ...models.proxy.exchange import Reply
from ...models.proxy.request import ProxyRequest
from ...models.proxy.upstream import Upstream
from ...runtime.spending import DAY_S, DAYS_MAX
from ...runtime.transcripts.transcript import Work
from ...storage.settings import Home
from ..service import rights_of
from ..settings import Proxy, Vendor

IDLE_S = 300.0  # A key's transcript is closed after this long without a request.
CLOSE_S = 2.0
CURE = "ask the platform's owner for a new key"


class KeyProxies:
    def __init__(self, home: Home, settings: Proxy) -> None:
        self._home = home
        self._settings = settings
        self._upstreams: dict[str, Upstream] = {}
        self._loading = asyncio.Lock()
        self._proxies: dict[str, tuple[ModelProxy, float]] = {}  # Each key id's proxy and last request time.
        self._cell = GuardCell(home, KINDS, starts=False)
        self._cell.open()
        self._ending = asyncio.create_task(self._end_idle())

    async def forward(self, caller: Caller, key: AccessKey, request: ProxyRequest, reply: Reply) -> None:
        if request.vendor not in self._upstreams:
            async with self._loading:
                if request.vendor not in self._upstreams:
                    self._upstreams[request.vendor] = await asyncio.to_thread(
                        upstream_of, self._home, self._settings, request.vendor
                    )
        rights, address = rights_of(caller), f"{GUARDED}key/{key.id}"
        kept_until_s = key.expires_at and key.expires_at + DAYS_MAX * DAY_S
        account = Account(key.account, key.budget, rights["budget"], kept_until_s)
        proxy = self._proxies[key.id][0] if key.id in self._proxies else self._proxy(caller, address, account)
        # The proxy is cached, but the project's quota can change. So update the budget's limits on every request.
        proxy.budget.terms = account
        self._proxies[key.id] = proxy, time.monotonic()
        origin = Origin(
            key.account, address, rights["person"], rights["may"], (("person", caller.person),), key.account
        )
        await proxy.forward(origin, self._upstreams[request.vendor], request, reply)

    def _proxy(self, caller: Caller, address: str, account: Account) -> ModelProxy:
        cell, tenant = self._cell, caller.project.tenant
        work = Work(
            id="", agent=address, capability="run", tenant=tenant, person=caller.person, is_private=True
        )
        budget, transcript = SharedBudget(cell.ledger, account, CURE), ProxyTranscript(cell.steps, work)
        return ModelProxy(cell, budget, transcript, records_text=self._settings.record_text)

    async def _end_idle(self) -> None:
        while True:
            await asyncio.sleep(IDLE_S / 5)
            await self._end(
                [id for id, (_, at_s) in self._proxies.items() if time.monotonic() - at_s > IDLE_S]
            )

    async def _end(self, keys: list[str]) -> None:
        await asyncio.gather(*(self._proxies.pop(id)[0].transcript.end() for id in keys))

    async def close(self) -> None:
        self._ending.cancel()
        with suppress(TimeoutError):  # The platform may have stopped first.
            await asyncio.wait_for(self._end(list(self._proxies)), CLOSE_S)
        await self._cell.leave(CLOSE_S)
        for upstream in self._upstreams.values():
            await upstream.close()


def upstream_of(home: Home, settings: Proxy, vendor: str) -> Upstream:
    """Return a vendor's endpoint with its key. This blocks. Raises `Unavailable` if there is no key for that host."""
    configured: Vendor = getattr(settings, vendor)
    provider = PROVIDERS[vendor]
    url = configured.base_url or provider.base_url
    reference = provider.key_for(url) if configured.api_key is None else configured.api_key
    if configured.api_key is None and not reference:
        raise Unavailable(
            f"this gateway's `proxy.{vendor}` has another host than {vendor}'s, and names no key for it",
            hint='ask the platform\'s owner to write `api_key: secret:NAME` there, or `api_key: ""` for none',
        )

    def read() -> Token:
        try:
            return Token(reference and secret.resolve(reference, home))
        except NotFound:
            raise Unavailable(
                f"this gateway has no key for {vendor}",
                hint=f"ask the platform's owner: aip secret set {reference.removeprefix(secret.PREFIX)}",
            ) from None

    prices = {
        model: Prices.model_validate({name: round(usd * 10**6) for name, usd in price if usd is not None})
        for model, price in settings.prices.items()
    }
    return Upstream(vendor, url, ApiKey(read, read()), prices, settings.max_output_tokens)
