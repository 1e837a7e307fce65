"""Secrets for agents on other nodes: these have no AIP_HOME, so a cell asks the control node for each secret by name.

The answer is sealed for the process that asks (`admission.py`), and is stored nowhere. Only cells are answered, and only a node
that was admitted can be one.
"""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec

from aip import secret
from aip.errors import Denied, PlatformUnavailable
from aip.runtime.peer_identity import PEER, PeerIdentity, PeerProver
from aip.runtime.ports import CellLost, Clock, NotSent
from aip.settings import Home

from ..ipc.paths import CONTROL
from ..ipc.peers import NONCE_BYTES, by_name
from .admission import JoiningNode, seal_for_node

METHOD = "secret"
WAIT_S = 10.0  # For a control node whose agent is being restarted.
PAUSE_S = 0.2


class Question(msgspec.Struct, frozen=True):
    name: str
    public: bytes


_encode = msgspec.msgpack.Encoder().encode
_question = msgspec.msgpack.Decoder(Question)


class ControlSecrets:
    """Asks the control node, in the name of a cell."""

    def __init__(self, prover: PeerProver, clock: Clock) -> None:
        self._prover = prover
        self._clock = clock

    def __call__(self, name: str) -> str:
        """The value of a secret. It blocks, and may be called anywhere, also on an event loop. Raises `NotFound`."""
        with ThreadPoolExecutor(1, "aip-secret") as thread:
            return thread.submit(asyncio.run, self._ask(name)).result()

    async def _ask(self, name: str) -> str:
        keys, deadline = JoiningNode(), time.monotonic() + WAIT_S
        question = _encode(Question(name, keys.public))
        while True:
            try:
                return keys.opened(await self._request(question)).decode()
            except (NotSent, CellLost) as error:
                if time.monotonic() > deadline:
                    raise PlatformUnavailable(
                        f"the control node, which has the secret {name}, does not answer"
                    ) from error
            await asyncio.sleep(PAUSE_S)

    async def _request(self, question: bytes) -> bytes:
        seal = self._prover.seal(CONTROL, METHOD, question, self._clock(), os.urandom(NONCE_BYTES))
        sealed: bytes
        sealed, _ = await by_name(CONTROL, lambda agent: agent.serve.remote(METHOD, question, seal))
        return sealed


async def answer(home: Home, payload: bytes) -> bytes:
    """A secret of this home, sealed for the cell that asks. Raises `Denied` for other processes, and `NotFound`."""
    peer: PeerIdentity | None = PEER.get()
    if peer is None or not peer.name.startswith("cell-"):
        raise Denied(f"{peer} gets no secrets", hint="`aip.secret.resolve` reads them on the control node")
    question = _question.decode(payload)
    value = await asyncio.to_thread(secret.resolve, f"{secret.PREFIX}{question.name}", home)
    return seal_for_node(question.public, value.encode())
