"""Reputation: how well agents have worked, folded from what runs report of them (`evidence.py`).

    factor              for                              against
    reliability         an attempt that succeeded        one that failed by the agent's own fault
    quality             a grade                          a low grade, a result that breaks its schema
    responsiveness      an answer in time                a missed timeout or deadline
    honesty             a claim that was checked, held   one that was not true
    cooperativeness     a valid bid or vote when asked   silence, an invalid one, work that was won and dropped

Each factor is a Beta distribution over the share of good work: `Beta(1 + for, 1 + against)`, so that without evidence every share
is equally likely. An agent's score is that of its weakest factor that has evidence: the one with the lowest upper bound, since a
low mean may only say that little is known. Evidence loses half of its weight in 30 days.

Evidence is kept for each version of a type, and for each standing agent. The versions of a type have one name in one project; a
new one starts with the record of the one before it, which counts as ten observations of each factor at most.

One person counts as three observations of each factor of an agent at most, however many runs they have. Evidence from the runs
of a person who brought the agent counts for that person alone. So reputations differ by who looks, and a person cannot raise
their own agents in the eyes of others. docs/advanced/reputation.md says how many people it takes to do so together.

`Beta.sample` is for Thompson sampling: whoever takes the agent with the highest sample takes each one as often as it is likely to
be the best, so that good agents get the work and new ones a chance.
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
INHERITED_MAX = 10.0  # Observations that a new version takes over: a few bad ones of its own outweigh them.
OF_ONE_PERSON_MAX = 3.0  # Observations of each factor. More accounts, not more runs, would have to agree.
RUNS_OF_ONE_MAX = 200  # Of one person about one agent: older ones are forgotten, and nobody else's with them.
FORGOTTEN_AFTER_S = 10 * HALF_LIFE_S  # A thousandth of the weight is left.
VERSIONS_MAX = 10  # Of one agent. What an older one leaves to the tenth after it no longer counts.
# Standard deviations from the mean to the 10th and the 90th percentile of a normal distribution.
LIKELY = 1.2816
STEP = 0.05  # Of reputations in policies: equal ones share a decision.

FORM = Form()  # The format of the journal, by version.
REPORTED = 1  # The kind of its records: `Evidence`.


class Factor(StrEnum):
    RELIABILITY = "reliability"
    QUALITY = "quality"
    RESPONSIVENESS = "responsiveness"
    HONESTY = "honesty"
    COOPERATIVENESS = "cooperativeness"


class Beta(NamedTuple):
    """Observations for and against one factor, which need not be whole numbers."""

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
        """The 10th percentile, by the normal approximation: at most 0.05 from the exact one."""
        return max(0.0, self.mean - LIKELY * self._deviation)

    @property
    def upper(self) -> float:
        """The 90th percentile; 1 as long as there is nothing against the agent."""
        return min(1.0, self.mean + LIKELY * self._deviation) if self.bad else 1.0

    @property
    def _deviation(self) -> float:
        return sqrt(self.mean * (1 - self.mean) / (3 + self.observations))

    def plus(self, other: Beta) -> Beta:
        return Beta(self.good + other.good, self.bad + other.bad)

    def times(self, weight: float) -> Beta:
        return Beta(self.good * weight, self.bad * weight)

    def at_most(self, observations: float) -> Beta:
        """The same share, from no more than this many observations."""
        return self if self.observations <= observations else self.times(observations / self.observations)

    def sample(self, rng: random.Random) -> float:
        """A share of good work that is as likely as the evidence says."""
        return rng.betavariate(1 + self.good, 1 + self.bad)

    def score(self) -> ScoreView:
        mean, lower, upper = (round(one, 3) for one in (self.mean, self.lower, self.upper))
        return {"mean": mean, "lower": lower, "upper": upper, "observations": round(self.observations, 3)}


Marks = dict[Factor, Beta]
NO_EVIDENCE = Beta()


class Evidence(msgspec.Struct, frozen=True):
    """The report of one run on its agents, at its end. A later report of the same run replaces it."""

    run: str
    person: str  # For whom the run worked.
    at_s: float
    marks: dict[str, Marks]  # By the agent's `record_name`.
    brought: list[str] = []  # The types whose code came with the run.


def weakest(marks: Mapping[Factor, Beta]) -> Beta:
    """The evidence that decides the score. Among factors with nothing against the agent, that with the most observations."""
    return min(marks.values(), key=lambda known: (known.upper, -known.observations), default=NO_EVIDENCE)


def summary(marks: Mapping[Factor, Beta]) -> Scores:
    factors = {factor.value: marks[factor].score() for factor in Factor if factor in marks}
    return {"score": weakest(marks).score() if marks else None, "factors": factors}


def in_steps(upper: float) -> float:
    """An upper bound as policies see it, never less than it is."""
    return round(min(1.0, ceil(round(upper / STEP, 6)) * STEP), 2)


class _Run(msgspec.Struct, frozen=True):
    """The part of a run's report that is about one agent."""

    run: str
    at_s: float
    marks: Marks


class Bounds(msgspec.Struct, frozen=True):
    """Upper bounds for policies, by `record_name` and person. `revision` follows from the contents: equal ones are sent once."""

    revision: int = 0
    table: dict[str, dict[str, float]] = {}


_State = tuple[dict[str, dict[str, list[_Run]]], dict[str, float], list[tuple[str, str]]]


class Reputations:
    """The records of all agents: the state of the registry's journal of evidence."""

    def __init__(self) -> None:
        # By the agent's `record_name` and person, oldest first.
        self._runs: dict[str, dict[str, list[_Run]]] = {}
        self._since: dict[str, float] = {}  # By subject: its first evidence, for the order of versions.
        self._brought: set[tuple[str, str]] = set()  # Names of types, each with a person who brought one.
        self._versions: dict[str, list[str]] = {}  # Subjects by `_name_of`, oldest first.
        # The sum of each person's reports on an agent, with the time of the newest one. Made when it is needed.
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
            known = self._runs.setdefault(subject, {}).setdefault(person, [])
            known[:] = [one for one in known if one.run != evidence.run]
            known.append(_Run(evidence.run, evidence.at_s, marks))
            known.sort(key=lambda one: (one.at_s, one.run))
            del known[:-RUNS_OF_ONE_MAX]
            self._sums.pop((subject, person), None)
            self._enter(subject, evidence.at_s)

    def _enter(self, subject: str, at_s: float) -> None:
        """Put a subject into the order of its versions, and forget those that no longer count."""
        if at_s >= self._since.get(subject, float("inf")):
            return
        self._since[subject] = at_s
        versions = self._versions.setdefault(_name_of(subject), [])
        versions[:] = sorted({*versions, subject}, key=lambda one: (self._since[one], one))
        for old in versions[:-VERSIONS_MAX]:
            self._remove(old)

    def _remove(self, subject: str) -> None:
        for person in self._runs.pop(subject):
            self._sums.pop((subject, person), None)
        del self._since[subject]
        self._versions[_name_of(subject)].remove(subject)

    def forget(self, now_s: float) -> None:
        """Forget agents that no run has reported on for so long that nothing of it counts."""
        for subject, people in list(self._runs.items()):
            newest = max(runs[-1].at_s for runs in people.values())
            if now_s - newest > FORGOTTEN_AFTER_S:
                self._remove(subject)

    # Questions

    def subjects(self) -> KeysView[str]:
        return self._runs.keys()

    def marks(self, subject: str, now_s: float, person: str = "") -> Marks:
        """The evidence on an agent that counts for a person; without one, for persons who did not bring it."""
        total: Marks = {}
        for version in self._until(subject):
            total = {factor: known.at_most(INHERITED_MAX) for factor, known in total.items()}
            for factor, known in self._own_marks(version, now_s, person).items():
                total[factor] = total.get(factor, NO_EVIDENCE).plus(known)
        return total

    def against(self, subject: str, now_s: float, person: str = "") -> list[AgainstRow]:
        """The runs that count against an agent, newest first."""
        found: list[AgainstRow] = [
            {"run": one.run, "at_s": one.at_s, "person": by, "marks": marks}
            for version in self._until(subject)
            for by, runs in self._runs.get(version, {}).items()
            if by == person or not self._has_brought(by, version)
            for one in runs
            if now_s - one.at_s < FORGOTTEN_AFTER_S
            and (marks := {factor.value: known.bad for factor, known in one.marks.items() if known.bad})
        ]
        return sorted(found, key=lambda one: (one["at_s"], one["run"]), reverse=True)

    def versions_of(self, subject: str) -> Sequence[str]:
        """The known versions of an agent, whose records may depend on each other."""
        return self._versions.get(_name_of(subject), ())

    def in_versions(self, types: Iterable[str]) -> Iterator[str]:
        """The agents of these types, and the standing ones, that have a record in any version."""
        keys: dict[str, list[str]] = {}
        for name in self._versions:
            kind, _, key = name.partition("/")
            keys.setdefault(kind, []).append(key)
        for kind in types:
            yield from (f"{kind}/{key}" if key else kind for key in keys.get(_type_name(kind), ()))

    def upper_bounds(self, subjects: Iterable[str], now_s: float) -> dict[str, dict[str, float]]:
        """For policies: by agent and person the upper bound, in steps. "" is everybody else, and what is missing is 1."""
        table: dict[str, dict[str, float]] = {}
        for subject in subjects:
            people = {person for version in self._until(subject) for person in self._runs.get(version, ())}
            viewers = {person for person in people if self._has_brought(person, subject)} | {""}
            bounds = {one: in_steps(weakest(self.marks(subject, now_s, one)).upper) for one in viewers}
            if any(bound < 1 for bound in bounds.values()):
                table[subject] = bounds
        return table

    def _until(self, subject: str) -> list[str]:
        """The versions up to this one, oldest first. One without evidence comes after all others."""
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
            for factor, known in theirs.items():
                known = known.times(weight)
                counted = known if brought else known.at_most(OF_ONE_PERSON_MAX)
                total[factor] = total.get(factor, NO_EVIDENCE).plus(counted)
        return total

    def _sum(self, subject: str, person: str) -> tuple[float, Marks]:
        found = self._sums.get((subject, person))
        if found is None:
            runs = self._runs[subject][person]
            newest_s, total = runs[-1].at_s, Marks()
            for one in runs:
                weight = _weight(newest_s - one.at_s)
                for factor, known in one.marks.items():
                    total[factor] = total.get(factor, NO_EVIDENCE).plus(known.times(weight))
            found = self._sums[subject, person] = newest_s, total
        return found


def _weight(age_s: float) -> float:
    """The remaining weight of evidence at this age."""
    return float(0.5 ** (max(0.0, age_s) / HALF_LIFE_S))


def _type_name(subject: str) -> str:
    """The name that all versions of a type share: with its project, without the digest of the code."""
    return f"{base_type(subject)}@{project_of(subject)}"


def _name_of(subject: str) -> str:
    """The name that all versions of an agent share."""
    return f"{_type_name(subject)}/{subject.partition('/')[2]}"
