"""Attaches pdb to an agent during a replay."""

from __future__ import annotations

import bdb
import contextlib
import functools
import inspect
import pdb
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any

from ....agent import Agent
from ....runtime.waits import WAITS


class Debugger:
    """Starts pdb in a replayed agent, either at the first line of the user's code or where that code raises."""

    def __init__(self, *, at_entry: bool) -> None:
        self._at_entry = at_entry
        self.left = False  # Whether the user quit the debugger.
        self.stopped = False

    def attach(self, kind: type[Agent]) -> None:
        """Wrap every capability of the agent class `kind`, so that an exception starts the debugger.

        Wrapping only the called capability is not enough. An LLM agent calls its other capabilities as tools, and catches their
        exceptions.
        """
        for spec in kind.capabilities.values():
            spec.timeout_s = None  # A timeout would expire while the user is debugging.
        for name, how in {
            "handle": "async",
            **{cap.method: cap.kind for cap in kind.capabilities.values()},
        }.items():
            setattr(kind, name, self._watched(getattr(kind, name), how))

    def _watched(self, method: Callable[..., Any], kind: str) -> Callable[..., Any]:
        code = (
            None
            if method.__module__.startswith("aip.")
            else getattr(inspect.unwrap(method), "__code__", None)
        )
        if kind == "sync":

            @functools.wraps(method)
            def watched(*args: Any, **kwargs: Any) -> Any:
                with self._watching(code):
                    return method(*args, **kwargs)

        elif kind == "async":

            @functools.wraps(method)
            async def watched(*args: Any, **kwargs: Any) -> Any:
                with self._watching(code):
                    return await method(*args, **kwargs)

        else:

            @functools.wraps(method)
            async def watched(*args: Any, **kwargs: Any) -> Any:
                with self._watching(code):
                    async for part in method(*args, **kwargs):
                        yield part

        return watched

    @contextlib.contextmanager
    def _watching(self, code: CodeType | None) -> Iterator[None]:
        """Enclose a capability. `code` is its function's, unless that is AIP's own."""
        if self._at_entry and code and not self.stopped:
            self.stopped = True
            # A synchronous capability runs in a thread, where signal handlers cannot be set.
            debugger = pdb.Pdb(skip=["aip.*"], nosigint=True)
            debugger.reset()

            def at_entry(frame: FrameType, event: str, argument: Any) -> Any:
                if frame.f_code is not code:
                    return None
                sys.settrace(debugger.trace_dispatch)
                return debugger.trace_dispatch(frame, event, argument)

            sys.settrace(at_entry)
        try:
            yield
        except bdb.BdbQuit:
            self.left = True
            raise
        except WAITS:
            raise
        except Exception as error:
            sys.settrace(None)
            self.stopped = True
            pdb.post_mortem(error.__traceback__)
            raise
        finally:
            sys.settrace(None)
