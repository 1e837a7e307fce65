"""Governs the function of a LangChain tool that a program takes out of it as `tool.func`, as CodeAct does for a model's code.

The program gets a wrapper, which within a turn is a call of that tool. The frameworks get the function itself, since they call it
within the tool's own run.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import FunctionType, MethodType, ModuleType
from typing import Any

from ..runtime.turns.held_code import FRAMEWORKS
from .langchain_hooks import BLOCKS, ToolCall
from .recorded_call import OF_AN_AGENT
from .turn_limits import TurnLimits, governed_turn
from .ungoverned import ungoverned

_INSIDERS = frozenset({*FRAMEWORKS, "aip", "deepagents", "pydantic"})


def install(module: ModuleType) -> None:
    kind = vars(module).get("StructuredTool") or module.Tool
    for name in ("func", "coroutine"):
        setattr(kind, name, _Field(name))


class _Field:
    """Stands before the field of a model of pydantic, whose value stays in the object's `__dict__`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, tool: Any, _: Any = None) -> Any:
        if tool is None or self._name not in vars(tool):  # A subclass would take this for a default.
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
        asked, run = _call_of(turn, tool, function, given, named)
        return turn.loop.around(run, asked.guarded)

    async def acall(*given: Any, **named: Any) -> Any:
        if (turn := _guarding(tool)) is None:
            return await function(*given, **named)
        asked, run = _call_of(turn, tool, function, given, named)
        return await asked.guarded(run)

    return functools.wraps(function)(acall if inspect.iscoroutinefunction(function) else call)


def _guarding(tool: Any) -> TurnLimits | None:
    """None also within a tool of that name, which has passed the guard for this function."""
    turn = governed_turn()
    if turn is None or turn.is_older or (turn.running and turn.running.what == f"tool {tool.name}"):
        return None
    return turn


def _call_of(
    turn: TurnLimits, tool: Any, function: Any, given: tuple[Any, ...], named: dict[str, Any]
) -> tuple[ToolCall, Callable[[], Any]]:
    """The call with its arguments by name, and what runs it with an approver's correction."""
    parameters = inspect.signature(function).parameters.values()
    known = [one.name for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    names = [known[at] if at < len(known) else str(at) for at in range(len(given))]
    asked = ToolCall(turn, tool, dict(zip(names, given, strict=True), **named), None)
    rest = {name: one for name, one in asked.input.items() if name not in names or name in named}
    return asked, lambda: function(*(asked.input[name] for name in names), **rest)
