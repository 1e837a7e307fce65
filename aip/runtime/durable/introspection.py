"""Inspects Python frames and asyncio tasks. It finds the agent author's code, and checks whether a task can make progress.

The module also parses source code, to improve error messages and to find calls that bypass the guard.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, TypeVar

from ..current_turn import current_turn
from ..transcripts.transcript import WHERE_CHARS_MAX

if TYPE_CHECKING:
    import ast

FILES_MAX = 64  # The maximum number of files whose syntax trees are cached.
CODES_MAX = 4_096  # The maximum number of functions whose analysis is cached.

T = TypeVar("T")
Line = tuple[FrameType, int]  # A frame, and the offset of the instruction that it was executing.

TEXT_MODULES = ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid")
_ASYNCIO = ("asyncio.tasks", "asyncio.taskgroups", "asyncio.locks", "asyncio.queues")
_JOINS = (*_ASYNCIO, "langgraph._internal._queue")
# This module chains the future of a LangGraph `@task` to its asyncio task.
_GRAPH_TASK = "langgraph._internal._future"
_ANYIO = "anyio._backends._asyncio"


def by_class(function: Callable[[type], T]) -> Callable[[type], T]:
    """Cache the results of a function that takes a class."""
    return functools.lru_cache(CODES_MAX)(function)


@functools.lru_cache(FILES_MAX)
def _parsed(text: str) -> ast.Module | None:
    import ast

    try:
        return ast.parse(text) if text else None
    except SyntaxError, ValueError:  # The file was edited since its import.
        return None


def module_with(code: CodeType) -> ast.Module | None:
    """Return the syntax tree of the file that defines a function; None if the source is unavailable."""
    import linecache

    return _parsed("".join(linecache.getlines(code.co_filename)))


def function_of(code: CodeType) -> ast.AST | None:
    """Return the syntax tree of a function; None if the source is unavailable."""
    import ast

    module = module_with(code)
    functions = (
        node
        for node in (ast.walk(module) if module else ())
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    firsts = ((min(part.lineno for part in (node, *node.decorator_list)), node) for node in functions)
    return next((node for line, node in firsts if line == code.co_firstlineno), None)


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def is_authors(frame: FrameType, package: str) -> bool:
    """Return whether a frame runs the author's code, not AIP, Python or a library. The agent's `package` always counts."""
    return _is_authors(frame.f_globals.get("__name__", ""), frame.f_code.co_filename, package)


@functools.lru_cache(CODES_MAX)
def _is_authors(module: str, file: str, package: str) -> bool:
    top = module.partition(".")[0]
    if top == "aip":
        # This AIP module counts as author code, because it retries calls to lost child agents as an author would.
        return module == "aip.models.team"
    return top == package or not (top in sys.stdlib_module_names or "-packages/" in file)


def frames_of(task: asyncio.Task[Any] | None, frame: FrameType | None) -> Iterator[FrameType]:
    """Yield `frame` and its callers within the running task, innermost first."""
    last = getattr(task and task.get_coro(), "cr_frame", None)
    while frame is not None and last is not None:
        yield frame
        frame = None if frame is last else frame.f_back


def where(lines: Sequence[Line]) -> str:
    """Format the innermost of these lines as `file.py:12`."""
    for frame, offset in lines:
        code = frame.f_code
        line = frame.f_lineno
        if frame.f_lasti != offset:
            line = next((number or 0 for first, last, number in code.co_lines() if first <= offset < last), 0)
        return f"{os.path.basename(code.co_filename)}:{line}"[-WHERE_CHARS_MAX:]
    return ""


def callers_line() -> str:
    """Return the innermost line of the author's code on the call stack, as `file.py:12`; "" if there is none."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not is_authors(frame, ""):
        if module_of(frame) == "asyncio.events":  # The frames above this one only started the event loop.
            return _starters_line()
        frame = frame.f_back
    return where([(frame, frame.f_lasti)] if frame else [])


def _starters_line() -> str:
    """Return the author's line that started this task, for tasks that run no author code, like `gather(ctx.effect(…))`."""
    if (turn := current_turn()) is None:
        return ""
    if turn.keys.branches is not None:
        return where(turn.keys.branches.position()[0])
    frames = list(waiting_frames(turn.keys.task)) if turn.keys.task else []
    return where([(frame, frame.f_lasti) for frame in reversed(frames) if is_authors(frame, "")])


# Handlers ---------------------------------------------------------------------------------------------------------------


def is_caught(error: BaseException, frame: FrameType | None) -> bool:
    """Return whether the user's code would catch `error` if `frame` raised it. Only the current task or import is searched."""
    kinds = {base.__name__ for base in type(error).__mro__}
    while frame is not None and not module_of(frame).startswith(("asyncio.", "aip.runtime.turns.agent_type")):
        guarded = guarded_lines(frame.f_code, frame.f_code.co_filename) if is_authors(frame, "") else None
        if any(frame.f_lineno in lines and names & kinds for lines, names in guarded or ()):
            return True
        frame = frame.f_back
    return False


@functools.lru_cache(CODES_MAX)
def guarded_lines(function: CodeType, file: str) -> list[tuple[range, set[str]]] | None:
    """Return a pair for each `try` or `with` block: the line range of its body, and the names of the errors it may catch.

    Return None if the source of `file` is unavailable.
    """
    import ast
    import linecache

    try:
        module = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # The file was edited since its import.
        return None
    blocks = []
    for node in ast.walk(module):
        if isinstance(node, ast.Try | ast.TryStar):
            again = [
                handler
                for handler in node.handlers
                if ast.unparse(handler.body[-1]) in ("raise", f"raise {handler.name}")
            ]
            named = [
                handler.type or ast.Name("BaseException") for handler in node.handlers if handler not in again
            ]
        elif isinstance(node, ast.With):
            named = [item.context_expr for item in node.items]
        else:
            continue
        # Skip a `try` or `with` block that starts above `function`: it encloses the definition, and catches nothing in a call.
        if node.lineno >= function.co_firstlineno:
            names = {
                getattr(part, "attr", getattr(part, "id", "")) for expr in named for part in ast.walk(expr)
            }
            blocks.append((range(node.body[0].lineno, (node.body[-1].end_lineno or 0) + 1), names))
    return blocks if module.body else None


# Tasks ------------------------------------------------------------------------------------------------------------------


def waiting_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of a suspended task, outermost first."""
    awaited: Any = task.get_coro()
    while awaited is not None:
        if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow", "coroutine_wrapper"):
            # These interpreter objects wrap a generator or coroutine, but expose no attribute for it. So ask `gc` for it.
            awaited = gc.get_referents(awaited)[0]
        prefix = "cr" if hasattr(awaited, "cr_frame") else "ag"
        if (frame := getattr(awaited, f"{prefix}_frame", None)) is not None:
            yield frame
        awaited = getattr(awaited, f"{prefix}_await", None)


def waits_for_tasks(task: asyncio.Task[Any]) -> bool:
    """Return whether only another task can wake this task, rather than a socket, a thread or a timer."""
    waiter = getattr(task, "_fut_waiter", None)
    if waiter is None or waiter.done():
        return False
    places = [(module_of(frame), frame.f_code.co_name) for frame in waiting_frames(task)]
    caller = next((place for place in reversed(places) if place[0] not in _JOINS), ("", ""))
    if is_platforms(caller[0]) or caller in ((_ANYIO, "receive"), (_ANYIO, "send")):
        return False
    callbacks = [callback for callback, _ in waiter._callbacks or ()]
    is_shield = any("shield." in getattr(callback, "__qualname__", "") for callback in callbacks)
    is_of_graph = any(getattr(callback, "__module__", "") == _GRAPH_TASK for callback in callbacks)
    is_gather = hasattr(waiter, "_children")
    if is_shield or is_of_graph or is_gather or isinstance(waiter, asyncio.Task):
        return True
    module, name = places[-1] if places else caller
    return (module in _JOINS and name != "sleep") or (module, name) == (_ANYIO, "__aexit__")


def is_platforms(module: str) -> bool:
    """Return whether a module is platform code that carries messages, whose tasks and timers do not belong to the agent."""
    is_agent = module.startswith("aip.compute.workspace")
    return (
        module.startswith(("aip.runtime.", "aip.actors.", "aip.compute."))
        and not is_agent
        and not is_wrapper(module)
    )


def is_wrapper(module: str) -> bool:
    """Return whether a module only forwards calls from the agent's code to the event loop."""
    return module.startswith("asyncio.") or module in (
        "aip.agent.races",
        "aip.runtime.turns.context_propagation",
        "aip.runtime.durable.branches",
    )
