"""When the result of a task expires."""

from __future__ import annotations

import pytest
from run_kit import closing, plan, task

from aip.orchestration.artifact import ArtifactRef
from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine.result_expiry import ResultExpiry
from aip.orchestration.machine.run_lifecycle import TaskState
from aip.orchestration.machine.run_state import Run
from aip.orchestration.plan import OutputRule, Plan, Position

SHORT = OutputRule(None, 60.0, Position("plan.yaml", 1, 1))
REPORT = ArtifactRef("a" * 64, 5_000)


def expires_at_s(
    a_plan: Plan, value: object = REPORT, reader: TaskState = TaskState.SUCCEEDED
) -> float | None:
    """The end of `a`'s result, which `b` reads."""
    run, expiry = Run(a_plan), ResultExpiry(a_plan)
    run.tasks["a"].create_units(1)
    run.tasks["a"].units.values[0] = value
    run.tasks["a"].finished_at_s = 100.0
    run.tasks["b"].state = reader
    return expiry.at_s(run.tasks["a"])


@pytest.mark.parametrize("reader", list(TaskState))
def test_a_result_expires_once_no_task_reads_it_any_more(reader: TaskState) -> None:
    """R9."""
    found = expires_at_s(plan(task("a", output=SHORT), task("b", "a")), reader=reader)
    assert found == (160.0 if reader.terminal else None)


def test_inline_results_and_results_read_at_the_end_never_expire() -> None:
    tasks = (task("a", output=SHORT), task("b", "a"))
    reads = {"text": "${{ tasks.a.output }}"}
    assert expires_at_s(plan(*tasks), value=b"short") is None
    assert expires_at_s(plan(*tasks, outputs=reads)) is None
    assert expires_at_s(plan(*tasks, closing=[closing("tidy", arguments=Template(reads))])) is None
    assert expires_at_s(plan(task("a"), task("b", "a"))) is None


def test_added_task_with_a_ttl_enables_result_expiry() -> None:
    expiry = ResultExpiry(plan(task("a")))
    assert not expiry.is_used
    expiry.add(task("b", output=SHORT))
    assert expiry.is_used
