"""The client for agent states and effect records, which the checkpoint shard stores."""

from __future__ import annotations

import asyncio
from typing import cast

from aip.errors import AIPError, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.journal.disk_space import with_room
from aip.runtime.ports import Act, Activated, Attempted, EffectGrant
from aip.runtime.state.doubt import Doubt

from ..ipc.peers import Peers
from .shard import Intent, Outcome, ShardClient

# The batching delay for the outcomes of queued effects. No caller waits for them, and a batch has at most a few hundred.
OUTCOMES_GATHER_S = 0.02


class ShardCheckpoints:
    """Implements `Checkpoints` through the shard's process. Activations, effect intents and outcomes are each batched."""

    def __init__(self, peers: Peers, *, soon: bool = False) -> None:
        """With `soon`, the checkpoint shard confirms an effect's records without waiting for the disk.

        This client then also collects the outcomes of effects for longer before it sends a batch.
        """
        shard = ShardClient(peers)
        self._soon = soon
        self._save, self._release, self._doubt = shard.save, shard.release, shard.doubt
        self._count_tries, self._read_acts, self._add_acts = (
            shard.count_tries,
            shard.read_acts,
            shard.add_acts,
        )
        self._stand_for_twin = shard.stand_for_twin
        self.make_way = shard.make_way
        self._begin, self._end = (shard.begin_soon, shard.end_soon) if soon else (shard.begin, shard.end)
        self._activations = Batcher(shard.activate, lambda item: len(item[0]))
        self._begins = Batcher(self._begin_all, lambda item: len(item[0]) + len(item[2]))
        self._ends = Batcher(self._end_all, lambda item: len(item[0]) + len(item[1]) + len(item[2] or b""))

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return await self._activations.submit((agent, cell, epoch, force))

    async def save(self, agent: str, incarnation: int, state: bytes) -> None:
        await self._save((agent, incarnation, state))

    async def release(self, agent: str, incarnation: int) -> None:
        await self._release((agent, incarnation))

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, name: str, idempotent: bool
    ) -> EffectGrant:
        return await self.begin_for("", agent, incarnation, key, idempotent)

    def begin_for(
        self, cell: str, agent: str, incarnation: int, key: str, idempotent: bool
    ) -> asyncio.Future[EffectGrant]:
        """Record the intent to perform an effect, for an `agent` that `cell` must be hosting.

        An empty `cell` means the calling process.
        """
        return self._begins.submit((agent, incarnation, key, idempotent, cell))

    async def _begin_all(self, intents: list[Intent]) -> list[EffectGrant | AIPError]:
        answers = await self._begin(intents)
        return [from_record(error) if error else cast(EffectGrant, grant) for grant, error in answers]

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await self.end(agent, key, result)

    async def count_tries(self, agent: str, incarnation: int, key: str, at_least: int) -> int:
        return await self._count_tries(agent, incarnation, key, at_least)

    async def read_acts(self, agent: str, incarnation: int, key: str) -> list[Act]:
        return await self._read_acts(agent, incarnation, key)

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        await self._add_acts(agent, incarnation, to, acts, syncs)

    async def stand_for_twin(self, agent: str, incarnation: int, heir: str) -> None:
        await self._stand_for_twin(agent, incarnation, heir)

    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        return await self._doubt(doubt, is_audited)

    def end(self, agent: str, key: str, result: bytes | None) -> asyncio.Future[None]:
        """Report an effect's outcome. The future completes when the outcome is durable."""
        return self._ends.submit((agent, key, result))

    async def _end_all(self, outcomes: list[Outcome]) -> list[None]:
        # If the disk is full, wait for space: these effects have happened, and would be in doubt without a stored outcome.
        await with_room(lambda: self._end(outcomes))
        if self._soon:
            await asyncio.sleep(OUTCOMES_GATHER_S)
        return [None] * len(outcomes)


class NodeCellCheckpoints(ShardCheckpoints):
    """Checkpoints for a cell whose agents also run on other nodes. Nothing is stored in the checkpoint shard."""

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        # Among an agent's instances, the one with the highest incarnation number wins. Return the lowest number, so that this
        # instance never displaces the instance on the control node.
        return Activated(1)

    async def release(self, agent: str, incarnation: int) -> None:
        """Do nothing, since `activate` did not register the agent with the checkpoint shard."""
