"""Keeps the tool calls of one answer in their order while they pass LangChain's middleware.

LangSmith starts the trace of each middleware in a thread, also when tracing is off. Those threads end in any order, and so a
later call could reach the guard before an earlier one that needs an approval (`runtime/turns/call_order.py`).
"""

from __future__ import annotations

import asyncio
import functools
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from ...runtime.current_turn import current_turn

# The queue of a framework's turn on each event loop that it uses.
_QUEUES: WeakKeyDictionary[Any, dict[asyncio.AbstractEventLoop, asyncio.Lock]] = WeakKeyDictionary()


def install(module: ModuleType) -> None:
    """Wrap the function that starts those threads. LangSmith's releases differ in its parameters, and may have none."""
    helpers = getattr(module, "aitertools", None)
    if (to_thread := getattr(helpers, "aio_to_thread", None)) is None:
        return

    @functools.wraps(to_thread)
    async def in_order(*arguments: Any, **keywords: Any) -> Any:
        turn, start_trace = current_turn(), getattr(module, "_setup_run", None)
        starts_trace = any(argument is start_trace for argument in arguments[:2])
        if turn is None or turn.keys.adapter is None or not starts_trace:
            return await to_thread(*arguments, **keywords)
        queues = _QUEUES.setdefault(turn.keys.adapter, {})
        async with queues.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
            return await to_thread(*arguments, **keywords)

    vars(helpers)["aio_to_thread"] = in_order
