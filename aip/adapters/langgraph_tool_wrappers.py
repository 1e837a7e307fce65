"""Governs a `wrap_tool_call` middleware that could carry out a call by itself, without its handler.

The guard then stands before the middleware, and no longer before the tool: the middleware's run is the call. If it gives its
handler other arguments, those pass the guard too.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from ..runtime.turns.reach import reach_of
from .langchain_hooks import ToolCall
from .langgraph_by_hand import within_reach
from .recorded_call import OF_AN_AGENT
from .turn_limits import TurnLimits, governed_turn


def install(module: ModuleType) -> None:
    kind = module.ToolNode
    run, arun = kind._run_one, kind._arun_one

    def _run_one(self: Any, call: Any, input_type: Any, runtime: Any) -> Any:
        if (turn := _guarding(self, call, runtime)) is None or turn.loop.is_blocked():
            return run(self, call, input_type, runtime)
        asked = ToolCall(turn, self.tools_by_name[call["name"]], call["args"], call["id"], is_wrapped=True)

        def wrapped() -> Any:
            with asked.passed():
                return run(self, {**call, "args": asked.input}, input_type, runtime)

        return turn.loop.around(wrapped, asked.guarded)

    async def _arun_one(self: Any, call: Any, input_type: Any, runtime: Any) -> Any:
        if (turn := _guarding(self, call, runtime)) is None:
            return await arun(self, call, input_type, runtime)
        asked = ToolCall(turn, self.tools_by_name[call["name"]], call["args"], call["id"], is_wrapped=True)

        async def wrapped() -> Any:
            with asked.passed():
                return await arun(self, {**call, "args": asked.input}, input_type, runtime)

        return await asked.guarded(wrapped)

    kind._run_one, kind._arun_one = functools.wraps(run)(_run_one), functools.wraps(arun)(_arun_one)


def _guarding(node: Any, call: Any, runtime: Any) -> TurnLimits | None:
    """None where the tool's own hook is enough. A tool that the node lacks has met the rules with its model's answer."""
    wrappers, tool = [node._wrap_tool_call, node._awrap_tool_call], node.tools_by_name.get(call["name"])
    turn = governed_turn() if any(wrappers) and tool is not None else None
    if turn is None or turn.is_older or (tool.metadata or {}).get(OF_AN_AGENT):
        return None
    return turn if within_reach(reach_of(wrappers, runtime.context), {tool.name: tool}, "tool_call") else None
