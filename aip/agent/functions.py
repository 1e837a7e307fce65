"""Wraps plain functions as agents, or as the tools of an agent."""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import (
    Collection,
)
from dataclasses import replace
from typing import Any

from ..base.ids import CAPABILITY, capability_name
from ..base.signatures import signature_of
from ..errors import UsageError
from .base import Agent
from .contract import FUNCTIONS, Capability, Mark, cannot_stream


def agent_of(thing: Any) -> type[Agent]:
    """Return an agent class for `thing`.

    An agent class is returned unchanged. A plain callable is wrapped in a new agent class. That class has one capability, which
    is named after the callable.

    Raises:
        UsageError: `thing` is neither an agent class nor a callable. Or it is a class without capabilities or `open_ended`.
    """
    if inspect.isclass(thing) and issubclass(thing, Agent):
        if not thing.capabilities and not thing.open_ended:
            raise UsageError(f"{thing.__name__} has no capability", hint="mark a method with @aip.capability")
        return thing
    if inspect.isclass(thing) or not callable(thing):
        raise UsageError(f"{thing!r} is neither an aip.Agent class nor a function")
    name = getattr(thing, "__name__", "run")
    method = _as_method(thing, name)
    body = {name: method, "__doc__": method.__doc__, "__module__": method.__module__}
    return type("".join(word.capitalize() for word in name.split("_")), (Agent,), body)


def add_functions(kind: type[Agent], tools: Any) -> None:
    """Turn the functions in a class's `tools` into capabilities. They replace those inherited from a base class's `tools`."""
    if isinstance(tools, str) or inspect.isfunction(tools):
        if tools and (isinstance(tools, str) or "self" not in signature_of(tools).parameters):
            raise UsageError(f"{kind.__name__}.tools is not a list", hint="write `tools = [search, fetch]`")
        return
    specs = {name: spec for name, spec in kind.capabilities.items() if not spec.is_function}
    for tool in tools if isinstance(tools, Collection) else ():
        if isinstance(tool, str) or any(_is_method_of(spec, tool) for spec in specs.values()):
            continue
        function = tool.func if isinstance(tool, functools.partial) else tool
        if inspect.isclass(tool) or not callable(tool):
            raise UsageError(
                f"{kind.__name__}.tools: {tool!r} is neither a function nor the name of a tool",
                hint="for an agent, write its name in the plan; for another framework's tool, wrap it in a function",
            )
        own_name = getattr(function, "__name__", type(function).__name__)
        name = _mark_of(tool).name or capability_name(own_name)
        rename = 'name it: aip.capability("its_name")(function)'
        if not CAPABILITY.match(name) or name == "lambda":
            raise UsageError(
                f"{kind.__name__}.tools: `{own_name}` is not a valid name for a tool", hint=rename
            )
        if name in specs:
            raise UsageError(f"{kind.__name__} has two capabilities named {name!r}", hint=rename)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise cannot_stream(
                f"{kind.__name__}.tools: {name} yields, but a tool must return a single answer"
            )
        method = _as_method(tool, name)
        setattr(kind, FUNCTIONS + name, method)
        specs[name] = Capability.of(kind, FUNCTIONS + name, method, method.__aip_capability__)
    kind.capabilities = specs


def _is_method_of(spec: Capability, tool: Any) -> bool:
    """Return whether `tool` is the capability's method, which its class may have wrapped (see `method_calls.py`)."""
    method = getattr(spec.owner, spec.method)
    return tool is method or tool is getattr(method, "__wrapped__", None)


def _mark_of(thing: Any) -> Mark:
    mark: Mark | None = getattr(thing, "__aip_capability__", None)
    if mark is None and isinstance(thing, functools.partial):
        return _mark_of(thing.func)
    return mark or getattr(thing.__call__, "__aip_capability__", None) or Mark(None, {}, None, None, False)


def _as_method(thing: Any, name: str) -> Any:
    """Wrap a callable as a capability method, keeping its `@capability` options. Arguments bound by a `partial` are hidden."""
    outer, bound = thing, set[str]()
    while isinstance(outer, functools.partial):
        bound.update(outer.keywords)
        outer = outer.func
    inner = described = inspect.unwrap(outer)
    outer, inner = (target if inspect.isroutine(target) else target.__call__ for target in (outer, inner))
    try:
        signature, hints = signature_of(thing), typing.get_type_hints(inner, include_extras=True)
    except (NameError, ValueError) as error:
        raise UsageError(f"{name}: {error}", hint="define its parameter types above the function") from None
    method: Any
    if inspect.isasyncgenfunction(outer):

        async def method(self: Agent, /, **arguments: Any) -> Any:
            async for part in thing(**arguments):
                yield part

    elif inspect.iscoroutinefunction(outer):

        async def method(self: Agent, /, **arguments: Any) -> Any:
            return await thing(**arguments)

    elif inspect.iscoroutinefunction(inner):  # A sync decorator, which may return the coroutine or run it.

        async def method(self: Agent, /, **arguments: Any) -> Any:
            import asyncio

            result = await asyncio.to_thread(thing, **arguments)
            return await result if inspect.isawaitable(result) else result

    else:

        def method(self: Agent, /, **arguments: Any) -> Any:
            return thing(**arguments)

    if "self" in signature.parameters:
        raise UsageError(
            f"{name} cannot be a tool or an agent: it is an unbound method, without its object",
            hint="mark it with @aip.capability in its class",
        )
    me = inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)
    free = (parameter for parameter in signature.parameters.values() if parameter.name not in bound)
    parameters = [param.replace(annotation=hints.get(param.name, Any)) for param in free]
    method.__signature__ = signature.replace(parameters=[me, *parameters])
    method.__annotations__ = hints
    method.__name__ = method.__qualname__ = name
    method.__doc__, method.__module__ = inspect.getdoc(described) or inspect.getdoc(inner), inner.__module__
    method.__aip_function__ = outer
    method.__aip_capability__ = replace(_mark_of(thing), name=name)
    return method
