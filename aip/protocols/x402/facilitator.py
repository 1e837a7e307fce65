"""The client for an x402 facilitator, which verifies payments and settles them on the chain.

A response that is late, too large, a redirect or otherwise not valid x402 counts as no response. For `verify` that is an error,
and nothing has happened. After `settle` the money may have moved, so the outcome is `unknown`, unless the request was never
sent or the facilitator refused the login.

A refusal comes with status 200 from the official facilitator, and with 400 from those of x402-rs and Coinbase.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import httpx2
import msgspec

from ...base.system.ownership import owned_client
from ...base.system.tls import trusting
from ...errors import AIPError
from ...governance.effects.proxy import Proxy
from .errors import FacilitatorFailed, PaymentNeeded
from .payment import Outcome, State

VERIFY_S = 10.0
SETTLE_S = 30.0  # Settling waits for the chain, which takes several seconds.
ANSWER_BYTES_MAX = 65_536
WORD_CHARS_MAX = 200
LOGIN_STATUSES = frozenset({401, 403})
# The excluded statuses mean "not now", and 409 may mean that this very payment is being settled.
REFUSAL_STATUSES = frozenset(range(400, 500)) - {408, 409, 425, 429}
# A facilitator gives this reason if it has sent a payment to the blockchain but has no confirmation yet. The official
# facilitator then expects the settle request to be repeated.
PENDING = "settlement_pending"


class _Verified(msgspec.Struct, rename="camel"):
    is_valid: bool
    invalid_reason: str | None = None
    payer: str | None = None


class _Settled(msgspec.Struct, rename="camel"):
    success: bool
    transaction: str = ""
    network: str = ""
    error_reason: str | None = None
    payer: str | None = None


class _Refusal(msgspec.Struct, rename="camel"):
    """The body of a 4xx response to `verify` or `settle`."""

    is_valid: bool | None = None
    success: bool | None = None
    invalid_reason: str | None = None
    error_reason: str | None = None
    transaction: str | None = None

    @property
    def is_clear(self) -> bool:
        """Whether this response is a definite refusal.

        A refusal that names a transaction is not definite, since the blockchain could still confirm that transaction.
        """
        return {self.is_valid, self.success} - {None} == {False} and not self.transaction

    @property
    def reason(self) -> str | None:
        return self.error_reason or self.invalid_reason


T = TypeVar("T", _Verified, _Settled)


class _Unsent(FacilitatorFailed):
    """The facilitator did not process the request, because the connection or the login failed."""


class Facilitator:
    def __init__(
        self,
        url: str,
        login: Callable[[str], dict[str, str]] | None = None,
        proxy: Proxy | None = None,
        on_fault: Callable[[AIPError], None] = lambda error: None,
    ) -> None:
        """`login` returns the authentication headers for a URL.

        `on_fault` receives the error if the credentials for the facilitator or the proxy are unavailable.
        """
        self.url = url.rstrip("/")
        self._login = login
        self._proxy = proxy
        self._on_fault = on_fault
        self._clients: dict[tuple[str, ...], httpx2.AsyncClient] = {}  # One client per proxy URL and login.

    async def close(self) -> None:
        for client in self._clients.values():
            await client.aclose()

    async def verify(self, request: bytes, payer: str) -> None:
        """Have the facilitator verify a payment. Raise `PaymentNeeded` if it is invalid, or `FacilitatorFailed`."""
        reply = await self._ask("verify", request, VERIFY_S, _Verified)
        if isinstance(reply, _Refusal):
            reply = _Verified(False, reply.reason)
        if not reply.is_valid:
            reason = (reply.invalid_reason or "no reason given")[:WORD_CHARS_MAX]
            raise PaymentNeeded(
                f"the payment is invalid: {reason}", hint="sign a new one", reason="invalid", word=reason
            )
        if reply.payer is not None and reply.payer.lower() != payer:
            raise FacilitatorFailed(
                f"{self.url} has verified the payment for the wrong payer, not the payer named in the request"
            )

    async def settle(self, request: bytes, payer: str, network: str) -> Outcome:
        try:
            reply = await self._ask("settle", request, SETTLE_S, _Settled)
        except _Unsent as error:
            return Outcome(State.UNSENT, error.message)
        except FacilitatorFailed as error:
            return Outcome(State.UNKNOWN, error.message)
        if isinstance(reply, _Refusal):
            reply = _Settled(False, error_reason=reply.reason)
        if reply.success and (
            not reply.transaction or reply.network != network or (reply.payer or payer).lower() != payer
        ):
            return Outcome(State.UNKNOWN, f"{self.url} has settled something else")
        if reply.success:
            return Outcome(State.PAID, reply.transaction[:WORD_CHARS_MAX])
        reason = (reply.error_reason or "no reason given")[:WORD_CHARS_MAX]
        return Outcome(State.UNKNOWN if reason == PENDING else State.REFUSED, reason)

    async def _ask(self, what: str, request: bytes, within_s: float, kind: type[T]) -> T | _Refusal:
        """Post a request to the facilitator and parse its response. Raise `FacilitatorFailed` if there is no valid one."""
        url = f"{self.url}/{what}"
        try:
            async with asyncio.timeout(within_s):
                status, data = await self._post(url, request)
        except TimeoutError:
            raise FacilitatorFailed(f"{url} does not answer within {within_s:g} s") from None
        except (httpx2.ConnectError, httpx2.ProxyError) as error:
            through = " through the proxy" if isinstance(error, httpx2.ProxyError) else ""
            raise _Unsent(f"{url} cannot be reached{through}: {error}") from None
        except httpx2.HTTPError as error:
            raise FacilitatorFailed(f"{url} does not answer: {error or type(error).__name__}") from None
        if status in LOGIN_STATUSES:
            raise _Unsent(
                f"{url} needs a login, or refuses this platform's login (status {status}): "
                "the platform's owner must set a valid login under `facilitator` in aip.yaml"
            )
        with suppress(msgspec.DecodeError, RecursionError):
            if status == 200:
                return msgspec.json.decode(data, type=kind)
            refusal = msgspec.json.decode(data, type=_Refusal)
            if (
                status in REFUSAL_STATUSES
                and refusal.is_clear
                and (kind is _Settled or refusal.is_valid is False)
            ):
                return refusal
        if status == 200:
            raise FacilitatorFailed(f"{url} sent a response that is not valid x402")
        raise FacilitatorFailed(f"{url} answers with status {status}, and without a valid x402 result")

    async def _post(self, url: str, request: bytes) -> tuple[int, bytes]:
        headers, data = {"Content-Type": "application/json", "Accept": "application/json"}, b""
        try:
            headers |= self._login(url) if self._login else {}
            http = await self._client()
        except AIPError as error:  # Hide this error from the payer, since it may name local files.
            self._on_fault(error)
            raise _Unsent(
                f"the request to {url} cannot be made, as its credentials are unavailable: see this platform's audit log"
            ) from None
        async with http.stream("POST", url, content=request, headers=headers) as answer:
            async for part in answer.aiter_bytes():
                data += part
                if len(data) > ANSWER_BYTES_MAX:
                    raise FacilitatorFailed(
                        f"{url} answers with more than {ANSWER_BYTES_MAX} bytes, the size limit"
                    )
        return answer.status_code, data

    async def _client(self) -> httpx2.AsyncClient:
        """Return the HTTP client for the currently configured proxy. Older clients stay open for settlements in progress."""
        proxy = await self._proxy.for_httpx(self.url) if self._proxy else None
        route = (str(proxy.url), *proxy.headers.values()) if proxy else ()
        if route not in self._clients:
            # Ignore the environment's proxies, and set no timeout, since each request has its own.
            self._clients[route] = httpx2.AsyncClient(
                verify=trusting(), follow_redirects=False, trust_env=False, timeout=None, proxy=proxy
            )
            owned_client(self._clients[route], httpx2.AsyncClient.aclose)
        return self._clients[route]
