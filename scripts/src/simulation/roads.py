"""The roads: every way in which work can change the outside world.

The matrix in tests/acts tries each road against each check, and the simulation draws its acts from this table. A new road
gets a row here, and those tests then fail until it has its cells.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Road:
    """One way to act, with the facts that a driver needs to use it and to judge it."""

    name: str
    summary: str
    # The giver of the idempotency key: the code that acts (`key=`), the call that reaches the act, or the act's own payment.
    key: Literal["act", "call", "payment"] | None
    # The store that remembers the act, so that a repeat of its work does not act again.
    record: Literal["effects", "steps", "bank"] | None
    # The process in which the act happens. A crash of another process does not cut it off.
    acts_in: Literal["cell", "tool server", "effect gateway", "bank"]
    # True if an act without a recorded outcome is listed as a doubt, which a person resolves.
    has_doubts: bool


_ROADS = (
    Road("function", "`ctx.effect` runs a function.", "act", "effects", "cell", True),
    Road(
        "transaction", "`ctx.effect` runs a function of `aip.transaction`.", "act", "effects", "cell", False
    ),
    Road("capability", "A capability has `effect=True`.", "call", "effects", "cell", True),
    Road("listed_mcp", "An MCP tool is listed under `effects`.", "call", "effects", "tool server", True),
    Road("unlisted_mcp", "The plan lists an MCP tool nowhere.", "call", "effects", "tool server", True),
    Road(
        "connector", "`ctx.effect` sends a request to a connector.", "act", "effects", "effect gateway", True
    ),
    Road("framework", "A model calls a tool of a framework's agent.", None, "steps", "cell", True),
    Road("purchase", "An agent buys an offer of another project.", "call", "bank", "bank", False),
    Road("x402", "An anonymous client pays for a call by x402.", "payment", "bank", "bank", True),
    Road("spend", "`ctx.spend` charges the budget.", None, "steps", "cell", False),
)
ROADS = {road.name: road for road in _ROADS}
