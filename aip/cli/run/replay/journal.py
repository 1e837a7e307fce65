"""Replays a run from its journal, event by event, and verifies the stored state.

The replay makes four checks. Each event must be valid after the previous event. Each attempt's arguments are evaluated again,
and must match their recorded hash. An ended run must have nothing left to do. Finally, the state rebuilt from the journal must
equal the stored state.

It does not verify the agents' answers; `attempt.py` calls an agent again for that.
"""

from __future__ import annotations

import functools
import hashlib
import json
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from aip.actors.records.run_spec import RunSpec, folder, read_spec

from ....errors import AIPError, NotFound
from ....migrations.plans import stored_plan
from ....orchestration.artifact import ArtifactStore
from ....orchestration.machine import run_events as ev
from ....orchestration.machine.run import RunMachine
from ....orchestration.machine.run_state import Run
from ....orchestration.machine.run_tasks import TaskRun
from ....orchestration.machine.run_values import Load, Scopes, encoded_arguments
from ....orchestration.plan import Plan
from ....orchestration.stored_runs import VIEW_FILE
from ....orchestration.views.run_view import view
from ....runtime import codec
from ....runtime.journal import state_journal
from ....runtime.journal.log import open_copy
from ....runtime.state.checkpoint import CheckpointTable, ShardState
from ....runtime.state.checkpoint_records import FORM
from ....storage import stores
from ....storage.at_rest import read_file
from ....storage.settings import DEFAULT_LIMITS, Home
from ...framework import text
from ..diff import DIFFERENCES_MAX, amounts_line, difference_lines, differences

# Keys of the view that describe the run's process, and are not in the journal.
NOT_IN_JOURNAL = frozenset({"version", "fsyncs", "plan_file", "stale_reports"})
ARTIFACTS_MAX = 256  # The maximum number of artifacts cached in memory.


@dataclass(slots=True)
class StoredRun:
    """A read-only snapshot of a run's files: its plan, its journal events with their indexes, and its last stored view."""

    home: Home
    run: str
    spec: RunSpec
    plan: Plan
    events: list[tuple[int, ev.AnyEvent]]
    view: Mapping[str, Any] | None
    load: Load

    @classmethod
    def read(cls, home: Home, run: str) -> StoredRun:
        spec = read_spec(home, run)
        place = folder(home, run)
        events = list(ev.recorded(open_copy(place / "journal", ev.FORM)))
        if not events:
            raise NotFound(f"run {run} has no journal yet", hint="wait until it has been accepted")
        last = place / VIEW_FILE
        view = json.loads(read_file(last)) if last.exists() else None
        store = ArtifactStore(home.artifacts)
        load = functools.lru_cache(maxsize=ARTIFACTS_MAX)(lambda ref: codec.decode(store.get(ref)))
        # Parse the plan under its original file name, so that the source positions in replayed errors match the stored ones.
        return cls(home, run, spec, stored_plan(spec.plan_source, spec.plan_file), events, view, load)


def recorded_effects(home: Home) -> CheckpointTable:
    """Rebuild the checkpoint table, with agents' states and effect results, from the shard's journal."""
    state = ShardState()
    state_journal.replay(open_copy(stores.CHECKPOINTS.at(home), FORM), state)
    return state.table


@dataclass(slots=True)
class JournalReplay:
    """The result of replaying a journal. `problems` is empty if the journal yields the stored state."""

    steps: list[dict[str, Any]] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    arguments_checked: int = 0
    arguments_gone: int = 0  # Attempts left unchecked, because their arguments need deleted artifacts.
    view_compared: bool = False
    # The first events that a platform would produce if it resumed the run.
    would_do: list[str] = field(default_factory=list)


def replay_run(stored: StoredRun) -> JournalReplay:
    """Apply all events of the journal and verify the result. Raises `Corrupt` at an event that is invalid in its place."""
    result = JournalReplay()
    machine = RunMachine(stored.plan, load=stored.load, rng=random.Random(0))
    run = machine.run
    scopes = Scopes(run, stored.load, DEFAULT_LIMITS)
    for index, event in stored.events:
        task = _task_of(run, event)
        before = _states(run, event, task)
        run.apply(event)
        step = {"index": index, "at_s": event.at_s, "event": _tag(event), **_about(event, task)}
        after = _states(run, event, task)
        step["changes"] = [
            f"{who} {before[who]} -> {now}" for who, now in after.items() if before[who] != now
        ]
        step["then"] = _consequence(run, event, task)
        result.steps.append(step)
        if step["event"] == "run_retried":
            for again in run.order:
                scopes.forget(again)
        if isinstance(event, ev.AttemptStarted):
            task, sent = run.tasks[event.task], event
            if work := task.cleans:  # A clean-up sends the arguments of the attempt that it cancels.
                task, sent = (
                    run.tasks[work.task],
                    msgspec.structs.replace(event, unit=work.unit, attempt=work.number),
                )
            _check_arguments(result, index, scopes, task, sent)
    folded = {**view(machine), "outputs": machine.outputs() if str(run.state) == "succeeded" else None}
    _check_view(result, stored.view, folded)
    _check_end(result, stored)
    return result


def _task_of(run: Run, event: ev.AnyEvent) -> TaskRun | None:
    name = getattr(event, "task", None)
    if name is None and (attempt := run.in_flight.get(getattr(event, "lease", -1))) is not None:
        return attempt.task
    return run.tasks.get(name or "")


def _states(run: Run, event: ev.AnyEvent, task: TaskRun | None) -> dict[str, str]:
    """Return the current state of the run and of each task that `event` may change, under "run" and the tasks' names."""
    moved = [] if task is None else task.downstream() if _tag(event) == "run_retried" else [task]
    return {"run": str(run.state or "new"), **{other.name: str(other.state) for other in moved}}


def _tag(event: ev.AnyEvent) -> str:
    return str(event.__struct_config__.tag)


def _about(event: ev.AnyEvent, task: TaskRun | None) -> dict[str, Any]:
    fields = {key: getattr(event, key) for key in ("unit", "attempt", "lease", "item") if hasattr(event, key)}
    return {**({"task": task.name} if task is not None else {}), **fields}


def _consequence(run: Run, event: ev.AnyEvent, task: TaskRun | None) -> str:
    """Describe the consequence of an event in a few words."""
    describe = _CONSEQUENCES.get(_tag(event))
    return describe(run, event, task) if describe is not None else ""


def _released(run: Run, event: Any, task: TaskRun) -> str:
    free = [other.name for other in task.dependants if not other.open_needs and str(other.state) == "pending"]
    why = event.error.message if getattr(event, "error", None) is not None else getattr(event, "reason", "")
    return "; ".join(part for part in (why, f"can start now: {', '.join(free)}" if free else "") if part)


def _asked(run: Run, event: Any, task: TaskRun) -> str:
    attempt = run.in_flight[event.lease]
    if task.spec.plan:
        return f"{'cancels its run of' if task.cleans else 'runs'} {task.spec.plan}"
    agent = f"{attempt.agent}.{event.replica}" if attempt.agent else "an agent that has the capability"
    return f"calls {task.spec.capability} of {agent}"


def _reported(run: Run, event: Any, task: TaskRun) -> str:
    units = task.units
    parts = [f"{units.done} of {units.count} done"] if units is not None and units.count > 1 else []
    if _tag(event) == "attempt_failed":
        wait = (
            "no further attempt"
            if event.again_at_s is None
            else f"next attempt in {text.duration(event.again_at_s - event.at_s)}"
        )
        parts += [f"[{event.error.code}] {event.error.message}", wait]
    parts += [f"{text.unit_name(u)} {text.amount(u, n)}" for u, n in event.spent.items()]
    return "; ".join(parts)


_CONSEQUENCES: dict[str, Callable[[Run, Any, Any], str]] = {
    "run_moved": lambda run, event, task: event.reason,
    "run_ending": lambda run, event, task: f"no new tasks start: {event.error.message}",
    "run_retried": lambda run, event, task: (
        f"{event.by} runs it and its dependent tasks again"
        + (f", except {text.count(task.units.kept, 'finished unit')}" if event.only_failed else "")
    ),
    "run_resumed": lambda run, event, task: f"a further attempt of {event.by} takes this run over",
    "compensation_began": lambda run, event, task: (
        f"tasks are undone in this order: {', '.join(event.tasks)}"
    ),
    "closing_began": lambda run, event, task: "the closing tasks start, whether or not the run succeeded",
    "output_expired": lambda run, event, task: "its result is deleted",
    "budget_raised": lambda run, event, task: (
        f"{event.by} raises {', '.join(map(text.unit_name, event.amounts))}"
    ),
    "budget_reserved": lambda run, event, task: (
        f"a call begins that can cost {amounts_line(event.amounts) or 'nothing'}"
    ),
    "calls_charged": lambda run, event, task: f"calls have spent {amounts_line(event.spent) or 'nothing'}",
    "cost_counted": lambda run, event, task: f"its work has cost {amounts_line(event.cost)}",
    "share_changed": lambda run, event, task: (
        f"a share of {amounts_line(event.limits) or 'nothing'} has spent {amounts_line(event.spent) or 'nothing'}"
    ),
    "map_expanded": lambda run, event, task: f"{text.count(event.count, 'item')}",
    "task_ended": _released,
    "task_skipped": _released,
    "gate_opened": lambda run, event, task: f"asks a person: {event.question}",
    "gate_decided": lambda run, event, task: f"{event.decision} by {event.by}",
    "vote_tallied": lambda run, event, task: (
        f"decided: {event.tally.decision}" if event.error is None else event.error.message
    ),
    "unit_failed": lambda run, event, task: f"no attempt was possible: {event.error.message}",
    "approval_asked": lambda run, event, task: f"{event.gate} asks {', '.join(event.asked.approvers)}",
    "attempt_started": _asked,
    "attempt_succeeded": _reported,
    "attempt_failed": _reported,
    "attempt_fenced": lambda run, event, task: (
        "the platform lost the attempt, and starts it again under the same idempotency key"
    ),
}
"""Functions that describe the consequence of an event, by event type."""


def _check_arguments(found: JournalReplay, index: int, scopes: Scopes, task: TaskRun, event: Any) -> None:
    """Evaluate the arguments of an attempt again, and compare them with the hash in the journal."""
    try:
        arguments = task.spec.arguments.evaluate(scopes.unit(task, event.unit, event.attempt))
    except NotFound:
        found.arguments_gone += 1
        return
    except AIPError as error:
        found.problems.append(f"event {index}: cannot evaluate the arguments of {task.name}: {error.message}")
        return
    found.arguments_checked += 1
    if arguments_hash(arguments) != event.arguments_sha256:
        found.problems.append(f"event {index}: the arguments of {task.name} differ from those that were sent")


def arguments_hash(arguments: Any) -> bytes:
    """Hash a call's arguments in the same way as `AttemptStarted.arguments_sha256`."""
    return hashlib.sha256(encoded_arguments(arguments)).digest()


def _check_view(found: JournalReplay, stored: Mapping[str, Any] | None, folded: Mapping[str, Any]) -> None:
    """Compare the stored view with the view rebuilt from the journal. Keys that an older AIP did not write are ignored."""
    if stored is None:
        return
    found.view_compared = True
    now = json.loads(json.dumps(folded, default=str))
    for key in stored.keys() - NOT_IN_JOURNAL:
        for diff in differences(stored[key], now.get(key), f"view.{key}"):
            if "a" in diff:
                found.problems.append(next(difference_lines([diff])))
                if len(found.problems) >= DIFFERENCES_MAX:
                    return


def _check_end(found: JournalReplay, stored: StoredRun) -> None:
    """Simulate resuming the run at the time of its last event, and check that an ended run produces no further events."""
    events = [event for _, event in stored.events]
    machine, step = RunMachine.recover(
        stored.plan, events, events[-1].at_s, load=stored.load, rng=random.Random(0)
    )
    if machine.run.state is not None and machine.run.state.terminal:
        if step.events:
            found.problems.append(f"the run has ended, but {_tag(step.events[0])} would follow")
        return
    found.would_do = [f"{_tag(event)} {getattr(event, 'task', '')}".rstrip() for event in step.events]
