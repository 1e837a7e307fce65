"""Deployed types, reputations, outside agents, and trials of new versions."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict


class TypeRow(TypedDict):
    """A deployed type. `live` counts its running agents; `contained` says that they run in a sandbox."""

    type: str
    pool: str
    live: int
    doc: str
    capabilities: list[str]
    names: list[str]
    contained: bool
    schemas: NotRequired[dict[str, Any]]


class ScoreView(TypedDict):
    """The expected share of good work, from 0 to 1, and its likely range: the 10th and the 90th percentile."""

    mean: float
    lower: float
    upper: float
    observations: float  # Older ones count less.


class Scores(TypedDict):
    """`score` is that of the weakest factor, and None without evidence. Factors without evidence are missing."""

    score: ScoreView | None
    factors: dict[str, ScoreView]


class ReputationRow(Scores):
    agent: str
    capabilities: list[str]


class AgainstRow(TypedDict):
    """A run that counts against an agent, with the observations against each factor."""

    run: str
    at_s: float
    person: str
    marks: dict[str, float]


class ReputationView(ReputationRow):
    against: list[AgainstRow]


class FoundAgent(TypedDict):
    """A hit of a search among agents. `score` is the product of `factors`."""

    agent: str
    name: str
    description: str
    capabilities: list[str]
    endpoints: dict[str, str]
    is_outside: bool
    score: float
    factors: dict[str, float]


class Announced(TypedDict):
    """An outside agent, and the seconds between its heartbeats."""

    agent: str
    heartbeat_s: float


class Turns(TypedDict):
    turns: int
    failures: int


class TrialView(TypedDict):
    """The trial of a new version, with the turns of both versions."""

    state: Literal["watched", "all", "back", "stays"]
    until_s: float | None
    verdict: str | None
    new: Turns | None
    before: Turns | None
