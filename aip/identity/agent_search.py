"""Searches a project's agents: both its own, and the external agents registered with it (`outside_agents.py`).

Agents are first filtered by capability, then ranked by words × reputation × liveness, each from 0 to 1:

    factor       value
    words        how well name, description and capabilities match the query (BM25); 1 without a query
    reputation   the expected share of good work; 0.5 for an agent that no run has rated. An outside agent's
                 reputation is stored under its A2A URL, since plans call it by that URL
    liveness     from heartbeats for an outside agent; 1 for the project's own, which are always addressable (semantics A1)

Outside agents whose heartbeats have stopped, and agents that match none of the words, are not returned. Ties go to the agent
that was added first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ..memory.words import Postings, Scores, Words, grown
from ..results.registry import FoundAgent
from .outside_agents import HEARTBEAT_S, LATE_S, LIVENESS
from .reputation import NO_EVIDENCE

FOUND_MAX = 100  # The maximum number of hits returned; more than a person reads or a caller tries.
DESCRIPTION_CHARS = 300  # A hit's description is cut to this length; the card has the full text.

Ages = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Entry:
    """An agent in the search index. `agent` is the address of a project's own agent, or the DID of an outside agent."""

    agent: str
    name: str
    description: str
    capabilities: dict[str, str]  # Maps each capability's name to its documentation.
    endpoints: dict[str, str]
    is_outside: bool
    # The name under which the agent's reputation is stored; "" for an outside agent without an A2A URL.
    record: str
    # Whether to look up the agent's reputation. It is false for an outside agent that no run has rated.
    is_rated: bool

    @property
    def text(self) -> str:
        documented = (f"{name} {doc}" for name, doc in self.capabilities.items())
        return " ".join((self.name, self.description, *documented))


class AgentSearch:
    def __init__(self) -> None:
        self._rows: dict[str, int] = {}  # The row of each `Entry.agent`.
        self._entries: list[Entry | None] = []
        self._free: list[int] = []
        self._seen_s = np.zeros(0)  # The time of each row's last heartbeat; infinite for own agents.
        self._rated = np.zeros(0, np.bool_)
        self._words = Words()
        self._capabilities, self._records = Postings(), Postings()

    def __len__(self) -> int:
        return len(self._rows)

    def put(self, entries: Iterable[Entry], seen_s: float) -> None:
        """Add agents to the index, replacing any existing entries for them."""
        texts = []
        for entry in entries:
            self.remove(entry.agent)
            row = self._free.pop() if self._free else len(self._entries)
            if row == len(self._entries):
                self._entries.append(None)
                self._seen_s, self._rated = grown(self._seen_s, row + 1), grown(self._rated, row + 1)
            self._rows[entry.agent], self._entries[row] = row, entry
            self._seen_s[row] = seen_s if entry.is_outside else np.inf
            self._rated[row] = entry.is_rated
            self._records.add(entry.record, row)
            for capability in entry.capabilities:
                self._capabilities.add(capability, row)
            texts.append((row, entry.text))
        self._words.add(texts)

    def remove(self, agent: str) -> None:
        if (row := self._rows.pop(agent, None)) is None:
            return
        entry = self._entry(row)
        self._entries[row] = None
        self._free.append(row)
        self._words.remove([(row, entry.text)])
        self._records.remove([(entry.record, row)])
        self._capabilities.remove((capability, row) for capability in entry.capabilities)

    def _entry(self, row: int) -> Entry:
        entry = self._entries[row]
        assert entry is not None
        return entry

    def _all(self) -> Scores:
        """Return a score of 1 for each row that holds an agent, and 0 for free rows."""
        scores = np.zeros(len(self._entries), np.float32)
        scores[list(self._rows.values())] = 1
        return scores

    def rate(self, record: str) -> None:
        """Mark the agents with this reputation record as rated by a run."""
        self._rated[self._records.rows(record)] = True

    def heard(self, agent: str, at_s: float) -> None:
        """Record an agent's heartbeat."""
        self._seen_s[self._rows[agent]] = at_s

    def lost_longest(self, now_s: float) -> str:
        """Return the external agent that has sent no heartbeat for the longest time, or "" if all still count as alive."""
        agent, row = min(self._rows.items(), key=lambda item: self._seen_s[item[1]], default=("", -1))
        return "" if not agent or _liveness(now_s - self._seen_s[[row]])[0] else agent

    def find(
        self, words: str, capability: str, limit: int, now_s: float, reputation: Callable[[str], float]
    ) -> list[FoundAgent]:
        """Return the matching agents, best first. `reputation` returns an agent's score, given its `Entry.record`."""
        count, limit = len(self._entries), max(0, min(limit, FOUND_MAX))
        relevance = self._words.match(words, {}, count).exact if words.strip() else self._all()
        if capability:
            rows = np.sort(self._capabilities.rows(capability))
            rows = rows[relevance[rows] > 0]
        else:
            rows = np.flatnonzero(relevance).astype(np.int32)
        lives = _liveness(now_s - self._seen_s[rows])
        trusted = np.full(len(rows), NO_EVIDENCE.mean)
        for place in np.flatnonzero(self._rated[rows]):
            trusted[place] = reputation(self._entry(int(rows[place])).record)
        scores = relevance[rows] * trusted * lives
        least = np.partition(scores, -limit)[-limit] if 0 < limit < len(scores) else 0.0
        among = np.flatnonzero((scores >= least) & (scores > 0))
        best = among[np.argsort(-scores[among], kind="stable")][:limit]
        return [
            _hit(
                self._entry(int(rows[place])),
                float(scores[place]),
                words=float(relevance[rows[place]]),
                reputation=float(trusted[place]),
                liveness=float(lives[place]),
            )
            for place in best
        ]


def _hit(entry: Entry, score: float, **factors: float) -> FoundAgent:
    return {
        "agent": entry.agent,
        "name": entry.name,
        "description": entry.description[:DESCRIPTION_CHARS],
        "capabilities": sorted(entry.capabilities),
        "endpoints": entry.endpoints,
        "is_outside": entry.is_outside,
        "score": round(score, 4),
        "factors": {name: round(factor, 4) for name, factor in factors.items()},
    }


def _liveness(age_s: Ages) -> Ages:
    """Return the liveness scores for the given ages of the last heartbeats."""
    missed = np.maximum(0, age_s - LATE_S) // HEARTBEAT_S
    scores: Ages = np.array(LIVENESS)[np.minimum(missed, len(LIVENESS) - 1).astype(np.intp)]
    return scores
