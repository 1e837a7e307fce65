"""Releases an actor's locks and sockets when it ends. This is for embedded actors, which end while their process lives on."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from asyncio.subprocess import Process

T = TypeVar("T")


class Owner:
    """Tracks the resources of one actor by weak reference, and releases them when the actor ends."""

    def __init__(self) -> None:
        self._releases: WeakKeyDictionary[Any, Callable[[Any], None]] = WeakKeyDictionary()
        self.clients: WeakKeyDictionary[Any, Callable[[Any], Awaitable[None]]] = WeakKeyDictionary()
        self._changing = threading.Lock()
        self.has_ended = False

    def add(self, resource: T, release: Callable[[T], None]) -> None:
        with self._changing:
            self._releases[resource] = release
        if self.has_ended:  # The actor ended while one of its threads opened the resource, so release it now.
            self.end()

    def end(self) -> None:
        with self._changing:
            self.has_ended = True
            releases = list(self._releases.items())
            self._releases.clear()
        for resource, release in reversed(releases):
            with suppress(OSError):
                release(resource)


OWNER: ContextVar[Owner | None] = ContextVar("aip_owner", default=None)


def owned(resource: T, release: Callable[[T], None]) -> T:
    """Return `resource`, and have `release(resource)` called when the current actor ends.

    `release` must be idempotent. An actor on Ray has its own process, so nothing is registered for it.
    """
    if (owner := OWNER.get()) is not None:
        owner.add(resource, release)
    return resource


def owned_client(client: T, close: Callable[[T], Awaitable[None]]) -> T:
    """Return `client`, and have `close(client)` awaited when the current actor ends. Call this on the actor's event loop."""
    if (owner := OWNER.get()) is not None:
        owner.clients[client] = close
    return client


async def kill_group(process: Process) -> None:
    """Kill a child process together with its process group, and wait for the child to exit."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
