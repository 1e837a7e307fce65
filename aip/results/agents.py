"""Result types for the agents in memory, and for their cells' circuit breakers."""

from __future__ import annotations

from typing import TypedDict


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


class BreakerView(TypedDict):
    """A circuit breaker that is not closed."""

    name: str
    state: str
    cell: str
    failure_percent: float | None
    refused: int
    due_in_s: float | None
