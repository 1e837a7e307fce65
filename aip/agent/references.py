"""Agents and models as objects whose methods are calls."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Protocol


class Caller(Protocol):
    """A `Context`."""

    async def call(self, target: str, capability: str, arguments: Mapping[str, Any], /) -> Any: ...


class AgentRef:
    """The agent at an address, as an object whose methods are its capabilities, `web.search` as well as `greet`."""

    __slots__ = ("_address", "_context")

    def __init__(self, context: Caller, address: str) -> None:
        self._context = context
        self._address = address

    def __getattr__(self, capability: str) -> CapabilityRef:
        return CapabilityRef(self._context, self._address, capability)


class ModelRef(AgentRef):
    """A model of the plan."""

    __slots__ = ()

    def embed(self, texts: Sequence[str], **arguments: Any) -> Awaitable[Any]:
        """Ask for a vector of each text: `(await ctx.model("search").embed(["a lamp"]))["vectors"]`."""
        return self._context.call(self._address, "embed", {"texts": texts, **arguments})


class CapabilityRef:
    """A capability of the agent at an address, or the domain of some."""

    __slots__ = ("_address", "_capability", "_context")

    def __init__(self, context: Caller, address: str, capability: str) -> None:
        self._context = context
        self._address = address
        self._capability = capability

    def __call__(self, **arguments: Any) -> Awaitable[Any]:
        return self._context.call(self._address, self._capability, arguments)

    def __getattr__(self, name: str) -> CapabilityRef:
        if name.startswith("__"):  # Python asks any object for some of these.
            raise AttributeError(name)
        return CapabilityRef(self._context, self._address, f"{self._capability}.{name}")
