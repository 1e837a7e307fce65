"""Decisions of people in a run: what an attempt needs of them, who may decide, which answers fit, and what follows.

    a gate of the plan                     its task succeeds, or fails with `GateDenied`
    an approval, by policy or `approval=`  the unit that asked continues, or fails with `GateDenied`; durable work continues
                                           with the denial (`Asked.goes_on`)
    the question of an agent               the unit that asked continues, with the answer or with its refusal
    an effect in doubt                     the unit continues once the effect is resolved, which no decision here does
    an outside event                       the unit continues once the event is there, or at its deadline, as after a sleep

The last four are gates that join the run (`run_state.Run.approvals`). One that ends without a decision denies. A unit may wait
for several, and continues after the first. The others stay open, and are withdrawn if its next attempt no longer asks for them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

import msgspec

from ..errors import AIPError, Denied, ErrorRecord, InvalidPayload, Refused, UsageError
from ..formats.json_schema import UntrustedSchema
from ..ids import council_of
from ..runtime import codec
from ..runtime.guard.approval import COMMENT_CHARS_MAX, DIGEST_CHARS, Asked, audit_name
from ..runtime.guard.approvers import approving_role, check_answer, check_not_excluded, not_an_approver
from ..runtime.guard.correction import correct
from ..runtime.guard.waiting import asked_in
from . import run_messages as msg
from .plan import Role
from .run_lifecycle import TaskState
from .run_state import BY_EXPIRY, Run, correction_of
from .run_tasks import (
    APPROVAL_SUFFIX,
    CALLS_CHARS_MAX,
    DONE,
    DOUBT_SUFFIX,
    EVENT_SUFFIX,
    FAILED,
    QUESTION_SUFFIX,
    Attempt,
    TaskRun,
)

APPROVALS_MAX = 256  # Of one unit: each of its attempts carries them.
ANSWER_BYTES_MAX = 64 * 2**10  # To one question: the journal and every message of the attempt carry it.
_SUFFIXES = {
    "approval": APPROVAL_SUFFIX,
    "question": QUESTION_SUFFIX,
    "login": QUESTION_SUFFIX,
    "doubt": DOUBT_SUFFIX,
    "event": EVENT_SUFFIX,
}


class GateDenied(Refused):
    """A person denied the gate, or it expired with the default `deny`."""

    code = "gate.denied"


class TooManyGates(Refused):
    """A task, or an item of one, has reached its limit of 256 approvals and questions."""

    code = "gate.limit"
    default_hint = "ask less often (`when` of the approval), or divide the work among several items"


def needed_of_people(run: Run, attempt: Attempt, error: ErrorRecord) -> dict[str, Asked]:
    """All that this attempt needs of people to continue, by the names of the gates that ask; nothing if it has failed.

    Compensation and `finally` never wait for a person; a clean-up does. Requests beyond the limits are left to a later
    attempt; if that is all of them, raises `TooManyGates`.
    """
    may_wait = run.phase is Role.WORK or attempt.task.cleans is not None
    if run.ending is not None or not may_wait or attempt.task.is_lost:
        return {}
    needed, limit, before = dict[str, Asked](), "", run.gates_of(attempt.task, attempt.unit)
    waiting = [run.approvals[one.number].asked for one in before if not one.state.terminal]
    count, new = sum(not run.approvals[one.number].asked.event for one in before), 0
    for found in _asked_in(error, run.id):
        gate = _last_gate(run, before, found)
        if gate and (not gate.state.terminal or (gate.gate and gate.gate.lease_last >= attempt.lease)):
            needed[gate.name] = found
        elif found.is_doubt and (attempt.task.spec.plan or (gate and gate.state is TaskState.SUCCEEDED)):
            continue  # Another attempt would end in the same way.
        elif count >= APPROVALS_MAX and not found.event:
            limit = f"this work has asked people {APPROVALS_MAX} times, the limit"
        elif needed and sum(one.size_chars for one in (found, *waiting)) > CALLS_CHARS_MAX:
            continue
        else:
            count, new = count + (not found.event), new + 1
            needed[f"{attempt.task.name}{_SUFFIXES[found.kind]}-{len(run.approvals) + new}"] = found
            waiting.append(found)
    if limit and not needed:
        raise TooManyGates(f"{error.message}, but {limit}")
    return needed


def _asked_in(error: ErrorRecord, run: str) -> Iterator[Asked]:
    """A run declines a request for a sample or for folders, which has an empty schema."""
    return (one for one in asked_in(error, run) if one.schema != {} and _can_be_shown(one))


def _last_gate(run: Run, gates: list[TaskRun], found: Asked) -> TaskRun | None:
    """The last of a unit's gates that has asked the same."""
    for gate in reversed(gates):
        one = run.approvals[gate.number].asked
        if (one.digest, one.approvers) == (found.digest, found.approvers):
            return gate
    return None


def _can_be_shown(found: Asked) -> bool:
    """Whether the arguments can be part of a view. An agent can raise any error."""
    try:
        codec.encode(found.arguments)
    except (ValueError, RecursionError, AIPError):
        return False
    return True


def approval_record(run: Run, name: str) -> dict[str, Any]:
    """The decision of a gate, for the audit log. The digest stands for the arguments, or for the question of the plan."""
    gate, found = run.tasks[name].gate, run.asked_by(name)
    assert gate is not None
    if found is None:  # A gate of the plan.
        digest = hashlib.sha256(gate.question.encode()).hexdigest()[:DIGEST_CHARS]
        found = Asked(
            run=run.id, digest=digest, question="", approvers=(), agent=run.plan.name, capability=name
        )
        work = f"{run.id}/{name}/0/{run.tasks[name].generation}"
    else:
        task = run.order[(asking := run.approvals[run.tasks[name].number]).task]
        cleaned = task.cleans and task.cleans.attempt.rpartition(".")[0]
        work = cleaned or f"{run.id}/{task.name}/{asking.unit}/{task.generation}"
    correction = correction_of(gate)
    record = {
        "run": run.id,
        "task": name,
        "digest": found.digest,
        "decision": "expired" if gate.by == BY_EXPIRY else gate.decision,
        "by": "" if gate.by == BY_EXPIRY else gate.by,
        "role": gate.role,
        "comment": gate.note[:COMMENT_CHARS_MAX],
        "agent": found.agent,
        "capability": found.capability,
        "rule": found.rule,
        "approvals": [audit_name(work, found.digest)],
        **(correction.audited() if correction else {}),
    }
    return {key: value for key, value in record.items() if value}


def decided_units(run: Run, task: TaskRun) -> Iterator[tuple[int, GateDenied | None]]:
    """The units of the task that waited for a person and need not wait any more: those that continue, and why others fail."""
    for (number, unit), repeat in sorted(run.repeats.items()):
        if number == task.number and (
            ended := [one for one in repeat.gates if run.tasks[one].state.terminal]
        ):
            yield unit, next(filter(None, (_denial(run, task, name) for name in ended)), None)


def _denial(run: Run, task: TaskRun, name: str) -> GateDenied | None:
    asks, gate = run.asked_by(name), run.tasks[name].gate
    goes_on = asks is not None and (asks.schema is not None or asks.goes_on)
    if gate is not None and (gate.decision == "approve" or (gate.decision and goes_on)):
        return None
    by, note = ("nobody", "") if gate is None else (gate.by, gate.note)
    return GateDenied(f"{by} did not approve what {task.name} wanted to do", gate=name, by=by, note=note)


def withdrawn_gates(run: Run, task: TaskRun) -> Iterator[TaskRun]:
    """The open gates of the task's units that have ended, or wait for other things."""
    for number in list(run.open_gates.get(task.number, ())):
        gate, one = run.order[number], run.approvals[number]
        if task.units is None or gate.state.terminal or (gate.gate and gate.gate.decision):
            continue
        repeat = run.repeats.get((task.number, one.unit))
        is_left_out = repeat and (repeat.gates or repeat.is_asleep) and gate.name not in repeat.gates
        if is_left_out or task.units.phases[one.unit] in (DONE, FAILED):
            yield gate


def check_decision(
    task: TaskRun, act: msg.Decide, asked: Asked | None = None, excluded: str = ""
) -> tuple[str, bytes | None]:
    """The role by which the person may decide the task's gate, and the encoded answer or correction.

    The role is empty if the gate names the person or nobody. Raises `UsageError`, `Denied`, `InvalidPayload`.
    """
    if act.decision not in ("approve", "deny"):
        raise UsageError(f"the decision must be approve or deny, not {act.decision!r}")
    if task.state is not TaskState.WAITING or task.gate is None or task.gate.decision is not None:
        raise UsageError(f"{act.task} is not waiting for a decision; it is {task.state}")
    check_not_excluded(excluded, act.by)
    role, answer = _role(task, act), _answer(task, act)
    correction = correct(asked, act.arguments, act.decision == "approve", act.by, act.note)
    return role, msgspec.json.encode(correction) if correction else answer


def _role(task: TaskRun, act: msg.Decide) -> str:
    assert task.spec.gate is not None
    approvers = task.spec.gate.approvers
    if council := council_of(approvers):
        if act.council != council:
            raise Denied(
                f"only the council {council} decides {act.task}",
                hint=f"find the question with `aip council show {council}`, then `aip council vote {council} NUMBER`",
                task=act.task,
                approvers=list(approvers),
            )
        return ""
    if (role := approving_role(approvers, act.by, act.roles)) is None:
        raise not_an_approver(approvers, act.by, act.task, task=act.task)
    return role


def _answer(task: TaskRun, act: msg.Decide) -> bytes | None:
    assert task.spec.gate is not None
    schema = task.spec.gate.schema
    check_answer(task.name, act.answer, is_wanted=schema is not None and act.decision == "approve")
    if schema is None or act.answer is None:
        return None
    if problems := UntrustedSchema(schema, patterns=True).problems(act.answer):
        raise InvalidPayload(f"the answer does not fit: {'; '.join(problems)}")
    data = codec.encode(act.answer)
    if len(data) > ANSWER_BYTES_MAX:
        raise InvalidPayload(
            f"the answer is too large: the limit is {ANSWER_BYTES_MAX} bytes", hint="answer with a reference"
        )
    return data
