"""The mount of the model proxy: `/proxy/openai/v1` and `/proxy/anthropic`. Its first request loads `proxy_keys.py`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from ...client.api.caller import Caller, NotAllowed
from ...governance.projects.project import PROXY_SCOPE
from .mount import Mount
from .proxy_http import pass_on, vendor_error

if TYPE_CHECKING:
    from ..service import Service
    from .proxy_keys import KeyProxies

PATH = "/proxy"


def _load() -> type[KeyProxies]:
    from .proxy_keys import KeyProxies

    return KeyProxies


@asynccontextmanager
async def _serving(service: Service) -> AsyncIterator[ASGIApp]:
    proxies: KeyProxies | None = None

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        nonlocal proxies
        caller: Caller = scope["state"]["caller"]
        key = service.projects.page().keys.get(caller.key)
        if key is None or not key.budget:
            raise NotAllowed(
                "the model proxy takes only keys with a budget",
                hint=f"ask the platform's owner: aip project key {caller.project.name} --budget usd=50",
            )
        if proxies is None:
            make = await asyncio.to_thread(_load)
            proxies = proxies or make(service.home, service.proxy)
        request, path = Request(scope, receive), scope["path"].removeprefix(PATH)
        await pass_on(partial(proxies.forward, caller, key), request, path, await request.body(), send)

    try:
        yield serve
    finally:
        if proxies is not None:
            await proxies.close()


PROXY = Mount(PATH, _serving, (PROXY_SCOPE,), problem=vendor_error)
