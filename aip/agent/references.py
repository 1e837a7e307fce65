"""Proxy objects whose method calls become calls to an agent or a model."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Protocol


class Caller(Protocol):
    """The part of `Context` that a proxy needs to make calls."""

    async def call(self, target: str, capability: str, arguments: Mapping[str, Any], /) -> Any: ...


class AgentRef:
    """A proxy for the agent at an address. Its methods are the agent's capabilities, including dotted ones like `web.search`."""

    __slots__ = ("_address", "_context")

    def __init__(self, context: Caller, address: str) -> None:
        self._context = context
        self._address = address

    def __getattr__(self, capability: str) -> CapabilityRef:
        return CapabilityRef(self._context, self._address, capability)


class ModelRef(AgentRef):
    """A proxy for one of the plan's models."""

    __slots__ = ()

    def embed(self, texts: Sequence[str], **arguments: Any) -> Awaitable[Any]:
        """Request an embedding vector for each text: `(await ctx.model("search").embed(["a lamp"]))["vectors"]`."""
        return self._context.call(self._address, "embed", {"texts": texts, **arguments})


class CapabilityRef:
    """A proxy for one capability of an agent, or for a prefix of dotted capability names, such as `web` in `web.search`."""

    __slots__ = ("_address", "_capability", "_context")

    def __init__(self, context: Caller, address: str, capability: str) -> None:
        self._context = context
        self._address = address
        self._capability = capability

    def __call__(self, **arguments: Any) -> Awaitable[Any]:
        return self._context.call(self._address, self._capability, arguments)

    def __getattr__(self, name: str) -> CapabilityRef:
        if name.startswith("__"):  # Python probes objects for special attributes.
            raise AttributeError(name)
        return CapabilityRef(self._context, self._address, f"{self._capability}.{name}")
