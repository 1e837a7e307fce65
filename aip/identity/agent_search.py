"""The search among the agents of one project: its own, and outside agents (`outside_agents.py`).

A capability filters first. What is left is ranked by words × reputation × liveness, each from 0 to 1:

    words        the share of the question's information in name, description and capabilities (BM25); 1 without a question
    reputation   the expected share of good work; 0.5 of an agent of which no run has said anything. Runs rate an outside agent
                 by its A2A address, at which plans use it
    liveness     of an outside agent by its heartbeats; 1 of an own agent, which is always addressable (semantics A1)

An agent with none of the words is no hit, and neither is a lost one. Of equal hits the one that was entered first comes first.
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

FOUND_MAX = 100  # More than a person reads or a caller tries.
DESCRIPTION_CHARS = 300  # Of a hit; its card has all.

Ages = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Entry:
    """An agent as the search knows it. `agent` is the address of an own agent, or the DID of an outside one."""

    agent: str
    name: str
    description: str
    capabilities: dict[str, str]  # With their documentation.
    endpoints: dict[str, str]
    is_outside: bool
    record: str  # The name under which its reputation is kept; "" for an agent that no plan can use.
    is_rated: bool  # Whether it may have a reputation.

    @property
    def text(self) -> str:
        documented = (f"{name} {doc}" for name, doc in self.capabilities.items())
        return " ".join((self.name, self.description, *documented))


class AgentSearch:
    def __init__(self) -> None:
        self._rows: dict[str, int] = {}  # By `Entry.agent`.
        self._entries: list[Entry | None] = []
        self._free: list[int] = []
        self._seen_s = np.zeros(0)  # The last heartbeat of each row; never in the past for own agents.
        self._rated = np.zeros(0, np.bool_)
        self._words = Words()
        self._capabilities, self._records = Postings(), Postings()

    def __len__(self) -> int:
        return len(self._rows)

    def put(self, entries: Iterable[Entry], seen_s: float) -> None:
        """Enter agents, or replace what is known of them."""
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
        """The full score of each row that has an agent."""
        scores = np.zeros(len(self._entries), np.float32)
        scores[list(self._rows.values())] = 1
        return scores

    def rate(self, record: str) -> None:
        """Note that a run has said something of the agents with this record."""
        self._rated[self._records.rows(record)] = True

    def heard(self, agent: str, at_s: float) -> None:
        """Note a heartbeat."""
        self._seen_s[self._rows[agent]] = at_s

    def lost_longest(self, now_s: float) -> str:
        """The outside agent that is lost for longest; "" if none is."""
        agent, row = min(self._rows.items(), key=lambda known: self._seen_s[known[1]], default=("", -1))
        return "" if not agent or _liveness(now_s - self._seen_s[row]) else agent

    def find(
        self, words: str, capability: str, limit: int, now_s: float, reputation: Callable[[str], float]
    ) -> list[FoundAgent]:
        """The best hits first. `reputation` is asked for the records of rated agents."""
        count, limit = len(self._entries), max(0, min(limit, FOUND_MAX))
        told = self._words.match(words, {}, count).exact if words.strip() else self._all()
        if capability:
            rows = np.sort(self._capabilities.rows(capability))
            rows = rows[told[rows] > 0]
        else:
            rows = np.flatnonzero(told).astype(np.int32)
        lives = _liveness(now_s - self._seen_s[rows])
        trusted = np.full(len(rows), NO_EVIDENCE.mean)
        for place in np.flatnonzero(self._rated[rows]):
            trusted[place] = reputation(self._entry(int(rows[place])).record)
        scores = told[rows] * trusted * lives
        least = np.partition(scores, -limit)[-limit] if 0 < limit < len(scores) else 0.0
        among = np.flatnonzero((scores >= least) & (scores > 0))
        best = among[np.argsort(-scores[among], kind="stable")][:limit]
        return [
            _hit(
                self._entry(int(rows[place])),
                float(scores[place]),
                words=float(told[rows[place]]),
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
    """The liveness of agents whose last heartbeats are this old."""
    missed = np.maximum(0, age_s - LATE_S) // HEARTBEAT_S
    return np.array(LIVENESS)[np.minimum(missed, len(LIVENESS) - 1).astype(np.intp)]
