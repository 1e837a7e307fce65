"""Notifies MCP clients of changes to the agents, and to the individual resources that they subscribe to.

While any client listens, the platform's registry is polled once a second. Clients of version 2026-07-28 listen with an explicit
request; older clients listen from the moment they send `initialized`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from mcp.server.session import ServerSession
from mcp.server.subscriptions import (
    PromptsListChanged,
    ResourcesListChanged,
    ResourceUpdated,
    ServerEvent,
    ToolsListChanged,
)

from ...errors import AIPError

LOOK_EVERY_S = 1.0
OF_AGENTS = (ToolsListChanged(), ResourcesListChanged(), PromptsListChanged())


class Updated(Protocol):
    """The result of one poll for changes.

    `revision` grows when the agents change. `changed` has the (project, URI) of each resource that changed since the previous
    poll. `last` is the sequence number of the newest resource change, from which the next poll continues.
    """

    @property
    def revision(self) -> int: ...
    @property
    def last(self) -> int: ...
    @property
    def changed(self) -> Sequence[tuple[str, str]]: ...


Look = Callable[[int], Awaitable[Updated]]
"""Returns the changes after the given update number. For a negative number, it reports no resources."""


class Changes:
    """Notifies listeners of changes. Agent changes go to all listeners, and resource changes to those of the same project.

    It polls only while it has listeners.
    """

    def __init__(self, look: Look, every_s: float = LOOK_EVERY_S) -> None:
        self._look = look
        self._every_s = every_s
        self._listeners: dict[object, tuple[str, Callable[[ServerEvent], None]]] = {}
        self._looking: asyncio.Task[None] | None = None

    def subscribe(self, project: str, listener: Callable[[ServerEvent], None]) -> Callable[[], None]:
        token = object()
        self._listeners[token] = (project, listener)
        if self._looking is None:
            self._looking = asyncio.ensure_future(self._watch())

        def unsubscribe() -> None:
            self._listeners.pop(token, None)
            if not self._listeners and self._looking is not None:
                self._looking.cancel()
                self._looking = None

        return unsubscribe

    async def _watch(self) -> None:
        revision: int | None = None
        last = -1
        while True:
            # Ignore a failed poll, as during a restart: the next poll catches up.
            with contextlib.suppress(AIPError):
                updated = await self._look(last)
                listeners = list(self._listeners.values())
                if revision is not None and updated.revision != revision:
                    for _, listener in listeners:
                        for event in OF_AGENTS:
                            listener(event)
                revision, last = updated.revision, updated.last
                for project, uri in updated.changed:
                    for subscribed, listener in listeners:
                        if subscribed == project:
                            listener(ResourceUpdated(uri))
            await asyncio.sleep(self._every_s)


class ProjectChanges:
    """An SDK `SubscriptionBus` that delivers the changes visible to one project's clients."""

    def __init__(self, changes: Changes, project: str) -> None:
        self._changes = changes
        self._project = project

    async def publish(self, event: ServerEvent) -> None:
        raise NotImplementedError  # The SDK's interface requires this method, but `Changes` polls for the events instead.

    def subscribe(self, listener: Callable[[ServerEvent], None]) -> Callable[[], None]:
        return self._changes.subscribe(self._project, listener)


async def tell(client: ServerSession, event: ServerEvent) -> None:
    """Send a change notification to a client of a protocol version before 2026-07-28."""
    match event:
        case ResourceUpdated(uri=uri):
            await client.send_resource_updated(uri)
        case ToolsListChanged():
            await client.send_tool_list_changed()
        case ResourcesListChanged():
            await client.send_resource_list_changed()
        case PromptsListChanged():
            await client.send_prompt_list_changed()
