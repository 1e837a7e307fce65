"""Reads from Python's frames and functions what a replay must know of the agent's code.

`fingerprint` tells two functions of steps apart, `handled` finds the errors that a `try` names, and `waits_for_tasks` says
whether a task could go on by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import hashlib
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from itertools import islice
from types import CodeType, FrameType, MethodType
from typing import TYPE_CHECKING, Any, TypeVar

from ...errors import AIPError
from ..transcripts.transcript import ENDS_THE_ATTEMPT

if TYPE_CHECKING:
    import ast

CODE_BYTES = 8  # A fingerprint has so many for the code, and as many for its values.
VALUES_MAX = 200  # Of one variable that are read for a fingerprint.
TEXT_CHARS_MAX = 4_096  # Of each end of a text.
DEPTH_MAX = 6
CODES_MAX = 4_096  # Functions whose analysis is cached.
PARSES_MAX = 10

T = TypeVar("T")

TEXT_MODULES = ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid")
_WRAPPERS = "aip.agent.method_calls"
_CONTAINERS = (list, dict, set, deque)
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


def frames_of(task: asyncio.Task[Any] | None, frame: FrameType | None) -> Iterator[FrameType]:
    """The callers of `frame` within the running task, from itself outward."""
    last = getattr(task and task.get_coro(), "cr_frame", None)
    while frame is not None and last is not None:
        yield frame
        frame = None if frame is last else frame.f_back


def numbers_of(frame: FrameType) -> dict[str, int]:
    """The counters among the variables of a frame, and under `len(NAME)` the length of each container."""
    variables = frame.f_locals.items()
    lengths = {f"len({name})": len(value) for name, value in variables if type(value) in _CONTAINERS}
    return {name: value for name, value in variables if type(value) is int} | lengths


# Functions --------------------------------------------------------------------------------------------------------------


def fingerprint(action: Any, *, with_attributes: bool = False) -> bytes:
    """A digest of a function and one of the values that it was given, the same in every process.

    A lambda or an inner function is known by its names and constants, any other by its name: its body may be edited. Objects
    other than data count by their class, and `with_attributes` by those of their attributes that the function names.
    """
    code, values = parts_of(action)
    if str(getattr(action, "__module__", "")).startswith("aip.") and not with_attributes:
        code, values = None, []  # AIP's own steps are known by their names.
    if isinstance(code, CodeType) and with_attributes:
        held = (getattr(one, "__dict__", {}) for one in tuple(values))
        values += [one[name] for one in held for name in code.co_names if name in one]
    told = ["\0".join(islice(_words(one, DEPTH_MAX), VALUES_MAX)) for one in values]
    return _digest(_code_name(code)) + _digest("\1".join(told))


def parts_of(action: Any) -> tuple[Any, list[Any]]:
    """The code of a function and the values that it was given; of a request, None and the request."""
    if isinstance(action, Mapping):
        return None, [dict(action)]
    if isinstance(action, functools.partial):
        code, values = parts_of(action.func)
        return code, [*values, *action.args, action.keywords]
    if not isinstance(getattr(action, "__code__", None), CodeType):
        return action, []
    # AIP's wrapper of a guarded capability is no part of the function.
    if hasattr(action, "__wrapped__") and getattr(action, "__globals__", {}).get("__name__") == _WRAPPERS:
        inner, owner = action.__wrapped__, getattr(action, "__self__", None)
        return parts_of(inner if owner is None else MethodType(inner, owner))
    values = [getattr(action, "__self__", None), *(action.__defaults__ or ()), action.__kwdefaults__]
    for cell in action.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            values.append(cell.cell_contents)
    return action.__code__, values


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode(errors="replace")).digest()[:CODE_BYTES]


def _code_name(code: Any) -> str:
    if not isinstance(code, CodeType):
        return str(getattr(code, "__qualname__", type(code).__qualname__))
    if "<" not in code.co_qualname:
        return code.co_qualname
    return repr([code.co_names, *(list(_words(one, DEPTH_MAX)) for one in code.co_consts if one is not None)])


def _words(value: Any, depth: int) -> Iterator[str]:
    kind = type(value)
    if isinstance(value, str | bytes):
        yield f"{len(value)} {value[:TEXT_CHARS_MAX]!r} {value[TEXT_CHARS_MAX:][-TEXT_CHARS_MAX:]!r}"
    elif isinstance(value, int):
        yield hex(value)
    elif isinstance(value, float | Enum) or kind.__module__.partition(".")[0] in TEXT_MODULES:
        yield str(value)
    elif kind is CodeType:
        yield _code_name(value)
    elif not depth:
        return
    elif isinstance(value, set | frozenset) and len(value) <= VALUES_MAX:
        yield from sorted("".join(_words(one, 1)) for one in list(value))
    else:
        yield kind.__name__
        for one in _items(value):
            yield from _words(one, depth - 1)


def _items(value: Any) -> list[Any]:
    kind = type(value)
    if isinstance(value, dict | list | tuple):
        return [len(value), *islice(value.items() if isinstance(value, dict) else value, VALUES_MAX)]
    if kind.__name__ in ("function", "method", "partial"):
        code, values = parts_of(value)
        return [_code_name(code), *values]
    for fields in ("__pydantic_fields__", "__dataclass_fields__", "__struct_fields__"):
        if hasattr(kind, fields):
            return [getattr(value, name, None) for name in getattr(kind, fields)]
    return []


# Handlers ---------------------------------------------------------------------------------------------------------------


def handled(frame: FrameType) -> list[str]:
    """The codes of `ENDS_THE_ATTEMPT` that an `except` or `suppress` around the current line names, and does not raise again."""
    found = _handlers(frame.f_code, frame.f_code.co_filename)
    return [code for lines, code in found if frame.f_lineno in lines]


@functools.lru_cache(CODES_MAX)
def _handlers(function: CodeType, file: str) -> list[tuple[range, str]]:
    kinds = (one for one in AIPError.by_code.values() if one.__name__ in function.co_names)
    codes = {one.__name__: one.code for one in kinds if issubclass(one, ENDS_THE_ATTEMPT)}
    if not codes:
        return []
    if (guarded := _guarded_lines(function, file)) is None:
        return [(range(sys.maxsize), code) for code in codes.values()]
    return [(lines, codes[name]) for lines, names in guarded for name in names & codes.keys()]


def is_caught(error: BaseException, frame: FrameType | None) -> bool:
    """Whether the author's code would catch an error that this frame raises, before it leaves the task or the import."""
    kinds = {one.__name__ for one in type(error).__mro__}
    while frame is not None and not module_of(frame).startswith(("asyncio.", "aip.runtime.turns.agent_type")):
        guarded = _guarded_lines(frame.f_code, frame.f_code.co_filename) if is_authors(frame, "") else None
        if any(frame.f_lineno in lines and names & kinds for lines, names in guarded or ()):
            return True
        frame = frame.f_back
    return False


@functools.lru_cache(CODES_MAX)
def _guarded_lines(function: CodeType, file: str) -> list[tuple[range, set[str]]] | None:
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
