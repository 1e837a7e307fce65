"""The run of a graph of LangGraph that a node belongs to (`langgraph_hooks.py`)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from .turn_limits import Run, governed_turn

GRAPH = "__aip_graph"  # In `configurable`. LangGraph copies no key with two underscores into checkpoints.


@dataclass(slots=True)
class GraphRun:
    """One run of a graph. `key` follows from its input, and `place` from the order in which the turn has started it."""

    run: Run
    key: str
    place: str
    is_recorded: bool
    nodes: Any
    channels: Any
    modes: Any
    is_checked: bool  # Its input has been compared with that on record.
    bubbling: set[str] = field(default_factory=set)  # The ids of interrupts that have left their nodes.
    given: dict[str, tuple[Any, ...]] = field(
        default_factory=dict
    )  # The latest input and settings of each node.

    @property
    def tools(self) -> dict[str, Any]:
        """The tools of its `ToolNode`s by name, which pass the guard when they run."""
        bound = (getattr(one.bound, "runnable", one.bound) for one in self.nodes.values())
        return {name: tool for one in bound for name, tool in getattr(one, "tools_by_name", {}).items()}


def graph_run(config: Any) -> GraphRun | None:
    found: GraphRun | None = (config or {}).get("configurable", {}).get(GRAPH)
    return found if found is not None and found.run.turn is governed_turn() else None
