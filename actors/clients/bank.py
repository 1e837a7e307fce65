"""The bank, for a process that has payments made. Payments that are made at the same time share a request and an fsync."""

from __future__ import annotations

import asyncio
import os
import random
import time
from typing import Any

import msgspec

from aip.economy.bank import Payment
from aip.errors import AIPError, ErrorRecord, from_record
from aip.ids import new_id
from aip.runtime.batcher import Batcher

from ..ipc.peers import Peers

ROOT, BANK = "orchestrator", "bank"

_encode = msgspec.msgpack.Encoder().encode
_answers = msgspec.msgpack.Decoder(list[dict[str, Any] | ErrorRecord])


class BankClient:
    """Belongs to one event loop. Each request is tried for `timeout_s` while the bank is being restarted."""

    def __init__(self, peers: Peers, timeout_s: float = 30.0) -> None:
        self._peers = peers
        self._timeout_s = timeout_s
        self._is_started = False
        self._rng = random.Random(os.urandom(16))
        self._payments: Batcher[msgspec.Raw, dict[str, Any]] = Batcher(self._send)

    def transfer(
        self, source: str, target: str, usd_micro: int, *, by: str, purpose: str = "", id: str = ""
    ) -> asyncio.Future[dict[str, Any]]:
        """Move money between accounts: done with the payer's balance when it is durable. The same `id` is the same payment."""
        # The bank may end before it answers. Then the request is repeated, and its id must be the same.
        payment = Payment(id or new_id("b", time.time(), self._rng), source, target, usd_micro, by, purpose)
        return self._payments.submit(msgspec.Raw(_encode(payment)))

    async def _send(self, payments: list[msgspec.Raw]) -> list[dict[str, Any] | AIPError]:
        if not self._is_started:
            await self._peers.request_with_retry(ROOT, "want_bank", timeout_s=self._timeout_s)
            self._is_started = True
        found = await self._peers.request_with_retry(BANK, "transfer", _encode(payments), self._timeout_s)
        return [from_record(one) if isinstance(one, ErrorRecord) else one for one in _answers.decode(found)]
