"""Serves secrets to agents on other nodes. Those nodes have no AIP_HOME, so a cell asks the control node for each secret.

The answer is encrypted for the requesting process (`admission.py`), and is never stored. Only cells get an answer, and they run
only on admitted nodes. A model's API key goes only to that model's cells (`root/node_cells.py`).
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from aip import secret
from aip.errors import Denied, PlatformUnavailable
from aip.runtime.delivery.peer_identity import PEER, PeerProver
from aip.runtime.ports import CellLost, Clock, NotSent
from aip.storage.settings import Home

from ..clients.node import ControlClient
from ..ipc.peers import NONCE_BYTES, by_name
from ..ipc.request import Request
from .admission import JoiningNode, seal_for_node

WAIT_S = 10.0  # How long to keep retrying while the control node's agent restarts.
PAUSE_S = 0.2


class ControlSecrets(ControlClient):
    """Fetches secrets from the control node for a cell.

    It calls through Ray, so that it works in any thread. The cell's usual connections (`Peers`) work only on the cell's event
    loop.
    """

    def __init__(self, prover: PeerProver, clock: Clock) -> None:
        self._prover = prover
        self._clock = clock

    def __call__(self, name: str) -> str:
        """Return a secret's value. This blocks, but may be called from any thread, even on an event loop. Raises `NotFound`."""
        keys = JoiningNode()
        try:
            with ThreadPoolExecutor(1, "aip-secret") as thread:
                return keys.opened(
                    thread.submit(asyncio.run, self.secret(name, keys.public)).result()
                ).decode()
        except (NotSent, CellLost) as error:
            raise PlatformUnavailable(
                f"the control node, which has the secret {name}, does not answer"
            ) from error

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        deadline = time.monotonic() + WAIT_S
        while True:
            seal = self._prover.seal(
                self.process, request.name, payload, self._clock(), os.urandom(NONCE_BYTES)
            )
            try:
                return await self._send(request.name, payload, seal)
            except NotSent, CellLost:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(PAUSE_S)

    async def _send(self, method: str, payload: bytes, seal: bytes) -> bytes:
        return bytes(
            (await by_name(self.process, lambda agent: agent.serve.remote(method, payload, seal)))[0]
        )


async def answer(
    home: Home, may_read: Callable[[str, str], Awaitable[bool]], name: str, public: bytes
) -> bytes:
    peer = PEER.get()
    if peer is None or not peer.name.startswith("cell-"):
        raise Denied(
            f"{peer} gets no secrets: only cells may request them",
            hint="`aip.secret.resolve` reads them on the control node",
        )
    if not await may_read(peer.name, name):
        raise Denied(
            f"the secret {name} is the key of a model, which agents on other nodes do not get",
            hint="call the model with ctx.model, or store a key for the agent under another name",
        )
    value = await asyncio.to_thread(secret.resolve, f"{secret.PREFIX}{name}", home)
    return seal_for_node(public, value.encode())
