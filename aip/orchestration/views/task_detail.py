"""One task of a run in detail: its attempts, and the input and output of one of its units.

The journal does not store inputs, so they are evaluated again from the recorded results, as after a crash. A value is shown as
JSON text and cut off after `TEXT_CHARS_MAX`, because a browser takes seconds to draw a line of a megabyte.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from ...errors import AIPError, ApprovalNeeded, ErrorRecord, InputNeeded, NotFound, Sleeping
from ...results.runs import AttemptView, TaskDetail
from ...runtime import codec
from ...storage.settings import DEFAULT_LIMITS
from ..machine import run_events as ev
from ..machine.run import RunMachine
from ..machine.run_state import Run
from ..machine.run_tasks import FAILED, IDLE, TaskRun
from ..machine.run_values import Load, Scopes
from .run_view import error_view

Json = dict[str, Any]

TEXT_CHARS_MAX = 64 * 2**10
# The maximum number of attempts shown, failed and running ones first. A `for_each` may have 100,000.
ATTEMPTS_MAX = 100
FILES_MAX = 200
WAIT_CODES = (ApprovalNeeded.code, InputNeeded.code, Sleeping.code)
_URGENCY = {"failed": 0, "running": 1, "lost": 2, "waited": 3, "succeeded": 3}


@dataclass(slots=True)
class TaskValues:
    """The input and output of a unit. Each is None if it does not exist, or an error if it cannot be loaded."""

    input: Any = None
    output: Any = None


def attempts(run: Run, events: Iterable[ev.AnyEvent], name: str) -> list[AttemptView]:
    """Return the attempts of the task `name` from the run's events. If a person retried the task, omit earlier attempts."""
    by_lease: dict[int, AttemptView] = {}
    for event in events:
        if isinstance(event, ev.TaskReady | ev.MapExpanded) and event.task == name:
            by_lease.clear()
        elif isinstance(event, ev.AttemptStarted) and event.task == name:
            agent = run.tasks[name].spec.agent_of(event.unit)
            by_lease[event.lease] = {
                "unit": event.unit,
                "attempt": event.attempt,
                "state": "running",
                "agent": f"{agent}.{event.replica}" if agent else "",
                "started_at_s": event.at_s,
                "finished_at_s": None,
                "error": None,
                "spent": {},
            }
        elif (attempt := by_lease.get(getattr(event, "lease", -1))) is not None:
            attempt["finished_at_s"] = event.at_s
            if isinstance(event, ev.AttemptFenced):
                attempt["state"] = "lost"
            elif isinstance(event, ev.AttemptSucceeded | ev.AttemptFailed):
                found = "" if run.tasks[name].spec.plan else event.agent
                attempt |= {"spent": dict(event.spent), "agent": found or attempt["agent"]}
                attempt["state"] = "succeeded"
                if isinstance(event, ev.AttemptFailed):
                    state = "waited" if event.is_wait else "failed"
                    attempt |= {"state": state, "error": _short_error(event.error)}
    return list(by_lease.values())


def _short_error(error: ErrorRecord) -> Json:
    return {
        "code": error.code,
        "message": error.message[:1_000],
        "location": error.details.get("location", ""),
    }


def task_detail(
    machine: RunMachine, events: Sequence[ev.AnyEvent], load: Load, name: str, unit: int | None = None
) -> TaskDetail:
    """Return a task's attempts and the values of one unit, by default the first that failed. Raises `NotFound`."""
    task = task_of(machine.run, name)
    views = attempts(machine.run, events, name)
    if unit is None:
        failed = (view["unit"] for view in views if view["state"] == "failed")
        unit = task.units.phases.find(FAILED) if task.units and task.units.failed else next(failed, 0)
    elif task.spec.for_each is not None:
        views = [view for view in views if view["unit"] == unit]
    values = task_values(machine.run, load, task, unit)
    views.sort(key=lambda view: (_URGENCY[view["state"]], view["started_at_s"]))
    return {
        "task": name,
        "needs": [need.name for need in task.needs],
        "unit": unit,
        "units": task.units.count if task.units else 0,
        "input": shown(values.input),
        "output": shown(values.output),
        "attempts": views[:ATTEMPTS_MAX],
        "attempts_total": len(views),
        "files": _files(task, values.output),
        "error": None if task.is_finished(unit) else error_view(_last_error(events, name, unit)),
    }


def _last_error(events: Iterable[ev.AnyEvent], name: str, unit: int) -> ErrorRecord | None:
    lease, error = 0, None
    for event in events:
        if isinstance(event, ev.TaskReady | ev.MapExpanded) and event.task == name:
            error = None
        elif isinstance(event, ev.AttemptStarted) and (event.task, event.unit) == (name, unit):
            lease, error = event.lease, None
        elif (isinstance(event, ev.UnitFailed) and (event.task, event.unit) == (name, unit)) or (
            isinstance(event, ev.AttemptFailed)
            and event.lease == lease
            and event.error.code not in WAIT_CODES
        ):
            error = event.error
    return error


def task_of(run: Run, name: str) -> TaskRun:
    if name not in run.tasks:
        raise NotFound(f"run {run.id} has no task {name!r}", hint=f"see aip run show {run.id}")
    return run.tasks[name]


def task_values(run: Run, load: Load, task: TaskRun, unit: int) -> TaskValues:
    """Return the input and output of one unit. Raises `NotFound` if the task has no such unit."""
    units, values = task.units, TaskValues()
    if unit and (units is None or unit >= units.count):
        raise NotFound(
            f"task {task.name} has {units.count if units else 0} units (calls), so there is no unit number {unit}"
        )
    scopes = Scopes(run, load, DEFAULT_LIMITS)
    if task.spec.gate is not None:
        values.input = task.gate and {"question": task.gate.question}
    elif units is not None and units.count and (units.phases[unit] != IDLE or task.spec.for_each):
        # Find the latest attempt's number. An attempt is listed in `run.repeats` if it was interrupted and must be repeated.
        # `units.attempts` does not count that attempt, so add 1.
        number = units.attempts[unit] + ((task.number, unit) in run.repeats) or 1
        values.input = _value(lambda: task.spec.arguments.evaluate(scopes.unit(task, unit, number)))
    if task.spec.for_each is None:
        values.output = _value(lambda: scopes.output(task))
    elif units is not None and units.count and (result := units.values[unit]) is not None:
        values.output = _value(lambda: scopes.open(result))
    return values


def _value(read: Any) -> Any:
    """Return `read()` as JSON, or the error that it raises, for example if a result has expired (`output.ttl`)."""
    try:
        return codec.as_json(read())
    except AIPError as error:
        return error


def shown(value: Any) -> Json | None:
    """Return a value as truncated JSON text with its full size, or the reason why it is unavailable."""
    if value is None:
        return None
    if isinstance(value, AIPError):
        return {"unavailable": value.message}
    text = json.dumps(value, ensure_ascii=False, indent=2)
    return {
        "text": text[:TEXT_CHARS_MAX],
        "size_bytes": len(text.encode(errors="replace")),
        "is_cut": len(text) > TEXT_CHARS_MAX,
    }


def _files(task: TaskRun, output: Any) -> list[Json]:
    """Return the name and size of each file in the output (`output.files`)."""
    rule = task.spec.output
    files = output.get(rule.files) if rule is not None and rule.files and isinstance(output, dict) else None
    named = list(files.items())[:FILES_MAX] if isinstance(files, dict) else []
    return [{"name": name, "size_bytes": len(str(text).encode(errors="replace"))} for name, text in named]
