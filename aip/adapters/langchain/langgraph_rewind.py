"""Lets a replay read a thread in the author's checkpointer as it was when the first attempt read it (`langgraph_hooks.py`)."""

from __future__ import annotations

import copy
import functools
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import Any

from ...runtime.durable.recorder import StepsDiverged
from ..calls.turn_limits import TurnLimits, governed_turn

FRESH = "aip_is_fresh"  # The name of the attribute that marks a checkpointer as discarded after each attempt.


def install(module: ModuleType) -> None:
    """Patch the state methods too, for code that reads or updates a thread before it runs the graph."""
    for name in ("get_state", "aget_state", "bulk_update_state", "abulk_update_state"):
        setattr(module.Pregel, name, _on_rewound(getattr(module.Pregel, name), name))


def _on_rewound(original: Any, name: str) -> Any:
    def graph_for(graph: Any) -> Any:
        turn, saver = governed_turn(), graph.checkpointer
        if turn is None or not turn.is_recorded or (turn.is_adapted and turn.running is None):
            return graph
        if saver in (None, True, False) or hasattr(saver, FRESH):
            return graph
        # A synchronous call may be blocking the turn's event loop, and then its read cannot be recorded. A replay may then read
        # a different state. AIP detects that if it changes the input of the next graph run.
        if not name.startswith("a") and turn.loop.is_blocked():
            return graph
        graph = copy.copy(graph)
        graph.checkpointer = rewound(turn, saver, writes="update" in name)
        return graph

    def method(self: Any, *given: Any, **options: Any) -> Any:
        return original(graph_for(self), *given, **options)

    async def async_method(self: Any, *given: Any, **options: Any) -> Any:
        return await method(self, *given, **options)

    return functools.wraps(original)(async_method if name.startswith("a") else method)


def rewound(turn: TurnLimits, saver: Any, writes: bool = True) -> Any:
    """Wrap the checkpointer `saver`, so that a replay starts from the same checkpoint as the first attempt.

    The wrapper changes only its first read. Set `writes` if the caller will write to the LangGraph thread. For the rest of the
    attempt, reads of that thread then return its latest checkpoint.
    """
    is_first = [True]

    async def found(config: Any, get: Callable[[Any], Awaitable[Any]]) -> Any:
        where = config["configurable"]
        thread = id(saver), where.get("thread_id"), where.get("checkpoint_ns", "")
        is_known, latest = thread in turn.threads, await get(config)
        if writes:
            turn.threads.add(thread)

        async def mark() -> list[Any]:
            return (
                []
                if latest is None
                else [latest.checkpoint["id"], [list(write[:2]) for write in latest.pending_writes or ()]]
            )

        recorded = await turn.once("thread", "the thread of a graph", mark, list)
        if is_known or recorded == await mark():
            return latest
        saved = recorded and await get({"configurable": {**where, "checkpoint_id": recorded[0]}})
        if recorded and not saved:
            text = f"the thread {where.get('thread_id')!r} has lost the checkpoint from which this work began"
            turn.stop(
                StepsDiverged(text, hint="compile the graph with a checkpointer that outlives its process")
            )
        return (
            saved._replace(pending_writes=[w for w in saved.pending_writes if list(w[:2]) in recorded[1]])
            if saved
            else None
        )

    async def aget_tuple(config: Any) -> Any:
        if not is_first or config["configurable"].get("checkpoint_id"):
            return await saver.aget_tuple(config)
        is_first.clear()
        return await found(config, saver.aget_tuple)

    def get_tuple(config: Any) -> Any:
        if not is_first or config["configurable"].get("checkpoint_id"):
            return saver.get_tuple(config)
        is_first.clear()
        configs: list[Any] = []

        def work(later: Callable[[], Awaitable[Any]]) -> Any:
            return found(config, lambda cfg: configs.append(cfg) or later())  # type: ignore[func-returns-value]

        return turn.loop.around(lambda: saver.get_tuple(configs.pop()), work)

    return _SaverProxy(saver, aget_tuple=aget_tuple, get_tuple=get_tuple)


class _SaverProxy:
    def __init__(self, saver: Any, **own: Any) -> None:
        vars(self).update(own, _saver=saver)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._saver, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._saver)
