"""Tracks the asyncio tasks and timers of durable work, in the process that runs the agent's code.

A *branch* is an asyncio task of the work. Its path identifies it by start order: (2, 1) is the first task started by the
capability's second task. Tasks started by libraries share the path of their parent, since their number may differ between
attempts. The function of a step or tool starts a new tree of branches.

Each step reports its `Origin` to the recorder. The recorder also fires the timers of the author's `asyncio.sleep`, `wait_for`,
`wait`, `as_completed` and `timeout`, so that a replay fires them in recorded order. Temporal does this with one event loop per
workflow. Agents share their loop with HTTP clients and frameworks, so AIP wraps its task factory and timer methods instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

from ...errors import AIPError, EffectInDoubt, InvalidPayload
from .. import codec
from ..transcripts import corrected_results, typed_values
from ..transcripts.transcript import BRANCH_DEPTH_MAX, AttemptStart, Origin, StepsDiverged
from . import introspection
from .declarations import checkpoint_refusal, guard_attributes
from .explicit_steps import fingerprint, values_of
from .introspection import Line, frames_of, is_authors, module_of
from .turn_keys import Action, Send, TurnKeys

# A parent task sees its child finish after three loop iterations, plus one for each nested `gather`.
QUIET_TICKS = 5
# The most loop iterations to wait for tasks to block, since code may start tasks endlessly.
TICKS_MAX = 1_000
UNREAD_MAX = 16

# A function that waits for a timer, given its origin, name and delay in seconds.
Wait = Callable[[Origin, str, float], Awaitable[Any]]

_TASKS: dict[asyncio.Task[Any] | None, _Branch] = {}
# The task tree of the running capability or step function. Threads need this, since they have no task to look up.
_TREE: ContextVar[_Tree | None] = ContextVar("aip_tree", default=None)
# The group number for a framework's next call. Calls with the same number run one at a time (`Origin.group`).
GROUP: ContextVar[int] = ContextVar("aip_call_group", default=0)


@dataclass(slots=True, eq=False)
class _Tree:
    """The tasks started by the capability, or by the function of the step with this `serial`."""

    owner: Branches
    serial: int
    handles: tuple[str, ...] = ()
    is_effect: bool = False
    counts: Counter[tuple[Any, ...]] = field(default_factory=Counter)
    tasks: dict[asyncio.Task[Any], _Branch] = field(default_factory=dict)
    others: int = 0  # The number of extra tasks and timers that the agent's code has started in this tree.
    failed: list[tuple[asyncio.Task[Any], tuple[int, ...]]] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class _Branch:
    tree: _Tree
    path: tuple[int, ...] = ()
    born: tuple[int, ...] = ()
    handles: tuple[str, ...] = ()
    is_authors: bool = False
    # True if another thread started this task. That thread waits for the task, and some other task waits for the thread.
    is_of_thread: bool = False
    is_in_step: bool = False
    is_asleep: bool = False
    # The author's line that started this task, or else its nearest ancestor.
    lines: Sequence[Line] = ()

    def count(self, what: str) -> int:
        key = self.tree.owner.keys.scope().name, self.path, what
        self.tree.counts[key] += 1
        return self.tree.counts[key]


class Branches:
    """Tracks the asyncio tasks of one attempt, starting with the current task.

    `wait` waits for a recorded timer. Without it, as in the playback of a transcript, no tasks are tracked.
    """

    is_remote = False

    def __init__(self, keys: TurnKeys, agent: object, wait: Wait | None = None) -> None:
        self.keys = keys
        self.package = type(agent).__module__.partition(".")[0]
        self.wait = wait
        self.timers: dict[_Timer, None] = {}
        self.activity = 0
        self._serial = 0
        self._top = _Tree(self, 0)
        self._trees = {0: self._top}
        self._agent = agent
        self._task = asyncio.current_task()
        self._declares_state = False
        self._first_new_place = 0
        self.is_past_records = False
        self.work = ""
        self._refusals: dict[str | None, AIPError] = {}
        # The error for a recorded result that cannot be decoded. This error stops the work even if the agent's code catches it.
        self._misfit: StepsDiverged | None = None
        self.is_cancelled = False
        self.has_begun = not getattr(agent, "_is_sandboxed", False)
        keys.code = keys.branches = self
        if wait is not None:
            _install(asyncio.get_running_loop())
            _TREE.set(self._top)
            _enter(_Branch(self._top), asyncio.current_task())

    def begin(self, start: AttemptStart, capability: str) -> None:
        """Note which work this attempt does, and keep an author's capability from using the agent's attributes."""
        self.work, self._first_new_place = start.work, start.first_new_place
        if is_authors_capability(self._agent, capability):
            self._declares_state = True
            guard_attributes(type(self._agent), _is_declaring)

    def close(self) -> None:
        """Hand the remaining tasks and timers back to the event loop."""
        self.wait = None
        for tree in list(self._trees.values()):
            self._end(tree)
        for timer in list(self.timers):
            timer.hand_to_loop()
        if _TREE.get() is self._top:
            _TREE.set(None)

    def _end(self, tree: _Tree) -> None:
        self._trees.pop(tree.serial, None)
        for task, branch in tree.tasks.items():
            if _TASKS.get(task) is branch:
                del _TASKS[task]
        tree.tasks.clear()
        tree.failed.clear()

    def _current(self) -> _Branch:
        branch = _TASKS.get(asyncio.current_task())
        if branch is not None and branch.tree.owner is self:
            return branch
        tree = _TREE.get()
        return _Branch(tree if tree is not None and tree.owner is self else self._top)

    def origin(self, key: str | None = None, action: Any = None, is_timer: bool = False) -> Origin:
        """Return the `Origin` of the step that the calling code requests. `action` is the step's function or request."""
        branch = self._current()
        tree = branch.tree
        self._serial += 1
        self.activity += 1
        refusal = self._refusals.pop(key, None) or self._misfit or self.keys.misuse
        return Origin(
            self._serial,
            tree.serial,
            branch.path,
            branch.born,
            _handles(branch),
            b"" if action is None else fingerprint(action),
            False,
            not tree.others,
            tuple(path for task, path in tree.failed if getattr(task, "_log_traceback", False)),
            None if is_timer else values_of(action, self._asking_line(sys._getframe(1)) or branch.lines),
            getattr(action, "shown", b"\xc0") if isinstance(action, functools.partial) else b"\xc0",
            (refusal.message, refusal.hint) if refusal else (),
            GROUP.get(),
        )

    def position(self) -> tuple[Sequence[Line], tuple[int, ...]]:
        """Return the source lines that started the calling asyncio task, and its path (`Origin.branch`)."""
        branch = self._current()
        return branch.lines, branch.path

    def refuse(self, key: str, error: AIPError) -> None:
        """Stop the work with `error` at the effect with this key, unless that effect is already recorded."""
        self._refusals[key] = error

    def check_checkpoint(self) -> None:
        """Raise `UsageError` if the capability's own code, and not the function of a step, is about to save a checkpoint."""
        if _is_declaring(self._agent):
            raise self.keys.broken(checkpoint_refusal())

    def gives(self, origin: Origin, place: float) -> None:
        self.is_past_records |= place >= self._first_new_place

    def cancel(self, place: float) -> None:
        assert self._task is not None
        self.is_cancelled = True
        self._task.cancel()
        self._cancel_rest([*self._top.tasks], QUIET_TICKS)

    def _cancel_rest(self, tasks: list[asyncio.Task[Any]], ticks: int) -> None:
        """Wait `ticks` iterations of the event loop, then cancel `tasks`.

        Skip the tasks that the capability's own cancellation has reached in the meantime.
        """
        self.activity += 1
        if ticks:
            asyncio.get_running_loop().call_soon(self._cancel_rest, tasks, ticks - 1)
            return
        for task in tasks:
            if task is not self._task and task in self._top.tasks and not task.cancelling():
                task.cancel()

    async def unwound(self) -> None:
        """Wait for the work's other cancelled tasks to run their `finally` blocks, after the cancelled capability has ended."""
        assert self._task is not None
        self._task.uncancel()
        if unwinding := [task for task in self._top.tasks if task is not self._task and task.cancelling()]:
            await asyncio.wait(unwinding)

    def finished(self) -> None:
        """Raise any pending error that invalidates the capability's result."""
        if self._misfit is not None:
            raise self._misfit
        if self.keys.misuse is not None:
            raise self.keys.misuse

    def _asking_line(self, caller: FrameType | None) -> list[Line]:
        """Return the innermost line of the author's code that requests a step, if there is one."""
        for frame in frames_of(asyncio.current_task(), caller):
            if not module_of(frame).startswith("aip.") and is_authors(frame, self.package):
                return [(frame, frame.f_lasti)]
        return []

    async def ask(self, origin: Origin, send: Send, action: Action | None = None, kind: str = "") -> Any:
        """Request a step, or one part of a stream, through `send`, and return its result.

        If `kind` is `step` or `effect`, the result of the function `action` is recorded with its Python types.
        """
        branch, tree, function = self._current(), None, action
        if action is not None:
            tree = _Tree(self, origin.serial, origin.handles, branch.tree.is_effect or kind == "effect")
            self._trees[tree.serial] = tree
            action = self._wrapped(tree, action, kind)
        was_in_step, branch.is_in_step = branch.is_in_step, True
        try:
            result = await send(origin, action)
        finally:
            branch.is_in_step = was_in_step
            self.activity += 1
            if tree is not None:
                self._end(tree)
        if not kind or typed_values.tree_of(result) is None:
            return typed_values.unpack(result) if kind else result
        try:
            value = corrected_results.unpack(result, function)
        except StepsDiverged as misfit:
            self._misfit = self._misfit or misfit
            raise
        is_plain = (
            getattr(self._agent, "step_results", "") == "plain" and origin.values and origin.values.given
        )
        return codec.decode(codec.encode(value)) if is_plain else value

    def _wrapped(self, tree: _Tree, action: Action, kind: str) -> Action:
        async def awaited(begin: Action = action) -> Any:
            with self._within(tree):
                return _packed(await begin(), kind)

        def in_thread() -> Any:
            _TREE.set(tree)
            result = action()
            return awaited(lambda: result) if inspect.isawaitable(result) else _packed(result, kind)

        return awaited if not kind or inspect.iscoroutinefunction(action) else in_thread

    @contextlib.contextmanager
    def _within(self, tree: _Tree) -> Iterator[None]:
        task = asyncio.current_task()
        outer, around = _TASKS.get(task), _TREE.get()
        _TREE.set(tree)
        if self.wait is not None and tree.serial in self._trees:
            _enter(_Branch(tree), task)
        try:
            yield
        finally:
            _TREE.set(around)
            _TASKS.pop(task, None)
            if outer is not None and task in outer.tree.tasks:
                _TASKS[task] = outer

    def child(self, parent: _Branch, caller: FrameType | None) -> _Branch | None:
        """Return the branch for a new task that `parent` starts from the frame `caller`."""
        tree = parent.tree
        if tree.serial not in self._trees:
            return None
        branch = _Branch(tree, parent.path, parent.born, _handles(parent))
        branch.is_of_thread = asyncio.current_task() is None
        if parent.is_authors if caller is None else is_authors(caller, self.package):
            branch.is_authors = True
            branch.lines = self._asking_line(caller) or parent.lines
            if len(parent.path) < BRANCH_DEPTH_MAX:
                branch.path, branch.born = (*parent.path, parent.count("task")), (*parent.born, self._serial)
        return branch

    def follow(self, branch: _Branch, task: asyncio.Task[Any]) -> None:
        branch.tree.others += branch.is_authors
        self.activity += 1
        _enter(branch, task)
        task.add_done_callback(functools.partial(self._ended, branch))

    def _ended(self, branch: _Branch, task: asyncio.Task[Any]) -> None:
        tree = branch.tree
        self.activity += 1
        tree.others -= branch.is_authors
        _TASKS.pop(task, None)
        if tree.tasks.pop(task, None) and branch.is_authors and getattr(task, "_log_traceback", False):
            tree.failed = [*tree.failed[1 - UNREAD_MAX :], (task, branch.path)]

    async def settle(self, inspects: bool = False) -> set[int]:
        """Let the agent's code run until it blocks.

        With `inspects`, return the serial numbers of the steps whose functions can still progress on their own. 0 stands for
        the capability.
        """
        quiet = 0
        for _ in range(TICKS_MAX):
            before = self.activity
            await asyncio.sleep(0)
            quiet = quiet + 1 if self.activity == before else 0
            if quiet == QUIET_TICKS:
                break
        return {serial for serial, tree in self._trees.items() if _is_working(tree)} if inspects else set()


def owner_of(task: asyncio.Task[Any]) -> Branches | None:
    branch = _TASKS.get(task)
    return branch.tree.owner if branch else None


def running_serial() -> int:
    """Return the serial number of the step in whose function the calling code runs, in any thread; 0 outside of any step."""
    return tree.serial if (tree := _TREE.get()) else 0


def is_authors_capability(agent: Any, capability: str) -> bool:
    spec = type(agent).capabilities.get(capability)
    return not getattr(type(agent), spec.method if spec else "handle").__module__.startswith("aip.")


def _handles(branch: _Branch) -> tuple[str, ...]:
    return tuple({*branch.handles, *branch.tree.handles, *branch.tree.owner.keys.handled()})


def _own_code() -> Branches | None:
    """Return the attempt whose capability code is running; None inside a step's function or a thread."""
    loop = asyncio._get_running_loop()
    branch = loop and _TASKS.get(asyncio.current_task(loop))
    return branch.tree.owner if branch and not branch.is_in_step and not branch.tree.serial else None


def _is_declaring(agent: object) -> bool:
    """Return whether the running code is a durable method of this agent."""
    return (code := _own_code()) is not None and code._declares_state and code._agent is agent


def _packed(result: Any, kind: str) -> Any:
    try:
        return typed_values.pack(result) if kind else result
    except InvalidPayload as error:
        if kind == "effect":
            raise EffectInDoubt(
                f"an effect has run but cannot be recorded: its result {error.message}"
            ) from None
        raise


def _is_working(tree: _Tree) -> bool:
    working = sum(
        not (branch.is_in_step or branch.is_asleep or introspection.waits_for_tasks(task))
        for task, branch in tree.tasks.items()
    )
    return not tree.tasks or working > sum(branch.is_of_thread for branch in tree.tasks.values())


def _enter(branch: _Branch, task: asyncio.Task[Any] | None) -> None:
    assert task is not None
    _TASKS[task] = branch.tree.tasks[task] = branch


class _Timer:
    """A timer that the recorder fires instead of the event loop. It mimics `asyncio.TimerHandle` only as far as `cancel`."""

    def __init__(self, branch: _Branch, name: str, delay_s: float, callback: Action) -> None:
        owner, loop = branch.tree.owner, asyncio.get_running_loop()
        self._branch, self._callback, self._loop = branch, callback, loop
        self._due_s = loop.time() + delay_s
        self._is_sleep = branch.is_asleep = name.startswith("sleep")
        owner.timers[self] = None
        branch.tree.others += 1
        waiting = self._wait(owner.wait, owner.origin(is_timer=True), f"{name}-{branch.count(name)}", delay_s)
        self._handle: asyncio.Task[None] | asyncio.TimerHandle = asyncio.Task(waiting)

    async def _wait(self, wait: Wait | None, origin: Origin, name: str, delay_s: float) -> None:
        assert wait is not None
        try:
            await wait(origin, name, delay_s)
        # The attempt has ended and records no more timers, so use an ordinary event loop timer.
        except AIPError:
            self.hand_to_loop()
        else:
            self._leave()
            self._callback()

    def hand_to_loop(self) -> None:
        self.cancel()
        self._handle = self._loop.call_at(self._due_s, self._callback)

    def cancel(self) -> None:
        self._leave()
        self._handle.cancel()

    def _leave(self) -> None:
        tree = self._branch.tree
        if self in tree.owner.timers:
            del tree.owner.timers[self]
            tree.others -= 1
            tree.owner.activity += 1
            self._branch.is_asleep &= not self._is_sleep


# The event loop ---------------------------------------------------------------------------------------------------------


def _install(loop: Any) -> None:
    before = loop.get_task_factory()
    if getattr(before, "func", None) is not _start_task:
        loop.set_task_factory(functools.partial(_start_task, before))
    if "call_at" not in vars(loop):
        vars(asyncio.tasks)["set"] = _set_or_sequence
        loop.call_at = functools.partial(_set_timer, loop, loop.call_at, True)
        loop.call_later = functools.partial(_set_timer, loop, loop.call_later, False)


def _caller(task: asyncio.Task[Any] | None, frame: FrameType) -> FrameType | None:
    """Return the frame that called into asyncio; None if the task runs a coroutine of asyncio itself."""
    return next(
        (outer for outer in frames_of(task, frame) if not introspection.is_wrapper(module_of(outer))), None
    )


class _Task(asyncio.Task[Any]):
    """A task with the same hash in every attempt, since `wait`, `as_completed` and `TaskGroup` iterate over sets of tasks."""

    def __init__(self, seed: int, loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> None:
        self._seed = seed
        super().__init__(work, loop=loop, **options)

    def __hash__(self) -> int:
        return self._seed


def _start_task(before: Any, loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    is_outermost = bool(_TASKS) and getattr(loop.get_task_factory(), "args", ()) == (before,)
    branch = _new_branch(asyncio.current_task(loop), sys._getframe(1)) if is_outermost else None
    if branch is not None and branch.is_authors:
        new_task = functools.partial(_Task, hash((branch.tree.owner.keys.seed, *branch.path)))
        if before is None:
            before = new_task
        elif getattr(before, "__module__", "") == "aip.runtime.turns.context_propagation":
            options["new_task"] = new_task
    task: asyncio.Task[Any] = (
        before(loop, work, **options) if before else asyncio.Task(work, loop=loop, **options)
    )
    if branch is not None:
        branch.tree.owner.follow(branch, task)
    return task


def _new_branch(current: asyncio.Task[Any] | None, frame: FrameType) -> _Branch | None:
    if (parent := _TASKS.get(current)) is not None and not parent.is_in_step:
        caller = _caller(current, frame)
        if caller is None or not introspection.is_platforms(module_of(caller)):
            return parent.tree.owner.child(parent, caller)
    elif current is None and (tree := _TREE.get()) is not None and _is_from_thread(frame):
        return tree.owner.child(_Branch(tree), None)
    return None


def _set_or_sequence(items: Iterable[Any] = ()) -> Iterable[Any]:
    """Replace `set` in asyncio.tasks, so that `as_completed` starts coroutines in argument order, not by memory address."""
    if _TREE.get() is None:
        return set(items)
    ordered = dict.fromkeys(items)
    return ordered if any(map(asyncio.iscoroutine, ordered)) else set(ordered)


def _is_from_thread(frame: FrameType | None) -> bool:
    while frame is not None and introspection.is_wrapper(module_of(frame)):
        if frame.f_code.co_qualname.startswith("run_coroutine_threadsafe."):
            return True
        frame = frame.f_back
    return False


def _set_timer(
    loop: Any, plain: Any, is_absolute: bool, time_s: float, callback: Any, *args: Any, context: Any = None
) -> Any:
    task = asyncio.current_task(loop) if _TASKS else None
    branch = _TASKS.get(task)
    if branch is not None and not branch.is_in_step and (name := _timer_name(branch, task, sys._getframe(1))):
        delay_s = time_s - loop.time() if is_absolute else time_s
        return _Timer(branch, name, max(0.0, delay_s), functools.partial(callback, *args))
    return plain(time_s, callback, *args, context=context)


def _timer_name(branch: _Branch, task: asyncio.Task[Any] | None, frame: FrameType) -> str:
    """Return the name under which a timer is recorded; "" if the timer cannot race with a step."""
    tree = branch.tree
    if tree.is_effect or module_of(frame) not in ("asyncio.tasks", "asyncio.timeouts"):
        return ""
    caller, is_sleep = _caller(task, frame), frame.f_code.co_name == "sleep"
    if not (branch.is_authors if caller is None else is_authors(caller, tree.owner.package)):
        return ""
    if is_sleep and not tree.others:
        return ""
    return f"{'sleep' if is_sleep else 'timeout'} {caller.f_code.co_name if caller else ''}"
