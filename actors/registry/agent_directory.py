"""The registry's agent search, which covers a project's deployed types and outside agents (journaled in `state/outside`).

The journal is created by the first announcement. Heartbeats are kept only in memory, so after a restart each outside agent has
the usual three heartbeat intervals to report again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from aip.base.ids import ANY, project_of
from aip.base.system.extras import require
from aip.identity import outside_agents
from aip.results.registry import Announced, FoundAgent
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.storage import stores
from aip.storage.settings import Home

from ..records.deployed_types import TypeRecord, current_types

if TYPE_CHECKING:
    from aip.identity.agent_search import AgentSearch, Entry

# The number of records between snapshots. Each record holds an agent card of up to 64 KiB.
SNAPSHOT_RECORDS = 1_000


class AgentDirectory:
    def __init__(
        self,
        home: Home,
        holder: str,
        start_task: Callable[[Coroutine[Any, Any, None]], object],
        types: Mapping[str, TypeRecord],
        rated: Container[str],
        note: Callable[[str, str, Mapping[str, Any]], None],
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """`types` holds the deployed types, and `rated` the agents that runs have rated. `note` writes an audit entry."""
        self._folder = stores.OUTSIDE.at(home)
        self._holder = holder
        self._start_task = start_task
        self._types = types
        self._rated = rated
        self._note = note
        self._clock, self._monotonic = clock, monotonic
        self._journal: StateJournal | None = None
        self._outside = outside_agents.OutsideAgents()
        self._projects: dict[str, AgentSearch] = {}
        self._own: dict[str, tuple[int, dict[str, Entry]]] = {}
        if self._folder.exists():
            self._open()

    def _open(self) -> StateJournal:
        if self._journal is None:
            storage = DiskStorage(self._folder, self._holder)
            self._journal = StateJournal(
                storage,
                self._outside,
                form=outside_agents.FORM,
                snapshot_records=SNAPSHOT_RECORDS,
                start_task=self._start_task,
            )
            for project in self._outside.projects:
                self._search(project)
        return self._journal

    def _search(self, project: str) -> AgentSearch:
        if project not in self._projects:
            require("memory", "the search for agents")
            from aip.identity.agent_search import AgentSearch  # Imported late, because it needs numpy.

            search = self._projects[project] = AgentSearch()
            search.put(map(self._entry, self._outside.of(project).values()), self._monotonic())
        return self._projects[project]

    def _entry(self, known: outside_agents.OutsideAgent) -> Entry:
        from aip.identity.agent_search import Entry

        card, url = known.card, known.card.endpoints.get("a2a", "")
        record = outside_agents.record_of(url, known.announced.project) if url else ""
        documented, is_rated = _documented(card.capabilities), record in self._rated
        return Entry(
            card.id, card.address, card.description, documented, card.endpoints, True, record, is_rated
        )

    # Outside agents

    def announce(self, project: str, card: bytes, by: str, proven: str = "") -> Announced:
        search, journal = self._search(project), self._open()  # A refused search must leave no journal.
        is_full = len(self._outside.of(project)) >= outside_agents.AGENTS_MAX
        lost = search.lost_longest(self._monotonic()) if is_full else ""
        agent, written = self._outside.announce(project, card, by, self._clock(), proven, lost)
        journal.append(*written)
        for kind, payload in written:
            self._outside.fold(kind, payload)
        if written:
            if lost and lost not in self._outside.of(project):
                search.remove(lost)
            known = self._outside.get(project, agent)
            search.put([self._entry(known)], self._monotonic())
            self._note("agent.announced", agent, {"tenant": project, "owner": known.card.owner, "by": by})
        return self.heartbeat(project, agent)

    def heartbeat(self, project: str, agent: str) -> Announced:
        """Record an outside agent's heartbeat. Raises `NotFound` for an unknown agent."""
        self._outside.get(project, agent)
        self._search(project).heard(agent, self._monotonic())
        return {"agent": agent, "heartbeat_s": outside_agents.HEARTBEAT_S}

    def withdraw(self, project: str, agent: str, by: str) -> None:
        """Remove an outside agent from the directory. Raises `NotFound` for an unknown agent."""
        written = self._outside.withdraw(project, agent)
        self._open().append(written)
        self._outside.fold(*written)
        self._search(project).remove(agent)
        self._note("agent.withdrawn", agent, {"tenant": project, "by": by})

    def card(self, project: str, agent: str) -> bytes:
        """Return the card that an outside agent announced. Raises `NotFound` for an unknown agent."""
        return self._outside.get(project, agent).announced.card

    # Search

    def rate(self, records: Iterable[str]) -> None:
        """Mark agents as rated in the search index. `records` holds the names of their reputation records."""
        for record in records:
            if (search := self._projects.get(project_of(record))) is not None:
                search.rate(record)

    def find(
        self,
        project: str,
        words: str,
        capability: str,
        limit: int,
        revision: int,
        reputation: Callable[[str], float],
    ) -> list[FoundAgent]:
        """Return the project's agents that match `words` and `capability`, best first.

        `revision` must increase whenever the deployed types change, since that refreshes the search index.
        """
        search = self._search(project)
        self._enter_types(search, project, revision)
        return search.find(words, capability, limit, self._monotonic(), reputation)

    def _enter_types(self, search: AgentSearch, project: str, revision: int) -> None:
        """Update the search index if the deployed types have changed."""
        entered_at, previous = self._own.get(project, (-1, {}))
        if entered_at == revision:
            return
        current = current_types(self._types.values(), project)
        entries = {entry.agent: entry for entry in map(_own_entry, current, current.values(), strict=False)}
        for agent in previous.keys() - entries.keys():
            search.remove(agent)
        search.put(
            [entry for agent, entry in entries.items() if previous.get(agent) != entry], self._monotonic()
        )
        self._own[project] = revision, entries

    async def close(self) -> None:
        if self._journal is not None:
            await self._journal.close()


def _own_entry(name: str, known: TypeRecord) -> Entry:
    from aip.identity.agent_search import Entry

    return Entry(
        f"{name}/{ANY}",
        name,
        known.manifest.get("doc", ""),
        _documented(known.manifest["capabilities"]),
        {},
        False,
        known.name,
        True,
    )


def _documented(capabilities: Mapping[str, Any]) -> dict[str, str]:
    """Return the docstring of each capability, by name."""
    return {
        name: str(spec.get("doc", "")) if isinstance(spec, Mapping) else ""
        for name, spec in capabilities.items()
    }
