"""Connects to the organisation's OPA server, as configured under `opa:` in aip.yaml.

The connection uses the configured secret and a circuit breaker.

A change to the file takes effect within half a second. An invalid file changes nothing. If the server cannot be reached, or its
CA certificate is missing, that counts as a refusal.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Mapping
from typing import Any

from aip import secret
from aip.errors import Unavailable
from aip.governance.policy.decision import Decision, is_fault
from aip.governance.policy.input import Input, read_input
from aip.governance.policy.opa_client import NAME, OpaClient, OpaSettings, OpaUnanswered, connect
from aip.orchestration.breaker import BreakerConfig, CircuitBreaker
from aip.storage.settings import Home

from ..records.live_settings import LOOK_EVERY_S, LiveSettings
from .local_policy import LocalPolicy

# Effects wait while this circuit breaker is open, so it probes the OPA server soon. The first probe comes after one second, and
# later probes are at most ten seconds apart.
CIRCUIT = BreakerConfig(window_calls=20, calls_min=5, open_s=1.0, open_max_s=10.0, half_open_calls=1)
QUESTION = {"kind": "effect", "subject": {"type": "nobody"}, "target": {"type": "http"}, "capability": "get"}


class CentralOpa:
    """Makes a policy also consult the OPA server that aip.yaml names, if any."""

    def __init__(
        self,
        home: Home,
        policy: LocalPolicy,
        open_secret: Callable[[str], str],
        note: Callable[[str, str, Mapping[str, Any]], None],
    ) -> None:
        # `OpaSettings()` means no server. It is the fallback if aip.yaml is invalid and no earlier valid settings were saved.
        self._settings = LiveSettings(home, NAME, OpaSettings(), note)
        self._policy = policy
        self._open_secret = open_secret
        self._server: OpaClient | None = None

    async def follow(self) -> None:
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            await self.poll()

    async def poll(self) -> None:
        """Apply any change to aip.yaml."""
        if self._settings.poll():
            await self.ask()

    async def ask(self) -> None:
        """Make the policy consult the OPA server that is configured now, or no server if none is configured."""
        settings, before = self._settings.value, self._server
        try:
            self._server = await connect_opa(settings, self._open_secret) if settings.url else None
            self._policy.ask_also(self._server.decide if self._server else None)
        except Unavailable as error:
            self._server = None
            self._policy.ask_also(_refusing(error.message))
        if before is not None:
            await before.close()

    async def close(self) -> None:
        if self._server is not None:
            await self._server.close()


def _refusing(why: str) -> Callable[[Input], Any]:
    async def refuse(_: Input) -> Decision:
        raise OpaUnanswered(f"the organisation's OPA server cannot be asked: {why}")

    return refuse


async def connect_opa(settings: OpaSettings, open_secret: Callable[[str], str]) -> OpaClient:
    """Return a client for the server, without sending a request."""
    breaker = CircuitBreaker("opa", CIRCUIT, random.Random())
    return await connect(settings, breaker=breaker, clock=time.monotonic, secret=open_secret)


async def ask_opa_once(settings: OpaSettings, home: Home) -> str:
    """Ask the server about a sample effect. Returns the revisions of its policy. Raises `AIPError` if it gives no decision."""
    server = await connect_opa(settings, lambda reference: secret.resolve(reference, home))
    try:
        decision = await server.decide(read_input(QUESTION))
    finally:
        await server.close()
    if is_fault(decision):
        raise OpaUnanswered(f"{settings.url} gives no decision: {decision.reasons[0].text}")
    return decision.revision
