"""The registry's reputation records, which have their own journal in `state/reputation`.

    request     what happens
    report      a run reports its ratings of agents, once, when it ends
    rebuild     the registry rereads the ratings from all ended runs' journals, replacing those runs' earlier reports
    bounds      a cell gets each reputation's upper bound for its policies, in a heartbeat reply, at most once a minute

Each rating is stored under the name of the person whose run produced it. The platform's owner is no exception.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Coroutine
from typing import Any
from zlib import crc32

import msgspec

from aip.base.ids import project_of
from aip.identity.reputation import FORM, REPORTED, Beta, Bounds, Evidence, Reputations, weakest
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.storage import stores
from aip.storage.settings import Home

from ..clients.registry import CHANGE_EVERY_S

# How often all reputations are recomputed. Without new evidence they change only slowly, through ageing.
FADE_EVERY_S = 3_600.0

_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class ReputationRecords:
    def __init__(
        self,
        home: Home,
        holder: str,
        start_task: Callable[[Coroutine[Any, Any, None]], object],
        types: Collection[str],
        clock: Callable[[], float] = time.time,
    ) -> None:
        """`types` holds the deployed types. They are needed because a new version inherits a reputation before it is rated."""
        self.known = Reputations()
        self._types = types
        self._clock = clock
        self._journal = StateJournal(
            DiskStorage(stores.REPUTATION.at(home), holder), self.known, form=FORM, start_task=start_task
        )
        self._bounds = Bounds()
        self._changed: set[str] = set()  # Agents rated or deployed since reputations were last computed.
        self._changed_at_s = self._faded_at_s = 0.0

    def report(self, reports: Collection[Evidence]) -> None:
        """Journal and apply runs' ratings of agents."""
        self._journal.append(*((REPORTED, _encode(report)) for report in reports))
        for report in reports:
            self.known.add(report)
            self._changed.update(
                version for agent in report.marks for version in self.known.versions_of(agent)
            )

    def declared(self, kind: str) -> None:
        """Mark the newly deployed agent type `kind`, so that its reputation is computed at the next update."""
        self._changed.update(self.known.in_versions([kind]))

    def bounds(self) -> Bounds:
        """Return the upper bound of each agent's reputation, which policies read.

        The bounds are recomputed each minute for agents whose reputation changed, and each hour for all agents.
        """
        now_s, table = self._clock(), self._bounds.table
        if now_s - self._faded_at_s >= FADE_EVERY_S:
            self.known.forget(now_s)
            agents = {*self.known.subjects(), *self.known.in_versions(self._types)}
            table = self.known.upper_bounds(agents, now_s)
            self._faded_at_s = now_s
        elif self._changed and now_s - self._changed_at_s >= CHANGE_EVERY_S:
            others = {agent: bounds for agent, bounds in table.items() if agent not in self._changed}
            table = others | self.known.upper_bounds(self._changed, now_s)
        else:
            return self._bounds
        self._changed, self._changed_at_s = set(), now_s
        self._bounds = Bounds(crc32(_encode(table)) if table else 0, table)
        return self._bounds

    def weakest(self, agent: str, person: str) -> Beta:
        """Return the counts of good and bad observations for the weakest factor of `agent`'s reputation.

        The result depends on the asking `person`. Ratings by the supplier of the agent's code count only when that supplier
        asks.
        """
        return weakest(self.known.marks(agent, self._clock(), person))

    def agents(self, project: str) -> list[str]:
        """Return the project's agents that have any reputation evidence."""
        return sorted(agent for agent in self.known.subjects() if project_of(agent) == project)

    async def close(self) -> None:
        await self._journal.close()
