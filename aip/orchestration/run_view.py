"""A run as people and programs see it: plain JSON.

`efficiency` is the least time that the run could have taken, divided by the time that it took. The least time is that of the
longest chain of dependent tasks, or of all work divided by the number of slots, whichever is larger. The time that people took
for gates does not count.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from ..errors import ErrorRecord
from . import graph, vote
from .plan import Role, TaskSpec, Vote
from .run import RunMachine
from .run_lifecycle import RunState, TaskState
from .run_state import Run
from .run_tasks import TaskRun, Units, Votes

DECISIONS_SHOWN_MAX = 20  # The most frequent ones; the others are only counted.


def view(machine: RunMachine) -> dict[str, Any]:
    """The view of a run: its whole state except payloads."""
    run = machine.run
    serves = run.plan.serves
    tasks = {task.name: _task(task, machine) for task in run.order}
    for number, until_s in run.sleepers().items():
        tasks[run.order[number].name]["sleeps_until_s"] = until_s
    return {
        **_overview(run, tasks),
        **({"is_waiting": True} if run.is_waiting else {}),
        "critical_path": critical_path(run),
        "efficiency": efficiency(run),
        **({"serves": [f"{run.plan.name}.{one}" for one in serves]} if serves else {}),
        "stale_reports": machine.stale_reports,
    }


def short_view(run: Run) -> dict[str, Any]:
    """The part of the view that a list of runs needs, for a fraction of its cost."""
    tasks = {task.name: {"state": str(task.state), "error": _error(task.error)} for task in run.order}
    return _overview(run, tasks)


def _overview(run: Run, tasks: dict[str, Any]) -> dict[str, Any]:
    root = run.ledger.statement(run.id) if run.id else None
    return {
        "run": run.id,
        "plan": run.plan.name,
        "state": str(run.state),
        "reason": run.reason,
        "moved_by": run.moved_by,
        "error": _error(run.error or (run.ending.error if run.ending else None)),
        "submitted_by": run.submitted_by,
        "accepted_at_s": run.accepted_at_s,
        "finished_at_s": run.finished_at_s,
        "in_flight": len(run.in_flight),
        "tasks": tasks,
        "gates": [_gate(task, run) for task in run.order if task.state is TaskState.WAITING],
        **_sleep(run),
        "spend": {
            "spent": dict(run.spent),
            "reserved": dict(root.reserved) if root else {},
            "limits": dict(root.limits) if root else {},
        },
    }


def _sleep(run: Run) -> dict[str, Any]:
    """The time and the reason for which a run without attempts in flight waits."""
    at_s = run.wakes_at_s
    if at_s is None:
        return {}
    first = next(number for number, until_s in run.sleepers().items() if until_s == at_s)
    until = datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    return {"wakes_at_s": at_s, "reason": f"{run.order[first].name} sleeps until {until}"}


def critical_path(run: Run) -> list[dict[str, Any]]:
    """The chain of dependent tasks that has taken longest so far."""
    took_s = {task.name: _took_s(task) for task in run.order}
    return [{"task": name, "took_s": took_s[name]} for name in graph.critical_path(run.plan, took_s)[0]]


def efficiency(run: Run) -> float | None:
    """The least possible time divided by the actual one, from 0 to 1; None before the run has succeeded."""
    if run.state is not RunState.SUCCEEDED or run.finished_at_s is None:
        return None
    makespan_s = run.finished_at_s - run.accepted_at_s
    if makespan_s <= 0:
        return 1.0
    took_s = {task.name: _took_s(task) for task in run.order}
    chain_s = graph.critical_path(run.plan, took_s)[1]
    work_s = sum(task.worked_s for task in run.order) / run.plan.limits.concurrency
    return float(min(max(chain_s, work_s) / makespan_s, 1.0))


def _task(task: TaskRun, machine: RunMachine) -> dict[str, Any]:
    units = task.units
    progress = machine.progress.get(task.name) if not task.state.terminal else None
    shown: dict[str, Any] = {
        "state": str(task.state),
        "generation": task.generation,
        "agent": task.spec.agent,
        "capability": task.spec.capability,
        "attempts": sum(units.attempts) if units else 0,
        "started_at_s": task.started_at_s,
        "finished_at_s": task.finished_at_s,
        "error": _error(task.error),
        "position": str(task.spec.position),
    }
    if task.spec.role is not Role.WORK:
        shown["role"] = str(task.spec.role)
    if task.expired:
        shown["expired"] = True
    if task.skip_reason:
        shown["skipped_because"] = task.skip_reason
    if units is not None and (task.spec.for_each or task.spec.vote):
        shown["items"] = _items(task, units, machine.run)
    if task.spec.vote is not None and task.votes is not None:
        shown |= _votes(task.spec, task.votes, task.spec.vote)
    if task.gate is not None and task.gate.decision is not None:
        shown["gate"] = {"decision": task.gate.decision, "by": task.gate.by, "note": task.gate.note}
    if progress is not None:
        shown["progress"] = {"text": progress.text, "fraction": progress.fraction}
    if task.spent:
        shown["spent"] = dict(task.spent)
    return shown


def _items(task: TaskRun, units: Units, run: Run) -> dict[str, int]:
    """The progress of a task's units; in a vote on each item, that of the items."""
    shown = {
        "total": units.count,
        "done": units.done,
        "failed": units.failed,
        "running": units.running,
        "waiting_for_retry": len(units.delays),
    }
    if task.votes is not None and task.spec.for_each is not None:
        flying = {one.unit // task.votes.voters for one in run.in_flight.values() if one.task is task}
        delayed = {unit // task.votes.voters for unit in units.delays}
        shown |= {
            "total": len(task.votes.tallies),
            "done": task.votes.decided,
            "failed": task.votes.undecided,
            "running": len(flying),
            "waiting_for_retry": len(delayed - flying),
        }
    if units.kept:  # Items that had finished before a person retried the others.
        shown["kept"] = units.kept // task.spec.voter_count
    return shown


def _votes(spec: TaskSpec, votes: Votes, rule: Vote) -> dict[str, Any]:
    """`vote`: the tally. With `for_each` instead `votes`: the number of items for each decision."""
    voters = list(vote.voter_names(rule))
    if spec.for_each is None:
        tally = votes.tallies[0]
        if tally is None:
            return {}
        return {"vote": {"decision": tally.decision, "counts": tally.counts, "voters": voters}}
    shown = votes.decisions.most_common(DECISIONS_SHOWN_MAX)
    return {
        "votes": {
            "decisions": dict(shown),
            "others": votes.decided - sum(count for _, count in shown),
            "undecided": votes.undecided,
            "voters": voters,
        }
    }


def _gate(task: TaskRun, run: Run) -> dict[str, Any]:
    assert task.gate is not None
    assert task.spec.gate is not None
    schema = task.spec.gate.schema
    return {
        "task": task.name,
        "question": task.gate.question,
        "approvers": list(task.spec.gate.approvers),
        "expires_at_s": task.gate.expires_at_s,
        "default": task.spec.gate.default,
        **({} if schema is None else {"schema": schema}),  # The question of an agent, which gets the answer.
        **_approval(task, run),
    }


def _approval(gate: TaskRun, run: Run) -> dict[str, Any]:
    """Of a gate that asks for an approval: the task that waits, and the call where a capability demands it itself."""
    asked = run.asked_by(gate.name)
    if asked is None or asked.schema is not None or gate.adder is None:
        return {}
    shown: dict[str, Any] = {"for_task": gate.adder.name, "goes_on": asked.goes_on}
    if asked.agent:
        shown |= {"agent": asked.agent, "capability": asked.capability, "arguments": asked.arguments}
    return shown


def _error(error: ErrorRecord | None) -> dict[str, Any] | None:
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
