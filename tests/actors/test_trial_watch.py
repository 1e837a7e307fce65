"""A watch ends its trial by itself, also after crashes of cells and of its own process."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgspec
import pytest

from aip.actors.base.process import Process
from aip.actors.shard.canary_watch import TrialWatch
from aip.errors import AgentFailed
from aip.runtime.delivery.placement import CellRecord, Membership
from aip.runtime.ports import NotSent
from aip.runtime.state.canary import Tally
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import Record, WatchRecord
from aip.runtime.state.version_routing import Watch

OLD, NEW = "book@aaaaaaaaaaaa", "book@bbbbbbbbbbbb"
POOLS = {NEW: "bbbbbbbbbbbb", OLD: "aaaaaaaaaaaa"}


def tally(turns: int, failures: int = 0) -> Tally:
    found = Tally()
    for number in range(turns):
        found.add(0.01, AgentFailed("no") if number < failures else None)
    return found


class World:
    """The cells of both versions, the registry and the journal, with a watch from 0 to 100 s."""

    def __init__(self) -> None:
        self.now = 0.0
        self.table = CheckpointTable()
        self.cells = {NEW: tally(0), OLD: tally(0)}
        self.generation = 1
        self.named: list[str] = []
        self.notes: list[Any] = []
        self.peers = self.feed = self
        succession = self.table.upgrades.decide_succeed(NEW, [OLD], 10)
        assert succession is not None
        self.table.apply(succession)
        self.table.apply(WatchRecord(NEW, Watch(0.0, 100.0, before=True)))
        self.restart()

    def restart(self) -> None:
        """Start the process of the watch from its journal."""
        self.table = CheckpointTable.restore(self.table.snapshot())
        self.watch = TrialWatch(cast(Process, self), self.table, self.members, self.switch)

    def clock(self) -> float:
        return self.now

    def note(self, kind: str, subject: str, detail: Any) -> None:
        self.notes.append((kind, subject, detail))

    async def members(self) -> Membership:
        cells = {
            pool: (CellRecord(f"cell-{pool}-0", pool, "node-0", self.generation),) for pool in POOLS.values()
        }
        return Membership(1, cells, POOLS)

    async def switch(self, record: Record) -> None:
        self.table.apply(record)

    async def request(self, name: str, method: str, payload: bytes) -> bytes:
        asked = msgspec.msgpack.decode(payload)
        assert (name, method, asked["since_s"]) == (f"cell-{POOLS[asked['kind']]}-0", "count", 0.0)
        if not self.generation:
            raise NotSent(name)
        return msgspec.msgpack.encode(self.cells[asked["kind"]])

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        assert (name, method) == ("registry", "make_newest")
        self.named.append(msgspec.msgpack.decode(payload)["name"])
        return b""

    def look(self, now: float) -> str:
        """The state of the trial after a look at this time."""
        self.now = now
        asyncio.run(self.watch._look(NEW))
        return str(asyncio.run(self.watch.trial(NEW))["state"])


def test_a_canary_that_fails_one_turn_in_five_is_rolled_back_early() -> None:
    world = World()
    world.cells = {NEW: tally(50, 10), OLD: tally(500, 2)}
    assert world.look(5.0) == "watched", "there is a look every 10 s"
    assert world.look(11.0) == "back"
    assert world.named == [OLD]
    assert world.table.upgrades.in_charge([NEW]) == {NEW: OLD}
    counted = {"new": {"turns": 50, "failures": 10}, "before": {"turns": 500, "failures": 2}}
    assert world.notes == [("upgrade.judged", NEW, {"verdict": "fails", **counted})]


@pytest.mark.parametrize(("turns", "state", "share"), [(99, "stays", 10), (100, "all", 100)])
def test_a_good_canary_is_promoted_at_its_end_if_it_had_enough_turns(
    turns: int, state: str, share: int
) -> None:
    world = World()
    world.cells = {NEW: tally(turns), OLD: tally(900)}
    assert world.look(99.0) == "watched"
    assert world.look(100.0) == state
    assert world.table.succession.upgrades[NEW].share == share
    assert world.look(200.0) == state


def test_canary_counts_survive_crashes_of_the_watch_and_of_cells() -> None:
    world = World()
    world.cells = {NEW: tally(150), OLD: tally(900)}
    world.look(11.0)
    world.generation = 0  # The cells have ended, and nobody has counted since.
    world.restart()
    assert world.look(50.0) == "watched"
    trial = asyncio.run(world.watch.trial(NEW))
    assert trial["new"] == {"turns": 151, "failures": 1}, "a crash is a failed turn"
    world.restart()
    assert world.look(100.0) == "all"


def test_a_cell_that_ends_cleanly_sends_its_final_counts_once() -> None:
    world = World()
    world.cells = {NEW: tally(40), OLD: tally(900)}
    world.look(11.0)
    cell = f"cell-{POOLS[NEW]}-0"
    for _ in range(2):  # The answer was lost, and the cell repeats it.
        asyncio.run(world.watch.counted(cell, 1, {NEW: (0.0, tally(60))}))
    world.look(12.0)
    world.generation, world.cells[NEW] = 2, tally(5)
    world.look(13.0)
    assert asyncio.run(world.watch.trial(NEW))["new"] == {"turns": 65, "failures": 0}


def test_a_manual_rollback_preempts_the_canary_verdict() -> None:
    world = World()
    world.cells = {NEW: tally(50, 10), OLD: tally(500)}

    async def taken_back(*request: object) -> bytes:
        world.table.apply(world.table.upgrades.decide_return(NEW, before=False))
        return b""

    world.request_with_retry = taken_back  # type: ignore[method-assign]
    assert world.look(11.0) == "back"
    assert world.notes == []
