"""`GraphRun`: the state of the LangGraph run that a node belongs to (`langgraph_hooks.py`)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ..calls.turn_limits import Run, governed_turn

# The run's key in `configurable`. LangGraph keeps keys that start with `__` out of checkpoints.
GRAPH = "__aip_graph"


@dataclass(slots=True)
class GraphRun:
    """One run of a graph.

    `key` and `place` identify the run in a replay: `key` by a hash of its input, and `place` by its position among the graphs
    that the turn started.
    """

    run: Run
    key: str
    place: str
    is_recorded: bool
    nodes: Any
    channels: Any
    modes: Any
    is_checked: bool  # Whether the input has been compared with the recorded input.
    bubbling: set[str] = field(default_factory=set)  # The ids of interrupts that escaped their nodes.
    given: dict[str, tuple[Any, ...]] = field(
        default_factory=dict
    )  # Maps a node's name to a tuple: its latest input, then the values that the author put in its `config`.
    # These two hold the current step's changes in place (`langgraph_in_place.py`): each task with a change that is to be
    # replayed, and the objects that nodes have changed in this attempt, by id.
    replayed_changes: list[tuple[Any, Any]] = field(default_factory=list)
    changed_objects: dict[int, Any] = field(default_factory=dict)
    is_revisited: bool = (
        False  # Whether this run continues the state of a subgraph that a replay cannot restore.
    )
    saver: Any = None  # The wrapper of the author's checkpointer (`langgraph_rewind.py`).

    @property
    def tools(self) -> dict[str, Any]:
        """The tools of the graph's `ToolNode`s, by name. The guard checks these tools when they run."""
        bound = (getattr(node.bound, "runnable", node.bound) for node in self.nodes.values())
        return {name: tool for node in bound for name, tool in getattr(node, "tools_by_name", {}).items()}


def graph_run(config: Any) -> GraphRun | None:
    graph: GraphRun | None = (config or {}).get("configurable", {}).get(GRAPH)
    return graph if graph is not None and graph.run.turn is governed_turn() else None
