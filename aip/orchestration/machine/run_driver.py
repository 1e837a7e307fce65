"""Drives a run's state machine (`run.py`): feeds it inputs, journals its events and performs its commands.

    submit ──► RunMachine.handle_all ──► events ──► journal (one write) ──► commands ──► attempts, timers, callbacks ──► submit …

An event is written to the journal before any of its consequences leaves the process. It becomes durable a moment later. After a
crash, `recover` replays the journal and continues. Finished work stays finished, and attempts that were in flight are sent
again.

If the disk is full, the state machine continues. Its events and commands wait in memory until the journal can store the events
in order. During that time `is_ahead` is true, and the caller must not show or acknowledge any of the run's state.

A journal keeps every event, since people read a run's history. Only the journal of a long-running service is compacted
(`run_events.ServiceHistory`).

The driver is used by the process of a run (`aip/actors/runs/run.py`) and by the simulator.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import inf
from typing import Any

from ...base.system.ownership import owned
from ...migrations.plans import stored_plan
from ...runtime.guard.restore_record import NO_RESTORE, Restore
from ...runtime.journal.log import DiskFull, Storage
from ...runtime.journal.state_journal import StateJournal
from ..artifact import ArtifactRef
from ..plan import Plan
from ..vote import NO_REPUTATION
from . import run_events as ev, run_messages as msg
from .run import IsDurable, RunMachine

# The number of records between two snapshots of a service's journal. Recovery reads at most twice this many, which is fast.
SERVICE_RECORDS = 1_000
ROOM_AGAIN_S = 0.5

Attempt = msg.Dispatch | msg.StartRun


class RunDriver:
    """Connects a `RunMachine` to its journal, its timer and its attempts. An instance belongs to one event loop.

    The callback `attempt` does the work of an attempt and submits its outcome. `perform` executes the commands that the driver
    does not handle itself. `on_events` receives a step's events once they are in the journal, and `on_step` is called after
    each step. The context manager `stepping` is entered while the machine handles inputs.
    """

    machine: RunMachine

    def __init__(
        self,
        plan: Plan,
        storage: Storage,
        executor: Executor,
        *,
        clock: Callable[[], float],
        task: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        attempt: Callable[[Attempt], Coroutine[Any, Any, None]],
        perform: Callable[[msg.Command], None],
        on_events: Callable[[Sequence[ev.AnyEvent]], None] = lambda events: None,
        on_step: Callable[[], None] = lambda: None,
        stepping: AbstractContextManager[None] | None = None,
    ) -> None:
        self._plan = plan
        self._history = ev.ServiceHistory() if plan.serves else None
        self.journal = StateJournal(
            storage,
            self._history,
            form=ev.FORM,
            snapshot_records=SERVICE_RECORDS,
            executor=executor,
            start_task=task,
        )
        self._clock = clock
        self._task = task
        self._attempt = attempt
        self._command = perform
        self._on_events = on_events
        self._on_step = on_step
        self._stepping = stepping or nullcontext()
        self.attempts: dict[int, asyncio.Task[None]] = {}  # The running attempts, by lease.
        self.inbox: list[msg.Input] = []
        self.due_s = inf  # The time of the machine's next wake-up.
        # True once the run has finished or is being unloaded from memory. Further inputs are dropped.
        self.over = False
        self.closed = False  # The process is ending; its successor continues from the journal.
        self._timer: asyncio.TimerHandle | None = None
        owned(self, RunDriver.close)
        self._unwritten: deque[msg.Step] = deque()
        self._gathered: msg.Step | None = None
        self._has_caught_up = asyncio.Event()
        self._retry: asyncio.TimerHandle | None = None

    @property
    def is_ahead(self) -> bool:
        """Whether some of the run's events still wait to be journaled, because the disk is full."""
        return bool(self._unwritten)

    async def written(self) -> None:
        """Return when the journal has all events so far."""
        if self._unwritten:
            await self._has_caught_up.wait()

    async def durable(self) -> None:
        """Return when all events so far survive a power cut."""
        await self.written()
        await self.journal.durable()

    def recover(
        self,
        *,
        load: Callable[[ArtifactRef], Any],
        rng: random.Random,
        weights: Mapping[str, float] | None = None,
        reputation: Mapping[str, int] = NO_REPUTATION,
        is_durable: IsDurable | None = None,
        restore: Restore = NO_RESTORE,
    ) -> msg.Step | None:
        """Rebuild the run's state machine from the journal. Return the step to `apply` next, or None if the journal is empty."""
        records = ev.recorded(self.journal.journal) if self._history is None else self._history.events
        events = [event for _, event in records]
        if not events:
            self.machine = RunMachine(
                self._plan,
                load=load,
                rng=rng,
                weights=weights,
                reputation=reputation,
                is_durable=is_durable,
                restore=restore,
            )
            return None
        self._on_events(events)
        plan = self._plan
        if plan.serves and (last := ev.last_plan(events)) and last.plan_digest != plan.digest:
            # The service was given a new plan that is not journaled yet, so replay the journal with its last recorded plan.
            plan = stored_plan(last.plan_source.encode(), "plan.yaml")
        self.machine, step = RunMachine.recover(
            plan,
            events,
            self._clock(),
            load=load,
            rng=rng,
            weights=weights,
            reputation=reputation,
            is_durable=is_durable,
            restore=restore,
        )
        return step

    def submit(self, input: msg.Input) -> None:
        """Queue an input for the machine. All inputs of one event loop iteration are handled as one step, with one write."""
        self.inbox.append(input)
        if len(self.inbox) == 1:
            asyncio.get_running_loop().call_soon(self.flush)

    def record(self, input: msg.Spending) -> None:
        """Write the spending in `input` to the journal at once, even while the run's process is shutting down."""
        step = self.machine.record(input, self._clock())
        if self._gathered is not None:
            self._gathered.events.extend(step.events)
        elif step.events:
            self.apply(step)

    @contextmanager
    def one_write(self) -> Iterator[None]:
        """Combine everything recorded in the `with` block into one journal write. The block must not call `submit` or await."""
        self.flush()
        step = self._gathered = msg.Step()
        try:
            yield
        finally:
            self._gathered = None
            if step.events:
                self.apply(step)

    def flush(self) -> None:
        """Handle the submitted inputs now."""
        inbox, self.inbox = self.inbox, []
        if inbox and not self.over and not self.closed:
            with self._stepping:
                self.apply(self.machine.handle_all(inbox, self._clock()))

    def apply(self, step: msg.Step) -> None:
        """Write the events of a step, then perform its commands."""
        if step.events or step.commands or not self._unwritten:
            self._unwritten.append(step)
            self._catch_up()

    def _catch_up(self) -> None:
        while self._unwritten:
            try:
                if self._unwritten[0].events:
                    self._write(self._unwritten[0].events)
            except DiskFull:
                self._has_caught_up.clear()
                if self._retry is None:
                    self._retry = asyncio.get_running_loop().call_later(ROOM_AGAIN_S, self._try_again)
                return
            except BaseException:
                self._unwritten.popleft()
                raise
            self._perform(self._unwritten.popleft())
        self._has_caught_up.set()

    def _try_again(self) -> None:
        self._retry = None
        if not self.closed:
            self._catch_up()

    def _perform(self, step: msg.Step) -> None:
        for command in step.commands:
            match command:
                case msg.Dispatch() | msg.StartRun():
                    self._start(command)
                case msg.CancelAttempt():
                    if (attempt := self.attempts.get(command.lease)) is not None:
                        attempt.cancel()
                case msg.SetTimer():
                    self._set_timer(command.at_s)
                case _:
                    self._command(command)
        if not self._unwritten:
            self._on_step()

    def _write(self, events: Sequence[ev.AnyEvent]) -> None:
        self.journal.append(*((ev.RECORD, ev.encode(event)) for event in events))
        if self._history is not None:
            last = self.journal.journal.last_index
            for index, event in enumerate(events, last - len(events) + 1):
                self._history.add(index, event)
        self._on_events(events)

    def _start(self, command: Attempt) -> None:
        task = self.attempts[command.lease] = self._task(self._attempt(command))
        task.add_done_callback(lambda _: self.attempts.pop(command.lease, None))

    def hold(self) -> None:
        """Stop starting attempts. The outcomes of attempts in progress are still recorded."""
        self.machine.is_draining = True

    def cut(self) -> None:
        """Abort the running attempts without recording an outcome. They are sent again when the run is recovered."""
        if not self.closed:
            self.hold()
            self.flush()
            self.closed = True
            self.cancel_attempts()

    def close(self) -> None:
        """Drop all further inputs, and cancel the attempts and the timer, which would keep the run in memory."""
        self.closed = True
        self.cancel_attempts()
        if self._timer is not None:
            self._timer.cancel()

    def cancel_attempts(self) -> None:
        for attempt in list(self.attempts.values()):
            attempt.cancel()

    def _set_timer(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.due_s = at_s
        delay_s = max(0.0, at_s - self._clock())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._wake)

    def _wake(self) -> None:
        self.due_s = inf
        self.submit(msg.Tick())
