"""Result types for deployed agent types, reputations, external agents, and canaries of new versions."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict


class TypeRow(TypedDict):
    """A deployed agent type. `live` counts its running agents; `contained` is true if they run in a sandbox."""

    type: str
    pool: str
    live: int
    doc: str
    capabilities: list[str]
    names: list[str]
    contained: bool
    plans: dict[str, list[str]]  # The plans that have brought this type, and their names for its agents.
    schemas: NotRequired[dict[str, Any]]


class ScoreView(TypedDict):
    """A reputation score: the expected fraction of work that is good, from 0 to 1, with its 10th and 90th percentiles."""

    mean: float
    lower: float
    upper: float
    observations: float  # The weighted number of observations, in which older observations count less.


class Scores(TypedDict):
    """An agent's reputation scores.

    `score` is the weakest factor's score, or None without evidence. Factors without evidence are omitted.
    """

    score: ScoreView | None
    factors: dict[str, ScoreView]


class ReputationRow(Scores):
    agent: str
    capabilities: list[str]


class AgainstRow(TypedDict):
    """A run that lowers an agent's reputation.

    `marks` maps the name of each reputation factor to the amount of negative evidence from this run.
    """

    run: str
    at_s: float
    person: str
    marks: dict[str, float]


class ReputationView(ReputationRow):
    against: list[AgainstRow]


class FoundAgent(TypedDict):
    """One result of a search for agents. `score` is the product of `factors`."""

    agent: str
    name: str
    description: str
    capabilities: list[str]
    endpoints: dict[str, str]
    is_outside: bool
    score: float
    factors: dict[str, float]


class Announced(TypedDict):
    """A registered external agent, and the interval in seconds at which it must send heartbeats."""

    agent: str
    heartbeat_s: float


class Turns(TypedDict):
    turns: int
    failures: int


class TrialView(TypedDict):
    """The status of a new version's canary, with the turn counts of the new and the previous version."""

    state: Literal["watched", "all", "back", "stays"]
    until_s: float | None
    verdict: str | None
    new: Turns | None
    before: Turns | None
