"""Starts an attempt for a run's machine (`run.py`): checks the budget, chooses the replica and issues the command."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...errors import AIPError, BudgetExceeded
from ...runtime.guard.approval import Grants
from ...runtime.guard.sessions import declared_data, with_data
from .. import vote
from ..budget import account_of
from ..plan import CREDITS, Role
from . import run_end, run_events as ev, run_messages as msg
from .decision import answers_for, grants_for
from .run_children import Child
from .run_lifecycle import RunState
from .run_state import Run
from .run_step import RunStep
from .run_tasks import Attempt, TaskRun


def start(step: RunStep, task: TaskRun, unit: int) -> None:
    assert task.units is not None
    if task.bids is not None and not _can_pay(step, task, unit):
        return
    missing = _missing_budget(step.run, task)
    if missing is not None:
        _wait_for_budget(step, task, unit, missing)
        return
    number = task.units.attempts[unit] + 1
    try:
        arguments, key, digest = step.scopes.arguments(task, unit, number)
    except AIPError as error:
        step.fail_unit(task, unit, error)
        return
    run = step.run
    if run.state is RunState.HELD:
        step.emit(ev.RunMoved(step.now_s, RunState.RUNNING, "aip"))
    replica = _replica_for(run, task, unit, task.agent_of(unit))
    before = run.repeats.get((task.number, unit))
    first = task.started_at_s is None
    lease = run.lease_last + 1
    step.emit(ev.AttemptStarted(step.now_s, task.name, unit, number, lease, replica, digest))
    step.queue.started(task, unit)
    attempt = run.in_flight[lease]
    step.alarms.want(attempt.expires_at_s)
    if task.spec.heartbeat_s is not None:
        step.alarms.want(attempt.silent_at_s)
    if first:
        step.alarms.set(task.deadline_at_s, task)
        if task.spec.vote is not None:
            step.alarms.set(task.vote_closes_at_s, task)
    address = (task.cleans and task.cleans.found) or (before.found if before else "")
    step.command(_start_command(run, attempt, arguments, key, address))


def _can_pay(step: RunStep, task: TaskRun, unit: int) -> bool:
    """Return whether the auction for the task's item `unit` has a winner that the run can pay. If not, fail or delay the item."""
    award = task.award(unit)
    if award is None:
        bids = task.bids
        assert bids is not None
        assert bids.spec.vote is not None
        error = vote.problem(vote.NO_VOTES, bids.spec.vote)
        assert error is not None
        step.fail_unit(task, unit, error)
        return False
    left = step.run.ledger.available(step.run.id, CREDITS)
    if left is None or left - step.run.promised_credits >= award.price:
        return True
    if step.run.promised_credits:
        step.queue.wait_for_budget()
    else:
        run_end.budget_exceeded(step, f"{task.name} costs {award.price} {CREDITS}, and {left} are left")
    return False


def _wait_for_budget(step: RunStep, task: TaskRun, unit: int, missing: str) -> None:
    """Wait if other tasks may free some budget. Otherwise report that the task's or the plan's budget is exceeded."""
    if task.reservation:
        step.fail_unit(
            task, unit, BudgetExceeded(f"task {task.name} has used up its {missing}", unit=missing)
        )
    elif _is_reserved(step.run, missing):
        step.queue.wait_for_budget()
    else:
        run_end.budget_exceeded(step, f"not enough {missing} is left to start {task.name}")


def _replica_for(run: Run, task: TaskRun, unit: int, agent: str | None) -> int:
    """Return the replica of `agent` for the task's unit of work `unit`.

    A repeated attempt reuses its replica, and voters get separate replicas. Otherwise the least busy replica is chosen.
    """
    spec = run.plan.agents.get(agent or "")
    if spec is None or agent is None:
        return 0
    if task.cleans is not None:
        return task.cleans.replica
    before = run.repeats.get((task.number, unit))
    if before is not None:
        # Reuse the previous attempt's replica: it may still be working, and only it has the record of the effects begun.
        return before.replica
    if (last := run.replicas_last.get((task.number, unit))) is not None and last < spec.replicas_max:
        return last  # Retry on the same replica, since only it knows which effects were already performed.
    if task.spec.vote is not None:
        voters, voter = task.spec.vote.voters, task.spec.voter_of(unit)
        siblings = voters.count(agent)
        if siblings > 1 or task.spec.for_each is None:
            # Choose the replica by position, so that an agent that votes several times on an item uses different replicas.
            return (task.spec.item_of(unit) * siblings + voters[:voter].count(agent)) % spec.replicas_max
    loads = run.replica_loads.get(agent)
    return 0 if loads is None else loads.least_busy(spec.replicas_max)


def _missing_budget(run: Run, task: TaskRun) -> str | None:
    """Return a budget unit, such as `tokens`, of which too little is left to start an attempt. Return None if there is enough.

    The plan's budget never blocks compensations or `finally` tasks.
    """
    if task.reservation:
        return next((unit for unit, left in task.budget_left().items() if left <= 0), None)
    if not run.plan.limits.budget or task.spec.role in (Role.UNDO, Role.CLOSE):
        return None
    for unit in {**run.plan.limits.budget, **task.spec.budget}:
        left = run.ledger.available(run.id, unit)
        if left is not None and left < max(task.spec.budget.get(unit, 0), 1):
            return unit
    return None


def _is_reserved(run: Run, unit: str) -> bool:
    """Return whether running tasks have reserved some of `unit`, which may become free when they end."""
    return run.ledger.statement(run.id).reserved.get(unit, 0) > 0


def _labels_of(run: Run, task: TaskRun) -> Mapping[str, str]:
    """Return the labels of a task's messages. An added task inherits those of its adder, and cannot drop a data label."""
    *added, declared = task.lineage()
    labels = {**run.plan.labels, **declared.spec.labels} if declared.spec.labels else run.plan.labels
    for other in reversed(added):
        labels = with_data({**labels, **other.spec.labels}, declared_data(labels))
    return labels


def _start_command(
    run: Run, attempt: Attempt, arguments: Any, key: str, found: str
) -> msg.Dispatch | msg.StartRun:
    """Build the command that starts the attempt: either a message to an agent, or a run of another plan."""
    task, spec = attempt.task, attempt.task.spec
    account = account_of(run.id, task.name)
    labels = _labels_of(run, task)
    if spec.plan is not None:
        child = Child() if task.cleans else run.children.of(task, attempt.unit)
        return msg.StartRun(
            attempt=attempt.id,
            lease=attempt.lease,
            task=task.name,
            unit=attempt.unit,
            number=attempt.number,
            plan=spec.plan,
            arguments=arguments,
            idempotency_key=key,
            deadline_s=attempt.expires_at_s,
            budget_account=account,
            budget=task.budget_left(),
            labels=labels,
            round=child.round,
            may_be_removed=child.may_be_removed,
            resumes=child.resumes or attempt.number > 1,
            cancels=task.cleans.task if task.cleans else "",
        )
    return msg.Dispatch(
        attempt=attempt.id,
        lease=attempt.lease,
        task=task.name,
        unit=attempt.unit,
        number=attempt.number,
        agent=attempt.agent,
        replica=attempt.replica,
        capability=spec.capability,
        arguments=arguments,
        idempotency_key=key,
        deadline_s=attempt.expires_at_s,
        timeout_s=spec.timeout_s,
        budget_account=account,
        budget=task.budget_left(),
        labels=labels,
        approved=Grants(grants_for(run, task, attempt.unit) if run.approvals else ()),
        answers=answers_for(run, task, attempt.unit) if run.approvals else {},
        found=found,
        cancels=task.cleans and (task.cleans.task, task.cleans.attempt),
    )
