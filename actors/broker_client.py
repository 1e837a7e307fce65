"""The broker, for a process that has messages sent. It is started by its first use.

Messages that are sent at the same time go to the broker in one request, in their order (`aip/runtime/batcher.py`). Each has an
answer of its own.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record
from aip.runtime.batcher import Batcher

from .peers import Peers

ROOT, BROKER = "orchestrator", "broker"
START_WITHIN_S = 60.0  # Its first use waits for Ray to start the process, which takes long on a busy machine.

_encode = msgspec.msgpack.Encoder().encode
_answers = msgspec.msgpack.Decoder(list[str | ErrorRecord])


class BrokerClient:
    """Belongs to one event loop. Each request is tried for `timeout_s` while the broker is being restarted."""

    def __init__(self, peers: Peers, timeout_s: float = 30.0) -> None:
        self._peers = peers
        self._timeout_s = timeout_s
        self._is_started = False
        self._up_by_s = 0.0
        self._messages: Batcher[msgspec.Raw, str] = Batcher(self._send)

    def send(self, message: Mapping[str, Any]) -> asyncio.Future[str]:
        """Have a message accepted, which has the fields of `aip.messaging.NewMessage`: done with its id when it is durable.

        It needs a key, since the request is repeated when the broker ends meanwhile.
        """
        return self._messages.submit(msgspec.Raw(_encode(message)))

    async def _send(self, messages: list[msgspec.Raw]) -> list[str | AIPError]:
        answers = _answers.decode(await self.request("send", _encode(messages)))
        return [one if isinstance(one, str) else from_record(one) for one in answers]

    async def ask(self, method: str, /, **arguments: Any) -> Any:
        """The answer of a method of the broker to an idempotent request."""
        return msgspec.msgpack.decode(await self.request(method, _encode(arguments)))

    async def request(self, method: str, payload: bytes) -> bytes:
        if not self._is_started:
            await self._peers.request_with_retry(ROOT, "want_broker", timeout_s=self._timeout_s)
            self._is_started, self._up_by_s = True, time.monotonic() + START_WITHIN_S
        timeout_s = max(self._timeout_s, self._up_by_s - time.monotonic())
        answer = await self._peers.request_with_retry(BROKER, method, payload, timeout_s)
        self._up_by_s = 0.0
        return answer
