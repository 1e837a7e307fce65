"""Governs graph nodes that execute a model's tool calls themselves, without a `ToolNode`.

Normally the policy rules check a tool call as soon as the model answers (`TurnLimits.admit`). But the tool may belong to a
`ToolNode` of the graph. The check then waits until that node runs, so that the model can read a denial.

Another node could execute the call before the `ToolNode` runs. So the rules check the call earlier in two cases. In the first
case, a node receives the call and has no path to the `ToolNode`. In the second case, the code of a node or middleware reads
tool calls and seems able to execute them. Such code uses the tool's plain function, uses a library with external effects, or
builds tool results from stored data.

Any other node may still write a result for an unchecked call. AIP then reports the call as ungoverned.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from ...runtime.turns.reachability import REACHED_MAX, Reach, reach_of
from ..calls.ungoverned import ungoverned

if TYPE_CHECKING:
    from .langgraph_run import GraphRun

EDGE = "branch:to:"  # The prefix of the channel that triggers a node.
_OF_MIDDLEWARE = re.compile(r".+\.(before|after)_(model|agent)")
_AFTER_MODEL = ".after_model"
_OF_A_CALL = frozenset(
    {"args", "arguments", "tool_call_id"}
)  # Code that executes a tool call uses at least one of these names.
_BARE = frozenset({"func", "coroutine", "_run", "_arun"})  # The entry points of a tool that bypass the hooks.
# The write methods of a LangGraph store. A node can receive the store as an argument.
_STORES = frozenset({"put", "aput", "delete", "adelete"})


def open_calls(graph: GraphRun, task: Any) -> list[dict[str, Any]]:
    """Return the unanswered tool calls in the input of an author's node, in the format of a model's answer."""
    if not (_is_authors(graph, task) or task.name.endswith(_AFTER_MODEL)):
        return []
    calls = [call for value in _values(task.input) for call in _calls_in(value)]
    answered = _answered(_values(task.input)) if calls else set()
    return [
        {"id": call["id"], "name": call["name"], "arguments": json.dumps(call["args"], default=str)}
        for call in calls
        if call["id"] not in answered
    ]


def sent_tool(graph: GraphRun, task: Any) -> Any:
    """Return the tool whose call this task runs, or None. `create_agent` and `langgraph_tools.py` start a task for each call."""
    match task.input:
        case [{"type": "tool_call", "name": str(name)}] | {
            "tool_call": {"type": "tool_call", "name": str(name)}
        }:
            return graph.tools.get(name)
        case ((), {"aip_tool": str(name)}):
            return graph.tools.get(name)
    return None


async def before(graph: GraphRun, task: Any, calls: list[dict[str, Any]], execution: int = 1) -> None:
    """Prepare for a node that is about to receive the tool calls `calls`.

    Apply the policy rules to each call that the node might execute itself. Then record that the node received the calls, so a
    replay knows that they may have run.
    """
    turn = graph.run.turn
    is_middleware = task.name.endswith(_AFTER_MODEL)
    may_pass_on = is_middleware or _may_pass_on(graph, task.name)
    runnable = bare_tools(graph, task.name, "tool_calls") if may_pass_on else graph.tools
    await turn.apply_rules(reached := [call for call in calls if call["name"] in runnable])
    await turn.note_handed(reached if is_middleware else calls, execution)


def bare_tools(graph: GraphRun, node: str, *words: str) -> list[str]:
    """Return the names of the graph's tools that the code of `node` could call directly, bypassing the guard.

    `words` lists extra identifiers, such as "tool_calls", that show that the node's code reads a model's tool calls.
    """
    if node not in graph.nodes or not graph.tools:
        return []
    return within_reach(reach_of(graph.nodes[node], *graph.given.get(node, ())), graph.tools, *words)


def within_reach(reach: Reach, tools: dict[str, Any], *words: str) -> list[str]:
    """Return the names of the `tools` that the analysed code could execute itself after reading a model's tool calls."""
    reads_calls = not reach.words.isdisjoint((*_OF_A_CALL, *words))
    if reach.spreads_arguments or reach.is_partial or (reads_calls and len(reach.objects) >= REACHED_MAX):
        return list(tools)  # The code could not be fully analysed, so assume that it can run every tool.
    if not reads_calls:
        return []
    answers_from_data = reach.has_memory and "tool_call_id" in reach.words
    if reach.libraries or answers_from_data or not reach.words.isdisjoint(_STORES):
        return list(tools)

    def ways_in(tool: Any) -> list[Any]:
        functions = [vars(tool).get(name) for name in ("func", "coroutine")]
        return [*filter(None, functions), *(() if reach.words.isdisjoint(_BARE) else (tool,))]

    return [name for name, tool in tools.items() if any(id(f) in reach.objects for f in ways_in(tool))]


@contextmanager
def watched(graph: GraphRun, task: Any, calls: list[dict[str, Any]]) -> Iterator[None]:
    """Watch a node while the `with` block runs it, and report the tools that it ran without the guard.

    A tool is reported as ungoverned if the node wrote a result for it, but the guard checked no call of it.
    """
    turn, scratchpad = graph.run.turn, task.config["configurable"]["__pregel_scratchpad"]
    graph.given[task.name] = task.input, *_settings(task.config["configurable"])
    guarded, runs = turn.guarded.copy(), turn.runs
    earlier = (
        _answered(_values(task.input)) if graph.tools else set()
    )  # Collect the answered call ids now, since the node may mutate its input.
    yield
    # Two kinds of node are not reported. A node that resumed from an interrupt writes a person's answer as the result. A node
    # that ran a nested agent may write the results of that agent's tools, which can have the same names as this graph's.
    if scratchpad.resume or turn.runs != runs or not _is_authors(graph, task):
        return
    written = [msg for _, value in task.writes for msg in _listed(value)]
    requested = (*calls, *(call for msg in written for call in _calls_in(msg)))
    answered = _answered([msg for msg in written if _field(msg, "status") != "error"]) - earlier
    for name in sorted(
        {call["name"] for call in requested if call["id"] in answered}.intersection(graph.tools)
    ):
        if turn.guarded[name] == guarded[name] and name not in turn.tools:
            why = f"node {task.name} has answered its call, and not the `ToolNode`"
            ungoverned(turn, f"tool {name}", why)


def _settings(configurable: dict[str, Any]) -> list[Any]:
    """Return the author's own values from a node's `config`, followed by the runtime context."""
    values = [value for name, value in configurable.items() if not name.startswith("__")]
    return [*values, getattr(configurable.get("__pregel_runtime"), "context", None)]


def _answered(values: list[Any]) -> set[str]:
    """Return the ids of the tool calls whose results are among these messages or lists of messages."""
    ids = (_field(msg, "tool_call_id") for value in values for msg in _listed(value))
    return {call_id for call_id in ids if call_id and isinstance(call_id, str)}


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _is_authors(graph: GraphRun, task: Any) -> bool:
    """Return whether a task runs the author's own node: not a `ToolNode`, a subgraph, a middleware or the graph's entry."""
    node = graph.nodes.get(task.name)
    if node is None or task.name.startswith("__") or _OF_MIDDLEWARE.fullmatch(task.name):
        return False
    return not _has_tools(node) and not hasattr(node.bound, "nodes")


def _has_tools(node: Any) -> bool:
    return hasattr(getattr(node.bound, "runnable", node.bound), "tools_by_name")


def _field(value: Any, name: str) -> Any:
    """Return a field of a message, which may be an object or a dict. Return "" unless it is a string or list."""
    field = value.get(name) if isinstance(value, dict) else getattr(value, "__dict__", {}).get(name)
    return field if isinstance(field, str | list) else ""


def _values(given: Any) -> list[Any]:
    """Return a node's input, followed by the values of its state fields."""
    return [given, *(given if isinstance(given, dict) else getattr(given, "__dict__", {})).values()]


def _calls_in(value: Any) -> list[Any]:
    """Return the tool calls of a message, of the last message in a list, or of a `Send` payload."""
    last = value[-1] if isinstance(value, list) and value else value
    if isinstance(last, dict):
        calls = (item for item in _listed(value) if _field(item, "type") == "tool_call")
        return [call for call in calls if isinstance(call, dict) and call.keys() >= {"id", "name", "args"}]
    return list(_field(last, "tool_calls")) if _field(last, "type") in ("ai", "AIMessageChunk") else []


def _may_pass_on(graph: GraphRun, name: str) -> bool:
    """Return whether the node `name` might pass tool calls on to a `ToolNode`.

    An edge does not count if it only loops back, such as to the node that called the model.
    """
    following = _following(node := graph.nodes[name])
    return _chooses_freely(node, bool(following)) or any(
        _has_tools(graph.nodes[target]) or name not in _following(graph.nodes[target])
        for target in following & graph.nodes.keys()
    )


def _chooses_freely(node: Any, has_edges: bool) -> bool:
    """Return whether a `Command`, or a router without declared targets, may jump from this node to any other."""
    declared = node.writers[0].get_static_writes
    if any(not hasattr(writer, "writes") and not declared(writer) for writer in node.writers):
        return True
    function = getattr(node.bound, "func", None) or getattr(node.bound, "afunc", None)
    return not has_edges and "Command" in getattr(
        getattr(function, "__code__", None), "co_names", ("Command",)
    )


def _following(node: Any) -> set[str]:
    """Return the names of the nodes that this node's edges and declared commands lead to."""
    targets = set()
    for writer in node.writers:
        declared = [write[0] for write in node.writers[0].get_static_writes(writer) or ()]
        channels = [*declared, *(getattr(write, "channel", "") for write in getattr(writer, "writes", ()))]
        targets |= {channel.removeprefix(EDGE) for channel in channels if channel.startswith(EDGE)}
    return targets
