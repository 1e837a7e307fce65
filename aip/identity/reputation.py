"""Reputation: how well agents have worked, aggregated from the evidence that runs report (`evidence.py`).

    factor            counts for the agent       counts against it
    reliability       a successful attempt       an attempt that failed by the agent's own fault
    quality           a high grade               a low grade, or a result that breaks its schema
    responsiveness    an answer in time          a missed timeout or deadline
    honesty           a claim verified as true   a claim found to be false
    cooperativeness   a valid bid or vote        a missing or invalid bid or vote, or failing a task won at auction

Each factor is a Beta distribution over the share of good work: `Beta(1 + for, 1 + against)`. So without evidence, every share
is equally likely. An agent's score is that of its weakest factor with evidence. Factors are compared by their upper bound (the
90th percentile), since a low mean may just reflect scarce evidence. Evidence loses half of its weight every 30 days.

Evidence is stored for each code version of an agent type. An agent that belongs to no run also has evidence of its own. A new
version inherits the previous version's evidence, capped at ten observations per factor. Versions belong together if they have
the same type name and project.

One person counts as at most three observations per factor and agent, however many runs they have. If a person supplied an
agent's code, evidence from that person's runs affects only their own view of the agent. So a reputation depends on the viewer,
and nobody can boost their own agents without help. docs/advanced.md says how many people would have to collude.

`Beta.sample` supports Thompson sampling: draw a sample for each agent, and choose the highest. An agent's chance of being
chosen then equals its chance of being the best. So good agents get most tasks, and new agents still get some.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, KeysView, Mapping, Sequence
from enum import StrEnum
from math import ceil, sqrt
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from ..base.ids import base_type, project_of
from ..runtime.journal.records import Form, Record

if TYPE_CHECKING:
    from ..results.registry import AgainstRow, Scores, ScoreView

HALF_LIFE_S = 30 * 86_400.0
# The maximum number of observations that a new agent version inherits, so that a few failures of its own outweigh them.
INHERITED_MAX = 10.0
# All runs of one person count as at most this many observations per agent and reputation factor. So one person with many runs
# cannot outweigh many people.
OF_ONE_PERSON_MAX = 3.0
# The maximum number of runs kept per person and agent, so that nobody can push out other people's evidence.
RUNS_OF_ONE_MAX = 200
FORGOTTEN_AFTER_S = 10 * HALF_LIFE_S  # By this age, evidence has a thousandth of its weight.
VERSIONS_MAX = 10  # The maximum versions kept per agent. Evidence on older versions is dropped.
# Standard deviations from the mean to the 10th and the 90th percentile of a normal distribution.
LIKELY = 1.2816
# Policies see reputations rounded up to a multiple of this, so that their decisions can be cached.
STEP = 0.05

FORM = Form()  # The version of the journal's format.
REPORTED = 1  # The kind number of the journal records that hold a run's `Evidence` report.


class Factor(StrEnum):
    RELIABILITY = "reliability"
    QUALITY = "quality"
    RESPONSIVENESS = "responsiveness"
    HONESTY = "honesty"
    COOPERATIVENESS = "cooperativeness"


class Beta(NamedTuple):
    """The counts of good and bad observations for one factor. Counts may be fractional."""

    good: float = 0.0
    bad: float = 0.0

    @property
    def observations(self) -> float:
        return self.good + self.bad

    @property
    def mean(self) -> float:
        return (1 + self.good) / (2 + self.observations)

    @property
    def lower(self) -> float:
        """The 10th percentile by the normal approximation, which is within 0.05 of the exact value."""
        return max(0.0, self.mean - LIKELY * self._deviation)

    @property
    def upper(self) -> float:
        """The 90th percentile, or 1 if there are no bad observations."""
        return min(1.0, self.mean + LIKELY * self._deviation) if self.bad else 1.0

    @property
    def _deviation(self) -> float:
        return sqrt(self.mean * (1 - self.mean) / (3 + self.observations))

    def plus(self, other: Beta) -> Beta:
        return Beta(self.good + other.good, self.bad + other.bad)

    def times(self, weight: float) -> Beta:
        return Beta(self.good * weight, self.bad * weight)

    def at_most(self, observations: float) -> Beta:
        """Scale the counts down to at most this many observations, keeping their ratio."""
        return self if self.observations <= observations else self.times(observations / self.observations)

    def sample(self, rng: random.Random) -> float:
        """Draw a random share of good work from the Beta distribution."""
        return rng.betavariate(1 + self.good, 1 + self.bad)

    def score(self) -> ScoreView:
        mean, lower, upper = (round(value, 3) for value in (self.mean, self.lower, self.upper))
        return {"mean": mean, "lower": lower, "upper": upper, "observations": round(self.observations, 3)}


Marks = dict[Factor, Beta]
NO_EVIDENCE = Beta()


class Evidence(msgspec.Struct, frozen=True):
    """A run's report on how its agents performed, submitted when it ends. A later report from the same run replaces it."""

    run: str
    person: str  # The person on whose behalf the run worked.
    at_s: float
    marks: dict[str, Marks]  # The good and bad observations on each agent, keyed by its `record_name`.
    brought: list[str] = []  # The agent types whose code was submitted with the run.


def weakest(marks: Mapping[Factor, Beta]) -> Beta:
    """Return the counts of the reputation factor with the lowest upper bound.

    In a tie, the factor with more observations is chosen.
    """
    return min(marks.values(), key=lambda beta: (beta.upper, -beta.observations), default=NO_EVIDENCE)


def summary(marks: Mapping[Factor, Beta]) -> Scores:
    factors = {factor.value: marks[factor].score() for factor in Factor if factor in marks}
    return {"score": weakest(marks).score() if marks else None, "factors": factors}


def in_steps(upper: float) -> float:
    """Round an upper bound up to a multiple of `STEP`, which is how policies see it."""
    return round(min(1.0, ceil(round(upper / STEP, 6)) * STEP), 2)


class _Run(msgspec.Struct, frozen=True):
    """The part of a run's report that is about one agent."""

    run: str
    at_s: float
    marks: Marks


class Bounds(msgspec.Struct, frozen=True):
    """The optimistic estimates (upper bounds) of agents' reputations, for use in policies.

    A reputation depends on who asks, so `table[agent][person]` is the agent's bound as that person sees it. `revision` is
    derived from the table's contents, so an unchanged table need not be sent again.
    """

    revision: int = 0
    table: dict[str, dict[str, float]] = {}


_State = tuple[dict[str, dict[str, list[_Run]]], dict[str, float], list[tuple[str, str]]]


class Reputations:
    """The reputation records of all agents, rebuilt from the registry's evidence journal."""

    def __init__(self) -> None:
        # The reports by agent (`record_name`) and person, oldest first.
        self._runs: dict[str, dict[str, list[_Run]]] = {}
        # The time of the first evidence on each agent version, by which an agent's versions are ordered.
        self._since: dict[str, float] = {}
        self._brought: set[tuple[str, str]] = set()  # (type name, person who supplied its code) pairs.
        self._versions: dict[str, list[str]] = {}  # Each agent's versions, oldest first, keyed by `_name_of`.
        # A cache that maps (agent, person) to (the time of that person's newest report, the sum of their reports).
        self._sums: dict[tuple[str, str], tuple[float, Marks]] = {}

    # The journal

    def apply(self, record: Record) -> None:
        if record.kind == REPORTED:
            self.add(msgspec.msgpack.decode(record.payload, type=Evidence))

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode((self._runs, self._since, sorted(self._brought)))

    def restore(self, snapshot: bytes) -> None:
        self._runs, self._since, brought = msgspec.msgpack.decode(snapshot, type=_State)
        self._brought = set(brought)
        for subject in sorted(self._since, key=self._since.__getitem__):
            self._versions.setdefault(_name_of(subject), []).append(subject)

    def add(self, evidence: Evidence) -> None:
        person = evidence.person
        self._brought |= {(_type_name(kind), person) for kind in evidence.brought}
        for subject, marks in evidence.marks.items():
            runs = self._runs.setdefault(subject, {}).setdefault(person, [])
            runs[:] = [run for run in runs if run.run != evidence.run]
            runs.append(_Run(evidence.run, evidence.at_s, marks))
            runs.sort(key=lambda run: (run.at_s, run.run))
            del runs[:-RUNS_OF_ONE_MAX]
            self._sums.pop((subject, person), None)
            self._enter(subject, evidence.at_s)

    def _enter(self, subject: str, at_s: float) -> None:
        """Add an agent version to that agent's ordered list of versions, and drop the oldest beyond `VERSIONS_MAX`."""
        if at_s >= self._since.get(subject, float("inf")):
            return
        self._since[subject] = at_s
        versions = self._versions.setdefault(_name_of(subject), [])
        versions[:] = sorted({*versions, subject}, key=lambda name: (self._since[name], name))
        for old in versions[:-VERSIONS_MAX]:
            self._remove(old)

    def _remove(self, subject: str) -> None:
        for person in self._runs.pop(subject):
            self._sums.pop((subject, person), None)
        del self._since[subject]
        self._versions[_name_of(subject)].remove(subject)

    def forget(self, now_s: float) -> None:
        """Drop the agents whose newest evidence is older than `FORGOTTEN_AFTER_S`."""
        for subject, people in list(self._runs.items()):
            newest = max(runs[-1].at_s for runs in people.values())
            if now_s - newest > FORGOTTEN_AFTER_S:
                self._remove(subject)

    # Queries

    def subjects(self) -> KeysView[str]:
        return self._runs.keys()

    def marks(self, subject: str, now_s: float, person: str = "") -> Marks:
        """Return the good and bad observations on the agent `subject`, per factor, as `person` sees them.

        The runs of a person who supplied the agent's code count only if that person is `person`.
        """
        total: Marks = {}
        for version in self._until(subject):
            total = {factor: beta.at_most(INHERITED_MAX) for factor, beta in total.items()}
            for factor, beta in self._own_marks(version, now_s, person).items():
                total[factor] = total.get(factor, NO_EVIDENCE).plus(beta)
        return total

    def against(self, subject: str, now_s: float, person: str = "") -> list[AgainstRow]:
        """Return the runs that lower the reputation of the agent `subject` as `person` sees it, newest first."""
        rows: list[AgainstRow] = [
            {"run": run.run, "at_s": run.at_s, "person": by, "marks": marks}
            for version in self._until(subject)
            for by, runs in self._runs.get(version, {}).items()
            if by == person or not self._has_brought(by, version)
            for run in runs
            if now_s - run.at_s < FORGOTTEN_AFTER_S
            and (marks := {factor.value: beta.bad for factor, beta in run.marks.items() if beta.bad})
        ]
        return sorted(rows, key=lambda row: (row["at_s"], row["run"]), reverse=True)

    def versions_of(self, subject: str) -> Sequence[str]:
        """Return the code versions of the agent `subject` that runs have rated. Each inherits its predecessor's reputation."""
        return self._versions.get(_name_of(subject), ())

    def in_versions(self, types: Iterable[str]) -> Iterator[str]:
        """Yield the names that have a reputation: each of `types`, and `TYPE/KEY` for each of its agents outside runs.

        A name is yielded only if some run has rated it. A rating under any version of the type's code is enough.
        """
        keys: dict[str, list[str]] = {}
        for name in self._versions:
            kind, _, key = name.partition("/")
            keys.setdefault(kind, []).append(key)
        for kind in types:
            yield from (f"{kind}/{key}" if key else kind for key in keys.get(_type_name(kind), ()))

    def upper_bounds(self, subjects: Iterable[str], now_s: float) -> dict[str, dict[str, float]]:
        """Return `{agent: {person: bound}}`: the rounded upper bound of each agent's reputation, as each person sees it.

        The person "" stands for everyone who is not listed. An agent that is not listed has a bound of 1.
        """
        table: dict[str, dict[str, float]] = {}
        for subject in subjects:
            people = {person for version in self._until(subject) for person in self._runs.get(version, ())}
            viewers = {person for person in people if self._has_brought(person, subject)} | {""}
            bounds = {
                viewer: in_steps(weakest(self.marks(subject, now_s, viewer)).upper) for viewer in viewers
            }
            if any(bound < 1 for bound in bounds.values()):
                table[subject] = bounds
        return table

    def _until(self, subject: str) -> list[str]:
        """Return an agent's versions up to the version `subject`, oldest first. A version without evidence counts as newest."""
        versions = self._versions.get(_name_of(subject), [])
        return versions[: versions.index(subject) + 1] if subject in versions else [*versions, subject]

    def _has_brought(self, person: str, subject: str) -> bool:
        return (_type_name(subject), person) in self._brought

    def _own_marks(self, subject: str, now_s: float, person: str) -> Marks:
        total: Marks = {}
        for by in self._runs.get(subject, ()):
            brought = self._has_brought(by, subject)
            if brought and by != person:
                continue
            newest_s, theirs = self._sum(subject, by)
            weight = _weight(now_s - newest_s)
            for factor, beta in theirs.items():
                beta = beta.times(weight)
                counted = beta if brought else beta.at_most(OF_ONE_PERSON_MAX)
                total[factor] = total.get(factor, NO_EVIDENCE).plus(counted)
        return total

    def _sum(self, subject: str, person: str) -> tuple[float, Marks]:
        cached = self._sums.get((subject, person))
        if cached is None:
            runs = self._runs[subject][person]
            newest_s, total = runs[-1].at_s, Marks()
            for run in runs:
                weight = _weight(newest_s - run.at_s)
                for factor, beta in run.marks.items():
                    total[factor] = total.get(factor, NO_EVIDENCE).plus(beta.times(weight))
            cached = self._sums[subject, person] = newest_s, total
        return cached


def _weight(age_s: float) -> float:
    """Return the remaining weight of evidence of this age."""
    return float(0.5 ** (max(0.0, age_s) / HALF_LIFE_S))


def _type_name(subject: str) -> str:
    """Return the name shared by all versions of a type: it includes the project, but not the code's digest."""
    return f"{base_type(subject)}@{project_of(subject)}"


def _name_of(subject: str) -> str:
    """Return the name shared by all versions of an agent."""
    return f"{_type_name(subject)}/{subject.partition('/')[2]}"
