"""Executors of a cell: tasks on its event loop, and threads for the blocking code of its agents.

Python cannot kill a thread. If a call times out or is cancelled, its thread is *abandoned* and keeps running. An abandoned
thread no longer counts against the cell's thread limit, so the next call gets an extra thread.

At most `LEFT_MAX` threads can be abandoned; beyond that, new calls fail. A call also fails if it is still waiting for a thread
shortly before its deadline. Both errors name the agents that hold the threads.

A hanging capability must not block other capabilities (O3). So each capability also has a thread limit of its own. After
`OVERDUE_S` seconds, a running call counts against that limit alone. Once a capability has `LEFT_EACH_MAX` abandoned threads,
its calls are refused.

Each attempt at a `ctx.step` that hangs abandons another thread (`turns/slow_steps.py`). So these threads have far higher limits
of their own, and never keep an effect or a synchronous capability from a thread.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakValueDictionary

from ..base.ids import type_of
from ..errors import AIPError, DeadlineExceeded, Undelivered, from_record, to_record
from ..storage.settings import Limits
from .agent_error import agent_error
from .ports import Audit
from .unknown_outcome import UNKNOWN

if TYPE_CHECKING:
    from .ports import RunningTurn

LOOP_WAIT_S = 60.0  # How long a thread waits for the loop, which may have stopped.

T = TypeVar("T")

LEFT_MAX = 64  # The maximum number of abandoned threads. Each keeps its stack and its objects in memory.
# The maximum number of abandoned threads per capability. With default limits, one capability cannot reach `LEFT_MAX` alone.
LEFT_EACH_MAX = 32
LEFT_STEPS_MAX, LEFT_STEPS_EACH_MAX = 1_024, 512  # The same two limits for the threads of steps.
NOT_BEGUN = "aip_not_begun"  # The attribute of a cancellation that has found an effect waiting for a thread.
OVERDUE_S = 5.0
# A call that has run for `OVERDUE_S` stops counting against the cell's thread limit. At most this many calls are exempt.
OVERDUE_MAX = 64
NAMED_MAX = 5
# A call without a thread fails this long before its deadline, so that its caller gets the reason.
GIVE_UP_S = 1.0
# The current effect's last check of the policy. It is not thread-safe, so it runs on the event loop once a thread is free.
ADMIT_EFFECT = contextvars.ContextVar[Callable[[], None] | None]("aip_admit_effect", default=None)


def executor_of(limits: Limits) -> ThreadPoolExecutor:
    """Create a thread pool with extra room for overdue and abandoned threads."""
    return ThreadPoolExecutor(
        limits.threads_max + OVERDUE_MAX + LEFT_MAX + LEFT_STEPS_MAX, thread_name_prefix="capability"
    )


class Tasks:
    """Owns a cell's asyncio tasks: keeps references to them, cancels them at shutdown, and reports their failures."""

    __slots__ = ("_audit", "_cell", "_loop", "ended", "running")

    def __init__(self, cell: str, audit: Audit) -> None:
        self._cell = cell
        self._audit = audit
        self._loop: asyncio.AbstractEventLoop | None = None
        self.running: dict[asyncio.Task[Any], None] = {}  # The running tasks, in start order.
        # Whether `stop` has cancelled all tasks. An otherwise unexplained cancellation then means that the cell is shutting
        # down.
        self.ended = False

    def bind(self) -> None:
        """Bind this object to the running event loop."""
        self._loop = asyncio.get_running_loop()

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return self.keep(asyncio.ensure_future(work))

    def keep(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Take ownership of a task that has been created elsewhere."""
        self.running[task] = None
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[Any]) -> None:
        self.running.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.report_failure(error)

    def report_failure(self, error: BaseException) -> None:
        self._audit.note("cell.task_failed", self._cell, {"error": agent_error(error, "").message[:2000]})
        if self._loop is not None:
            self._loop.call_exception_handler({"message": "a task of the cell failed", "exception": error})

    def ends(self, error: BaseException, task: asyncio.Task[Any] | None) -> bool:
        """Return whether `task` got `error` because its cell or loop is shutting down, rather than from its own code."""
        if isinstance(error, GeneratorExit):
            # `GeneratorExit` means shutdown only if other code is closing the task's coroutine. In that case, `task` is not the
            # current task.
            return asyncio.current_task(self._loop) is not task
        return self.ended and isinstance(error, asyncio.CancelledError)

    def call(self, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` on the cell's loop: immediately if this is the loop's thread, otherwise as soon as possible."""
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            running = None
        if running is self._loop or self._loop is None:
            action(*arguments)
        else:
            self._loop.call_soon_threadsafe(action, *arguments)

    def result_of(self, function: Callable[..., T], *arguments: Any) -> T:
        """Return the result of `function`, which must run on the cell's loop. Any other thread waits for it."""
        if self._loop is None or self._loop is asyncio._get_running_loop():
            return function(*arguments)

        async def call() -> T:
            return function(*arguments)

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result(LOOP_WAIT_S)

    async def stop(self) -> None:
        """Cancel all but the current task, and return when they have ended."""
        self.ended = True
        tasks = [task for task in self.running if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class NoThread(Undelivered):
    """The call was not started, because too many threads are still running blocking code for abandoned calls."""

    code = "undelivered.no_thread"
    retryable = True
    default_hint = "`aip kill AGENT` ends such code with its process; have it time out by itself"


@dataclass(slots=True, eq=False)
class _ThreadJob:
    turn: RunningTurn | None
    own_places: asyncio.Semaphore  # The thread slots of the job's capability.
    is_step: bool = False
    left: bool = False


@contextmanager
def _not_begun() -> Iterator[None]:
    """Mark an error or a cancellation that comes before an effect's function begins, so that the effect is not in doubt."""
    try:
        yield
    except asyncio.CancelledError as cancelled:
        vars(cancelled)[NOT_BEGUN] = True
        raise
    except AIPError as error:
        own = from_record(to_record(error))  # The error that has stopped a turn is shared by all its effects.
        own.details[UNKNOWN] = False
        raise own from None


class Threads:
    def __init__(self, limits: Limits, executor: Executor | None) -> None:
        self._limit = limits.threads_max
        self._executor = executor
        self._places = asyncio.Semaphore(limits.threads_max)
        self._own_places: WeakValueDictionary[tuple[str, str], asyncio.Semaphore] = WeakValueDictionary()
        self._overdue: set[_ThreadJob] = set()
        self._at_work: dict[_ThreadJob, None] = {}
        self._waits: dict[asyncio.Timeout, RunningTurn] = {}  # The turns that wait for a thread.

    def __iter__(self) -> Iterator[RunningTurn]:
        """Iterate over the turns whose code is running in a thread, including turns that have ended (semantics O5)."""
        return (work.turn for work in list(self._at_work) if work.turn is not None)

    def __len__(self) -> int:
        return len(self._at_work)

    async def run(
        self,
        turn: RunningTurn | None,
        action: Callable[[], T],
        check: Callable[[], None] | None = None,
        *,
        is_effect: bool = True,
        is_step: bool = False,
    ) -> T:
        """Run `action` in a thread. The action's log lines and prints are attributed to `turn`.

        `check` runs in the thread just before `action`. It can raise if the call was stopped while it waited for a thread.
        Only an agent's own code has a `check`, and it runs within the hooks of `aip.around_tools`. `is_effect` then says whether
        `action` is the whole function of an effect.
        """
        # These are imported lazily, since a client's cell runs no code.
        from .django_connections import released
        from .thread_hooks import run_hooked

        capability = ("", "") if turn is None else (type_of(turn.agent), turn.envelope.capability)
        if (own_places := self._own_places.get(capability)) is None:
            own_places = self._own_places[capability] = asyncio.Semaphore(self._limit)
        work = _ThreadJob(turn, own_places, is_step)
        context = contextvars.copy_context()
        before_action = _not_begun if is_effect and check is not None else nullcontext

        def job() -> T:
            if check is not None:
                return run_hooked(action, is_effect=is_effect)
            with released():  # The import of an agent's module may query the database.
                return action()

        def perform() -> T:
            if check is not None:
                with before_action():
                    check()
            self._at_work[work] = None
            try:
                return context.run(job)
            except StopIteration as error:
                # A future cannot hold `StopIteration`.
                raise RuntimeError("the function raised StopIteration") from error
            finally:
                del self._at_work[work]

        with before_action():
            await self._take(own_places, turn)
            try:
                await self._take(self._places, turn)
            except BaseException:
                own_places.release()
                raise
        loop = asyncio.get_running_loop()
        timer = loop.call_later(OVERDUE_S, self._step_aside, work)
        try:
            with before_action():
                self._check_left(work)
                if is_effect and check is not None and (admit := ADMIT_EFFECT.get()):
                    admit()
            # The empty context has no turn, so the pool does not enter the hooks a second time.
            return await contextvars.Context().run(loop.run_in_executor, self._executor, perform)
        finally:
            work.left = True
            timer.cancel()
            own_places.release()
            if work in self._overdue:
                self._overdue.remove(work)
            else:
                self._places.release()

    def _step_aside(self, work: _ThreadJob) -> None:
        if (
            self._limit > 1 and len(self._overdue) < OVERDUE_MAX
        ):  # With a limit of one, never start a second thread: the code may not be thread-safe.
            self._overdue.add(work)
            self._places.release()

    def _check_left(self, work: _ThreadJob) -> None:
        left = [job for job in list(self._at_work) if job.left and job.is_step == work.is_step]
        same_capability = [job for job in left if job.own_places is work.own_places]
        limits = (LEFT_STEPS_MAX, LEFT_STEPS_EACH_MAX) if work.is_step else (LEFT_MAX, LEFT_EACH_MAX)
        for held, most in zip((left, same_capability), limits, strict=True):
            if len(held) >= most:
                raise NoThread(
                    f"no thread is free: {len(held)} threads are still held by calls that were given up, "
                    f"which is the limit: {_named(held)}"
                )

    async def _take(self, places: asyncio.Semaphore, turn: RunningTurn | None) -> None:
        if not places.locked():
            await places.acquire()
            return
        try:
            async with asyncio.timeout_at(None if turn is None else _gives_up_at(turn)) as patience:
                if turn is not None:
                    self._waits[patience] = turn
                try:
                    await places.acquire()
                finally:
                    if self._waits.pop(patience, None) and turn is not None:
                        turn.behind = ()
        except TimeoutError:
            raise DeadlineExceeded(
                f"all {self._limit} threads for blocking code were busy during the whole wait, with {_named(self._at_work)}",
                hint="give the agents that block `isolation: process`, or raise `limits.threads_max`",
                waited=True,
            ) from None

    def stand_still(self, postpone: Callable[[RunningTurn], None]) -> int:
        """Call `postpone` for each turn that waits for a thread, and follow its new deadline. Return their number."""
        for patience, turn in self._waits.items():
            deadline = turn.envelope.deadline
            postpone(turn)
            if turn.envelope.deadline > deadline and not patience.expired():
                patience.reschedule(_gives_up_at(turn))
        return len(self._waits)


def _gives_up_at(turn: RunningTurn) -> float | None:
    """Return the loop's time at which a turn stops waiting for a thread."""
    if (left_s := turn.remaining_s()) == float("inf"):
        return None
    return asyncio.get_running_loop().time() + left_s - min(GIVE_UP_S, left_s / 10)


def _named(works: Iterable[_ThreadJob]) -> str:
    """List the agents that hold threads, those with the most first: "crawler/a: fetch (12), …"."""
    held = Counter(
        "the platform" if work.turn is None else f"{work.turn.agent}: {work.turn.envelope.capability}"
        for work in list(works)
    )
    named = [f"{holder} ({count})" for holder, count in held.most_common(NAMED_MAX)]
    return ", ".join([*named, "…"] if len(held) > NAMED_MAX else named)
