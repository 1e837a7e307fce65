"""Finds the user's functions inside the tools, agents and graphs of frameworks."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator
from types import CellType, FunctionType, MethodType
from typing import Any, NamedTuple

from ...agent import Agent
from ..durable.introspection import by_class
from .object_forms import is_authors

HELD_MAX = 4_096  # The maximum number of items of one list or dict that are searched for tools.
FRAMEWORKS = ("agents", "pydantic_ai", "langchain", "langchain_core", "langgraph")
_CODE = (FunctionType, MethodType, functools.partial)
# The attributes of framework objects that can lead to the user's functions.
_HOLDS = (
    *("__wrapped__", "func", "afunc", "coroutine", "function"),
    *("nodes", "bound", "writers", "_tools_by_name", "_wrap_tool_call", "_awrap_tool_call"),
    *(
        "steps",
        "steps__",
        "first",
        "middle",
        "last",
        "runnable",
        "fallbacks",
        "mapper",
        "branches",
        "default",
    ),
    *("tools", "handoffs", "on_invoke_handoff", "_agent_instance", "hooks"),
    *("input_guardrails", "output_guardrails", "guardrail_function"),
    *("_function_toolset", "_output_validators", "_output_type", "output", "outputs", "output_function"),
)


class CodeOf(NamedTuple):
    """Marks the code of a tool, node or callback among the objects that its call may change, for `check_replay`."""

    holder: Any


def parts_with_code(value: Any) -> Iterator[Any]:
    """Yield the parts of a value that may lead to more code."""
    if isinstance(value, FunctionType):
        held = [cell.cell_contents for cell in value.__closure__ or () if cell != CellType()]
        if is_authors(value.__module__):
            yield from held
        elif str(value.__globals__.get("__name__")).partition(".")[0] in FRAMEWORKS:
            yield from (part for part in held if isinstance(part, _CODE) or role_of(type(part)) == "own")
        yield getattr(value, "__wrapped__", None)
    elif isinstance(value, functools.partial):
        yield from filter(_may_hold_code, (value.func, *value.args, *value.keywords.values()))
    elif isinstance(value, MethodType):
        owner = value.__self__
        yield value.__func__
        if isinstance(owner, Agent):  # Skip the agent: other messages change its attributes.
            return
        if is_authors(type(owner).__module__) and role_of(type(owner)) == "data":
            yield from _own(owner).values()
        # LangGraph's branches are named tuples.
        elif isinstance(owner, tuple) or role_of(type(owner)) == "own":
            yield owner
    elif isinstance(value, list | tuple | dict):
        items = value.values() if isinstance(value, dict) else value
        yield from filter(_may_hold_code, itertools.islice(items, HELD_MAX))
    elif role_of(type(value)) == "own":
        yield from (vars(type(value)).get("__call__"), *_own(value).values())
    elif role_of(type(value)) == "framework":
        attributes = _own(value)
        yield from (attributes[name] for name in _HOLDS if name in attributes)
        if type(value).__name__ == "FunctionTool":
            yield getattr(value, "__wrapped__", None)


def _own(value: Any) -> dict[str, Any]:
    """Return an object's instance attributes without triggering properties or `__getattr__`, which may run code."""
    return dict(getattr(value, "__dict__", {}))


def _may_hold_code(value: Any) -> bool:
    return isinstance(value, _CODE) or role_of(type(value)) != "data"


@by_class
def role_of(kind: type) -> str:
    """Classify the class `kind` as "own", "framework" or "data".

    "own" is a user's class that has callable instances or derives from a framework's class. "framework" is a library class of
    an agent framework. All other classes are "data".
    """
    modules = [cls.__module__ for cls in kind.__mro__]
    if issubclass(kind, type) or any(
        module.startswith(("langchain_core.messages", "pydantic_ai.messages")) for module in modules
    ):
        return "data"
    is_derived = any(module.partition(".")[0] in FRAMEWORKS for module in modules)
    if not is_authors(modules[0]):
        return "framework" if is_derived else "data"
    return "own" if is_derived or any("__call__" in vars(cls) for cls in kind.__mro__) else "data"
