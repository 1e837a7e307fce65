"""The two requests to a facilitator, which verifies payments and settles them on the chain.

An answer that is late, too large, a redirect or anything else than x402 says counts as none. For `verify` that is an error, after
which nothing has happened. After `settle` the money may have moved: the outcome is `unknown`, unless nothing was sent, or the
facilitator has refused the login.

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
from ...errors import AIPError
from ...governance.effects.proxy import Proxy
from .errors import FacilitatorFailed, PaymentNeeded
from .payment import Outcome, State

VERIFY_S = 10.0
SETTLE_S = 30.0  # It waits for the chain, which takes some seconds.
ANSWER_BYTES_MAX = 65_536
WORD_CHARS_MAX = 200
LOGIN_STATUSES = frozenset({401, 403})
# The others of 4xx say "not now", and 409 may mean that this very payment is being settled.
REFUSAL_STATUSES = frozenset(range(400, 500)) - {408, 409, 425, 429}
PENDING = "settlement_pending"  # Sent to the chain, and not confirmed: the official facilitator wants to be asked again.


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
    """The body of an answer with a status of 4xx, to either request."""

    is_valid: bool | None = None
    success: bool | None = None
    invalid_reason: str | None = None
    error_reason: str | None = None
    transaction: str | None = None

    @property
    def is_clear(self) -> bool:
        """Whether it says no, and names no transaction, which might still be confirmed."""
        return {self.is_valid, self.success} - {None} == {False} and not self.transaction

    @property
    def reason(self) -> str | None:
        return self.error_reason or self.invalid_reason


T = TypeVar("T", _Verified, _Settled)


class _Unsent(FacilitatorFailed):
    """The facilitator has not worked on the request: there was no connection, or no login."""


class Facilitator:
    def __init__(
        self,
        url: str,
        login: Callable[[str], dict[str, str]] | None = None,
        proxy: Proxy | None = None,
        on_fault: Callable[[AIPError], None] = lambda error: None,
    ) -> None:
        """`login` makes the headers for a URL. `on_fault` is told why a login, here or at the proxy, cannot be made."""
        self.url = url.rstrip("/")
        self._login = login
        self._proxy = proxy
        self._on_fault = on_fault
        self._clients: dict[tuple[str, ...], httpx2.AsyncClient] = {}  # By proxy and its login.

    async def close(self) -> None:
        for client in self._clients.values():
            await client.aclose()

    async def verify(self, request: bytes, payer: str) -> None:
        """Raises `PaymentNeeded` for a payment that is not good, and `FacilitatorFailed`."""
        said = await self._ask("verify", request, VERIFY_S, _Verified)
        if isinstance(said, _Refusal):
            said = _Verified(False, said.reason)
        if not said.is_valid:
            reason = (said.invalid_reason or "no reason given")[:WORD_CHARS_MAX]
            raise PaymentNeeded(
                f"the payment is invalid: {reason}", hint="sign a new one", reason="invalid", word=reason
            )
        if said.payer is not None and said.payer.lower() != payer:
            raise FacilitatorFailed(f"{self.url} has verified the payment of another payer")

    async def settle(self, request: bytes, payer: str, network: str) -> Outcome:
        try:
            said = await self._ask("settle", request, SETTLE_S, _Settled)
        except _Unsent as error:
            return Outcome(State.UNSENT, error.message)
        except FacilitatorFailed as error:
            return Outcome(State.UNKNOWN, error.message)
        if isinstance(said, _Refusal):
            said = _Settled(False, error_reason=said.reason)
        if said.success and (
            not said.transaction or said.network != network or (said.payer or payer).lower() != payer
        ):
            return Outcome(State.UNKNOWN, f"{self.url} has settled something else")
        if said.success:
            return Outcome(State.PAID, said.transaction[:WORD_CHARS_MAX])
        reason = (said.error_reason or "no reason given")[:WORD_CHARS_MAX]
        return Outcome(State.UNKNOWN if reason == PENDING else State.REFUSED, reason)

    async def _ask(self, what: str, request: bytes, within_s: float, kind: type[T]) -> T | _Refusal:
        """Raises `FacilitatorFailed`."""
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
                f"{url} needs a login, or refuses this platform's (status {status}): "
                "its owner sets one under `facilitator` in aip.yaml"
            )
        with suppress(msgspec.DecodeError, RecursionError):
            if status == 200:
                return msgspec.json.decode(data, type=kind)
            said = msgspec.json.decode(data, type=_Refusal)
            if status in REFUSAL_STATUSES and said.is_clear and (kind is _Settled or said.is_valid is False):
                return said
        if status == 200:
            raise FacilitatorFailed(f"{url} answers something else than x402 says")
        raise FacilitatorFailed(f"{url} answers with status {status}")

    async def _post(self, url: str, request: bytes) -> tuple[int, bytes]:
        headers, data = {"Content-Type": "application/json", "Accept": "application/json"}, b""
        try:
            headers |= self._login(url) if self._login else {}
            http = await self._client()
        except AIPError as error:  # Its text may name files of this machine, and payers read ours.
            self._on_fault(error)
            raise _Unsent(
                f"the login for {url} cannot be made: the audit log of this platform has the reason"
            ) from None
        async with http.stream("POST", url, content=request, headers=headers) as answer:
            async for part in answer.aiter_bytes():
                data += part
                if len(data) > ANSWER_BYTES_MAX:
                    raise FacilitatorFailed(f"{url} answers with more than {ANSWER_BYTES_MAX} bytes")
        return answer.status_code, data

    async def _client(self) -> httpx2.AsyncClient:
        """The client for the way that the operator names now. Others stay open, since a settlement may be under way there."""
        proxy = await self._proxy.for_httpx(self.url) if self._proxy else None
        way = (str(proxy.url), *proxy.headers.values()) if proxy else ()
        if way not in self._clients:
            # Without the proxies of the environment, and without a limit on time: each request has its own.
            self._clients[way] = httpx2.AsyncClient(
                follow_redirects=False, trust_env=False, timeout=None, proxy=proxy
            )
            owned_client(self._clients[way], httpx2.AsyncClient.aclose)
        return self._clients[way]
