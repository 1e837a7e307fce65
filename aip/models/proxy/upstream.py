"""The endpoint of one vendor behind the proxy: its connections, its key, and the prices of its models.

Requests are sent with aiohttp, because a proxy's latency depends mostly on its HTTP client.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from urllib.parse import urlsplit

import aiohttp

from ...base.system.tls import trusting
from ...errors import UsageError
from ..api_key import REFUSED, ApiKey
from ..config import ModelConfig
from ..endpoint import CONNECT_S_MAX, KEEP_ALIVE_S
from ..errors import Rejected, Unreachable
from ..prices import Prices
from ..profiles import catalogue
from ..profiles.names import PROVIDERS, with_defaults
from ..route import Departure, departure_trace, route_to
from .request import ProxyRequest

KEY_HEADER = "x-api-key"
SILENT_S_MAX = 600.0  # The read timeout, the same as in the vendors' own SDKs.
MODELS_MAX = 1_000  # The maximum number of models whose settings are cached.
# A prompt may refer by id to an earlier response or output item, so the proxy remembers their token counts. This limits the
# number of remembered counts, which take about 200 bytes each.
STORED_MAX = 100_000


class Upstream:
    """A vendor's endpoint behind the proxy. The constructor blocks, so call it in a thread. `prices` override the catalogue.

    `output_tokens_max` is the output limit for requests that set none (`exchange.py`).
    """

    def __init__(
        self,
        vendor: str,
        base_url: str,
        key: ApiKey,
        prices: Mapping[str, Prices],
        output_tokens_max: int | None = None,
    ) -> None:
        self.key = key
        self.base_url = base_url.rstrip("/")
        self._prices = prices
        self.output_tokens_max = output_tokens_max
        url = urlsplit(base_url)
        same_host = (
            name for name, entry in PROVIDERS.items() if urlsplit(entry.base_url).netloc == url.netloc
        )
        self._provider = next(same_host, vendor)
        self._route = route_to(base_url)
        self._tls = trusting() if url.scheme == "https" else None
        self._stored: dict[tuple[str, str], int] = {}
        self.config = lru_cache(MODELS_MAX)(self._config)
        catalogue.find(vendor, "")  # A dummy lookup loads the price data before the first request.

    def _config(self, model: str) -> ModelConfig:
        settings = with_defaults({"provider": self._provider, "model": model, "base_url": self.base_url})
        if model in self._prices:
            settings["prices"] = self._prices[model]
        if self.output_tokens_max:
            settings["max_output_tokens"] = self.output_tokens_max
        # OpenAI's reasoning models refuse `max_tokens`, and other servers ignore `max_completion_tokens`.
        if self._provider == "openai" and (
            self.base_url == PROVIDERS["openai"].base_url or catalogue.find("openai", model)
        ):
            settings["output_limit_field"] = "max_completion_tokens"
        with suppress(UsageError):  # A model without prices is refused later, if the budget limits money.
            settings = catalogue.with_listed(settings, time.time())
        return ModelConfig(**{**settings, "api": "chat"})

    def stored(self, account: str, id: str) -> int | None:
        """Return an upper bound on the tokens of the earlier response or output item `id` of `account`, or None if unknown."""
        return self._stored.get((account, id))

    def remember(self, account: str, id: str, tokens: int) -> None:
        self._stored[account, id] = tokens
        if len(self._stored) > STORED_MAX:
            self._stored = dict(list(self._stored.items())[STORED_MAX // 10 :])

    @cached_property
    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_ALIVE_S, ssl=self._tls or True),
            timeout=aiohttp.ClientTimeout(connect=CONNECT_S_MAX, sock_read=SILENT_S_MAX),
            cookie_jar=aiohttp.DummyCookieJar(),
            proxy=self._route.proxy,
            trace_configs=[departure_trace()],
        )

    async def close(self) -> None:
        if "_session" in vars(self):
            await self._session.close()

    async def send(self, request: ProxyRequest, body: bytes) -> aiohttp.ClientResponse:
        """Send a request and await the response headers.

        Raises `ModelFailed` for a failure that the vendor does not bill, and aiohttp's errors otherwise.
        """
        with Departure().noted():
            key = await self.key.current(CONNECT_S_MAX)
        response = await self._send(request, body, key)
        if response.status in REFUSED and await self.key.renewed(key, CONNECT_S_MAX):
            response.close()
            response = await self._send(request, body, await self.key.current(CONNECT_S_MAX))
        if 300 <= response.status < 400:  # The client would follow a redirect and bypass the proxy.
            response.close()
            raise Rejected(
                f"{self.base_url} answers with a redirect", hint="use its final address as the base URL"
            )
        return response

    async def _send(self, request: ProxyRequest, body: bytes, key: str) -> aiohttp.ClientResponse:
        headers = [header for header in request.headers if header[0] != KEY_HEADER]
        # Anthropic accepts the key as a bearer token or in `x-api-key`. Use the form that the client used.
        if key:
            is_bearer = request.vendor == "openai" or len(headers) == len(request.headers)
            headers.append(("authorization", f"Bearer {key}") if is_bearer else (KEY_HEADER, key))
        headers.append(("content-type", "application/json"))
        url = f"{self.base_url}{request.path}{'?' if request.query else ''}{request.query}"
        self._route.check()
        departure = Departure()
        try:
            with departure.noted():
                return await self._session.request(
                    request.method,
                    url,
                    data=body or None,
                    headers=headers,
                    allow_redirects=False,
                    trace_request_ctx=departure,
                )
        except (aiohttp.ClientError, OSError) as error:
            if departure.has_left:
                raise
            why = getattr(error, "strerror", None) or getattr(error, "status", None) or type(error).__name__
            raise Unreachable(f"no connection to {self._route.shown}: {why}", hint=self._route.hint) from None
        except ValueError:  # Do not pass on this error's text, since it may quote the API key.
            raise Rejected(
                "a header has a character that HTTP does not allow",
                hint="does the vendor's key have a line break?",
            ) from None
