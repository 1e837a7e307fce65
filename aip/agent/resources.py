"""Loads something heavy, such as a model or a pool of connections, once in a process (`aip.resource`).

    the loader is        it runs                        its value is shared by   it is closed
    a plain `def`        in a thread                    the process              when the process ends
    an `async def`       in a task of the caller's loop that event loop          when the loop or the process ends

A loader runs in an empty context. So it belongs to no turn: the end of its first user does not cancel it, and what it loads has
none of that user's data labels (`runtime/turns/state_labels.py`). A load that fails is tried again at the next use.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import inspect
import logging
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import Context
from typing import Any, cast, overload

from ..base.shield import shield
from ..base.signatures import signature_of
from ..errors import UsageError

RESOURCES_CLOSED_WITHIN_S = 5.0  # A process that ends waits this long for its resources to close.

_log = logging.getLogger("aip.agent")


class _Loaded:
    """The resources of this process. A forked child starts with none, since it must not share their connections."""

    def __init__(self) -> None:
        self.values: dict[Resource[Any], Any] = {}
        self.locks: dict[Resource[Any], threading.RLock] = {}
        self.closers = ExitStack()
        # Each event loop has a task for each resource, which loads it and then waits for the end. The future has the value.
        self.held: dict[tuple[Resource[Any], asyncio.AbstractEventLoop], asyncio.Future[Any]] = {}
        self.holders: set[asyncio.Task[None]] = set()


_loaded = _Loaded()
_inherited: list[_Loaded] = []  # If a child dropped these, Python would run their `finally` blocks there.


class Resource[T]:
    """A value that is loaded at its first use, and shared by the agents of a process. Make one with `aip.resource`."""

    def __init__(self, load: Callable[[], Any]) -> None:
        self._load, self._name = load, getattr(load, "__qualname__", repr(load))
        self._is_async = inspect.iscoroutinefunction(load) or inspect.isasyncgenfunction(load)
        functools.update_wrapper(cast("Any", self), load, updated=())

    async def get(self) -> T:
        """Return the value, and load it if this is its first use. Raises what the loader raises."""
        if self in _loaded.values:
            return cast("T", _loaded.values[self])
        loop = asyncio.get_running_loop()
        if (value := _loaded.held.get((self, loop))) is None:
            value = _loaded.held[self, loop] = loop.create_future()
            _loaded.holders.add(holder := Context().run(loop.create_task, self._hold(value)))
            holder.add_done_callback(functools.partial(self._let_go, value))
        return cast("T", await shield(value))

    def get_blocking(self) -> T:
        """Return the value, like `get`, in a plain `def`. The loader must be a plain `def` too."""
        if self._is_async or asyncio._get_running_loop() is not None:
            why = "its loader is an `async def`" if self._is_async else "that would block the event loop"
            raise UsageError(
                f"the resource {self._name} cannot be loaded with get_blocking here: {why}",
                hint=f"write `await {self._name}.get()` in an `async def`",
            )
        with _loaded.locks.setdefault(self, threading.RLock()):
            if self not in _loaded.values:
                _loaded.values[self] = Context().run(self._open)
        return cast("T", _loaded.values[self])

    def __call__(self) -> None:
        raise UsageError(
            f"the resource {self._name} is not a function",
            hint=f"write `await {self._name}.get()`, or `{self._name}.get_blocking()` in a plain `def`",
        )

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle a module's resource by its name, and a notebook's as its loader. The value never travels."""
        is_named = getattr(sys.modules.get(self.__module__), self._name, None) is self
        return self._name if is_named and self.__module__ != "__main__" else (Resource, (self._load,))

    def _open(self) -> Any:
        if inspect.isgeneratorfunction(self._load):
            return _loaded.closers.enter_context(contextmanager(self._load)())
        return self._load()

    async def _hold(self, value: asyncio.Future[Any]) -> None:
        async with AsyncExitStack() as stack:
            if inspect.isasyncgenfunction(self._load):
                value.set_result(await stack.enter_async_context(asynccontextmanager(self._load)()))
            elif self._is_async:
                value.set_result(await self._load())
            else:
                value.set_result(await asyncio.to_thread(self.get_blocking))
                return
            with suppress(asyncio.CancelledError):  # The loader's code after `yield` then runs as usual.
                await asyncio.Event().wait()

    def _let_go(self, value: asyncio.Future[Any], holder: asyncio.Task[None]) -> None:
        _loaded.holders.discard(holder)
        _loaded.held.pop((self, holder.get_loop()), None)
        if holder.cancelled():
            value.cancel()
        elif (error := holder.exception()) and value.done():
            _log.error("the resource %s failed to close", self._name, exc_info=error)
        elif error:
            value.set_exception(error)


@overload
def resource[T](load: Callable[[], AsyncIterator[T]], /) -> Resource[T]: ...
@overload
def resource[T](load: Callable[[], Iterator[T]], /) -> Resource[T]: ...
@overload
def resource[T](load: Callable[[], Awaitable[T]], /) -> Resource[T]: ...
@overload
def resource[T](load: Callable[[], T], /) -> Resource[T]: ...
def resource(load: Callable[[], Any], /) -> Resource[Any]:
    """Declare something that is loaded once in each process, such as a model or a pool of connections (docs/guides/project.md).

    It is no state: AIP does not store it, and it carries no data label from one conversation to the next.

    Args:
        load: A function without arguments, which may be `async`. It returns the value, or yields it and then closes it.
    """
    try:
        signature_of(load).bind()
    except TypeError:
        raise UsageError(
            f"aip.resource needs a function without arguments, and {getattr(load, '__qualname__', load)!r} is not one",
            hint="put it at the top of a module, and let it read its settings itself",
        ) from None
    if inspect.unwrap(load) is not load and (
        inspect.isgeneratorfunction(inspect.unwrap(load)) or inspect.isasyncgenfunction(inspect.unwrap(load))
    ):
        raise UsageError(
            f"the loader {load.__qualname__} yields, and has another decorator",
            hint="remove `@contextmanager` or the like: aip.resource runs the code after `yield` itself",
        )
    return Resource(load)


def loaded_values() -> list[object]:
    """Return the values of all resources that this process has loaded."""
    held = [value for value in [*_loaded.held.values()] if value.done() and not value.cancelled()]
    return [*_loaded.values.values(), *(value.result() for value in held)]


async def close_loop_resources() -> None:
    """Close the resources of the running event loop."""
    loop = asyncio.get_running_loop()
    if holders := [holder for holder in [*_loaded.holders] if holder.get_loop() is loop]:
        for holder in holders:
            holder.cancel()
        await asyncio.wait(holders, timeout=RESOURCES_CLOSED_WITHIN_S)


@atexit.register
def close_process_resources() -> None:
    """Close the resources with a plain `def` loader, the latest first."""
    _loaded.values.clear()
    try:
        _loaded.closers.close()
    except Exception:  # noqa: BLE001 - the process ends anyway
        _log.exception("a resource failed to close")


def _forget_in_child() -> None:
    global _loaded  # noqa: PLW0603 - it is the state of the process
    _inherited.append(_loaded)
    _loaded = _Loaded()


os.register_at_fork(after_in_child=_forget_in_child)
