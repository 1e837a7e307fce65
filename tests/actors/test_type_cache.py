"""The broker's descriptions of the deployed types, when many requests need them at once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from aip.actors.broker.guard import TypeCache


@pytest.mark.parametrize("count", [100, 1_000])
async def test_requests_during_a_read_share_the_next_read(count):
    cache, reads, rounds = TypeCache(None), [], 0

    async def manifests():
        reads.append(rounds)
        await asyncio.sleep(0)
        return []

    cache._registry = SimpleNamespace(manifests=manifests)
    first = asyncio.ensure_future(cache.records(is_fresh=True))
    while not reads:
        await asyncio.sleep(0)
    waiting = asyncio.gather(first, *(cache.records(is_fresh=True) for _ in range(count)))
    while not waiting.done():
        rounds += 1
        await asyncio.sleep(0)
    assert len(reads) == 2
    assert rounds < 20
