"""Governs `wrap_tool_call` middleware that could execute a tool call itself, without calling the handler that runs the tool.

Normally the guard checks a call just before the tool runs. With such a middleware, the guard checks the call before the
middleware runs. AIP then treats the whole run of the middleware as the tool call. If the middleware passes different arguments
to the handler, the guard checks those too.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from ...runtime.turns.reachability import reach_of
from ..calls.recorded_call import OF_AN_AGENT
from ..calls.turn_limits import TurnLimits, governed_turn
from .langchain_hooks import ToolCall
from .langgraph_by_hand import within_reach


def install(module: ModuleType) -> None:
    kind = module.ToolNode
    run, arun = kind._run_one, kind._arun_one

    def _run_one(self: Any, call: Any, input_type: Any, runtime: Any) -> Any:
        if (turn := _guarding(self, call, runtime)) is None or turn.loop.is_blocked():
            return run(self, call, input_type, runtime)
        tool_call = ToolCall(
            turn, self.tools_by_name[call["name"]], call["args"], call["id"], is_wrapped=True
        )

        def wrapped() -> Any:
            with tool_call.passed():
                return run(self, {**call, "args": tool_call.input}, input_type, runtime)

        return turn.loop.around(wrapped, tool_call.guarded)

    async def _arun_one(self: Any, call: Any, input_type: Any, runtime: Any) -> Any:
        if (turn := _guarding(self, call, runtime)) is None:
            return await arun(self, call, input_type, runtime)
        tool_call = ToolCall(
            turn, self.tools_by_name[call["name"]], call["args"], call["id"], is_wrapped=True
        )

        async def wrapped() -> Any:
            with tool_call.passed():
                return await arun(self, {**call, "args": tool_call.input}, input_type, runtime)

        return await tool_call.guarded(wrapped)

    kind._run_one, kind._arun_one = functools.wraps(run)(_run_one), functools.wraps(arun)(_arun_one)


def _guarding(node: Any, call: Any, runtime: Any) -> TurnLimits | None:
    """Return the current turn if its guard must check `call` before the node's middleware runs, or else None.

    None usually means that it is enough to check the call just before the tool runs. None is also returned if `node` does not
    have the tool. The policy rules checked such a call when the model requested it.
    """
    wrappers, tool = [node._wrap_tool_call, node._awrap_tool_call], node.tools_by_name.get(call["name"])
    turn = governed_turn() if any(wrappers) and tool is not None else None
    if turn is None or (tool.metadata or {}).get(OF_AN_AGENT):
        return None
    return turn if within_reach(reach_of(wrappers, runtime.context), {tool.name: tool}, "tool_call") else None
