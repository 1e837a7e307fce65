"""Hands effects to the broker, which queues them until their receivers take them (`broker/kept_effects.py`)."""

from __future__ import annotations

import msgspec

from aip.errors import AIPError, from_record
from aip.governance.effects.store_and_forward import KeptEffect
from aip.runtime.batcher import Batcher

from ..clients.broker import BrokerClient, Offer

_encode = msgspec.msgpack.Encoder().encode


class BrokerKeeper:
    """The effect gateway's `Keeper`, which queues effects at the broker. Concurrent effects share a request and an fsync."""

    def __init__(self, broker: BrokerClient) -> None:
        self._broker = broker
        self._offers: Batcher[Offer, bool] = Batcher(self._send, lambda offer: len(offer.effect))

    async def keep_behind(self, effect: KeptEffect, credential: str) -> bool:
        return await self._offers.submit(Offer(_encode(effect), credential, may_leave=True))

    async def keep(self, effect: KeptEffect, credential: str, away: str) -> None:
        await self._offers.submit(Offer(_encode(effect), credential, away=away))

    async def _send(self, offers: list[Offer]) -> list[bool | AIPError]:
        answers = await self._broker.keep(offers)
        return [answer if isinstance(answer, bool) else from_record(answer) for answer in answers]
