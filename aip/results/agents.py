"""Agents in memory, and the circuit breakers of their cells."""

from __future__ import annotations

from typing import TypedDict


class AgentView(TypedDict):
    """An agent that a cell hosts. `running` has the capability of each of its turns."""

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
