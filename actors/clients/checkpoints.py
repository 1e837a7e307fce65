"""States of agents and records of their effects, kept by the checkpoint shard."""

from __future__ import annotations

import asyncio
from typing import cast

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.disk_space import with_room
from aip.runtime.ports import Activated, EffectGrant

from ..ipc.peers import Peers

SHARD = "checkpoint-0"
OUTCOMES_GATHER_S = 0.02  # Of kept effects, for which nothing waits. Some hundred come meanwhile at most.
_activated = msgspec.msgpack.Decoder(list[Activated])
_granted = msgspec.msgpack.Decoder(list[tuple[EffectGrant | None, ErrorRecord | None]])

_encode = msgspec.msgpack.Encoder().encode


class ShardCheckpoints:
    """`Checkpoints` over the shard's process. Activations travel together; so do intents of effects, and their outcomes."""

    def __init__(self, peers: Peers, *, soon: bool = False) -> None:
        """With `soon`, records of effects are on disk soon after their answers, not before, and outcomes gather for a moment."""
        self._peers = peers
        self._soon = soon
        self._begin, self._end = ("begin_soon", "end_soon") if soon else ("begin", "end")
        self._activations = Batcher(self._activate_all, lambda request: len(request[0]))
        self._begins = Batcher(self._begin_all)
        self._ends = Batcher(self._end_all)

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return await self._activations.submit((agent, cell, epoch, force))

    async def _activate_all(self, requests: list[tuple[str, str, int, bool]]) -> list[Activated]:
        return _activated.decode(await self._peers.request_with_retry(SHARD, "activate", _encode(requests)))

    async def save(self, agent: str, incarnation: int, state: bytes) -> None:
        await self._peers.request_with_retry(SHARD, "save", _encode((agent, incarnation, state)))

    async def release(self, agent: str, incarnation: int) -> None:
        await self._peers.request_with_retry(SHARD, "release", _encode((agent, incarnation)))

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, name: str, idempotent: bool
    ) -> EffectGrant:
        return await self.begin_for("", agent, incarnation, key, idempotent)

    def begin_for(
        self, cell: str, agent: str, incarnation: int, key: str, idempotent: bool
    ) -> asyncio.Future[EffectGrant]:
        """Begin an effect on behalf of `cell`, which must hold the agent; without a name, on behalf of this process."""
        return self._begins.submit(_encode((agent, incarnation, key, idempotent, cell)))

    async def _begin_all(self, requests: list[bytes]) -> list[EffectGrant | AIPError]:
        # A second request would be answered with `doubt`.
        answers = _granted.decode(
            await self._peers.request_at_most_once(SHARD, self._begin, _encode(requests))
        )
        return [from_record(error) if error else cast(EffectGrant, grant) for grant, error in answers]

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await self.end(agent, key, result)

    def end(self, agent: str, key: str, result: bytes | None) -> asyncio.Future[None]:
        """Report the outcome of an effect; done when that is durable."""
        return self._ends.submit(_encode((agent, key, result)))

    async def _end_all(self, requests: list[bytes]) -> list[None]:
        # They have happened. An outcome that a full disk refuses would leave its effect in doubt.
        await with_room(lambda: self._peers.request_with_retry(SHARD, self._end, _encode(requests)))
        if self._soon:
            await asyncio.sleep(OUTCOMES_GATHER_S)
        return [None] * len(requests)
