"""Requests to the orchestrator, and the base of clients whose process it starts on demand."""

from __future__ import annotations

import time
from typing import Any

from ..ipc.request import Client, Request, idempotent

START_WITHIN_S = 60.0  # A first use waits for Ray to start the process, which takes long on a busy machine.


class OrchestratorClient(Client):
    process = "orchestrator"

    @idempotent
    async def want_broker(self) -> None: ...

    @idempotent
    async def want_bank(self) -> None: ...

    @idempotent
    async def want_effects(self) -> None: ...


class OnDemandClient(Client):
    """The client of a process that is started by its first use."""

    _is_started = False
    _up_by_s = 0.0

    async def want(self, orchestrator: OrchestratorClient) -> None:
        raise NotImplementedError

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        if not self._is_started:
            await self.want(OrchestratorClient(self.peers, timeout_s=timeout_s))
            self._is_started, self._up_by_s = True, time.monotonic() + START_WITHIN_S
        answer = await super().retrying(request, payload, max(timeout_s, self._up_by_s - time.monotonic()))
        self._up_by_s = 0.0
        return answer
