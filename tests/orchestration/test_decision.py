"""Who may decide a gate, and which answers fit."""

from __future__ import annotations

from typing import Any

import pytest
from run_kit import plan, task

from aip.errors import AIPError, Denied, InvalidPayload, UsageError
from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine.decision import ANSWER_BYTES_MAX, check_decision
from aip.orchestration.machine.run_lifecycle import TaskState
from aip.orchestration.machine.run_messages import Decide
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import GateState, TaskRun
from aip.orchestration.plan import Gate
from aip.runtime import codec
from aip.runtime.guard.transitions import Decider, Decision

TEXT = {"type": "string"}


def waiting(approvers: tuple[str, ...] = (), schema: Any = None) -> TaskRun:
    found = TaskRun(task("ask", gate=Gate(Template("Go on?"), approvers, None, "deny", schema)), 0)
    found.state, found.gate = TaskState.WAITING, GateState("Go on?", None)
    return found


def checked(gate: TaskRun, act: Decide) -> tuple[str, bytes | None]:
    return check_decision(Run(plan(gate.spec)), gate, act, 0.0)


@pytest.mark.parametrize(
    ("approvers", "roles", "role"),
    [
        ((), (), ""),
        (("user:ada",), (), ""),
        (("role:editor", "user:ada"), ("editor",), ""),
        (("user:eve", "role:editor"), ("viewer", "editor"), "role:editor"),
    ],
)
def test_named_user_or_role_may_decide_a_gate(approvers: tuple[str, ...], roles: Any, role: str) -> None:
    act = Decide("ask", Decision(True), Decider("user:ada", frozenset(roles)))
    assert checked(waiting(approvers), act) == (role, None)


@pytest.mark.parametrize(
    ("gate", "act", "why"),
    [
        (waiting(("user:eve",)), Decide("ask", Decision(True), Decider("user:ada")), Denied),
        (waiting(), Decide("ask", Decision(True, answer="yes"), Decider("user:ada")), UsageError),
        (waiting(schema=TEXT), Decide("ask", Decision(True), Decider("user:ada")), UsageError),
        (waiting(schema=TEXT), Decide("ask", Decision(False, answer="no"), Decider("user:ada")), UsageError),
        (waiting(schema=TEXT), Decide("ask", Decision(True, answer=1), Decider("user:ada")), InvalidPayload),
        (
            waiting(schema=TEXT),
            Decide("ask", Decision(True, answer="a" * ANSWER_BYTES_MAX), Decider("user:ada")),
            InvalidPayload,
        ),
        (TaskRun(task("ask"), 0), Decide("ask", Decision(True), Decider("user:ada")), UsageError),
    ],
)
def test_unauthorized_users_and_invalid_answers_are_refused(
    gate: TaskRun, act: Decide, why: type[AIPError]
) -> None:
    with pytest.raises(why):
        checked(gate, act)


def test_the_answer_to_an_agent_is_kept_as_it_was_given() -> None:
    act = Decide("ask", Decision(True, answer="blue"), Decider("user:ada"))
    assert checked(waiting(schema=TEXT), act) == ("", codec.encode("blue"))
