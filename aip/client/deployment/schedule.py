"""Validates a plan's schedules and triggers when they are created (`build.prepare_schedule`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from aip.actors.records.run_spec import RunSpec
from aip.actors.records.triggers import call_of

from ...errors import AIPError, UsageError
from ...orchestration.parse import parse
from ...orchestration.plan import Plan
from ...orchestration.schedules import SCHEDULED_AT, Schedule, checked, stamp
from ...storage.settings import DEFAULT_LIMITS

Inputs = Mapping[str, Any]


def check_schedule(
    plan_path: Path, source: bytes, inputs: Inputs, schedule: Schedule, by: str
) -> tuple[Inputs, Schedule]:
    """Validate a schedule for a plan. Raises `UsageError`.

    Return the inputs for the schedule's runs, and the schedule with `name`, `plan` and `by` filled in.

    A plan may have the input `scheduled_at`, which is set when each run starts. The returned inputs have a placeholder time for
    it, so that all inputs can be checked now.
    """
    plan = parse(source, str(plan_path), DEFAULT_LIMITS)
    if plan.serves:
        raise UsageError(
            f"{plan.name} cannot be scheduled: it has no tasks to run at set times",
            hint=f"start it as a service, so that clients can call its agents: aip submit {plan_path}",
        )
    values = dict(inputs)
    for name in plan.tables:
        if isinstance(values.get(name, plan.inputs[name].default), str | Path):
            raise UsageError(
                f"{plan.name} cannot be scheduled with a file for {name}: each run would repeat today's rows",
                hint="let a task read the file, or run `aip submit` when a new file has come",
            )
    if SCHEDULED_AT in plan.inputs:
        if SCHEDULED_AT in values:
            raise UsageError(
                f"the schedule sets the input {SCHEDULED_AT} itself, so it must not be given",
                hint="leave it out",
            )
        if plan.inputs[SCHEDULED_AT].schema.get("type") != "string":
            raise UsageError(
                f"inputs.{SCHEDULED_AT} is not a string, but the schedule passes its time as one",
                hint="declare it as {type: string}",
            )
        values[SCHEDULED_AT] = stamp(int(schedule.created_at), schedule.timezone)
    named = msgspec.structs.replace(schedule, name=schedule.name or plan.name.lower(), plan=plan.name, by=by)
    return values, checked(named)


def of_triggers(plan: Plan, spec: RunSpec, project: str, by: str, now: float) -> Iterator[Schedule]:
    """Yield a schedule for each of the plan's triggers that fires at set times.

    Raises `UsageError` if a trigger's call does not match its agent's capabilities. It is also an error if a trigger has the
    same name as one of the plan's schedules.
    """
    for trigger in plan.typed_triggers:
        try:
            if not trigger.delivers:
                call_of(trigger, spec.manifests()[trigger.agent], {})
            if any(trigger.name == other.name for other, _ in plan.schedules):
                raise UsageError(
                    "this trigger's name is already used by a schedule", hint="rename one of the two"
                )
        except AIPError as error:
            raise UsageError(f"triggers.{trigger.name}: {error.message}", hint=error.hint) from None
        if times := trigger.schedule():
            name = f"{project}.{plan.name}.{trigger.name}".lstrip(".")
            yield checked(
                msgspec.structs.replace(
                    times,
                    name=name,
                    created_at=now,
                    plan=plan.name,
                    by=by,
                    project=project,
                    trigger=trigger.name,
                )
            )
