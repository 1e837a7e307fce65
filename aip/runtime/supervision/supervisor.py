"""Decides how to react when a child starts, exits or fails, as an OTP supervisor does. Pure: it uses no processes and no clock.

`Supervisor.step(event, now)` returns the resulting commands; `SupervisorRunner` executes them and reports the results. The
runner promises two things: it answers every `Start` with `ChildStarted`, `StartFailed` or `ChildExited` of the same generation,
and every `Stop` with `ChildExited`. If a process is unreachable because its node is lost, that answer comes once the process is
known to be unable to act. `wake_s` is the time at which the next `Timer` is due.

What it guarantees
  - Each start of a child gets a new, higher number, its *generation*, even across restarts of the supervisor
    (`first_generation`).
  - A child is started again only after its previous generation is known to have ended, so two never run at once.
  - At most `restarts_max` restarts happen within `window_s`. Beyond that, all children are stopped, and `Escalate` is returned.
  - Every desired child ends up running, or finished under its restart rule, unless the supervisor escalates.
It does not guarantee that a running child is healthy: a child that hangs must be ended by its watchdog.

States of a child
    state      meaning                                    next states
    DOWN       not running; waits to be started           STARTING, FINISHED
    STARTING   `Start` was issued                         RUNNING, STOPPING, DOWN, FINISHED
    RUNNING    `ChildStarted` has arrived                 STOPPING, DOWN, FINISHED
    STOPPING   `Stop` was issued; no exit reported yet    DOWN, FINISHED
    FINISHED   has exited, and is not restarted           DOWN (if its siblings restart)
States of the supervisor
    RUNNING    keeps the desired children running         STOPPING, ESCALATING
    STOPPING   asked to stop; stops children, last first  ENDED (Stopped)
    ESCALATING too many restarts; stops children too      STOPPING (asked to stop), ENDED (Escalate)
    ENDED      issues no more commands

    how a child exited            permanent child    transient child    temporary child
    normally                      restarts           is finished        is finished
    abnormally, or failed start   restarts           restarts           is finished

Under one_for_one only that child restarts, under one_for_all all children, and under rest_for_one that child and all later ones.
The siblings are stopped first, in reverse order. A temporary sibling is then finished; a transient sibling that had already
finished starts again with the others. Such a group restart counts as one restart.

Differences from OTP, and their reasons
  - A failed first start is retried like any other, whereas OTP gives up at once. A start here needs resources from a cluster,
    which may become free a second later.
  - From the second restart within the window on, restarts wait with exponential backoff and jitter. OTP restarts at once.
  - With `ordered=False` (one_for_one only, as for a pool of equal cells), children start and stop all at once, like OTP's
    simple_one_for_one. Otherwise a hundred processes that each take 0.4 s to start would wait for each other.
  - A supervisor never stops because a child has finished (OTP: `auto_shutdown`).
  - A start has a time limit, since an actor may be pending for ever.

Source: Erlang/OTP, "Supervisor Behaviour" (Design Principles) and the reference of `supervisor`, OTP 24 and
later.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from ...errors import UsageError
from ..backoff import Backoff

CHILDREN_MAX = 2_000  # Each step checks every child, so a larger tree needs another level of supervisors.
REASON_CHARS_MAX = 2_000  # Enough for a traceback's last lines; the rest belongs in the log.


class Strategy(StrEnum):
    ONE_FOR_ONE = "one_for_one"
    ONE_FOR_ALL = "one_for_all"
    REST_FOR_ONE = "rest_for_one"


class Restart(StrEnum):
    PERMANENT = "permanent"
    TRANSIENT = "transient"
    TEMPORARY = "temporary"


class Exit(StrEnum):
    NORMAL = "normal"
    ABNORMAL = "abnormal"


class ChildState(StrEnum):
    DOWN = "down"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    FINISHED = "finished"


class Phase(StrEnum):
    RUNNING = "running"
    STOPPING = "stopping"
    ESCALATING = "escalating"
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class ChildSpec:
    child: str
    restart: Restart = Restart.PERMANENT
    shutdown_s: float | None = 5.0  # The time from Stop until the kill. 0 kills at once; None never kills.
    # The time limit from Start to ChildStarted, after which the start has failed. None means no limit.
    start_s: float | None = 120.0


# The restart delay, which applies from a child's second restart within the window.
RESTART_BACKOFF = Backoff(initial_s=0.1, max_s=30.0)


@dataclass(frozen=True, slots=True)
class SupervisorSpec:
    strategy: Strategy = Strategy.ONE_FOR_ONE
    restarts_max: int = 5
    window_s: float = 60.0
    backoff: Backoff = RESTART_BACKOFF
    ordered: bool = True  # Children start one after the other and stop in reverse.


# Events


@dataclass(frozen=True, slots=True)
class Desired:
    """Sets all desired children, in start order: new children start, omitted ones stop, and changed specs take effect."""

    children: tuple[ChildSpec, ...]


@dataclass(frozen=True, slots=True)
class ChildStarted:
    child: str
    generation: int


@dataclass(frozen=True, slots=True)
class StartFailed:
    child: str
    generation: int
    reason: str


@dataclass(frozen=True, slots=True)
class ChildExited:
    child: str
    generation: int
    exit: Exit
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Timer:
    pass


@dataclass(frozen=True, slots=True)
class StopRequested:
    pass


Event = Desired | ChildStarted | StartFailed | ChildExited | Timer | StopRequested


# Commands


@dataclass(frozen=True, slots=True)
class Start:
    """Start the child after `delay_s`. A `Stop` during that delay cancels the start, and still needs a `ChildExited` in reply."""

    child: str
    generation: int
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop the child gracefully, or immediately with `kill`. A kill may follow a graceful stop."""

    child: str
    generation: int
    kill: bool = False


@dataclass(frozen=True, slots=True)
class Escalate:
    """Reports that the restart limit was exceeded and all children have stopped. The parent decides what happens next."""

    reason: str


@dataclass(frozen=True, slots=True)
class Stopped:
    """Reports that all children have stopped, as requested."""

    reason: str


Command = Start | Stop | Escalate | Stopped


@dataclass(slots=True)
class _Child:
    spec: ChildSpec
    state: ChildState = ChildState.DOWN
    generation: int = 0
    started_once: bool = False
    desired: bool = True
    # True if the child must stop: it restarts with its siblings, it was removed, or the supervisor is stopping.
    must_stop: bool = False
    # True if the child was removed and added back while still stopping. It then restarts even if temporary.
    anew: bool = False
    start_not_before_s: float = 0.0
    deadline_s: float | None = None  # The deadline of the start or stop in progress.
    # The number of restarts in quick succession. It is reset when more than `window_s` passes between two restarts.
    restarts: int = 0
    restarted_s: float = float("-inf")

    @property
    def alive(self) -> bool:
        return self.state in (ChildState.STARTING, ChildState.RUNNING, ChildState.STOPPING)


class Supervisor:
    """The state machine of one supervisor. Pass it every event, in the order in which the events happened."""

    def __init__(
        self,
        spec: SupervisorSpec,
        children: Iterable[ChildSpec],
        rng: random.Random,
        first_generation: int = 1,
    ) -> None:
        if spec.restarts_max < 0 or spec.window_s <= 0:
            raise UsageError("invalid supervisor: `restarts_max` must be 0 or more, and `window_s` above 0")
        if not spec.ordered and spec.strategy is not Strategy.ONE_FOR_ONE:
            raise UsageError(
                f"{spec.strategy} depends on the order of its children; ordered=False is for one_for_one"
            )
        self.spec = spec
        self.phase = Phase.RUNNING
        self._rng = rng
        # The generation (start number) for the next child start. A supervisor that replaces this one continues from it.
        self.next_generation = first_generation
        self._reason = ""
        self._restarts_s: deque[float] = deque()
        specs = tuple(children)
        self._check_specs(specs)
        self._children: dict[str, _Child] = {child.child: _Child(child) for child in specs}

    # State

    @property
    def wake_s(self) -> float | None:
        """The time at which the next `Timer` is due; None if no deadline is pending."""
        deadlines = [child.deadline_s for child in self._children.values() if child.deadline_s is not None]
        return min(deadlines, default=None)

    def states(self) -> dict[str, tuple[ChildState, int]]:
        """Return the state and newest generation of every child, in start order."""
        return {name: (child.state, child.generation) for name, child in self._children.items()}

    # Deciding

    def step(self, event: Event, now: float) -> list[Command]:
        """Apply an event, and return the resulting commands. The first event must be a `Timer` or `Desired`."""
        if self.phase is Phase.ENDED:
            return []
        match event:
            case Desired(children):
                self._declare(children)
            case ChildStarted(name, generation):
                self._started(name, generation)
            case StartFailed(name, generation, reason):
                self._ended(name, generation, Exit.ABNORMAL, f"failed to start: {reason}", now)
            case ChildExited(name, generation, exit_, reason):
                self._ended(name, generation, exit_, reason, now)
            case StopRequested():
                self._finish(Phase.STOPPING, "requested")
            case Timer():
                pass
        return [*self._overdue(now), *self._stops(now), *self._starts(now), *self._end()]

    def _declare(self, specs: tuple[ChildSpec, ...]) -> None:
        if self.phase is not Phase.RUNNING:
            return
        self._check_specs(specs)
        old = self._children
        wanted = {spec.child: old.get(spec.child) or _Child(spec) for spec in specs}
        for spec in specs:
            child = wanted[spec.child]
            if not child.desired:
                child.desired = child.anew = True
            child.spec = spec
        leaving = {name: child for name, child in old.items() if name not in wanted and child.alive}
        for child in leaving.values():
            child.desired, child.must_stop = False, True
        # Removed children go last, so that no other child waits for them and they stop first.
        self._children = wanted | leaving

    def _started(self, name: str, generation: int) -> None:
        child = self._children.get(name)
        if child is None or child.generation != generation or child.state is not ChildState.STARTING:
            return
        child.state, child.started_once, child.deadline_s = ChildState.RUNNING, True, None

    def _ended(self, name: str, generation: int, exit_: Exit, reason: str, now: float) -> None:
        child = self._children.get(name)
        if child is None or child.generation != generation or not child.alive:
            return  # Ignore an event for an older generation, or a duplicate.
        if child.state is ChildState.STOPPING and not child.must_stop:
            exit_, reason = Exit.ABNORMAL, f"did not start within {child.spec.start_s} s"
        on_its_own = not child.must_stop
        child.state, child.must_stop, child.deadline_s = ChildState.DOWN, False, None
        if not child.desired:
            del self._children[name]
        elif not on_its_own:
            if child.spec.restart is Restart.TEMPORARY and not child.anew:
                child.state = ChildState.FINISHED
        elif _restarts(child.spec.restart, exit_):
            self._restart(child, f"{name}: {reason or exit_}", now)
        else:
            child.state = ChildState.FINISHED

    def _restart(self, child: _Child, reason: str, now: float) -> None:
        while self._restarts_s and now - self._restarts_s[0] > self.spec.window_s:
            self._restarts_s.popleft()
        if len(self._restarts_s) >= self.spec.restarts_max:
            limit = f"more than {self.spec.restarts_max} restarts in {self.spec.window_s:g} s"
            self._finish(Phase.ESCALATING, f"{limit}; the last was {reason}"[:REASON_CHARS_MAX])
            return
        self._restarts_s.append(now)
        delay_s = self._pause_s(child, now)
        for other in self._concerned(child):
            other.start_not_before_s = now + delay_s
            other.must_stop = other.must_stop or other.alive
            if other.state is ChildState.FINISHED and other.spec.restart is Restart.TRANSIENT:
                other.state = ChildState.DOWN

    def _pause_s(self, child: _Child, now: float) -> float:
        """Return the delay before a restart: none for the first, and growing for later restarts within the window."""
        child.restarts = 0 if now - child.restarted_s > self.spec.window_s else child.restarts + 1
        pause_s = self.spec.backoff.pause_s(child.restarts, self._rng)
        child.restarted_s = now + pause_s
        return pause_s

    def _concerned(self, child: _Child) -> list[_Child]:
        everyone = list(self._children.values())
        match self.spec.strategy:
            case Strategy.ONE_FOR_ONE:
                return [child]
            case Strategy.ONE_FOR_ALL:
                return everyone
            case Strategy.REST_FOR_ONE:
                return everyone[everyone.index(child) :]

    def _finish(self, phase: Phase, reason: str) -> None:
        self.phase, self._reason = phase, reason
        for child in self._children.values():
            child.must_stop = child.alive

    # Issuing start and stop commands

    def _overdue(self, now: float) -> list[Command]:
        """Kill children whose start or stop has taken too long."""
        commands: list[Command] = []
        for name, child in self._children.items():
            if child.deadline_s is not None and now >= child.deadline_s:
                child.state, child.deadline_s = ChildState.STOPPING, None
                commands.append(Stop(name, child.generation, kill=True))
        return commands

    def _stops(self, now: float) -> list[Command]:
        commands: list[Command] = []
        for name, child in reversed(self._children.items()):
            if child.must_stop and child.state is not ChildState.STOPPING:
                shutdown_s = child.spec.shutdown_s
                child.deadline_s = now + shutdown_s if shutdown_s else None
                child.state = ChildState.STOPPING
                commands.append(Stop(name, child.generation, kill=shutdown_s == 0))
            in_turn = child.desired or self.phase is not Phase.RUNNING
            if child.must_stop and in_turn and self.spec.ordered:
                break  # The next child stops only after this child has exited.
        return commands

    def _starts(self, now: float) -> list[Command]:
        commands: list[Command] = []
        if self.phase is not Phase.RUNNING:
            return commands
        group_stops = self.spec.strategy is not Strategy.ONE_FOR_ONE and any(
            child.must_stop and child.desired for child in self._children.values()
        )
        if group_stops:
            return commands
        for name, child in self._children.items():
            if child.state is ChildState.DOWN and child.desired:
                commands.append(self._start(name, child, now))
            if self.spec.ordered and not self._may_pass(child):
                break
        return commands

    def _start(self, name: str, child: _Child, now: float) -> Start:
        delay_s = max(0.0, child.start_not_before_s - now)
        child.generation = self.next_generation
        self.next_generation += 1
        child.state, child.anew = ChildState.STARTING, False
        child.deadline_s = None if child.spec.start_s is None else now + delay_s + child.spec.start_s
        return Start(name, child.generation, delay_s)

    def _may_pass(self, child: _Child) -> bool:
        """Return whether the children after `child` in the start order may start.

        Under one_for_one, they wait for the first start of `child`, but not for its restarts.
        """
        if child.state in (ChildState.RUNNING, ChildState.FINISHED) or not child.desired:
            return True
        return child.started_once and self.spec.strategy is Strategy.ONE_FOR_ONE

    def _end(self) -> list[Command]:
        if self.phase is Phase.RUNNING or any(child.alive for child in self._children.values()):
            return []
        escalates = self.phase is Phase.ESCALATING
        self.phase = Phase.ENDED
        return [Escalate(self._reason) if escalates else Stopped(self._reason)]

    def _check_specs(self, specs: tuple[ChildSpec, ...]) -> None:
        if len({spec.child for spec in specs}) != len(specs):
            raise UsageError("two children have the same name")
        if len(specs) > CHILDREN_MAX:
            raise UsageError(f"too many children: {len(specs)}; one supervisor holds at most {CHILDREN_MAX}")


def _restarts(restart: Restart, exit_: Exit) -> bool:
    return restart is Restart.PERMANENT or (restart is Restart.TRANSIENT and exit_ is Exit.ABNORMAL)
