"""Checks the schedules and triggers of a plan when they are made (`build.prepare_schedule`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from aip.actors.records.run_spec import RunSpec
from aip.actors.records.triggers import Trigger

from ...errors import AIPError, UsageError
from ...orchestration.parse import parse
from ...orchestration.plan import Plan
from ...orchestration.schedules import SCHEDULED_AT, Schedule, checked, stamp
from ...storage.settings import DEFAULT_LIMITS

Inputs = Mapping[str, Any]


def check_schedule(
    plan_path: Path, source: bytes, inputs: Inputs, schedule: Schedule, by: str
) -> tuple[Inputs, Schedule]:
    """The inputs of the template of a schedule's runs, and the schedule with its names. Raises `UsageError`.

    The schedule fills the input `scheduled_at` of each run; here it gets a time of the right form, so that all inputs can be
    checked.
    """
    plan = parse(source, str(plan_path), DEFAULT_LIMITS)
    if plan.serves:
        raise UsageError(
            f"{plan.name} has no tasks to run at set times",
            hint=f"others call its agents: aip submit {plan_path}",
        )
    given = dict(inputs)
    if SCHEDULED_AT in plan.inputs:
        if SCHEDULED_AT in given:
            raise UsageError(f"the schedule sets the input {SCHEDULED_AT} itself", hint="leave it out")
        if plan.inputs[SCHEDULED_AT].schema.get("type") != "string":
            raise UsageError(f"inputs.{SCHEDULED_AT} is not a string", hint="declare it as {type: string}")
        given[SCHEDULED_AT] = stamp(int(schedule.created_at), schedule.timezone)
    named = msgspec.structs.replace(schedule, name=schedule.name or plan.name.lower(), plan=plan.name, by=by)
    return given, checked(named)


def of_triggers(plan: Plan, spec: RunSpec, project: str, by: str, now: float) -> Iterator[Schedule]:
    """Check that each trigger fits its agent, and give the schedules of those with `cron`. Raises `UsageError`."""
    for one in msgspec.convert(plan.triggers, list[Trigger]):
        try:
            if not one.delivers:
                one.call(spec.manifests()[one.agent], {})
            if any(one.name == other.name for other, _ in plan.schedules):
                raise UsageError("a schedule has the same name", hint="rename one of them")
        except AIPError as error:
            raise UsageError(f"triggers.{one.name}: {error.message}", hint=error.hint) from None
        if one.cron:
            name = f"{project}.{plan.name}.{one.name}".lstrip(".")
            yield checked(
                Schedule(
                    name, one.cron, now, "", plan.name, by, one.timezone, project=project, trigger=one.name
                )
            )
