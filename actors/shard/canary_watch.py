"""Watches canaries, in which a share of the agents tries out a new code version.

`aip/runtime/state/canary.py` compares the two versions, and this module acts on the verdict:

    verdict                                       action
    The new version is clearly worse.             All agents return to the previous version.
    The watch ends with too few turns to judge.   The new version keeps its share of agents until a person decides.
    The watch ends otherwise.                     All agents move to the new version.

This module runs in the checkpoint shard's process. The shard journals the start of a watch, and saves the turn counts ten times
during the watch. So a watch continues after a crash. One journal record applies the verdict, as in a manual upgrade.

The cells of both versions are polled once a second. A cell starts counting its turns at the first poll, and reports once more
when it exits. An exit without a report is a crash, and counts as a failed turn.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec

from aip.errors import AIPError
from aip.results.registry import TrialView, Turns
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state.canary import CRASH, LOOKS, Tally, Verdict, judge, total
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import Record, WatchRecord
from aip.runtime.state.version_routing import ALL, Counts, Upgrade
from aip.runtime.tick import next_tick

from ..base.process import Process
from ..clients.cell import CellClient
from ..clients.registry import RegistryClient
from ..clients.shard import ShardClient
from ..ipc.request import handles

COUNT_EVERY_S = 1.0
ENDED = ""  # The key under which the counts of all exited cells are summed, in place of a cell's name.


@dataclass(slots=True)
class Trial:
    """The turn counts of both versions during a canary."""

    since_s: float
    before: str
    counts: Counts
    verdict: Verdict | None = None

    def total(self, version: str) -> Tally:
        return total(self.counts.get(version, {}).values())


class TrialWatch:
    def __init__(
        self,
        process: Process,
        table: CheckpointTable,
        members: Callable[[], Awaitable[Membership]],
        switch: Callable[[Record], Awaitable[None]],
    ) -> None:
        """`members` fetches the list of running cells. `switch` journals a canary's record, and waits for the sync."""
        self._process = process
        self._table = table
        self._members = members
        self._switch = switch
        self._trials: dict[str, Trial] = {}  # The latest canary of each version.
        self._left: set[str] = set()  # Cells that have sent their final report.

    async def keep(self) -> None:
        while True:
            await next_tick(COUNT_EVERY_S)
            watched = [
                kind for kind, upgrade in self._table.succession.upgrades.items() if upgrade.watch is not None
            ]
            if not watched:
                self._left.clear()
            for successor in watched:
                try:
                    await self._look(successor)
                except (AIPError, NotSent, CellLost) as error:  # For example, the orchestrator restarts.
                    self._process.feed.note("upgrade.waits", successor, {"error": str(error)[:500]})

    async def _look(self, successor: str) -> None:
        """Update the counts, and judge the canary each time another tenth of the watch has passed."""
        upgrade = self._table.succession.upgrades.get(successor)
        if upgrade is None or upgrade.watch is None:
            return
        watch, trial = upgrade.watch, self._trial(successor, upgrade)
        membership = await self._members()
        for version in (successor, upgrade.before):
            await self._count(trial, version, membership)
        now = self._process.clock()
        looks = int(LOOKS * (now - watch.since_s) / (watch.until_s - watch.since_s))
        if looks <= watch.looks or self._table.succession.upgrades.get(successor) != upgrade:
            return
        new, old = trial.total(successor), trial.total(upgrade.before)
        verdict = judge(new, old)
        if now < watch.until_s and not verdict.is_worse:
            counts = {kind: dict(by_cell) for kind, by_cell in trial.counts.items()}
            going_on = msgspec.structs.replace(watch, looks=looks, counts=counts)
            await self._record(successor, upgrade, WatchRecord(successor, going_on))
            return
        record: Record
        if verdict.is_worse:
            record, version = self._table.upgrades.decide_return(successor, watch.before), upgrade.before
        elif verdict is Verdict.UNKNOWN:
            record, version = WatchRecord(successor, None), upgrade.before
        else:
            record, version = self._table.upgrades.decide_whole(successor), successor
        # Some addresses name no version. Make them refer to `version`. Until the verdict is journaled below, the old and the
        # new version may still forward such messages to each other.
        await RegistryClient(self._process.peers).make_newest(version)
        if await self._record(successor, upgrade, record):
            trial.verdict = verdict
            counted = {"new": _shown(new), "before": _shown(old)}
            self._process.feed.note("upgrade.judged", successor, {"verdict": verdict, **counted})

    async def _record(self, successor: str, upgrade: Upgrade, record: Record) -> bool:
        """Journal a decision, unless a person has decided in the meantime."""
        if self._table.succession.upgrades.get(successor) != upgrade:
            return False
        await self._switch(record)
        return True

    # Counting -------------------------------------------------------------------------------------------------------

    def _trial(self, successor: str, upgrade: Upgrade) -> Trial:
        watch, trial = upgrade.watch, self._trials.get(successor)
        assert watch is not None
        if trial is None or trial.since_s != watch.since_s:
            counts = {kind: dict(watch.counts.get(kind, {})) for kind in (successor, upgrade.before)}
            trial = self._trials[successor] = Trial(watch.since_s, upgrade.before, counts)
        return trial

    async def _count(self, trial: Trial, version: str, membership: Membership) -> None:
        """Collect the turn counts from a version's cells."""
        by_cell = trial.counts[version]
        cells = membership.pools.get(membership.types.get(version, ""), ())
        running = {f"{cell.cell_id}#{cell.generation}": cell.cell_id for cell in cells}
        for name in by_cell.keys() - running.keys() - {ENDED}:
            by_cell[ENDED] = total([by_cell.get(ENDED, Tally()), by_cell.pop(name), CRASH])
        for name, cell in running.items():
            try:
                tally = await CellClient(self._process.peers, cell).count.once(version, trial.since_s)
            except NotSent, CellLost:
                continue  # Skip an unreachable cell. If it has died, the next poll counts a crash.
            if tally is not None and name not in self._left:
                by_cell[name] = tally

    @handles(ShardClient.counted)
    async def counted(self, cell: str, generation: int, tallies: Mapping[str, tuple[float, Tally]]) -> None:
        name = f"{cell}#{generation}"
        if name in self._left:
            return  # This cell's final counts were already added.
        self._left.add(name)
        for successor, upgrade in list(self._table.succession.upgrades.items()):
            if upgrade.watch is None:
                continue
            trial = self._trial(successor, upgrade)
            for version, by_cell in trial.counts.items():
                if version in tallies and tallies[version][0] == trial.since_s:
                    by_cell.pop(name, None)
                    by_cell[ENDED] = total([by_cell.get(ENDED, Tally()), tallies[version][1]])
            if any(name in by_cell for by_cell in upgrade.watch.counts.values()):
                # Journal the cell's exit. Otherwise the journal would list it as running, and after a restart it would count as
                # crashed.
                counts = {kind: dict(by_cell) for kind, by_cell in trial.counts.items()}
                going_on = msgspec.structs.replace(upgrade.watch, counts=counts)
                await self._record(successor, upgrade, WatchRecord(successor, going_on))

    # Status

    @handles(ShardClient.trial)
    async def trial(self, successor: str) -> TrialView:
        upgrade, trial = self._table.succession.upgrades.get(successor), self._trials.get(successor)
        state: Literal["watched", "all", "back", "stays"]
        if upgrade is None:
            state = "all" if self._table.upgrades.in_charge([successor])[successor] == successor else "back"
        elif upgrade.share == ALL:
            state = "all"
        else:
            state = "watched" if upgrade.watch else "stays"
        return {
            "state": state,
            "until_s": upgrade.watch.until_s if upgrade and upgrade.watch else None,
            "verdict": trial.verdict if trial else None,
            "new": _shown(trial.total(successor)) if trial else None,
            "before": _shown(trial.total(trial.before)) if trial else None,
        }


def _shown(tally: Tally) -> Turns:
    return {"turns": tally.turns, "failures": tally.failures}
