"""One list of what waits for people, and their decisions: gates of runs, and messages and calls that the broker holds.

    kind       id                     decided by
    approval   RUN/TASK               the run
               MESSAGE/DIGEST         the broker
    question   RUN/TASK               the run
               MESSAGE/QUESTION       the broker
    budget     RUN                    `resume`, with a larger budget

An id names one approval, never the next of the same work, so a late or repeated decision changes nothing. The run and the broker
check the person's role when they decide; `mine` in the list follows the same rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from ..errors import Denied, NotFound, UsageError
from ..settings import Home

if TYPE_CHECKING:
    from ..results.approvals import ApprovalRow, Asked, BudgetRow, Decided
    from ..results.messages import WaitingMessage
    from ..results.runs import RunRow
    from .local import Platform

Members = Mapping[str, Sequence[str]]

CLIENT = "client/"


def is_of_message(id: str) -> bool:
    return id.startswith("m-")


def waiting(
    home: Home, runs: Sequence[RunRow], messages: Sequence[WaitingMessage], by: str, role: str = ""
) -> list[ApprovalRow]:
    """The open approvals and questions of these runs and messages: the person's own first, and of those the oldest."""
    is_approver = _approver_check(home, by, role)
    found = [row for run in runs for row in _of_run(run, is_approver)]
    found += (row for one in messages for row in _of_message(one))
    return sorted(found, key=lambda row: (not row["mine"], row["since_s"] or 0.0))


def _of_run(run: RunRow, is_approver: Callable[[str, Sequence[str], bool], bool]) -> Iterator[ApprovalRow]:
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
        yield row(of_gate(run["run"], gate), is_mine)
    if run["out_of_budget"]:
        paused = row(_asked(run["run"], "budget", {"question": run["reason"]}), True)
        budget: BudgetRow = {**paused, "usd_micro": run["usd_micro"], "usd_micro_max": run["usd_micro_max"]}
        yield budget


def of_gate(run: str, gate: Mapping[str, Any]) -> Asked:
    """The part of a row that a gate of a run's view has."""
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
            "requested_by": sender.removeprefix(CLIENT) if sender.startswith(CLIENT) else "",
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
        if not approvers or by in approvers:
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
        return any(f"role:{one}" in approvers for one in roles)

    return is_approver


@lru_cache(maxsize=1)  # A console asks every two seconds, and a bundle has to be unpacked.
def _members(home: Home, version: object) -> Members:
    """Persons with their roles in the active policy, which has this version."""
    from ..governance.policy import rollout

    bundle = rollout.active_bundle(home)
    found: Any = {} if bundle is None else bundle.data
    for key in ("aip", "config", "members", "principals"):
        found = found.get(key) if isinstance(found, Mapping) else None
    return found if isinstance(found, Mapping) else {}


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
) -> Decided:
    """Decide the approval, or answer the question, with this id. With a `project`, messages of others are not found."""
    of, _, name = id.partition("/")
    if not name:
        raise UsageError(
            f"{id[:80]!r} is not the id of an approval", hint="take its whole id from `aip approve`"
        )
    if not is_of_message(of):
        platform.decide(of, name, approve, by, comment, role, answer=answer)
        return _decided(id, approve, answer)
    held = (one for one in platform.waiting_messages(by, role, project) if one["message"] == of)
    row = next((one for wait in held for one in _of_message(wait) if one["id"] == id), None)
    if row is None:
        raise not_waiting(id)
    takes_answer = approve and row["kind"] == "question"
    if takes_answer and answer is None:
        raise UsageError(f"{id} asks for an answer", hint="give it with --answer, or decline with --deny")
    if not takes_answer and answer is not None:
        raise UsageError(f"{id} takes no answer with this decision", hint="leave out the answer")
    if row["kind"] == "approval":
        platform.decide_message(of, name, approve, comment=comment, by=by, role=role)
    elif row["mine"] or project is None:  # The home's owner can answer every message.
        platform.answer_message(of, {name: answer})
    else:
        raise Denied(f"{by} may not answer the question of message {of}", hint="its sender answers it")
    return _decided(id, approve, answer)


def not_waiting(id: str) -> NotFound:
    return NotFound(
        f"there is no pending approval {id[:120]!r}: it was decided, has expired, or does not exist",
        hint="`aip approve` lists your pending approvals",
    )


def _decided(id: str, approve: bool, answer: Any) -> Decided:
    return {"id": id, "decision": "denied" if not approve else "approved" if answer is None else "answered"}
