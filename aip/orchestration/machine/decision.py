"""Tracks an attempt's waits for people or outside systems, and passes their decisions to the next attempt.

Each wait is a gate: a task that waits for a decision. `aip.runtime.guard.transitions` defines how a wait ends and what follows.

A plan can declare gates. Such a gate either succeeds or fails with `GateDenied`. A run adds further gates while it executes
(`run_state.Run.approvals`). These wait for an approval, an answer, an effect's unknown outcome, or an outside event.

An added gate blocks one unit of work, such as an item of a `for_each`. The unit fails with `GateDenied` if the decision forbids
continuing, or if the gate ends undecided. A unit may wait for several gates, and continues once the first is decided. The other
gates stay open. They are withdrawn if the unit's next attempt no longer needs them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from ...base.formats.json_schema import UntrustedSchema
from ...errors import AIPError, ErrorRecord, InvalidPayload, Refused
from ...runtime import codec
from ...runtime.guard import transitions
from ...runtime.guard.approval import COMMENT_CHARS_MAX, DIGEST_CHARS, Grant, audit_name
from ...runtime.guard.correction import Correction
from ...runtime.guard.question import with_defaults
from ...runtime.guard.transitions import Decision, Ending, Sequel, Verdict
from ...runtime.guard.waiting import waits_in
from ...runtime.waits import AnyWait, ApprovalWait, DoubtWait, ExternalEventWait, QuestionWait
from ..plan import Role
from . import run_messages as msg
from .run_lifecycle import TaskState
from .run_state import RUN_WIDE, Run
from .run_tasks import (
    APPROVAL_SUFFIX,
    CALLS_CHARS_MAX,
    DONE,
    DOUBT_SUFFIX,
    EVENT_SUFFIX,
    FAILED,
    QUESTION_SUFFIX,
    Attempt,
    GateState,
    TaskRun,
)

# The key in `GateDecided.answer` for policy totals shown to the approver, such as daily spending.
TOTALS = "totals"
BY_EXPIRY = "aip"  # The name recorded as the decider when a gate expires.
# The maximum number of approvals for one task or `for_each` item, since each attempt carries all earlier approvals.
APPROVALS_MAX = 256
# The maximum size of an answer, since the journal and every message of the attempt carry it.
ANSWER_BYTES_MAX = 64 * 2**10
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
    """A task, or one item of a task, has reached its limit of 256 approvals and questions."""

    code = "gate.limit"
    default_hint = "ask less often (`when` of the approval), or divide the work among several items"


def needed_of_people(run: Run, attempt: Attempt, error: ErrorRecord) -> dict[str, AnyWait]:
    """Return the approval requests and questions in `error` that block the attempt, keyed by the task name of their gate.

    The result is empty if the attempt has simply failed. Compensations, `finally` tasks and the items of a lost task with
    `compensate` wait only for the verdict on an effect in doubt. A task that cleans up cancelled work may ask for anything. If
    there are too many requests, or they are too large, some are left for a later attempt.

    Raises `TooManyGates` if this work has already asked people `APPROVALS_MAX` times.
    """
    if run.ending is not None or (attempt.task.is_lost and attempt.task.spec.compensate is None):
        return {}
    may_ask = (run.phase is Role.WORK or attempt.task.cleans is not None) and not attempt.task.is_lost
    requests = (wait for wait in waits_in(error, run.id) if may_ask or isinstance(wait, DoubtWait))
    needed, limit = dict[str, AnyWait](), ""
    gates = (run.order[number] for number in run.unit_gates.get((attempt.task.number, attempt.unit), ()))
    # A gate is skipped, and no longer counts, once a person has retried its task.
    before = [
        (gate, run.approvals[gate.number].asked) for gate in gates if gate.state is not TaskState.SKIPPED
    ]
    last_gates = {(asked.digest, asked.approvers): gate for gate, asked in before}
    waiting = [asked for gate, asked in before if not gate.state.terminal]
    count, new = sum(not isinstance(asked, ExternalEventWait) for _, asked in before), 0
    for request in filter(_can_be_asked, requests):
        gate, is_for_person = (
            last_gates.get((request.digest, request.approvers)),
            not isinstance(request, ExternalEventWait),
        )
        if gate and (not gate.state.terminal or (gate.gate and gate.gate.lease_last >= attempt.lease)):
            needed[gate.name] = request
        elif isinstance(request, DoubtWait) and (
            attempt.task.spec.plan or (gate and gate.state is TaskState.SUCCEEDED)
        ):
            # This request asks for an effect's unknown outcome. Open no gate for it if the task runs a sub-plan, or if the
            # request was already resolved once. The next attempt would only fail in the same way.
            continue
        elif count >= APPROVALS_MAX and is_for_person:
            limit = (
                f"this work has already asked people {APPROVALS_MAX} times, the limit for one task or item"
            )
        elif (
            needed
            and sum(wait.size_chars for wait in (request, *waiting) if isinstance(wait, ApprovalWait))
            > CALLS_CHARS_MAX
        ):
            continue
        else:
            count, new = count + is_for_person, new + 1
            needed[f"{attempt.task.name}{_SUFFIXES[request.kind]}-{len(run.approvals) + new}"] = request
            waiting.append(request)
    if limit and not needed:
        raise TooManyGates(f"{error.message}, but {limit}")
    return needed


def _can_be_asked(wait: AnyWait) -> bool:
    """Return whether a run can open a gate for `wait`.

    Runs do not support an MCP server's request for a model completion or a list of folders, which has an empty schema. The
    arguments of an approval were read from an agent's error, so they may contain a value that cannot be shown.
    """
    try:
        codec.encode(wait.arguments if isinstance(wait, ApprovalWait) else None)
    except ValueError, RecursionError, AIPError:
        return False
    return not isinstance(wait, QuestionWait) or bool(wait.schema)


def approval_record(run: Run, name: str) -> dict[str, Any]:
    """Return the audit record of the decision on the gate `name`.

    The record's `digest` is a hash of the arguments of the call that needed approval. If the plan declares the gate, the hash
    is of the gate's question instead.
    """
    gate, request = run.tasks[name].gate, run.asked_by(name)
    assert gate is not None
    if not isinstance(request, ApprovalWait):  # The gate is declared in the plan.
        digest = hashlib.sha256(gate.question.encode()).hexdigest()[:DIGEST_CHARS]
        request = ApprovalWait(
            run=run.id, digest=digest, question="", approvers=(), agent=run.plan.name, capability=name
        )
        work = f"{run.id}/{name}/0/{run.tasks[name].generation}"
    else:
        task = run.order[(asking := run.approvals[run.tasks[name].number]).task]
        cleaned = task.cleans and task.cleans.attempt.rpartition(".")[0]
        work = cleaned or f"{run.id}/{task.name}/{asking.unit}/{task.generation_of(asking.unit)}"
    correction = _ending(request, gate).correction
    record = {
        "run": run.id,
        "task": name,
        "digest": request.digest,
        "decision": "expired" if gate.by == BY_EXPIRY else gate.decision,
        "by": "" if gate.by == BY_EXPIRY else gate.by,
        "role": gate.role,
        "comment": gate.note[:COMMENT_CHARS_MAX],
        "agent": request.agent,
        "capability": request.capability,
        "rule": request.rule,
        "approvals": [audit_name(work, request.digest)],
        **(correction.audited() if correction else {}),
    }
    return {key: value for key, value in record.items() if value}


def decided_units(run: Run, task: TaskRun, units: Iterable[int]) -> Iterator[tuple[int, GateDenied | None]]:
    """Yield (unit number, error) for each of these units of work whose wait for a gate is over.

    The error is None if the work may continue.
    """
    for unit in units:
        if (repeat := run.repeats.get((task.number, unit))) and (
            ended := [name for name in repeat.gates if run.tasks[name].state.terminal]
        ):
            yield unit, next(filter(None, (_denial(run, task, name) for name in ended)), None)


def _denial(run: Run, task: TaskRun, name: str) -> GateDenied | None:
    asked, gate = run.asked_by(name), run.tasks[name].gate
    if asked and gate and gate.decision and transitions.follows(asked, _ending(asked, gate)).goes_on:
        return None
    by, note = ("nobody", "") if gate is None else (gate.by, gate.note)
    return GateDenied(f"{by} did not approve what {task.name} wanted to do", gate=name, by=by, note=note)


def unsettled_units(run: Run, task: TaskRun) -> dict[int, bool]:
    """Return the units of a lost task that may have acted unseen, each with whether it may be sent again now.

    A crash has cut them off, or their effect is in doubt. The task's compensation needs their results, so it waits for them.
    """
    if task.spec.compensate is None or task.units is None or run.ending:
        return {}
    units = {}
    for unit in task.units.delays:
        if (repeat := run.repeats.get((task.number, unit))) is None:
            continue
        doubts = [run.tasks[name] for name in repeat.gates if isinstance(run.asked_by(name), DoubtWait)]
        if doubts or not (repeat.gates or repeat.is_asleep):
            units[unit] = all(gate.state is TaskState.SUCCEEDED for gate in doubts)
    return units


def withdrawn_gates(run: Run, task: TaskRun, units: Iterable[int]) -> Iterator[TaskRun]:
    """Yield the open gates of these units of work that are no longer needed.

    Each gate was opened by one of the task's calls. The gate is obsolete once that call has ended, or waits for something else.
    """
    for number in sorted(number for unit in units for number in run.unit_gates[task.number, unit]):
        gate, approval = run.order[number], run.approvals[number]
        if task.units is None or gate.state.terminal or (gate.gate and gate.gate.decision):
            continue
        repeat = run.repeats.get((task.number, approval.unit))
        is_left_out = repeat and (repeat.gates or repeat.is_asleep) and gate.name not in repeat.gates
        if is_left_out or task.units.phases[approval.unit] in (DONE, FAILED):
            yield gate


def awaited(run: Run) -> dict[str, AnyWait]:
    """Return, by gate name, the open waits that need no approver: for an effect's unknown outcome, or for an outside event."""
    gates = (run.order[number] for numbers in run.open_gates.values() for number in numbers)
    waits = (
        (gate.name, run.approvals[gate.number].asked) for gate in gates if gate.state is TaskState.WAITING
    )
    return {name: asked for name, asked in waits if isinstance(asked, DoubtWait | ExternalEventWait)}


def wait_of(run: Run, task: TaskRun) -> AnyWait:
    """Return the request that the gate `task` waits on. For a gate that the plan declares, build one from its settings."""
    if (asked := run.asked_by(task.name)) is not None:
        return asked
    gate = task.spec.gate
    assert gate is not None
    about: dict[str, Any] = {"run": run.id, "digest": "", "question": "", "approvers": gate.approvers}
    if gate.schema is not None:
        return QuestionWait(**about, schema=dict(gate.schema))
    excluded = requester_of(run) if gate.exclude_requester else ""
    return ApprovalWait(**about, excluded=excluded, allows_requester=gate.exclude_requester is False)


def requester_of(run: Run) -> str:
    return run.requester or run.submitted_by


# From a decision to the journal, and from there to the next attempt -----------------------------------------------------


def check_decision(run: Run, task: TaskRun, act: msg.Decide, now_s: float) -> tuple[str, bytes | None]:
    """Validate a person's decision `act` on the gate `task`. Return (the role that entitled the person, encoded data or None).

    The data is the answer to a question. For an approval, it is the approver's edits to the call's arguments, and the policy
    totals (such as daily spending) that the approver was shown. Raises the errors of `transitions.decide`.
    """
    if task.state is not TaskState.WAITING or task.gate is None or task.gate.decision is not None:
        raise transitions.not_open(act.task, f"it is {task.state}")
    asked, due_at_s = wait_of(run, task), task.gate.expires_at_s
    ending = transitions.decide(
        task.name, asked, act.decision, act.decider, due_at_s, now_s, requester_of(run), task=task.name
    )
    if isinstance(asked, QuestionWait) and ending.verdict is Verdict.ANSWER:
        return ending.role, _encoded_answer(asked.schema, ending.decision.answer)
    fields = (msgspec.to_builtins(ending.correction) or {}) | (
        {TOTALS: ending.decision.totals} if ending.decision.totals else {}
    )
    return ending.role, msgspec.json.encode(fields) if fields else None


def _encoded_answer(schema: dict[str, Any], answer: Any) -> bytes:
    if problems := UntrustedSchema(schema, patterns=True).problems(with_defaults(schema, answer)):
        raise InvalidPayload(f"the answer does not fit the schema of the question: {'; '.join(problems)}")
    data = codec.encode(answer)
    if len(data) > ANSWER_BYTES_MAX:
        raise InvalidPayload(
            f"the answer is too large: the limit is {ANSWER_BYTES_MAX} bytes",
            hint="answer with a path or URL of the data instead",
        )
    return data


def _ending(asked: AnyWait, gate: GateState) -> Ending:
    """Reconstruct how a wait ended from the `approve` or `deny` that the journal stores for its gate."""
    match asked:
        case ApprovalWait() if gate.decision == "approve":
            # The stored answer has the totals that the approver saw, beside the fields of a correction.
            fields = msgspec.json.decode(gate.answer or b"{}", type=dict)
            decision = Decision(True, gate.note, totals=fields.pop(TOTALS, {}))
            correction = msgspec.convert(fields, Correction) if fields else None
            return Ending(
                Verdict.CORRECT if correction else Verdict.APPROVE, gate.by, gate.role, decision, correction
            )
        case ApprovalWait() if gate.by == BY_EXPIRY:
            return Ending(Verdict.EXPIRE)
        case ApprovalWait():
            return Ending(Verdict.DENY, gate.by, decision=Decision(False, gate.note))
        case QuestionWait() if gate.answer is not None:
            return Ending(Verdict.ANSWER, gate.by, decision=Decision(True, answer=codec.decode(gate.answer)))
        case QuestionWait():
            return Ending(Verdict.DECLINE, gate.by)
        case _:
            return Ending(Verdict.DELIVER if isinstance(asked, ExternalEventWait) else Verdict.RESOLVE)


def _sequels(run: Run, task: TaskRun, unit: int, *more: tuple[int, int]) -> Iterator[Sequel]:
    """Yield a `Sequel` for each decided gate of the task's item or voter number `unit`.

    A `Sequel` holds the approvals and answers that result from a decision.

    `more` lists further (task number, unit) pairs whose gates are included. If `task` cleans up after a cancelled call, that
    call's gates are included too.
    """
    cleaned = [] if task.cleans is None else [(run.tasks[task.cleans.task].number, task.cleans.unit)]
    units = (task.number, unit), *cleaned, *more
    for number in sorted({number for key in units for number in run.unit_gates.get(key, ())}):
        if (gate := run.order[number].gate) is not None and gate.decision is not None:
            yield transitions.follows(asked := run.approvals[number].asked, _ending(asked, gate))


def grants_for(run: Run, task: TaskRun, unit: int) -> list[Grant]:
    """Return the approvals that people have given for the task's item or voter number `unit`, or for the whole run.

    Each approval is listed once for the approver as a person, and once for the approver's role.
    """
    return [grant for sequel in _sequels(run, task, unit, RUN_WIDE) for grant in sequel.grants]


def answers_for(run: Run, task: TaskRun, unit: int) -> dict[str, Any]:
    """Return people's answers to the questions of the task's item or voter number `unit`, by request id.

    A denial counts as an answer if the agent may continue despite the denial.
    """
    sequels = (sequel for sequel in _sequels(run, task, unit) if sequel.goes_on)
    return {id: answer for sequel in sequels for id, answer in sequel.answers.items()}
