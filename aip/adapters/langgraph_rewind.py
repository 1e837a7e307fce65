"""Gives a replay the thread in an author's checkpointer as the first attempt found it (`langgraph_hooks.py`)."""

from __future__ import annotations

import copy
import functools
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import Any

from ..runtime.durable.recorder import StepsDiverged
from .turn_limits import TurnLimits, governed_turn

FRESH = "aip_is_fresh"  # An attribute of a checkpointer that ends with its attempt.


def install(module: ModuleType) -> None:
    """Rewind also for code that reads or changes a thread before it runs the graph."""
    for name in ("get_state", "aget_state", "bulk_update_state", "abulk_update_state"):
        setattr(module.Pregel, name, _on_rewound(getattr(module.Pregel, name), name))


def _on_rewound(original: Any, name: str) -> Any:
    def graph_for(graph: Any) -> Any:
        turn, saver = governed_turn(), graph.checkpointer
        if turn is None or not turn.is_recorded or (turn.is_adapted and turn.running is None):
            return graph
        if saver in (None, True, False) or hasattr(saver, FRESH):
            return graph
        if not name.startswith("a") and turn.loop.is_blocked():  # Then the input of its next run is compared.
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
    """The checkpointer for one use. Once this attempt `writes` to a thread, its latest checkpoint is the right one."""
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
                else [latest.checkpoint["id"], [list(one[:2]) for one in latest.pending_writes or ()]]
            )

        then = await turn.once("thread", "the thread of a graph", mark, list)
        if is_known or then == await mark():
            return latest
        saved = then and await get({"configurable": {**where, "checkpoint_id": then[0]}})
        if then and not saved:
            text = f"the thread {where.get('thread_id')!r} has lost the checkpoint from which this work began"
            turn.stop(
                StepsDiverged(text, hint="compile the graph with a checkpointer that outlives its process")
            )
        return (
            saved._replace(pending_writes=[one for one in saved.pending_writes if list(one[:2]) in then[1]])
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
        asked: list[Any] = []

        def work(later: Callable[[], Awaitable[Any]]) -> Any:
            return found(config, lambda one: asked.append(one) or later())  # type: ignore[func-returns-value]

        return turn.loop.around(lambda: saver.get_tuple(asked.pop()), work)

    return _Proxy(saver, aget_tuple=aget_tuple, get_tuple=get_tuple)


class _Proxy:
    def __init__(self, saver: Any, **own: Any) -> None:
        vars(self).update(own, _saver=saver)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._saver, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._saver)
