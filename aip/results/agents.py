"""Result types for the agents in memory, and for their cells' circuit breakers."""

from __future__ import annotations

from typing import NotRequired, TypedDict


class RunningTurnView(TypedDict):
    """A turn that has run for `age_s`.

    `step` is the oldest open step of durable work, such as `effect pay`, and `where` the line of the agent's code at which the
    turn waits. These two, `message` and `transcript` are "" if there is none.
    """

    capability: str
    age_s: float
    step: str
    step_age_s: float | None
    where: str
    message: str
    transcript: str


class AgentView(TypedDict):
    """An agent that a cell hosts. `running` lists the capability of each turn in progress."""

    address: str
    type: str
    state: str
    cell: str
    incarnation: int
    mailbox: int
    running: list[str]
    run: str
    capabilities: list[str]
    turns: NotRequired[
        list[RunningTurnView]
    ]  # The oldest ten. An agent that a client program hosts has none.


class BreakerView(TypedDict):
    """A circuit breaker that is not closed."""

    name: str
    state: str
    cell: str
    failure_percent: float | None
    refused: int
    due_in_s: float | None
