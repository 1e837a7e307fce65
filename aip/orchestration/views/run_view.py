"""Builds the JSON view of a run that people and programs see.

`efficiency` is the shortest time that the run could have taken, divided by the time that it took. The shortest time is that of
the longest chain of dependent tasks, or of all work divided by the number of slots, whichever is larger. Time spent waiting for
people at gates does not count.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, cast

from ...errors import ErrorRecord
from ...results import ErrorView
from ...results.runs import GateView, RunView, TaskView
from ...runtime.guard import waiting
from ...runtime.guard.approvers import barred
from ...runtime.waits import ApprovalWait, DoubtWait, ExternalEventWait
from .. import graph, vote
from ..machine.decision import requester_of, wait_of
from ..machine.run import RunMachine
from ..machine.run_lifecycle import RunState, TaskState
from ..machine.run_state import Run
from ..machine.run_tasks import TaskRun, Units, Votes
from ..machine.run_waits import is_waiting, sleepers, wakes_at_s
from ..plan import Role, TaskSpec, Vote

# The maximum number of distinct decisions listed for a vote. Rarer ones are only counted.
DECISIONS_SHOWN_MAX = 20


def view(machine: RunMachine) -> RunView:
    """Return the view of a run: its complete state, without payloads."""
    run = machine.run
    tasks = {task.name: _task(task, machine) for task in run.order}
    for number, until_s in sleepers(run).items():
        tasks[run.order[number].name]["sleeps_until_s"] = until_s
    result = _overview(run, tasks)
    if is_waiting(run):
        result["is_waiting"] = True
    result |= {"critical_path": critical_path(run), "efficiency": efficiency(run)}
    if run.plan.serves:
        result["serves"] = [f"{run.plan.name}.{name}" for name in run.plan.serves]
    if models := [spec for spec in run.plan.agents.values() if spec.name.startswith("models.")]:
        from ...models.profiles.names import cloud_of

        result["models"] = {
            spec.name.removeprefix("models."): {
                key: str(spec.config.get(key, "")) for key in ("provider", "model")
            }
            | ({"cloud": cloud} if (cloud := cloud_of(spec.config)) else {})
            for spec in models
        }
    return {**result, "stale_reports": machine.stale_reports}


def short_view(run: Run) -> RunView:
    """Return a reduced view of the run, for lists of runs. It is much cheaper to build than the complete view."""
    tasks = {task.name: {"state": str(task.state), "error": error_view(task.error)} for task in run.order}
    return _overview(run, tasks)


def _overview(run: Run, tasks: dict[str, Any]) -> RunView:
    root = run.ledger.statement(run.id) if run.id else None
    result: RunView = {
        "run": run.id,
        "plan": run.plan.name,
        "state": str(run.state),
        "reason": run.reason,
        "moved_by": run.moved_by,
        "error": error_view(run.error or (run.ending.error if run.ending else None)),
        "submitted_by": run.submitted_by,
        "accepted_at_s": run.accepted_at_s,
        "finished_at_s": run.finished_at_s,
        "in_flight": len(run.in_flight),
        "tasks": tasks,
        "gates": [_gate(task, run) for task in run.order if task.state is TaskState.WAITING],
        "spend": {
            "spent": dict(run.spent),
            "reserved": dict(root.reserved) if root else {},
            "limits": dict(root.limits) if root else {},
        },
    }
    if run.released_at_s:
        result["released_at_s"] = run.released_at_s
    if (at_s := wakes_at_s(run)) is not None:  # This time is set only while the whole run sleeps.
        first = next(number for number, until_s in sleepers(run).items() if until_s == at_s)
        until = datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        gates = (run.approvals[number].asked for number in run.open_gates.get(first, ()))
        activity = next(
            (f"waits for the event {wait.event}" for wait in gates if isinstance(wait, ExternalEventWait)),
            "sleeps",
        )
        result |= {"wakes_at_s": at_s, "reason": f"{run.order[first].name} {activity} until {until}"}
    if waited_for := run.open_clean_ups():
        more = f" and {len(waited_for) - 1} more" if len(waited_for) > 1 else ""
        result["reason"] = f"waits for {waited_for[0].name}{more}; `aip kill run/{run.id}` gives up"
    return result


def critical_path(run: Run) -> list[dict[str, Any]]:
    """Return the chain of dependent tasks that has taken longest so far."""
    took_s = {task.name: _took_s(task) for task in run.order}
    return [{"task": name, "took_s": took_s[name]} for name in graph.critical_path(run.plan, took_s)[0]]


def efficiency(run: Run) -> float | None:
    """Return the run's shortest possible duration divided by its actual one, or None unless it has succeeded."""
    if run.state is not RunState.SUCCEEDED or run.finished_at_s is None:
        return None
    makespan_s = run.finished_at_s - run.accepted_at_s
    if makespan_s <= 0:
        return 1.0
    took_s = {task.name: _took_s(task) for task in run.order}
    chain_s = graph.critical_path(run.plan, took_s)[1]
    work_s = sum(task.worked_s for task in run.order) / run.plan.limits.concurrency
    return float(min(max(chain_s, work_s) / makespan_s, 1.0))


def _task(task: TaskRun, machine: RunMachine) -> TaskView:
    units = task.units
    progress = machine.progress.get(task.name) if not task.state.terminal else None
    result: TaskView = {
        "state": str(task.state),
        "generation": task.generation,
        "agent": task.spec.agent,
        "capability": task.spec.capability,
        "attempts": sum(units.attempts) if units else 0,
        "started_at_s": task.started_at_s,
        "finished_at_s": task.finished_at_s,
        "error": error_view(task.error),
        "position": str(task.spec.position),
    }
    if task.spec.role is not Role.WORK:
        result["role"] = str(task.spec.role)
    if task.expired:
        result["expired"] = True
    if task.skip_reason:
        result["skipped_because"] = task.skip_reason
    if units is not None and (task.spec.for_each or task.spec.vote):
        result["items"] = _items(task, units, machine.run)
    if task.spec.vote is not None and task.votes is not None:
        _add_votes(result, task.spec, task.votes, task.spec.vote)
    if task.gate is not None and task.gate.decision is not None:
        result["gate"] = {"decision": task.gate.decision, "by": task.gate.by, "note": task.gate.note}
    if progress is not None:
        result["progress"] = {"text": progress.text, "fraction": progress.fraction}
    if task.spent:
        result["spent"] = dict(task.spent)
    if cost := machine.run.costs.get(task.name):
        result["cost"] = dict(cost)
    if task.spec.for_each is not None:
        result["for_each"] = True
    return result


def _items(task: TaskRun, units: Units, run: Run) -> dict[str, int]:
    """Count a task's units by state. For a vote with `for_each`, count its items instead."""
    counts = {
        "total": units.count,
        "done": units.done,
        "failed": units.failed,
        "running": units.running,
        "waiting_for_retry": len(units.delays),
    }
    if task.votes is not None and task.spec.for_each is not None:
        flying = {
            attempt.unit // task.votes.voters for attempt in run.in_flight.values() if attempt.task is task
        }
        delayed = {unit // task.votes.voters for unit in units.delays}
        counts |= {
            "total": len(task.votes.tallies),
            "done": task.votes.decided,
            "failed": task.votes.undecided,
            "running": len(flying),
            "waiting_for_retry": len(delayed - flying),
        }
    if units.kept:  # `kept` counts results retained when a person retried the task.
        counts["kept"] = units.kept // task.spec.voter_count
    return counts


def _add_votes(shown: TaskView, spec: TaskSpec, votes: Votes, rule: Vote) -> None:
    """Add a vote's tally to the view as `vote`, or with `for_each`, the number of items per decision as `votes`."""
    voters = list(vote.voter_names(rule))
    if spec.for_each is not None:
        common = votes.decisions.most_common(DECISIONS_SHOWN_MAX)
        shown["votes"] = {
            "decisions": dict(common),
            "others": votes.decided - sum(count for _, count in common),
            "undecided": votes.undecided,
            "voters": voters,
        }
    elif (tally := votes.tallies[0]) is not None:
        shown["vote"] = {"decision": tally.decision, "counts": tally.counts, "voters": voters}


def _gate(task: TaskRun, run: Run) -> GateView:
    assert task.gate is not None
    assert task.spec.gate is not None
    result: GateView = {
        "task": task.name,
        "question": task.gate.question,
        "approvers": list(task.spec.gate.approvers),
        "expires_at_s": task.gate.expires_at_s,
        "default": task.spec.gate.default,
    }
    if task.spec.gate.schema is not None:  # A schema means an agent's question, not an approval.
        result["schema"] = task.spec.gate.schema
    if task.generation:
        result["generation"] = task.generation
    asked = wait_of(run, task)
    if isinstance(asked, ApprovalWait) and asked.excluded:
        result["excluded"] = asked.excluded
    elif requester := barred(asked, requester_of(run)):
        result["requester"] = requester
    if isinstance(asked, DoubtWait):
        result["doubt"] = asked.digest
    elif isinstance(asked, ApprovalWait | ExternalEventWait) and run.asked_by(task.name) and task.adder:
        result |= cast(
            GateView, {"for_task": task.adder.name, "goes_on": asked.goes_on, **waiting.shown(asked)}
        )
    return result


def error_view(error: ErrorRecord | None) -> ErrorView | None:
    if error is None:
        return None
    return {
        "code": error.code,
        "message": error.message,
        "retryable": error.retryable,
        "hint": error.hint,
        "details": error.details,
    }


def _took_s(task: TaskRun) -> float:
    if task.started_at_s is None or task.finished_at_s is None or task.spec.gate is not None:
        return 0.0
    return task.finished_at_s - task.started_at_s
