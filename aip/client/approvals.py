"""One list of what waits for people, and their decisions: gates of runs, and messages and calls that the broker holds.

    kind       id                     decided by
    approval   RUN/TASK               the run
               MESSAGE/DIGEST         the broker
    question   RUN/TASK               the run
               MESSAGE/QUESTION       the broker
    budget     RUN                    `resume`, with a larger budget
    doubt      e-…                    `resolve`, at the checkpoint shard
    failed     failed:CAUSE:AGENT     a retry or a dismissal, at the broker
    stalled    stalled:CAUSE:AGENT    the end of its cause

An id names one approval, never the next of the same work, so a late or repeated decision changes nothing. The run and the broker
check the person's role when they decide; `mine` in the list follows the same rule.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from ..errors import AIPError, Denied, NotFound, UsageError
from ..ids import name_in_plan, name_of_key, plain_type
from ..runtime.failure_selection import failure_id
from ..runtime.guard.approvers import PENDING_HINT, approving_role, check_answer
from ..runtime.guard.restore_note import warned
from ..runtime.waits import DOUBT, not_a_decision
from ..settings import Home

if TYPE_CHECKING:
    from ..results.approvals import (
        ApprovalRow,
        Asked,
        BudgetRow,
        BudgetStatus,
        Decided,
        DoubtRow,
        FailedRow,
        Resolved,
    )
    from ..results.messages import FailureRow, WaitingMessage
    from ..results.runs import RunRow
    from ..runtime.state.doubt import Doubt
    from .local import Platform

Members = Mapping[str, Sequence[str]]

CLIENT = "client/"


def is_of_message(id: str) -> bool:
    return id.startswith("m-")


def waiting(
    home: Home,
    runs: Sequence[RunRow],
    messages: Sequence[WaitingMessage],
    by: str,
    role: str = "",
    doubts: Sequence[Doubt] = (),
    budgets: Sequence[BudgetStatus] = (),
) -> list[ApprovalRow]:
    """The open approvals and questions of these runs and messages: the person's own first, and of those the oldest."""
    is_approver = _approver_check(home, by, role)
    found = [row for run in runs for row in _of_run(run, by, is_approver, budgets)]
    for row in found:
        if row["kind"] == "approval":
            row["question"] = warned(home, row["since_s"], row["question"])
    found += (row for one in messages for row in _of_message(one))
    work = {row["id"].rpartition("/")[2]: row for row in found if row["kind"] == "doubt"}
    found = [row for row in found if row["kind"] != "doubt"]
    found += (_of_doubt(one, work.get(one.id, {}), _may_resolve(one, role, is_approver)) for one in doubts)
    return sorted(found, key=lambda row: (not row["mine"], row["since_s"] or 0.0))


def _may_resolve(doubt: Doubt, role: str, is_approver: Callable[[str, Sequence[str], bool], bool]) -> bool:
    """The owner and admins may. An operator must be among its approvers, if any: "it did not happen" has it done again."""
    return role in ("", "admin") or (role == "operator" and is_approver(doubt.project, doubt.approvers, True))


def _of_doubt(doubt: Doubt, work: Mapping[str, Any], is_mine: bool) -> DoubtRow:
    """`work` is the row of a run or message that waits for it."""
    arguments: Any = doubt.says or None
    with suppress(ValueError, RecursionError):  # Else it is a connector's description, or was cut.
        arguments = json.loads(doubt.says)
    question = f"Did {doubt.effect} happen? Its outcome is not known: {doubt.why}"
    return {
        **_asked(doubt.id, "doubt", {**work, "question": question}),
        "agent": name_in_plan(doubt.agent) or f"{plain_type(doubt.agent)}/{doubt.agent.partition('/')[2]}",
        "capability": doubt.effect,
        "arguments": arguments,
        "schema": doubt.gives,
        "approvers": list(doubt.approvers),
        "run": work.get("run") or doubt.run,
        "expires_at_s": None,
        "project": doubt.project,
        "requested_by": doubt.person or work.get("requested_by", ""),
        "since_s": doubt.at,
        "mine": is_mine,
        "key": doubt.key,
    }


def _of_run(
    run: RunRow,
    by: str,
    is_approver: Callable[[str, Sequence[str], bool], bool],
    budgets: Sequence[BudgetStatus],
) -> Iterator[ApprovalRow]:
    def row(asked: Asked, is_mine: bool) -> ApprovalRow:
        return {
            **asked,
            "run": run["run"],
            "plan": run["plan"],
            "project": project,
            "requested_by": run["submitted_by"],
            "since_s": run["accepted_at_s"],
            "mine": is_mine,
        }

    project = run["project"] or ""
    for gate in run["gates"]:
        is_mine = is_approver(project, tuple(gate["approvers"]), bool(gate.get("agent")))
        yield row(of_gate(run["run"], gate), is_mine and gate.get("excluded") != by)

    def budget_row(question: str, status: BudgetStatus | None = None) -> BudgetRow:
        asked = row(_asked(run["run"], "budget", {"question": question}), True)
        return {
            **asked,
            "usd_micro": run["usd_micro"],
            "usd_micro_max": run["usd_micro_max"],
            "status": status,
        }

    shown = ("spent",) if run["out_of_budget"] else () if run["tasks"] else ("spent", "low")
    low = [one for one in budgets if one["run"] == run["run"] and one["state"] in shown]
    for one in low:
        yield budget_row(run["reason"] if run["out_of_budget"] else budget_warning(one), one)
    if run["out_of_budget"] and not low:
        yield budget_row(run["reason"])


def budget_warning(status: BudgetStatus) -> str:
    from ..formats.amounts import dollars, figure, unit_name

    def shown(amount: int) -> str:
        return dollars(round(amount, -4) or amount) if name.endswith("usd_micro") else figure(name, amount)

    name, people, is_spent = status["budget"], status["people"], status["state"] == "spent"
    limit, budget = shown(status["limit"]), f"The budget {unit_name(name)} of {status['plan']}"
    if people is not None:
        whom = "1 person" if people == 1 else f"{people:,} people"
        return f"{budget} ({limit}) {'refuses the calls of' if is_spent else 'is nearly spent for'} {whom}."
    state = "has too little left, and refuses calls" if is_spent else "is nearly spent"
    return f"{budget} {state}: {shown(status['spent'] or 0)} of {limit}."


def how_to_raise(run: str, status: Mapping[str, Any] | None) -> str:
    return f"aip resume {run} --budget {status['budget'].removesuffix('_micro') if status else 'UNIT'}=AMOUNT"


def of_failure(failure: FailureRow) -> FailedRow:
    kind, count = failure["kind"], failure["count"]
    some = "1 message" if count == 1 else f"{count:,} messages"
    told = f"{some} to {failure['agent']} {kind} ({failure['cause']}). {failure['error']}"
    return {
        **_asked(
            failure_id(failure), kind, {"question": told.strip(), "expires_at_s": failure["expires_at"]}
        ),
        "project": failure["project"],
        "requested_by": "",
        "since_s": failure["first_at"],
        "mine": True,
        "failure": failure,
    }


def how_to_retry(failure: Mapping[str, Any]) -> str:
    return f"aip messages retry --cause {failure['cause']} --agent {failure['agent']}"


def of_gate(run: str, gate: Mapping[str, Any]) -> Asked:
    """The part of a row that a gate of a run's view has."""
    if "doubt" in gate:
        return _asked(gate["doubt"], "doubt", {**gate, "run": run})
    return _asked(
        f"{run}/{gate['task']}", "question" if "schema" in gate else "approval", {**gate, "run": run}
    )


def _of_message(held: WaitingMessage) -> Iterator[ApprovalRow]:
    is_question, sender = held["kind"] == "question", held["sender"]
    for one in held.get("questions") or [{}]:
        known = {**held, "question": one.get("text", held["question"])}
        yield {
            **_asked(f"{held['message']}/{one.get('id', held['approval'])}", held["kind"], known),
            "schema": (one.get("schema") or {}) if is_question else None,
            "expires_at_s": held["expires_at"],
            "project": held["project"],
            "requested_by": name_of_key(sender.removeprefix(CLIENT)) if sender.startswith(CLIENT) else "",
            "since_s": held["asked_at"],
            "mine": held["mine"],
        }


def _asked(id: str, kind: str, known: Mapping[str, Any]) -> Asked:
    return {
        "id": id,
        "kind": kind,
        "question": _without_call(known),
        "approvers": known.get("approvers", []),
        "agent": known.get("agent", ""),
        "capability": known.get("capability", ""),
        "arguments": known.get("arguments"),
        "schema": known.get("schema"),
        "run": known.get("run", ""),
        "plan": known.get("plan", ""),
        "task": known.get("task", ""),
        "message": known.get("message", ""),
        "expires_at_s": known.get("expires_at_s"),
    }


def _without_call(asked: Mapping[str, Any]) -> str:
    """The question without the beginning of the arguments, where the row has them all."""
    question: str = asked["question"]
    if not asked.get("agent"):
        return question
    return question.partition(f" {asked['agent'].partition('/')[0]}.{asked['capability']} with ")[0]


def _approver_check(home: Home, by: str, role: str) -> Callable[[str, Sequence[str], bool], bool]:
    """Whether the person is among the approvers of a gate in a project. Roles are read only if a gate names one."""

    @cache
    def is_approver(project: str, approvers: Sequence[str], is_of_call: bool) -> bool:
        if approving_role(approvers, by, ()) is not None:
            return True
        if not any(one.startswith("role:") for one in approvers):
            return False
        from aip.actors.ipc.platform_keys import credentials_of
        from aip.actors.runs.people import roles_of

        from ..governance.policy import rollout
        from ..projects import ProjectStore

        members = _members(home, rollout.load_versions(rollout.folder(home)).active)
        owner, of_call = credentials_of(home).owner, approvers if is_of_call else ()
        roles = roles_of(ProjectStore(home), project, owner, members, by, role, of_call)
        return approving_role(approvers, by, roles) is not None

    return is_approver


@lru_cache(maxsize=1)  # A console asks every two seconds, and a bundle has to be unpacked.
def _members(home: Home, version: object) -> Members:
    """Persons with their roles in the active policy, which has this version."""
    from ..governance.policy import rollout

    return rollout.members_in(rollout.active_bundle(home))


def decide(
    platform: Platform,
    id: str,
    approve: bool,
    *,
    comment: str,
    answer: Any,
    by: str,
    role: str = "",
    project: str | None = None,
    arguments: Any = None,
) -> Decided:
    """Decide the approval, or answer the question, with this id. With a `project`, messages of others are not found."""
    from ..runtime.guard.correction import as_arguments, not_correctable

    of, _, name = id.partition("/")
    if (doubt := name if is_of_message(of) else of).startswith(DOUBT):
        raise not_a_decision(doubt)
    if id.startswith(("failed:", "stalled:")):
        raise UsageError(f"{id[:120]} is neither approved nor denied", hint="see `aip messages retry --help`")
    if not name:
        raise UsageError(
            f"{id[:80]!r} is not the id of an approval", hint="take its whole id from `aip approve`"
        )
    more = {} if arguments is None else {"arguments": as_arguments(arguments)}
    if not is_of_message(of):
        platform._act(
            of, "decide", by, task=name, approve=approve, comment=comment, role=role, answer=answer, **more
        )
        return _decided(id, approve, answer)
    held = (one for one in platform.waiting_messages(by, role, project) if one["message"] == of)
    row = next((one for wait in held for one in _of_message(wait) if one["id"] == id), None)
    if row is None:
        raise not_waiting(id)
    check_answer(id, answer, is_wanted=approve and row["kind"] == "question")
    if row["kind"] == "approval":
        platform.decide_message(of, name, approve, comment=comment, by=by, role=role, **more)
    elif more:
        raise not_correctable()
    elif row["mine"] or project is None:  # The home's owner can answer every message.
        platform.answer_message(of, {name: answer})
    else:
        raise Denied(f"{by} may not answer the question of message {of}", hint="its sender answers it")
    return _decided(id, approve, answer)


def resolve(
    platform: Platform,
    id: str,
    happened: bool,
    result: Any,
    *,
    comment: str,
    by: str,
    role: str = "",
    project: str | None = None,
) -> Resolved:
    """Record the outcome of an effect in doubt, and let its work go on. With a `project`, those of others are not found."""
    from ..runtime import codec
    from ..runtime.state.doubt import not_in_doubt

    if type(happened) is not bool:
        raise UsageError(f"`happened` must be True or False, not {happened!r:.80}")
    result = codec.decode(codec.encode(result))
    if isinstance(result, dict) and any(isinstance(key, bytes) for key in result):
        # Such keys mark a record that names classes to import (`typed_values.py`).
        raise UsageError("the result of an effect cannot have bytes as keys", hint="use text")
    if not id or not (found := platform.get(platform.shard.doubts(project, id))):
        raise not_in_doubt(id)
    if not _may_resolve(found[0], role, _approver_check(platform.home, by, role)):
        whom = ", ".join(found[0].approvers) or "an operator"
        raise Denied(f"{by} may not resolve {id}", hint=f"ask an admin, or {whom}")
    messages = [
        one["message"] for one in platform.waiting_messages(by, role, project) if one["approval"] == id
    ]
    runs = platform._run_list.unfinished()
    gates = [(run["run"], gate["task"]) for run in runs for gate in run["gates"] if gate.get("doubt") == id]
    platform.get(platform.shard.resolve(id, happened, result, by, comment))
    with suppress(AIPError):  # The broker and runs also find out by themselves, later.
        if messages:
            platform.get(platform.broker.take_resolved())
        for run, gate in gates:
            platform._runs.act(run, "resolved", by, task=gate)
    return {"id": id, "happened": happened, "continues": [*messages, *dict(gates)]}


def not_waiting(id: str) -> NotFound:
    return NotFound(
        f"there is no pending approval {id[:120]!r}: it was decided, has expired, or does not exist",
        hint=PENDING_HINT,
    )


def _decided(id: str, approve: bool, answer: Any) -> Decided:
    return {"id": id, "decision": "denied" if not approve else "approved" if answer is None else "answered"}
