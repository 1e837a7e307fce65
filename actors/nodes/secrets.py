"""Secrets for agents on other nodes: these have no AIP_HOME, so a cell asks the control node for each secret by name.

The answer is sealed for the process that asks (`admission.py`), and is stored nowhere. Only cells are answered, and only a node
that was admitted can be one. The key of a model goes only to the cells of that model (`root/node_cells.py`).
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

WAIT_S = 10.0  # For a control node whose agent is being restarted.
PAUSE_S = 0.2


class ControlSecrets(ControlClient):
    """Asks the control node, in the name of a cell. It calls through Ray, since the cell's `Peers` belong to the cell's loop."""

    def __init__(self, prover: PeerProver, clock: Clock) -> None:
        self._prover = prover
        self._clock = clock

    def __call__(self, name: str) -> str:
        """The value of a secret. It blocks, and may be called anywhere, also on an event loop. Raises `NotFound`."""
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
            except (NotSent, CellLost):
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
        raise Denied(f"{peer} gets no secrets", hint="`aip.secret.resolve` reads them on the control node")
    if not await may_read(peer.name, name):
        raise Denied(
            f"the secret {name} is the key of a model, which agents on other nodes do not get",
            hint="call the model with ctx.model, or store a key for the agent under another name",
        )
    value = await asyncio.to_thread(secret.resolve, f"{secret.PREFIX}{name}", home)
    return seal_for_node(public, value.encode())
