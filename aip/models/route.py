"""The way from this process to a model's endpoint: the HTTP proxy, and whether a request has left at all.

A request goes through the proxy that `HTTPS_PROXY`, `HTTP_PROXY` or `ALL_PROXY` names, unless `NO_PROXY` exempts its host. A
request for this machine always goes direct. aiohttp speaks only to HTTP proxies, so any other kind is refused by name.

A request has left once its headers are written. That is after the connection, the proxy's tunnel and TLS all stand. Whatever
ends a request before then, the vendor has not seen it, and so it costs nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from .errors import Unable
from .profiles.names import is_here

if TYPE_CHECKING:
    from aiohttp import TraceConfig

UNSENT = "The request to the model had not left yet."  # The note on a cancellation that costs nothing.


@dataclass(frozen=True, slots=True)
class Route:
    """The proxy for one base URL. `shown` names both for errors, without the proxy's password."""

    shown: str
    proxy: str | None = None
    variable: str = ""  # The environment variable that names the proxy.
    fault: str = ""  # Why the proxy cannot be used.

    @property
    def hint(self) -> str:
        """The cure for a proxy that fails, or "" without a proxy."""
        cure = "to a working HTTP proxy, as http://HOST:PORT, or add the model's host to NO_PROXY"
        return self.variable and f"set {self.variable} {cure}; then restart the platform"

    def check(self) -> None:
        """Raise `Unable` if the proxy cannot be used. Going direct instead could disclose what the proxy is to hide."""
        if self.fault:
            raise Unable(f"no request was sent to {self.shown}: {self.variable} {self.fault}", hint=self.hint)


def route_to(base_url: str) -> Route:
    """Return the route that the environment configures for this URL. May block."""
    import urllib.request

    url, proxies = urlsplit(base_url), urllib.request.getproxies()
    kind = url.scheme if proxies.get(url.scheme) else "all"
    proxy, variable = proxies.get(kind), f"{kind.upper()}_PROXY"
    is_local = is_here(base_url) or url.hostname in ("0.0.0.0", "::")  # noqa: S104 - as a destination it is this machine
    if not proxy or is_local or urllib.request.proxy_bypass(url.netloc):
        return Route(base_url)
    try:
        parts = urlsplit(proxy := proxy if "://" in proxy else f"http://{proxy}")
        place = f"{parts.hostname}:{parts.port}" if parts.port else parts.hostname
    except ValueError:
        place = None
    if not place:
        return Route(base_url, None, variable, "is not a valid URL")
    if parts.scheme not in ("http", "https"):
        fault = f"names a {parts.scheme} proxy, and AIP supports only HTTP proxies"
        return Route(base_url, None, variable, f"{fault}; if it speaks HTTP too, write http://{place}")
    return Route(f"{base_url} (through the proxy {place} of {variable})", proxy, variable)


@dataclass(slots=True)
class Departure:
    """Whether one request has left. Pass it as `trace_request_ctx` to a session that has `departure_trace`."""

    has_left: bool = False

    @contextmanager
    def noted(self) -> Iterator[None]:
        """Mark a cancellation that comes before the request has left, for `is_unsent`."""
        try:
            yield
        except asyncio.CancelledError as cancelled:
            if not self.has_left:
                cancelled.add_note(UNSENT)
            raise


def is_unsent(cancelled: BaseException) -> bool:
    """Return whether a cancellation stopped a request before it left."""
    return UNSENT in getattr(cancelled, "__notes__", ())


def departure_trace() -> TraceConfig:
    """Return the aiohttp trace that updates the `Departure` of each request."""
    import aiohttp

    async def on_sent(_session: object, context: Any, _headers: object) -> None:
        if context.trace_request_ctx is not None:
            context.trace_request_ctx.has_left = True

    trace = aiohttp.TraceConfig()
    trace.on_request_headers_sent.append(on_sent)
    return trace
