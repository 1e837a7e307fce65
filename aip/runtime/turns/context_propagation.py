"""Keep what an agent's code starts itself within its turn: threads, worker pools, tasks, programs.

The context variable `CURRENT` holds the turn at work; logs and prints are attributed by it (`actors/base/run_log.py`). Python
hands it on to tasks, and to nothing else:

    threading.Thread                            begins with an empty context (before Python 3.14)
    ThreadPoolExecutor, ProcessPoolExecutor,    a worker keeps the context of its first customer
    multiprocessing.Pool, ThreadPool
    programs                                    inherit the descriptors of the cell, which are one log for all runs

`inherit` gives threads the turn that started them, to their end and in `threading.excepthook`, and pools the turn that submitted
the piece of work. Only variables of AIP go along: authors may count on the others being as Python leaves them.
`catch_programs` gives a program that would inherit stdout or stderr a pipe, and prints in its turn what comes out. `contain`
keeps a task that calls `sys.exit` from ending the loop of all agents of the cell.
"""

from __future__ import annotations

import asyncio
import codecs
import functools
import inspect
import io
import os
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, Token
from dataclasses import dataclass, field
from threading import Thread
from typing import Any, TextIO

from ..agent_error import agent_error
from ..guard.credential import person_of
from .frameworks import place_in_framework
from .turn import CURRENT

CHUNK_BYTES = 64 * 2**10  # As much as a pipe holds.


# Threads and pools


def inherit(variable: ContextVar[Any], *, processes: bool = True) -> None:
    """Have all threads and pools of this process inherit `variable`; without `processes` only pools of threads."""
    _wrap_threads(variable)
    for owner, name, place in ((ThreadPoolExecutor, "submit", 1), *(_with_processes() if processes else ())):
        _wrap_pool(variable, owner, name, place)


@functools.cache
def _wrap_threads(variable: ContextVar[Any]) -> None:
    setattr(Thread, "start", _starting(Thread.start, variable))  # noqa: B010 - mypy takes no assignment to a method


@functools.cache
def _wrap_pool(variable: ContextVar[Any], owner: type, name: str, place: int) -> None:
    setattr(owner, name, _submitting(getattr(owner, name), place, variable))


def _with_processes() -> tuple[tuple[type, str, int], ...]:
    """Methods that accept a piece of work, and the place of its function among their arguments.

    The last one is behind `map`, `starmap` and `imap` of a pool.
    """
    from concurrent.futures import ProcessPoolExecutor  # A sandbox has no processes, and starts quickly.
    from multiprocessing.pool import Pool

    return (ProcessPoolExecutor, "submit", 1), (Pool, "apply_async", 1), (Pool, "_guarded_task_generation", 2)


def _starting(start: Callable[[Thread], None], variable: ContextVar[Any]) -> Callable[[Thread], None]:
    @functools.wraps(start)
    def started(thread: Thread) -> None:
        value, place, run = variable.get(), place_in_framework(), thread.run

        def inheriting() -> None:
            del thread.run  # It refers to itself through this function.
            _set({**place, variable: value})  # For good: `excepthook` is called after `run`.
            run()

        if value is not None and thread.ident is None:
            thread.run = inheriting  # type: ignore[method-assign]
        start(thread)

    return started


def _submitting(submit: Callable[..., Any], place: int, variable: ContextVar[Any]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submitted(*arguments: Any, **named: Any) -> Any:
        given = list(arguments)
        if len(given) > place:
            given[place] = _PooledWork(variable, variable.get(), given[place], place_in_framework())
        token = variable.set(None)  # A worker that is started for this piece of work serves others later.
        try:
            return submit(*given, **named)
        finally:
            variable.reset(token)

    return submitted


def _set(values: Mapping[ContextVar[Any], Any]) -> list[Token[Any]]:
    return [one.set(value) for one, value in values.items()]


@dataclass(eq=False, repr=False)
class _PooledWork:
    """A function to be called under a value of a context variable. In another process a turn is its names."""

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
    """The names of a turn, for its work in another process."""

    run: str
    agent: str
    labels: Mapping[str, str]
    callers: tuple[str, ...]
    person: str


def callers_of(turn: Any) -> tuple[str, ...]:
    """The sender of a turn's message and the agents that wait for it, also in a process that works for the turn."""
    return turn.callers if isinstance(turn, _Names) else (turn.envelope.sender, *turn.envelope.chain)


def person_behind(turn: Any) -> str:
    return turn.person if isinstance(turn, _Names) else person_of(turn.envelope.credential)


def _unpickled(names: _Names | None, function: Callable[..., Any]) -> _PooledWork:
    return _PooledWork(CURRENT, names, function)


# Tasks


def code_at_work() -> str | None:
    """The folder of the code whose turn this is; None outside of turns."""
    turn = CURRENT.get()
    return None if turn is None else turn.activation.kind.code_root


def contain(loop: asyncio.AbstractEventLoop, code_root: Callable[[], str | None] = code_at_work) -> None:
    """Keep tasks that are started within a turn from ending this loop.

    asyncio raises the `SystemExit` and `KeyboardInterrupt` of a task out of `run_forever` too (`__step` in asyncio/tasks.py).
    Here such a task fails like any other: its awaiter, or the `TaskGroup` or `gather` around it, gets the typed error.
    """
    before = loop.get_task_factory()

    def start(
        loop: asyncio.AbstractEventLoop, work: Any, new_task: Any = None, **options: Any
    ) -> asyncio.Future[Any]:
        root = code_root()
        held = work if root is None else _contained(work, root)
        make = new_task or before  # Durable work has tasks of its own (`branches.py`).
        task = make(loop, held, **options) if make else asyncio.Task(held, loop=loop, **options)
        if held is not work:
            # A task that is cancelled before it begins never gets to its work, which Python would complain of.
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
    """Have programs that are started in a turn print in that turn. Needs `inherit`.

    Covers `subprocess`, `os.system`, `os.popen` and asyncio's subprocesses (on its own loops they are `subprocess`; uvloop starts
    processes by itself). Output past Python, such as that of a C library or of a process that multiprocessing spawns, stays in
    Ray's log of the worker.
    """
    subprocess.Popen.__init__ = _popen(subprocess.Popen.__init__, turn)  # type: ignore[method-assign]
    os.system = _system
    uvloop: Any = sys.modules.get("uvloop")
    for name in ("subprocess_exec", "subprocess_shell") if uvloop is not None else ():
        setattr(uvloop.Loop, name, _on_loop(getattr(uvloop.Loop, name), turn))


def _popen(init: Callable[..., None], turn: ContextVar[Any]) -> Callable[..., None]:
    signature = inspect.signature(init)

    @functools.wraps(init)
    def start(*arguments: Any, **named: Any) -> None:
        given = signature.bind(*arguments, **named)
        with _pipes(given.arguments, turn) as pipes:
            given.arguments.update(pipes)
            init(*given.args, **given.kwargs)

    return start


def _on_loop(start: Callable[..., Any], turn: ContextVar[Any]) -> Callable[..., Any]:
    @functools.wraps(start)
    async def started(*arguments: Any, **options: Any) -> Any:
        unsaid = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with _pipes({**unsaid, **options}, turn) as pipes:
            return await start(*arguments, **{**options, **pipes})

    return started


def _system(command: Any) -> int:
    """`os.system`, whose shell would inherit past `subprocess`. The answer is a wait status, as there."""
    code = subprocess.call(command, shell=True)  # noqa: S602 - the author's own command, as given
    return code << 8 if code >= 0 else -code


@contextmanager
def _pipes(options: Mapping[str, Any], turn: ContextVar[Any]) -> Iterator[dict[str, int]]:
    """In a turn, give pipes for the streams that a program would inherit, open until it has them."""
    found: dict[str, int] = {}
    with ExitStack() as opened:
        for name in ("stdout", "stderr") if turn.get() is not None else ():
            stream = getattr(sys, name) if options.get(name) is None else options[name]
            if stream in (sys.stdout, sys.stderr):
                source, found[name] = os.pipe()
                opened.callback(os.close, found[name])
                Thread(target=_print, args=(source, stream), name=f"{name} of a program", daemon=True).start()
        yield found


def _print(source: int, stream: TextIO) -> None:
    """Print all that comes out of a pipe until its other end is closed."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    with open(source, "rb", buffering=0) as pipe:
        while data := pipe.read(CHUNK_BYTES):
            stream.write(decoder.decode(data))


class OutputStream(io.TextIOBase):
    """A stand-in for stdout or stderr. A subclass implements `write`; the rest is that of the stream `beneath`."""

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
        """Accepted without effect: scripts set UTF-8 at their start, which it is."""
