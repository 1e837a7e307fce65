"""Propagates the current turn to the threads, worker pools, tasks and subprocesses that an agent's code starts.

The context variable `CURRENT` holds the running turn. Logs and prints are attributed to that turn (`actors/base/run_log.py`).
Python propagates context variables only to asyncio tasks. Threads, pools and subprocesses behave like this by default:

    threading.Thread                            begins with an empty context
    ThreadPoolExecutor, ProcessPoolExecutor,    a worker keeps the context of its first job
    multiprocessing.Pool, ThreadPool
    subprocesses                                inherit the cell's stdout and stderr, which go to one log for all runs

`inherit` propagates the turn to threads and pools. A thread keeps the turn that started it for its whole life, even in
`threading.excepthook`. A pool job gets the turn that submitted it. Only AIP's variables are propagated, so other context
variables behave as usual.

`catch_programs` redirects a subprocess's inherited stdout and stderr to pipes. It prints the output in the turn that started
the subprocess.

All agents of a cell share one event loop. `contain` keeps that loop running when a task calls `sys.exit`.
"""

from __future__ import annotations

import asyncio
import codecs
import functools
import io
import os
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, Token, copy_context
from dataclasses import dataclass, field
from threading import Thread, Timer
from types import MethodType
from typing import Any, TextIO

from ...base.signatures import signature_of
from ..agent_error import agent_error
from ..approval_deadlines import watch_time_outs
from ..guard.credential import person_of
from .frameworks import place_in_framework
from .turn import CURRENT

CHUNK_BYTES = 64 * 2**10  # The capacity of a pipe.


# Threads and pools


def inherit(variable: ContextVar[Any], *, processes: bool = True) -> None:
    """Make all threads and pools in this process inherit `variable`. If `processes` is false, skip process pools."""
    # OpenTelemetry gives `Timer` a `start` of its own, which calls the `Thread.start` of that time.
    for kind in (*_copies_of(Thread), *_copies_of(Timer)):
        if "start" in vars(kind):
            _wrap_threads(variable, kind)
    for owner, name, place in ((ThreadPoolExecutor, "submit", 1), *(_with_processes() if processes else ())):
        for kind in _copies_of(owner):
            _wrap_pool(variable, kind, name, place)


def _copies_of(kind: type) -> list[type]:
    """Return a class and its namesakes from other imports of its module. ddtrace imports `threading` a second time."""
    if kind.__base__ is None:
        return [kind]
    siblings: list[type] = []
    for base in _copies_of(kind.__base__):
        siblings += type.__subclasses__(base)
    return [
        sibling
        for sibling in siblings
        if sibling.__qualname__ == kind.__qualname__ and sibling.__module__ == kind.__module__
    ]


@functools.cache
def _wrap_threads(variable: ContextVar[Any], kind: Any) -> None:
    kind.start = _starting(kind.start, variable)


@functools.cache
def _wrap_pool(variable: ContextVar[Any], owner: type, name: str, place: int) -> None:
    setattr(owner, name, _submitting(getattr(owner, name), place, variable))


def _with_processes() -> tuple[tuple[type, str, int], ...]:
    """Return the pool methods that accept a job, as (class, method name, position of the function argument).

    The last method implements a pool's `map`, `starmap` and `imap`.
    """
    from concurrent.futures import ProcessPoolExecutor  # Imported lazily: sandboxes do not need it.
    from multiprocessing.pool import Pool

    return (ProcessPoolExecutor, "submit", 1), (Pool, "apply_async", 1), (Pool, "_guarded_task_generation", 2)


def _starting(start: Callable[[Any], None], variable: ContextVar[Any]) -> Callable[[Thread], None]:
    @functools.wraps(start)
    def started(thread: Thread) -> None:
        value, place, run = variable.get(), place_in_framework(), thread.run

        def inheriting(thread: Thread) -> None:
            vars(thread).pop("run", None)  # Break the reference cycle through this function.
            _set({**place, variable: value})
            try:
                run()
            except BaseException:
                # Python calls `threading.excepthook` outside the thread's context, and the hook's output belongs to the turn.
                if report := vars(thread).get("_invoke_excepthook"):
                    vars(thread)["_invoke_excepthook"] = functools.partial(copy_context().run, report)
                raise

        if value is not None and thread.ident is None:
            # It must be a bound method, because Sentry unbinds `run` and calls it with the thread.
            thread.run = MethodType(inheriting, thread)  # type: ignore[method-assign]
        start(thread)

    return started


def _submitting(submit: Callable[..., Any], place: int, variable: ContextVar[Any]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submitted(*arguments: Any, **named: Any) -> Any:
        args = list(arguments)
        if len(args) > place:
            args[place] = _PooledWork(variable, variable.get(), args[place], place_in_framework())
        # Submitting may start a pool worker. It must not inherit this turn, since it will run other turns' jobs too.
        token = variable.set(None)
        try:
            return submit(*args, **named)
        finally:
            variable.reset(token)

    return submitted


def _set(values: Mapping[ContextVar[Any], Any]) -> list[Token[Any]]:
    return [variable.set(value) for variable, value in values.items()]


@dataclass(eq=False, repr=False)
class _PooledWork:
    """A pool job that runs `function` with the context variable `variable` set to `value`, which is a turn.

    A turn cannot be pickled, so a job for another process carries only the turn's identity (`_Names`).
    """

    variable: ContextVar[Any]
    value: Any
    function: Callable[..., Any]
    place: Mapping[ContextVar[Any], Any] = field(default_factory=dict)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        tokens = _set({**self.place, self.variable: self.value})
        try:
            return self.function(*arguments, **named)
        finally:
            for token in tokens:
                token.var.reset(token)

    def __reduce__(self) -> tuple[Any, ...]:
        turn = self.value
        names = turn and _Names(
            turn.run, turn.agent, dict(turn.labels), callers_of(turn), person_behind(turn)
        )
        return _unpickled, (names, self.function)


@dataclass(frozen=True, slots=True, eq=False)
class _Names:
    """The picklable identity of a turn, for its jobs in another process."""

    run: str
    agent: str
    labels: Mapping[str, str]
    callers: tuple[str, ...]
    person: str


def callers_of(turn: Any) -> tuple[str, ...]:
    """Return the sender of a turn's message and the agents that wait for it. This also works in a pool's worker process."""
    return turn.callers if isinstance(turn, _Names) else (turn.envelope.sender, *turn.envelope.chain)


def person_behind(turn: Any) -> str:
    return turn.person if isinstance(turn, _Names) else person_of(turn.envelope.credential)


def _unpickled(names: _Names | None, function: Callable[..., Any]) -> _PooledWork:
    return _PooledWork(CURRENT, names, function)


# Tasks


def code_at_work() -> str | None:
    """Return the code folder of the current turn's agent, or None outside of a turn."""
    turn = CURRENT.get()
    return None if turn is None else turn.activation.kind.code_root


def contain(loop: asyncio.AbstractEventLoop, code_root: Callable[[], str | None] = code_at_work) -> None:
    """Keep a task that a turn starts from stopping this event loop, for example with `sys.exit`.

    asyncio lets a task's `SystemExit` or `KeyboardInterrupt` escape from `run_forever` (`__step` in asyncio/tasks.py). Here
    such a task fails like any other: its awaiter, or the `TaskGroup` or `gather` around it, gets an `AIPError`.
    """
    watch_time_outs()
    before = loop.get_task_factory()

    def start(
        loop: asyncio.AbstractEventLoop, work: Any, new_task: Any = None, **options: Any
    ) -> asyncio.Future[Any]:
        root = code_root()
        wrapped = work if root is None else _contained(work, root)
        make = new_task or before  # Durable work uses its own task class (`branches.py`).
        task = make(loop, wrapped, **options) if make else asyncio.Task(wrapped, loop=loop, **options)
        if wrapped is not work:
            # If the task is cancelled before it starts, close the coroutine to avoid Python's "never awaited" warning.
            task.add_done_callback(lambda _: work.close())
        return task

    loop.set_task_factory(start)


async def _contained(work: Coroutine[Any, Any, Any], code_root: str) -> Any:
    try:
        return await work
    except (SystemExit, KeyboardInterrupt) as error:
        raise agent_error(error, code_root) from error


# Programs


def catch_programs(turn: ContextVar[Any]) -> None:
    """Capture the output of subprocesses that a turn starts, and print it in that turn. Requires `inherit`.

    Covers `subprocess`, `os.system`, `os.popen` and asyncio's subprocesses (the standard loop uses `subprocess`; uvloop starts
    processes itself). Output that bypasses Python, such as that of a C library or of a process that multiprocessing spawns,
    stays in Ray's worker log.
    """
    subprocess.Popen.__init__ = _popen(subprocess.Popen.__init__, turn)  # type: ignore[method-assign]
    os.system = _system
    uvloop: Any = sys.modules.get("uvloop")
    for name in ("subprocess_exec", "subprocess_shell") if uvloop is not None else ():
        setattr(uvloop.Loop, name, _on_loop(getattr(uvloop.Loop, name), turn))


def _popen(init: Callable[..., None], turn: ContextVar[Any]) -> Callable[..., None]:
    signature = signature_of(init)

    @functools.wraps(init)
    def start(*arguments: Any, **named: Any) -> None:
        bound = signature.bind(*arguments, **named)
        with _pipes(bound.arguments, turn) as pipes:
            bound.arguments.update(pipes)
            init(*bound.args, **bound.kwargs)

    return start


def _on_loop(start: Callable[..., Any], turn: ContextVar[Any]) -> Callable[..., Any]:
    @functools.wraps(start)
    async def started(*arguments: Any, **options: Any) -> Any:
        defaults = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with _pipes({**defaults, **options}, turn) as pipes:
            return await start(*arguments, **{**options, **pipes})

    return started


def _system(command: Any) -> int:
    """Replace `os.system` with `subprocess`, so that its output is captured. Like the original, return a wait status."""
    code = subprocess.call(command, shell=True)  # noqa: S602 - the author's own command, as given
    return code << 8 if code >= 0 else -code


@contextmanager
def _pipes(options: Mapping[str, Any], turn: ContextVar[Any]) -> Iterator[dict[str, int]]:
    """Within a turn, yield pipes to replace the streams that a subprocess would inherit. They stay open until it has started."""
    pipes: dict[str, int] = {}
    with ExitStack() as opened:
        for name in ("stdout", "stderr") if turn.get() is not None else ():
            stream = getattr(sys, name) if options.get(name) is None else options[name]
            if stream in (sys.stdout, sys.stderr):
                source, pipes[name] = os.pipe()
                opened.callback(os.close, pipes[name])
                Thread(target=_print, args=(source, stream), name=f"{name} of a program", daemon=True).start()
        yield pipes


def _print(source: int, stream: TextIO) -> None:
    """Copy a pipe's output to `stream` until the pipe's other end is closed."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    with open(source, "rb", buffering=0) as pipe:
        while data := pipe.read(CHUNK_BYTES):
            stream.write(decoder.decode(data))


class OutputStream(io.TextIOBase):
    """A replacement for stdout or stderr. Subclasses implement `write`; the rest is delegated to the stream `beneath`."""

    encoding = "utf-8"
    errors = "replace"

    def __init__(self, beneath: TextIO) -> None:
        self._beneath = beneath

    def writable(self) -> bool:
        return True

    def flush(self) -> None:
        self._beneath.flush()

    def fileno(self) -> int:
        return self._beneath.fileno()

    def reconfigure(self, **_: Any) -> None:
        """Do nothing. Scripts often call this to select UTF-8, which the stream already uses."""
