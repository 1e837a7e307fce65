"""`aip.around_tools`: context managers that AIP enters in each thread that runs an agent's blocking code.

A *job* is one function that runs in a thread for a turn:

    a plain `def` capability, tool, step or effect              `Threads.run` in `executor.py`
    a function that the turn gives to a `ThreadPoolExecutor`    `asyncio.to_thread`, `sync_to_async`, most frameworks' tools
    a function that the turn gives to anyio's threads           pydantic-ai's tools

A hook that fails before a job keeps the job from running. A hook that fails after it is only logged, since the job may have
paid something. Django needs no hook: its connections are released around every job (`django_connections.py`).
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from types import ModuleType
from typing import Any, TypeVar

from ..errors import EffectFailed, UsageError
from .current_turn import current_turn
from .django_connections import released
from .running_effects import note_job, run_job

T = TypeVar("T")
Hook = Callable[[], AbstractContextManager[Any]]
H = TypeVar("H", bound=Hook)

HOOKS: list[Hook] = []
_newest: list[Callable[..., Any]] = []  # The newest wrapper of `hook_pools`, if there is one.
_log = logging.getLogger("aip.agent")


def around_tools(hook: H) -> H:
    """Enter a context manager around each plain `def` tool, capability and step of this process, in the thread that runs it.

    Use it to release what a library keeps for each thread, such as SQLAlchemy's scoped session. It also surrounds each function
    that a turn hands to a pool of threads, as `asyncio.to_thread` does. Register it in a module that your agents import.

    If the hook fails before the code, the code does not run. If it fails afterwards, the error is logged, and the code's own
    result or error stands. So a hook must not commit.

    Args:
        hook: A function without arguments that returns a context manager. Hooks are entered in the order of registration.
    """
    inner = inspect.unwrap(hook) if callable(hook) else None
    is_async = inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner)
    is_entered_once = isinstance(hook, AbstractContextManager)
    if inner is None or is_async or is_entered_once or inspect.isgeneratorfunction(hook):
        raise UsageError(
            f"aip.around_tools takes a function that returns a context manager, not {hook!r:.80}",
            hint="write @aip.around_tools above @contextlib.contextmanager, on a plain `def`",
        )
    if hook not in HOOKS:
        HOOKS.append(hook)
    return hook


def run_hooked(job: Callable[[], T], *, is_effect: bool = False, is_continued: bool = False) -> T:
    """Run `job` in this thread, within all hooks.

    `is_effect` says that the job is the whole function of an effect. Only then does a hook's failure prove that the effect did
    not happen: any other job may be part of an effect that has acted already. `is_continued` is as in `released`.
    """

    def hooked() -> T:
        with released(is_continued=is_continued):
            return _within(tuple(HOOKS), job, is_effect)

    return run_job(hooked, is_effect)


def _within(hooks: tuple[Hook, ...], job: Callable[[], T], is_effect: bool) -> T:
    if not hooks:
        return job()
    name = getattr(hooks[0], "__qualname__", type(hooks[0]).__name__)
    try:
        manager = hooks[0]()
        manager.__enter__()
    except Exception as error:
        if not is_effect:
            raise
        _log.exception("the hook %s has failed before an effect", name)
        raise EffectFailed(
            f"the effect was not begun, since the hook {name} has raised {type(error).__name__}",
            hint="`aip logs` has the hook's traceback; retry when its cause is gone",
        ) from None
    raised: BaseException | None = None
    try:
        return _within(hooks[1:], job, is_effect)
    except BaseException as error:
        raised = error
        raise
    finally:
        try:
            manager.__exit__(
                *((None, None, None) if raised is None else (type(raised), raised, raised.__traceback__))
            )
        except BaseException as error:  # noqa: BLE001 - the job's own outcome must stand
            if error is not raised:
                _log.exception("the hook %s has failed after its code, whose outcome stands", name)
        del raised  # The traceback refers to this frame.


def _hooked(function: Callable[..., T], is_continued: bool = False) -> Callable[..., T]:
    """Return `function` as a job if an application's agent is running. AIP's own agents, such as memories, get no hooks."""
    if (turn := current_turn()) is None:
        return function
    kind = type(getattr(turn, "instance", None))
    if kind.__module__.startswith("aip.") and vars(sys.modules[kind.__module__]).get(kind.__name__) is kind:
        return function

    def job(*arguments: Any, **named: Any) -> T:
        return run_hooked(functools.partial(function, *arguments, **named), is_continued=is_continued)

    return job


def hook_pools() -> None:
    """Run the jobs that turns give to any `ThreadPoolExecutor` within the hooks.

    The wrapper of `inherit` hides the turn from the wrappers beneath it. So this wraps `submit` again if another wrapper has
    come since its last call, and only its newest wrapper acts.
    """
    submit: Any = ThreadPoolExecutor.submit
    if any(submit is wrapper for wrapper in _newest):  # A proxy of wrapt equals the function that it wraps.
        return

    @functools.wraps(submit)
    def submitted(pool: Any, function: Any, /, *arguments: Any, **named: Any) -> Any:
        # The subclass for interpreters pickles its jobs, and shares no connection with this interpreter.
        isolated = getattr(sys.modules.get("concurrent.futures.interpreter"), "InterpreterPoolExecutor", ())
        if submitted in _newest and not isinstance(pool, isolated):
            function = _hooked(function, pool._max_workers == 1)
        future = submit(pool, function, *arguments, **named)
        future.add_done_callback(note_job())  # A job that waits for a thread may act later too.
        return future

    _newest[:] = [submitted]
    setattr(ThreadPoolExecutor, "submit", submitted)  # noqa: B010 - mypy takes no assignment to a method


def hook_anyio(module: ModuleType) -> None:
    """Run the jobs that turns give to anyio's threads within the hooks. `module` is anyio's backend for asyncio."""
    backend = module.backend_class
    run_in_thread = backend.run_sync_in_worker_thread

    def run(function: Any, *arguments: Any, **named: Any) -> Any:
        return run_in_thread(_hooked(function), *arguments, **named)

    backend.run_sync_in_worker_thread = staticmethod(run)
