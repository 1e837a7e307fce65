"""Result types for upgrades of agents, and for published plans."""

from __future__ import annotations

from typing import Any, TypedDict

# The result of upgrading or rolling back one class: its old and new types, the percentage of agents that move to the new type
# (`to`), and counts of agents.
UpgradeRow = TypedDict(
    "UpgradeRow",
    {"agent": str, "from": list[str], "to": str, "share": int, "moved": int, "kept": int, "at_work": int},
)


class PublishedRow(TypedDict):
    """A published plan. `inputs` is a JSON Schema."""

    plan: str
    tool: str
    description: str
    inputs: dict[str, Any]
    by: str
    at_s: float
