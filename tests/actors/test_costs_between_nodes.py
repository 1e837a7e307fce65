"""Counts the Ray calls, syncs and records of the shard for first calls of stateful agents on another node."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest
from processes_kit import POOL, processes

import aip
from aip.actors.clients.shard import ShardClient
from aip.actors.ipc import peers
from aip.actors.shard.process import CheckpointShard
from aip.runtime.turns.agent_type import AgentType


@dataclass
class Logbook:
    trips: int = 0


def add_trip(logbook: Logbook) -> int:
    logbook.trips += 1
    return logbook.trips


class Truck(aip.Agent):
    State = Logbook

    @aip.capability
    async def drive(self, ctx: aip.Context) -> int:
        return await ctx.update(add_trip)


class Depot(aip.Agent):
    @aip.capability
    async def dispatch(self, trucks: int, ctx: aip.Context) -> None:
        trips = (ctx.call(f"echo@{POOL}/truck-{number}", "drive") for number in range(trucks))
        assert await asyncio.gather(*trips) == [1] * trucks


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize("trucks", [1_000, 10_000])
async def test_first_calls_share_their_ray_calls_and_syncs(trucks, tmp_path, monkeypatch):
    async with processes(tmp_path, 1, monkeypatch) as made:
        (cell,) = made.cell_processes()
        (shard,) = (one for one in made._opened if isinstance(one, CheckpointShard))
        for name, kind in ((f"echo@{POOL}", Truck), (f"asker@{POOL}", Depot)):
            cell.cell.host.types[name] = AgentType(name, f"{__name__}:{kind.__name__}", "")

        class Handle:
            """The shard's Ray actor, as a cell calls it."""

            class serve_encoded:
                remote = staticmethod(lambda request: asyncio.ensure_future(shard.serve_encoded(request)))

            class serve_batch:
                @staticmethod
                async def remote(request):
                    async for item in shard.serve_batch(request):
                        yield asyncio.sleep(0, item)

            _get_local_state = staticmethod(lambda: peers.RAY_ALIVE)

        monkeypatch.setitem(peers._handles, ShardClient.process, Handle)
        monkeypatch.setattr(cell.peers, "is_local", lambda name: name != ShardClient.process)
        records, keep = Counter(), shard._keep
        monkeypatch.setattr(
            shard,
            "_keep",
            lambda *kept: records.update(type(one).__name__ for one in kept if one) or keep(*kept),
        )

        await made.run(f"  go: {{agent: asker, capability: dispatch, with: {{trucks: {trucks}}}}}")

        assert 0 < made.costs["ray"] <= 30 + trucks / 50
        assert made.costs["fsyncs"] <= 20 + trucks / 100
        # Each truck has one start, one update and the mark of its success.
        assert (records["UpdateRecord"], records["StateRecord"]) == (trucks, 0)
        assert records.total() <= 3 * trucks + 10
