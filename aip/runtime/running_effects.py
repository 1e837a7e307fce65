"""Knows which tries of effects this process is still running, also after their turns have ended (semantics E3).

Python cannot stop a thread. After a time-out or a cancellation, an effect's thread goes on, and may pay at any later time. So a
try counts as running until its outcome is reported, and while any of these runs:

    the thread of a plain `def`                              `run_hooked` in `thread_hooks.py`
    a job that it has given to a pool of threads, or anyio   `asyncio.to_thread`, `sync_to_async`, a framework's tools

The list belongs to the operating system's process, since a thread outlasts a cell of the embedded host. Threads, subprocesses
and asyncio tasks that the effect starts by other means are not seen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from ..errors import Cancelled


@dataclass(eq=False, slots=True)
class Try:
    """One try of the effect with the ledger's key `key`. An effect that may be repeated has none, and is never listed."""

    key: str
    has_action: bool = False  # Whether its action has begun.
    is_cut_off: bool = False
    has_thread: bool = False  # Whether its whole function has begun to run in a thread.
    returned: tuple[object] | None = None  # The result of that function.

    def begin(self) -> None:
        _RUNNING[self] = (self,)

    def end(self) -> None:
        """Stop counting the try itself as running. Its threads still count."""
        _RUNNING.pop(self, None)

    @property
    def has_jobs(self) -> bool:
        return any(job is not self and self in tries for job, tries in _RUNNING.copy().items())

    @contextmanager
    def acting(self) -> Iterator[None]:
        """Enclose the try's action, whose threads then belong to it."""
        self.has_action = True
        _TRIES.set((*(outer := _TRIES.get()), self))
        try:
            yield
        finally:
            _TRIES.set(outer)  # Not `reset`, which fails if garbage collection runs this in another context.


_TRIES = ContextVar[tuple[Try, ...]]("aip_tries", default=())  # The tries that the current code is a part of.
_RUNNING: dict[object, tuple[Try, ...]] = {}  # Other threads change this, so each search takes a copy.


def running_tries() -> set[Try]:
    return {other for tries in _RUNNING.copy().values() for other in tries if other.key}


def is_within_effect() -> bool:
    return bool(_TRIES.get())


def note_job() -> Callable[..., object]:
    """Count a job of the current code as a part of its tries, until the returned function is called."""
    job = object()
    if tries := _TRIES.get():
        _RUNNING[job] = tries
    return lambda *_: _RUNNING.pop(job, None)


def run_job[T](job: Callable[[], T], is_whole: bool) -> T:
    """Run `job` in this thread as a part of the current tries. `is_whole` says that it is the innermost one's function."""
    end, tries = note_job(), _TRIES.get()
    try:
        if not (is_whole and tries):
            return job()
        # The event loop sets `is_cut_off` before it reads `has_thread`, so at least one side sees the other.
        tries[-1].has_thread = True
        if tries[-1].is_cut_off:
            raise Cancelled("the effect was cut off before its thread began")
        tries[-1].returned = (result := job(),)
        return result
    finally:
        end()
