"""Reads Python's frames and tasks: which code is the author's, and whether a task could go on by itself.

The syntax trees here serve error messages and the search for unguarded calls. Only `aip/v1` decides a replay by them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    import ast

CODE_BYTES = 8  # A fingerprint has so many for the code, and as many for its values.
FILES_MAX = 64  # The syntax trees of so many files are cached.
CODES_MAX = 4_096  # Functions whose analysis is cached.
PARSES_MAX = 10

T = TypeVar("T")

TEXT_MODULES = ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid")
_ASYNCIO = ("asyncio.tasks", "asyncio.taskgroups", "asyncio.locks", "asyncio.queues")
_JOINS = (*_ASYNCIO, "langgraph._internal._queue")
_GRAPH_TASK = "langgraph._internal._future"  # Chains the future of a `@task` to its task.
_ANYIO = "anyio._backends._asyncio"


def by_class(function: Callable[[type], T]) -> Callable[[type], T]:
    """Cache what a function says of a class."""
    return functools.lru_cache(CODES_MAX)(function)


def parse(source: str | bytes) -> ast.Module:
    """`ast.parse` beside other threads. Python 3.11 can fail if one of them parses meanwhile (CPython 106905)."""
    import ast

    for _ in range(PARSES_MAX - 1):
        with contextlib.suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)


@functools.lru_cache(FILES_MAX)
def _parsed(text: str) -> ast.Module | None:
    try:
        return parse(text) if text else None
    except (SyntaxError, ValueError):  # The file was edited since its import.
        return None


def module_with(code: CodeType) -> ast.Module | None:
    """The syntax tree of a function's file; None without its source."""
    import linecache

    return _parsed("".join(linecache.getlines(code.co_filename)))


def function_of(code: CodeType) -> ast.AST | None:
    """The syntax tree of a function; None without its source."""
    import ast

    module = module_with(code)
    found = (
        node
        for node in (ast.walk(module) if module else ())
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    firsts = ((min(it.lineno for it in (node, *node.decorator_list)), node) for node in found)
    return next((one for line, one in firsts if line == code.co_firstlineno), None)


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def is_authors(frame: FrameType, package: str) -> bool:
    """Whether this is neither AIP's code, nor Python's or a library's. `package` is that of the agent, which may be installed."""
    return _is_authors(frame.f_globals.get("__name__", ""), frame.f_code.co_filename, package)


@functools.lru_cache(CODES_MAX)
def _is_authors(module: str, file: str, package: str) -> bool:
    top = module.partition(".")[0]
    if top == "aip":
        return module == "aip.models.team"  # It asks a lost child again by itself.
    return top == package or not (top in sys.stdlib_module_names or "-packages/" in file)


def authors_frames(task: asyncio.Task[Any] | None, frame: FrameType | None, package: str) -> list[FrameType]:
    """Those of `frames_of` that are the author's. Each step walks some twenty frames, so this is one loop."""
    found, last = [], getattr(task and task.get_coro(), "cr_frame", None)
    while frame is not None and last is not None:
        if _is_authors(frame.f_globals.get("__name__", ""), frame.f_code.co_filename, package):
            found.append(frame)
        frame = None if frame is last else frame.f_back
    return found


def frames_of(task: asyncio.Task[Any] | None, frame: FrameType | None) -> Iterator[FrameType]:
    """The callers of `frame` within the running task, from itself outward."""
    last = getattr(task and task.get_coro(), "cr_frame", None)
    while frame is not None and last is not None:
        yield frame
        frame = None if frame is last else frame.f_back


# Handlers ---------------------------------------------------------------------------------------------------------------


def is_caught(error: BaseException, frame: FrameType | None) -> bool:
    """Whether the author's code would catch an error that this frame raises, before it leaves the task or the import."""
    kinds = {one.__name__ for one in type(error).__mro__}
    while frame is not None and not module_of(frame).startswith(("asyncio.", "aip.runtime.turns.agent_type")):
        guarded = guarded_lines(frame.f_code, frame.f_code.co_filename) if is_authors(frame, "") else None
        if any(frame.f_lineno in lines and names & kinds for lines, names in guarded or ()):
            return True
        frame = frame.f_back
    return False


@functools.lru_cache(CODES_MAX)
def guarded_lines(function: CodeType, file: str) -> list[tuple[range, set[str]]] | None:
    """The bodies of a function's `try` and `with`, and the names of the errors that end there. None without its source."""
    import ast
    import linecache

    try:
        module = parse("".join(linecache.getlines(file)))
    except SyntaxError:  # The file was edited since its import.
        return None
    found = []
    for node in ast.walk(module):
        if isinstance(node, ast.Try | ast.TryStar):
            again = [
                one for one in node.handlers if ast.unparse(one.body[-1]) in ("raise", f"raise {one.name}")
            ]
            named = [one.type or ast.Name("BaseException") for one in node.handlers if one not in again]
        elif isinstance(node, ast.With):
            named = [one.context_expr for one in node.items]
        else:
            continue
        if node.lineno >= function.co_firstlineno:  # Else it is around the definition, not around the call.
            names = {getattr(one, "attr", getattr(one, "id", "")) for some in named for one in ast.walk(some)}
            found.append((range(node.body[0].lineno, (node.body[-1].end_lineno or 0) + 1), names))
    return found if module.body else None


# Tasks ------------------------------------------------------------------------------------------------------------------


def waiting_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """The frames of a task that does not run now, from the outermost inward."""
    awaited: Any = task.get_coro()
    while awaited is not None:
        if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow", "coroutine_wrapper"):
            awaited = gc.get_referents(awaited)[0]  # It has no attribute for its generator.
        prefix = "cr" if hasattr(awaited, "cr_frame") else "ag"
        if (frame := getattr(awaited, f"{prefix}_frame", None)) is not None:
            yield frame
        awaited = getattr(awaited, f"{prefix}_await", None)


def waits_for_tasks(task: asyncio.Task[Any]) -> bool:
    """Whether only another task can wake this one: not a socket, a thread or a timer."""
    waiter = getattr(task, "_fut_waiter", None)
    if waiter is None or waiter.done():
        return False
    places = [(module_of(frame), frame.f_code.co_name) for frame in waiting_frames(task)]
    caller = next((one for one in reversed(places) if one[0] not in _JOINS), ("", ""))
    if is_platforms(caller[0]) or caller in ((_ANYIO, "receive"), (_ANYIO, "send")):
        return False
    callbacks = [one for one, _ in waiter._callbacks or ()]
    is_shield = any("shield." in getattr(one, "__qualname__", "") for one in callbacks)
    is_of_graph = any(getattr(one, "__module__", "") == _GRAPH_TASK for one in callbacks)
    is_gather = hasattr(waiter, "_children")
    if is_shield or is_of_graph or is_gather or isinstance(waiter, asyncio.Task):
        return True
    module, name = places[-1] if places else caller
    return (module in _JOINS and name != "sleep") or (module, name) == (_ANYIO, "__aexit__")


def is_platforms(module: str) -> bool:
    """Whether a module moves messages for the agent, so that its tasks and timers are not the agent's."""
    is_agent = module.startswith("aip.compute.workspace")
    return (
        module.startswith(("aip.runtime.", "aip.actors.", "aip.compute."))
        and not is_agent
        and not is_wrapper(module)
    )


def is_wrapper(module: str) -> bool:
    """Whether a module only stands between the agent's code and the event loop."""
    return module.startswith("asyncio.") or module in (
        "aip.runtime.turns.context_propagation",
        "aip.runtime.durable.branches",
    )
