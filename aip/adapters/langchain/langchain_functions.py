"""Governs code that calls a LangChain tool's function directly (`tool.func`). CodeAct does so when it runs model-written code.

When application code reads `tool.func`, it gets a wrapper. During a turn, calling the wrapper counts as a call of the tool.
When a framework reads `tool.func`, it gets the plain function, because the guard has already checked the framework's call.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import FunctionType, MethodType, ModuleType
from typing import Any

from ...base.signatures import signature_of
from ...runtime.turns.tool_functions import FRAMEWORKS
from ...runtime.turns.ungoverned import BLOCKS
from ..calls.recorded_call import OF_AN_AGENT
from ..calls.turn_limits import TurnLimits, governed_turn
from ..calls.ungoverned import ungoverned
from .langchain_hooks import ToolCall

_INSIDERS = frozenset({*FRAMEWORKS, "aip", "deepagents", "pydantic"})


def install(module: ModuleType) -> None:
    kind = vars(module).get("StructuredTool") or module.Tool
    for name in ("func", "coroutine"):
        setattr(kind, name, _FunctionField(name))


class _FunctionField:
    """A descriptor that intercepts a pydantic field. The value stays in the object's `__dict__`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, tool: Any, _: Any = None) -> Any:
        # Raise on class access, or pydantic would use this descriptor as the field's default value in a subclass.
        if tool is None or self._name not in vars(tool):
            raise AttributeError(self._name)
        function, reader = vars(tool)[self._name], str(sys._getframe(1).f_globals.get("__name__"))
        is_plain = isinstance(function, FunctionType | MethodType) and not (tool.metadata or {}).get(
            OF_AN_AGENT
        )
        return (
            _governed(tool, function) if is_plain and reader.partition(".")[0] not in _INSIDERS else function
        )

    def __set__(self, tool: Any, function: Any) -> None:
        vars(tool)[self._name] = function


def _governed(tool: Any, function: Any) -> Any:
    def call(*given: Any, **named: Any) -> Any:
        if (turn := _guarding(tool)) is not None and turn.loop.is_blocked():
            ungoverned(turn, f"tool {tool.name}", BLOCKS)
            turn = None
        if turn is None:
            return function(*given, **named)
        tool_call, run = _call_of(turn, tool, function, given, named)
        return turn.loop.around(run, tool_call.guarded)

    async def acall(*given: Any, **named: Any) -> Any:
        if (turn := _guarding(tool)) is None:
            return await function(*given, **named)
        tool_call, run = _call_of(turn, tool, function, given, named)
        return await tool_call.guarded(run)

    return functools.wraps(function)(acall if inspect.iscoroutinefunction(function) else call)


def _guarding(tool: Any) -> TurnLimits | None:
    """Return the current turn if its guard must check a direct call of the function of `tool`, or else None.

    No check is needed inside a running call of the same tool, because the guard has checked that call.
    """
    turn = governed_turn()
    if turn is None or (turn.running and turn.running.what == f"tool {tool.name}"):
        return None
    return turn


def _call_of(
    turn: TurnLimits, tool: Any, function: Any, given: tuple[Any, ...], named: dict[str, Any]
) -> tuple[ToolCall, Callable[[], Any]]:
    """Return the `ToolCall` with named arguments, and a function that runs it with any corrections from an approver."""
    parameters = signature_of(function).parameters.values()
    positional = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    names = [positional[at] if at < len(positional) else str(at) for at in range(len(given))]
    call = ToolCall(turn, tool, dict(zip(names, given, strict=True), **named), None)
    rest = {name: value for name, value in call.input.items() if name not in names or name in named}
    return call, lambda: function(*(call.input[name] for name in names), **rest)
