"""Governs the nodes of an author that get a model's tool calls in their input, and may carry them out by themselves.

The rules apply to such a call when its model answers (`TurnLimits.admit`), unless a `ToolNode` of the graph has that tool, whose
model could read a denial. Then they apply before a node that cannot pass the call on to it, and in or before a node or middleware
that reads calls and has the means to carry one out: the tool's bare function, a library that acts outside, or data from which
it writes results. A call that another node answers without the guard is ungoverned.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from ..runtime.turns.reach import REACHED_MAX, Reach, reach_of
from .ungoverned import ungoverned

if TYPE_CHECKING:
    from .langgraph_run import GraphRun

EDGE = "branch:to:"  # Begins the channel that starts a node.
_OF_MIDDLEWARE = re.compile(r".+\.(before|after)_(model|agent)")
_AFTER_MODEL = ".after_model"
_OF_A_CALL = frozenset(
    {"args", "arguments", "tool_call_id"}
)  # Code that carries out a call has one of these.
_BARE = frozenset({"func", "coroutine", "_run", "_arun"})  # The ways into a tool that pass no hook.
_STORES = frozenset({"put", "aput", "delete", "adelete"})  # LangGraph gives a node its store as an argument.


def open_calls(graph: GraphRun, task: Any) -> list[dict[str, Any]]:
    """The unanswered calls in the input of an author's node, in the form of a model's answer."""
    if graph.run.turn.is_older or not (_is_authors(graph, task) or task.name.endswith(_AFTER_MODEL)):
        return []
    calls = [one for value in _values(task.input) for one in _calls_in(value)]
    answered = _answered(_values(task.input)) if calls else set()
    return [
        {"id": one["id"], "name": one["name"], "arguments": json.dumps(one["args"], default=str)}
        for one in calls
        if one["id"] not in answered
    ]


async def before(graph: GraphRun, task: Any, calls: list[dict[str, Any]], execution: int = 1) -> None:
    """Apply the rules to those that no `ToolNode` will get, and record that the node has them."""
    turn = graph.run.turn
    is_middleware = task.name.endswith(_AFTER_MODEL)
    may_pass_on = is_middleware or _may_pass_on(graph, task.name)
    own = bare_tools(graph, task.name, "tool_calls") if may_pass_on else graph.tools
    await turn.apply_rules(reached := [one for one in calls if one["name"] in own])
    await turn.note_handed(reached if is_middleware else calls, execution)


def bare_tools(graph: GraphRun, node: str, *words: str) -> list[str]:
    """The tools of `ToolNode`s whose calls this node could carry out past the guard. `words` also show that it reads calls."""
    if node not in graph.nodes or not graph.tools or graph.run.turn.is_older:
        return []
    return within_reach(reach_of(graph.nodes[node], *graph.given.get(node, ())), graph.tools, *words)


def within_reach(reach: Reach, tools: dict[str, Any], *words: str) -> list[str]:
    """Those of `tools` whose calls this code reads, and has the means to carry out."""
    reads_calls = not reach.words.isdisjoint((*_OF_A_CALL, *words))
    if reach.spreads_arguments or reach.is_partial or (reads_calls and len(reach.objects) >= REACHED_MAX):
        return list(tools)  # Its function may come from anywhere.
    if not reads_calls:
        return []
    answers_from_data = reach.has_memory and "tool_call_id" in reach.words
    if reach.libraries or answers_from_data or not reach.words.isdisjoint(_STORES):
        return list(tools)

    def ways_in(tool: Any) -> list[Any]:
        functions = [vars(tool).get(name) for name in ("func", "coroutine")]
        return [*filter(None, functions), *(() if reach.words.isdisjoint(_BARE) else (tool,))]

    return [name for name, tool in tools.items() if any(id(one) in reach.objects for one in ways_in(tool))]


@contextmanager
def watched(graph: GraphRun, task: Any, calls: list[dict[str, Any]]) -> Iterator[None]:
    """Report the results that a node writes for the tools of a `ToolNode`, if no such call has passed the guard meanwhile."""
    turn, scratchpad = graph.run.turn, task.config["configurable"]["__pregel_scratchpad"]
    graph.given[task.name] = task.input, *_settings(task.config["configurable"])
    guarded, runs = turn.guarded.copy(), turn.runs
    known = _answered(_values(task.input)) if graph.tools else set()  # A node may change its input in place.
    yield
    # After an interrupt, such a result is a person's answer in the place of the tool's. An inner agent has its own tools.
    if turn.is_older or scratchpad.resume or turn.runs != runs or not _is_authors(graph, task):
        return
    written = [one for _, value in task.writes for one in _listed(value)]
    asked = (*calls, *(call for one in written for call in _calls_in(one)))
    answered = _answered([one for one in written if _field(one, "status") != "error"]) - known
    for name in sorted({one["name"] for one in asked if one["id"] in answered}.intersection(graph.tools)):
        if turn.guarded[name] == guarded[name] and name not in turn.tools:
            why = f"node {task.name} has answered its call, and not the `ToolNode`"
            ungoverned(turn, f"tool {name}", why)


def _settings(configurable: dict[str, Any]) -> list[Any]:
    """The author's own values in a node's `config`, and its context."""
    own = [value for name, value in configurable.items() if not name.startswith("__")]
    return [*own, getattr(configurable.get("__pregel_runtime"), "context", None)]


def _answered(values: list[Any]) -> set[str]:
    """The ids of the calls that have their results among these messages and lists."""
    ids = (_field(one, "tool_call_id") for value in values for one in _listed(value))
    return {one for one in ids if one and isinstance(one, str)}


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _is_authors(graph: GraphRun, task: Any) -> bool:
    """Whether a task runs neither a `ToolNode`, nor a graph, nor a middleware, nor the entry of its graph."""
    node = graph.nodes.get(task.name)
    if node is None or task.name.startswith("__") or _OF_MIDDLEWARE.fullmatch(task.name):
        return False
    return not _has_tools(node) and not hasattr(node.bound, "nodes")


def _has_tools(node: Any) -> bool:
    return hasattr(getattr(node.bound, "runnable", node.bound), "tools_by_name")


def _field(value: Any, name: str) -> Any:
    """That of a message, which a node may write as a map."""
    found = value.get(name) if isinstance(value, dict) else getattr(value, "__dict__", {}).get(name)
    return found if isinstance(found, str | list) else ""


def _values(given: Any) -> list[Any]:
    """An input, and the fields of its state."""
    return [given, *(given if isinstance(given, dict) else getattr(given, "__dict__", {})).values()]


def _calls_in(value: Any) -> list[Any]:
    """Those of a message, of the last one of a list, or the call that a `Send` has brought."""
    last = value[-1] if isinstance(value, list) and value else value
    if isinstance(last, dict):
        calls = (one for one in _listed(value) if _field(one, "type") == "tool_call")
        return [one for one in calls if isinstance(one, dict) and one.keys() >= {"id", "name", "args"}]
    return list(_field(last, "tool_calls")) if _field(last, "type") in ("ai", "AIMessageChunk") else []


def _may_pass_on(graph: GraphRun, name: str) -> bool:
    """Whether a node may lead to a `ToolNode` otherwise than through one that leads to it, as its model's does."""
    following = _following(node := graph.nodes[name])
    return _chooses_freely(node, bool(following)) or any(
        _has_tools(graph.nodes[one]) or name not in _following(graph.nodes[one])
        for one in following & graph.nodes.keys()
    )


def _chooses_freely(node: Any, has_edges: bool) -> bool:
    """Whether a router without declared ends, or a `Command`, may take it to any node."""
    declared = node.writers[0].get_static_writes
    if any(not hasattr(one, "writes") and not declared(one) for one in node.writers):
        return True
    function = getattr(node.bound, "func", None) or getattr(node.bound, "afunc", None)
    return not has_edges and "Command" in getattr(
        getattr(function, "__code__", None), "co_names", ("Command",)
    )


def _following(node: Any) -> set[str]:
    """The nodes that its edges and declared commands lead to."""
    found = set()
    for writer in node.writers:
        declared = [one[0] for one in node.writers[0].get_static_writes(writer) or ()]
        channels = [*declared, *(getattr(one, "channel", "") for one in getattr(writer, "writes", ()))]
        found |= {one.removeprefix(EDGE) for one in channels if one.startswith(EDGE)}
    return found
