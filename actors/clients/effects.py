"""Requests to the effect gateway. A cell's request carries a signed stamp that proves which cell and agent it comes from."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from typing import TYPE_CHECKING, Any

import msgspec

from aip.errors import DeadlineExceeded, PlatformUnavailable

# These modules also define the gateway's errors, which are decoded to their own class only if that class is imported.
from aip.governance.effects.connector import KeyedSemaphore
from aip.governance.effects.request_auth import Stamp, signed, stamp_of
from aip.governance.kill import KillCheck
from aip.runtime import codec
from aip.runtime.envelope import WAITED_S_MAX, Envelope
from aip.runtime.ports import Clock
from aip.storage.settings import Home

from ..ipc.peers import Peers
from ..ipc.platform_keys import cell_stamp_key
from ..ipc.request import Client, Encoded, Request, at_most_once, idempotent
from .orchestrator import OrchestratorClient

if TYPE_CHECKING:
    from aip.governance.effects.store_and_forward import KeptEffect

# The maximum number of effects that one cell sends through a connector at once. The gateway's queue has room for four times as
# many.
AT_ONCE = 200


class EffectsClient(Client):
    """The client of the effect gateway.

    It starts the gateway at first use and after an outage, without extending the caller's deadline.
    """

    process = "effects"
    late_types = {"KeptEffect": "aip.governance.effects.store_and_forward"}
    _is_started = False

    async def start(self) -> None:
        if not self._is_started:
            await OrchestratorClient(self.peers).want_effects()
            self._is_started = True

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        await self.start()
        try:
            return await super().retrying(request, payload, timeout_s)
        except PlatformUnavailable:
            self._is_started = False
            raise

    @at_most_once
    async def effect(self, stamp_and_request: tuple[Stamp, bytes], /) -> Encoded: ...

    @idempotent
    async def send_kept(self, effect_and_credential: tuple[KeptEffect, str], /) -> None:
        """Send an effect that the broker has queued.

        While effects.yaml is unreadable, raise `NotTaken`, so that it stays queued.
        """

    @idempotent
    async def describe(self, connector: str, request: Any) -> str: ...

    @idempotent
    async def producer(self) -> str:
        """Return the name under which this generation of the gateway writes to the audit log."""

    @idempotent
    async def connectors(self) -> dict[str, dict[str, Any]]:
        """Return the connectors as configured in the file, with only the names of their secrets."""

    @idempotent
    async def reload(self) -> list[str]:
        """Apply effects.yaml as a whole, or not at all. Secrets are read again within a minute."""


class StampedEffects:
    """Implements `Effects` for one generation of one cell, by sending requests to the effect gateway.

    Each request carries a stamp, a proof of origin that is signed with the cell's key. The key is issued when the cell opens.
    If a kill order revokes the key, requests are refused until that order is relaxed and a new key is issued.
    """

    def __init__(
        self,
        peers: Peers,
        home: Home,
        cell: str,
        generation: int,
        revision: Callable[[], int],
        check: KillCheck,
        clock: Clock,
        *,
        names: Callable[[str], tuple[str, ...]],
        left: Callable[[str], tuple[tuple[str, int], ...]],
        reputation: Callable[[str, Envelope], float],
    ) -> None:
        """The callbacks supply policy facts that only a cell knows: an agent's `names`, `reputation` and budget `left`."""
        self._gateway = EffectsClient(peers)
        self._home = home
        self._check = check
        self._clock = clock
        self._names = names
        self._left = left
        self._reputation = reputation
        self._cell = cell
        self._generation = generation
        self._revision = revision
        self._issue()
        self._places = KeyedSemaphore(AT_ONCE)
        self._count = 0  # A request counter, which makes each signed request unique.

    def _issue(self) -> None:
        self._issued = self._check.orders.epoch
        self._key = cell_stamp_key(self._home, self._cell, self._generation, self._issued)

    async def perform(
        self,
        cause: Envelope,
        agent: str,
        incarnation: int,
        connector: str,
        request: Any,
        key: str,
        until: float,
        in_queue: AbstractContextManager[None] | None = None,
    ) -> Any:
        # Start the gateway before signing the request, since the signature's timestamp could expire during the start.
        await self._gateway.start()
        body = codec.encode(request)
        began = self._clock()
        latest = (max(cause.deadline, cause.deadline_max) or until + WAITED_S_MAX) if in_queue else until
        try:
            async with asyncio.timeout(latest - began) as waiting, AsyncExitStack() as place:
                with in_queue or nullcontext():
                    await place.enter_async_context(self._places.acquire(connector))
                # The timeout covered only the wait for the semaphore. The gateway has its own timeout for the effect.
                waiting.reschedule(None)
                until = min(until + self._clock() - began, latest)
                self._count += 1
                # The signed stamp contains the time, so create it only after waiting for the semaphore.
                stamp = stamp_of(
                    cause,
                    cell=self._cell,
                    generation=self._generation,
                    agent=agent,
                    incarnation=incarnation,
                    epoch=self._revision(),
                    at=self._clock(),
                    nonce=str(self._count),
                    connector=connector,
                    key=key,
                    deadline=until,
                    names=self._names(agent),
                    left=self._left(cause.budget),
                    reputation=self._reputation(agent, cause),
                )
                stamp = self._issued_for(stamp)
                effect = self._gateway.effect.within(max(1.0, until - stamp.at))
                return codec.decode(await effect((signed(stamp, self._key, body), body)))
        except TimeoutError:
            if not waiting.expired():
                raise
            raise DeadlineExceeded(
                f"not done: it timed out while queued for {connector}", waited=True
            ) from None

    def _issued_for(self, stamp: Stamp) -> Stamp:
        """Return `stamp` with `issued` set to the number of the newest kill order at the time the signing key was issued.

        A kill order may have revoked this cell's signing key. If that order no longer applies, issue a new key first.
        """
        envelope = stamp.as_envelope()
        void = self._check.credential(envelope, self._issued) is not None
        if void and self._check.peek(envelope, stamp.at) is None:
            self._issue()
        return msgspec.structs.replace(stamp, issued=self._issued)
