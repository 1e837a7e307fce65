"""Upgrades of agents, and published plans."""

from __future__ import annotations

from typing import Any, TypedDict

# The upgrade of one class, or its rollback: its types, the percentage that `to` gets, and numbers of agents.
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
