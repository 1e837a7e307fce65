"""Runs each tool call of an `agent_of` graph as a separate LangGraph task.

This module also gives each task a name that stays the same after a crash.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import hashlib
from typing import Any

from langgraph.config import get_config
from langgraph.func import task
from langgraph.prebuilt import ToolNode

from ..calls.turn_limits import current_turn_limits

# The metadata key that marks a graph run in which each tool call is a separate task. Older threads lack it.
CALLS_APART = "aip_calls_apart"


def set_calls_apart(graph: Any) -> None:
    """Make each call of a `ToolNode` a separate task, in runs with `CALLS_APART`.

    Otherwise an interrupt in one call would rerun the finished calls, and its answer would go to whichever call asks first.
    """
    for subgraph in (graph, *dict(graph.get_subgraphs(recurse=True)).values()):
        for node in subgraph.nodes.values():
            if isinstance(node.bound, ToolNode) and "_arun_one" not in vars(node.bound):
                vars(node.bound)["_arun_one"] = functools.partial(_run_apart, node.bound._arun_one)


async def _run_apart(run: Any, call: Any, input_type: Any, runtime: Any) -> Any:
    is_apart = runtime.config.get("metadata", {}).get(CALLS_APART)
    # Wait until the stream's reader has caught up, since the chat log must record a tool call before it runs.
    if is_apart and current_turn_limits().is_chat:
        runtime.stream_writer(read := asyncio.Event())
        await read.wait()
    if input_type == "tool_calls" or not is_apart:
        return await run(call, input_type, runtime)

    async def tool_call(aip_tool: str) -> Any:
        return await run(call, input_type, dataclasses.replace(runtime, config=get_config()))

    return await task(tool_call)(aip_tool=call["name"])  # `sent_tool` reads this argument.


def task_ids() -> list[str]:
    """Return the ids of the current graph task and of those around it. A task that is resumed keeps its id."""
    try:
        namespace = str((get_config().get("metadata") or {}).get("langgraph_checkpoint_ns", ""))
    except RuntimeError:
        return []
    return [part for part in namespace.split("|") if ":" in part]


def task_name() -> str:
    """Return a name for the current graph task that stays the same after a crash, or "" outside a task."""
    try:
        metadata = get_config().get("metadata") or {}
    except RuntimeError:
        return ""
    if "langgraph_node" not in metadata:
        return ""
    # Drop this task's own id from the namespace, since a crash may change it. The enclosing graphs' entries stay.
    *outer, _ = str(metadata.get("langgraph_checkpoint_ns", "")).split("|")
    place = repr((outer, metadata.get("langgraph_step"), metadata.get("langgraph_path")))
    return f"{metadata['langgraph_node']}.{hashlib.sha256(place.encode()).hexdigest()[:8]}"
