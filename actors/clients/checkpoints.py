"""The client for agent states and effect records, which the checkpoint shard stores."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgspec

from aip.base.shield import shield
from aip.errors import AIPError, from_record
from aip.runtime.batcher import MESSAGE_BYTES_MAX, Batcher
from aip.runtime.journal.disk_space import with_room
from aip.runtime.ports import (
    ANY_REQUEST,
    Act,
    Activated,
    Attempted,
    Claim,
    ClaimChange,
    EffectGrant,
    EffectRequest,
    Logged,
)
from aip.runtime.state.doubt import Doubt

from ..ipc.peers import Peers
from .shard import (
    AddActs,
    AnyHolderRequest,
    ChangeClaim,
    CountTries,
    FindEffect,
    HolderAnswer,
    Intent,
    Outcome,
    ReadActs,
    Release,
    Save,
    ShardClient,
    StandForTwin,
)

# The batching delay for the outcomes of queued effects. No caller waits for them, and a batch has at most a few hundred.
OUTCOMES_GATHER_S = 0.02
# The next batch of outcomes waits at most this long for the answer to the last one. That answer waits for a commit, which takes
# minutes in an outage, and an outcome that has not reached the shard's journal is lost when the platform stops.
OUTCOMES_HELD_S_MAX = 0.05

_encode = msgspec.msgpack.Encoder().encode


class ShardCheckpoints:
    """Implements `Checkpoints` through the shard's process, in batches.

    States, logs of acts and releases share one ordered queue. Three kinds of request have a queue of their own: an activation may
    wait for a twin, an intent must not be resent, and an outcome waits out a full disk.
    """

    def __init__(self, peers: Peers, *, soon: bool = False, has_database: bool = False) -> None:
        """With `soon`, the checkpoint shard confirms an effect's records without waiting for the disk.

        This client then also collects the outcomes of effects for longer before it sends a batch.

        With `has_database`, an intent may be granted before its commit. The caller must await an audit entry before it acts.
        """
        shard = ShardClient(peers)
        self._soon = soon
        self._doubt, self._for_agents = shard.doubt, shard.for_agents
        self.follow_doubt, self.settle = shard.follow_doubt, shard.settle
        self._begin, self._end = (shard.begin_soon, shard.end_soon) if soon else (shard.begin, shard.end)
        if has_database:
            self._begin = shard.begin_before_audit
        self._activations = Batcher(shard.activate, lambda item: len(item[0]))
        # The largest state exceeds the size of a batch, and then travels alone.
        self._requests = Batcher[Any, HolderAnswer](
            self._send, lambda sent: min(len(sent), MESSAGE_BYTES_MAX)
        )
        self._begins = Batcher(self._begin_all, lambda item: len(item[0]) + len(item[2]))
        self._ends = Batcher(self._end_all, lambda item: len(item[0]) + len(item[1]) + len(item[2] or b""))

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        return await self._activations.submit((agent, cell, epoch, force))

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        await self._submit(Save(agent, incarnation, state, logged))

    async def release(self, agent: str, incarnation: int) -> None:
        await self._submit(Release(agent, incarnation))

    async def begin_effect(
        self,
        agent: str,
        incarnation: int,
        key: str,
        name: str,
        idempotent: bool,
        request: EffectRequest = ANY_REQUEST,
    ) -> EffectGrant:
        return await self.begin_for("", agent, incarnation, key, idempotent, request)

    def begin_for(
        self, cell: str, agent: str, incarnation: int, key: str, idempotent: bool, request: EffectRequest
    ) -> asyncio.Future[EffectGrant]:
        """Record the intent to perform an effect, for an `agent` that `cell` must be hosting.

        An empty `cell` means the calling process.
        """
        return self._begins.submit((agent, incarnation, key, idempotent, cell, request))

    async def _begin_all(self, intents: list[Intent]) -> list[EffectGrant | AIPError]:
        answers = await self._begin(intents)
        return [from_record(error) if error else cast(EffectGrant, grant) for grant, error in answers]

    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", syncs: bool = True
    ) -> EffectGrant:
        return (await self._submit(FindEffect(agent, incarnation, key, default, syncs))).grant

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        await shield(await self._ends.submit((agent, key, result)))

    async def count_tries(
        self, agent: str, incarnation: int, key: str, at_least: int, syncs: bool = True
    ) -> int:
        request = CountTries(agent, incarnation, key, at_least, syncs)
        # An outcome waits for a count without `syncs`, which therefore must not queue behind a commit.
        answer = await self._submit(request) if syncs else (await self._send([request]))[0]
        if isinstance(answer, AIPError):
            raise answer
        return answer.count

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        return (await self._submit(ChangeClaim(agent, incarnation, change))).claim

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        return (await self._submit(ReadActs(agent, incarnation, key, attempt))).acts

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        await self._submit(AddActs(agent, incarnation, to, acts, syncs))

    async def stand_for_twin(self, agent: str, incarnation: int, heir: str) -> None:
        await self._submit(StandForTwin(agent, incarnation, heir))

    def _submit(self, request: AnyHolderRequest) -> asyncio.Future[HolderAnswer]:
        # Encode it now, so that the batcher knows its size.
        return self._requests.submit(msgspec.Raw(_encode(request)))

    async def _send(self, requests: list[Any]) -> list[HolderAnswer | AIPError]:
        answers = await self._for_agents(requests)
        return [from_record(answer.error) if answer.error else answer for answer in answers]

    def backlog(self) -> int:
        """Return the number of requests that wait for their batch."""
        return len(self._requests) + len(self._begins) + len(self._ends)

    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        return await self._doubt(doubt, is_audited)

    async def _end_all(self, outcomes: list[Outcome]) -> list[asyncio.Future[None]]:
        """Send a batch, and return for each outcome a future that completes when it is durable."""
        # If the disk is full, wait for space: these effects have happened, and would be in doubt without a stored outcome.
        ended = asyncio.ensure_future(with_room(lambda: self._end(outcomes)))
        await asyncio.wait([ended], timeout=OUTCOMES_HELD_S_MAX)
        if self._soon:
            await asyncio.sleep(OUTCOMES_GATHER_S)
        return [ended] * len(outcomes)


class NodeCellCheckpoints(ShardCheckpoints):
    """Checkpoints for a cell whose agents also run on other nodes. Nothing is stored in the checkpoint shard."""

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        # Among an agent's instances, the one with the highest incarnation number wins. Return the lowest number, so that this
        # instance never displaces the instance on the control node.
        return Activated(1)

    async def release(self, agent: str, incarnation: int) -> None:
        """Do nothing, since `activate` did not register the agent with the checkpoint shard."""
