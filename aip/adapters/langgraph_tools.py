"""Makes the tool calls of the graph of an `agent_of` tasks of their own, and names the task of a graph in which code runs."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import hashlib
from typing import Any

from langgraph.config import get_config
from langgraph.func import task
from langgraph.prebuilt import ToolNode

from .turn_limits import current_turn_limits

# In the metadata of a run, and so of its checkpoints. The records of a thread without it have other names of tasks.
CALLS_APART = "aip_calls_apart"


def set_calls_apart(graph: Any) -> None:
    """Make each call of a `ToolNode` a task of its own, in runs with `CALLS_APART`.

    Else an interrupt of one call runs the finished ones again, and its answer goes to whichever call asks first.
    """
    for one in (graph, *dict(graph.get_subgraphs(recurse=True)).values()):
        for node in one.nodes.values():
            if isinstance(node.bound, ToolNode) and "_arun_one" not in vars(node.bound):
                vars(node.bound)["_arun_one"] = functools.partial(_run_apart, node.bound._arun_one)


async def _run_apart(run: Any, call: Any, input_type: Any, runtime: Any) -> Any:
    is_apart = runtime.config.get("metadata", {}).get(CALLS_APART)
    if (
        is_apart and current_turn_limits().is_chat
    ):  # The log must have a call before it acts, and a subgraph runs ahead.
        runtime.stream_writer(read := asyncio.Event())
        await read.wait()
    if input_type == "tool_calls" or not is_apart:
        return await run(call, input_type, runtime)

    async def tool_call() -> Any:
        return await run(call, input_type, dataclasses.replace(runtime, config=get_config()))

    return await task(tool_call)()


def task_name() -> str:
    """The current task of the graph, the same when its thread goes on after a crash; "" outside of tasks."""
    try:
        metadata = get_config().get("metadata") or {}
    except RuntimeError:
        return ""
    if "langgraph_node" not in metadata:
        return ""
    # Without the ids of tasks, which are drawn anew if the first step was not saved. Steps of a subgraph count from its start.
    *outer, _ = str(metadata.get("langgraph_checkpoint_ns", "")).split("|")
    place = repr((outer, metadata.get("langgraph_step"), metadata.get("langgraph_path")))
    return f"{metadata['langgraph_node']}.{hashlib.sha256(place.encode()).hexdigest()[:8]}"
