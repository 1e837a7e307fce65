"""Effects that share messages with their ledger: each is refused, fails and is kept for itself, and in its agent's order."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from effects_kit import World
from hypothesis import given, settings, strategies as st

from aip.errors import AIPError, Fenced
from aip.runtime.batcher import Batcher
from aip.runtime.ports import EffectGrant

AGENTS = [f"writer@0123456789ab/{number}" for number in range(3)]


class Grouped(World):
    """Its ledger is asked in groups, by the same class that the gateway's process asks through."""

    def __init__(self) -> None:
        super().__init__(concurrency=100)
        self.groups: list[int] = []
        self._begins = Batcher(self._begin_all)

    async def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, cell: str, request
    ) -> EffectGrant:
        return await self._begins.submit(msgspec.msgpack.encode((agent, incarnation, key, idempotent)))

    async def _begin_all(self, requests: list[bytes]) -> list[EffectGrant | AIPError]:
        self.groups.append(len(requests))
        answers: list[EffectGrant | AIPError] = []
        for request in requests:
            agent, incarnation, key, idempotent = msgspec.msgpack.decode(request)
            try:
                answers.append(await self.checkpoints.begin_effect(agent, incarnation, key, "", idempotent))
            except Fenced as error:
                answers.append(error)
        await asyncio.sleep(0.001)
        return answers


@given(asked=st.lists(st.tuples(st.sampled_from(AGENTS), st.booleans()), min_size=2, max_size=40))
@settings(max_examples=30, deadline=None)
async def test_batched_effects_end_independently_and_in_each_agents_order(
    asked: list[tuple[str, bool]],
) -> None:
    """E7."""
    world = Grouped()
    for agent in AGENTS:
        await world.checkpoints.activate(agent, "cell-1", 0, False)

    async def one(number: int, agent: str, current: bool) -> Any:
        return await world.effect(
            {"say": f"{agent} {number}"}, agent=agent, key=str(number), incarnation=1 if current else 9
        )

    found = await asyncio.gather(
        *(one(number, *what) for number, what in enumerate(asked)), return_exceptions=True
    )
    for answer, (_, current) in zip(found, asked, strict=True):
        assert isinstance(answer, dict) if current else isinstance(answer, Fenced)
    done = [say for say, _ in world.bell.rung]
    for agent in AGENTS:
        expected = [f"{agent} {n}" for n, (asks, current) in enumerate(asked) if asks == agent and current]
        assert [say for say in done if say.startswith(agent)] == expected
    assert sum(world.groups) == len(asked)
    assert len(world.groups) < len(asked), "they shared messages"
