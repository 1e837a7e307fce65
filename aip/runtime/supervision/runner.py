"""Runs a supervisor: executes the commands of `supervision.Supervisor` on real processes, and reports the results to it.

The processes are behind the interface `ChildProcesses`: Ray actors on a platform (`aip/actors/base/supervisor.py`), simulated
processes in the simulator. A child that is already running is adopted rather than started, so that a new runner takes over the
children of an earlier runner.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

from ...results.platform import ProcessTree
from .supervisor import (
    ChildExited,
    ChildSpec,
    ChildStarted,
    ChildState,
    Command,
    Desired,
    Escalate,
    Event,
    Exit,
    Start,
    StartFailed,
    Stop,
    Stopped,
    StopRequested,
    Supervisor,
    SupervisorSpec,
    Timer,
)

ERROR_CHARS_MAX = 1_000


class Declared(Protocol):
    """A declared child: its specification, and whatever its `ChildProcesses` needs to start it."""

    @property
    def spec(self) -> ChildSpec: ...


C = TypeVar("C", bound=Declared)
C_contra = TypeVar("C_contra", bound=Declared, contravariant=True)


@dataclass(slots=True, eq=False)
class RunningChild:
    """A running child: the handle of its process, and the information that the process has reported about itself."""

    handle: Any
    info: dict[str, Any] = field(default_factory=dict)
    # True if the child was asked to exit, or is exiting on purpose, so its exit is no failure.
    leaving: bool = False


class ChildProcesses(Protocol[C_contra]):
    async def adopt(self, name: str) -> RunningChild | None:
        """Return the running process of this name; None if there is none or it does not respond."""

    async def start(
        self, child: C_contra, generation: int, is_wanted: Callable[[], bool]
    ) -> RunningChild | None:
        """Start a process, or raise the error of its start. Return None if `is_wanted` turns false meanwhile."""

    async def watch(self, living: RunningChild) -> str:
        """Wait until the process has exited, and return the reason. Set `leaving` if it exited on purpose."""

    async def leave(self, living: RunningChild) -> None:
        """Ask the process to exit."""

    def kill(self, living: RunningChild) -> None: ...

    def kill_unadopted(self, name: str) -> bool:
        """Kill a process that is still being started or adopted. Return False if no exit will be reported for it."""


OnChange = Callable[[str, RunningChild | None, str], Awaitable[None]]


class SupervisorRunner(Generic[C]):
    """Runs one supervisor.

    Whenever a child starts or exits, the runner calls `on_change(child's name, process, reason)`. `process` is the
    `RunningChild` after a start, and None after an exit.
    """

    def __init__(
        self,
        name: str,
        spec: SupervisorSpec,
        processes: ChildProcesses[C],
        *,
        first_generation: int,
        rng: random.Random,
        clock: Callable[[], float],
        on_change: OnChange,
        on_escalate: Callable[[str, str], Awaitable[None]],
        note: Callable[[str, str, Mapping[str, Any]], None],
        task: Callable[[Coroutine[Any, Any, None]], asyncio.Task[Any]],
    ) -> None:
        """Create the runner.

        `clock` is monotonic, `note` writes an audit entry, and `task` starts a task that the owner tracks.
        """
        self.name = name
        self._processes = processes
        self._clock = clock
        self._on_change = on_change
        self._on_escalate = on_escalate
        self._note = note
        self._start_task = task
        self._core = Supervisor(spec, (), rng, first_generation)
        self._children: dict[str, C] = {}
        self.living: dict[str, RunningChild] = {}
        self.restarts: dict[str, int] = {}
        self.start_errors: dict[str, Exception] = {}  # The error of each child whose last start failed.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._waiters: dict[str, list[asyncio.Future[RunningChild]]] = {}
        self._dropped = False
        self.stopped = asyncio.Event()

    # Desired state --------------------------------------------------------------------------------------------------

    def declare(self, children: Mapping[str, C]) -> None:
        """Set the desired children: start missing ones and stop the rest. If there are too many, raise `UsageError` instead."""
        self._step(Desired(tuple(child.spec for child in children.values())))
        self._children = dict(children)
        self.start_errors = {name: error for name, error in self.start_errors.items() if name in children}

    def add(self, child: C) -> None:
        self.declare({**self._children, child.spec.child: child})

    def remove(self, name: str) -> None:
        self.declare({key: child for key, child in self._children.items() if key != name})

    def forget_finished(self) -> None:
        """Remove the finished children, which would otherwise count towards `CHILDREN_MAX` forever."""
        finished = {name for name, (state, _) in self._core.states().items() if state is ChildState.FINISHED}
        if finished:
            self.declare({name: child for name, child in self._children.items() if name not in finished})
            self.restarts = {name: count for name, count in self.restarts.items() if name not in finished}

    def begin(self) -> None:
        self._step(Timer())

    async def started(self, name: str, timeout_s: float = 60.0) -> RunningChild:
        """Wait until the child is running, and return it. Raise `TimeoutError` after `timeout_s`."""
        if name in self.living:
            return self.living[name]
        future: asyncio.Future[RunningChild] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(name, []).append(future)
        async with asyncio.timeout(timeout_s):
            return await future

    async def stop(self) -> None:
        self._step(StopRequested())
        await self.stopped.wait()

    def drop(self) -> None:
        """Stop supervising, but leave the children running: the next runner adopts them."""
        self._dropped = True
        if self._timer is not None:
            self._timer.cancel()
        for task in list(self._tasks):
            task.cancel()

    def kill(self, name: str, generation: int) -> bool:
        """Kill this generation of a child, and return whether it was running. It is restarted as after any other crash."""
        living = self.living.get(name)
        if living is None or living.info.get("generation") != generation:
            return False
        self._processes.kill(living)
        return True

    @property
    def next_generation(self) -> int:
        return self._core.next_generation

    def state(self, name: str) -> ChildState | None:
        entry = self._core.states().get(name)
        return None if entry is None else entry[0]

    @property
    def names(self) -> frozenset[str]:
        """The names of the children that are desired or still running."""
        return frozenset(self._children) | frozenset(self.living)

    def tree(self) -> list[ProcessTree]:
        return [
            {
                "name": name,
                "state": str(state),
                "pid": self.living[name].info.get("pid") if name in self.living else None,
                "restarts": self.restarts.get(name, 0),
                "children": [],
            }
            for name, (state, _) in self._core.states().items()
        ]

    # Commands -------------------------------------------------------------------------------------------------------

    def _step(self, event: Event) -> None:
        if self._dropped:
            return
        for command in self._core.step(event, self._clock()):
            self._perform(command)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        wake_s = self._core.wake_s
        if wake_s is not None:
            delay_s = max(0.0, wake_s - self._clock())
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._step, Timer())

    def _perform(self, command: Command) -> None:
        match command:
            case Start():
                self._task(self._start(command))
            case Stop():
                self._task(self._stop(command))
            case Escalate():
                self._note("supervisor.escalated", self.name, {"reason": command.reason})
                self._start_task(self._escalate(command.reason))
            case Stopped():
                self.stopped.set()

    def _task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._start_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _escalate(self, reason: str) -> None:
        await self._on_escalate(self.name, reason)

    async def _start(self, command: Start) -> None:
        name, generation = command.child, command.generation
        if command.delay_s:
            await asyncio.sleep(command.delay_s)
        child = self._children.get(name)
        if child is None:
            self._step(StartFailed(name, generation, "no longer wanted"))
            return

        def is_wanted() -> bool:
            return self._core.states().get(name) == (ChildState.STARTING, generation)

        try:
            living = await self._processes.adopt(name)
            if living is None:
                living = await self._processes.start(child, generation, is_wanted)
        except Exception as error:  # noqa: BLE001 - the supervisor judges every failed start
            why = f"{type(error).__name__}: {error}"[:ERROR_CHARS_MAX]
            self.start_errors[name] = error
            self._note("process.start_failed", name, {"error": why})
            self._step(StartFailed(name, generation, why))
            return
        if living is None:
            return  # `_stop` found no process to end, and has reported that.
        self.living[name] = living
        self.start_errors.pop(name, None)
        info = {"generation": living.info.get("generation"), "pid": living.info.get("pid")}
        self._note("process.started", name, info)
        self._task(self._watch(name, generation, living))
        self._step(ChildStarted(name, generation))
        await self._on_change(name, living, "started")
        for future in self._waiters.pop(name, ()):
            if not future.done():
                future.set_result(living)

    async def _watch(self, name: str, generation: int, living: RunningChild) -> None:
        reason = await self._processes.watch(living)
        if self.living.get(name) is living:
            del self.living[name]
        exit_ = Exit.NORMAL if living.leaving else Exit.ABNORMAL
        if exit_ is Exit.ABNORMAL:
            self.restarts[name] = self.restarts.get(name, 0) + 1
        self._note("process.ended", name, {"exit": str(exit_), "reason": reason})
        # Await `on_change` before reporting the exit, since that report may restart the child.
        await self._on_change(name, None, reason)
        self._step(ChildExited(name, generation, exit_, reason))

    async def _stop(self, command: Stop) -> None:
        living = self.living.get(command.child)
        if living is None:
            if not self._processes.kill_unadopted(command.child):
                self._step(StartFailed(command.child, command.generation, "was never there"))
        elif command.kill:
            self._processes.kill(living)
        else:
            living.leaving = True
            await self._processes.leave(living)
