"""States of agents and records of their effects, kept by the checkpoint shard."""

from __future__ import annotations

import asyncio
from typing import cast

from aip.errors import AIPError, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.journal.disk_space import with_room
from aip.runtime.ports import Activated, EffectGrant
from aip.runtime.state.doubt import Doubt

from ..ipc.peers import Peers
from .shard import Intent, Outcome, ShardClient

OUTCOMES_GATHER_S = 0.02  # Of kept effects, for which nothing waits. Some hundred come meanwhile at most.


class ShardCheckpoints:
    """`Checkpoints` over the shard's process. Activations travel together; so do intents of effects, and their outcomes."""

    def __init__(self, peers: Peers, *, soon: bool = False) -> None:
        """With `soon`, records of effects are on disk soon after their answers, not before, and outcomes gather for a moment."""
        shard = ShardClient(peers)
        self._soon = soon
        self._save, self._release, self._doubt = shard.save, shard.release, shard.doubt
        self._count_tries = shard.count_tries
        self._begin, self._end = (shard.begin_soon, shard.end_soon) if soon else (shard.begin, shard.end)
        self._activations = Batcher(shard.activate, lambda one: len(one[0]))
        self._begins = Batcher(self._begin_all, lambda one: len(one[0]) + len(one[2]))
        self._ends = Batcher(self._end_all, lambda one: len(one[0]) + len(one[1]) + len(one[2] or b""))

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
        """Begin an effect on behalf of `cell`, which must hold the agent; without a name, on behalf of this process."""
        return self._begins.submit((agent, incarnation, key, idempotent, cell))

    async def _begin_all(self, intents: list[Intent]) -> list[EffectGrant | AIPError]:
        answers = await self._begin(intents)
        return [from_record(error) if error else cast(EffectGrant, grant) for grant, error in answers]

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await self.end(agent, key, result)

    async def count_tries(self, agent: str, incarnation: int, key: str, at_least: int) -> int:
        return await self._count_tries(agent, incarnation, key, at_least)

    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        return await self._doubt(doubt, is_audited)

    def end(self, agent: str, key: str, result: bytes | None) -> asyncio.Future[None]:
        """Report the outcome of an effect; done when that is durable."""
        return self._ends.submit((agent, key, result))

    async def _end_all(self, outcomes: list[Outcome]) -> list[None]:
        # They have happened. An outcome that a full disk refuses would leave its effect in doubt.
        await with_room(lambda: self._end(outcomes))
        if self._soon:
            await asyncio.sleep(OUTCOMES_GATHER_S)
        return [None] * len(outcomes)


class NodeCellCheckpoints(ShardCheckpoints):
    """Agents of a node cell are active on several nodes at once. They hold nothing at the shard, and store nothing."""

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return Activated(1)  # Never newer than the activation on the control node.

    async def release(self, agent: str, incarnation: int) -> None:
        """It was never held."""
