"""Parses the `schedules` of a service, which run other plans from the same folder at set times."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ...base.formats.cron import EITHER_DAY_HINT, either_day_warning
from ...errors import UsageError
from ..plan import Plan
from ..schedules import CatchUp, Overlap, Schedule, checked
from . import vocabulary as v
from .problem import Problem
from .reader import CONSTANTS, TEXT, Key, Section, choice, map_of, named, text


def schedules(plan: Section) -> Iterator[tuple[Schedule, Any]]:
    reader = plan.reader
    if "tasks" in plan:
        plan.problem("schedules", "plan.value", "only a service has schedules", "use `aip schedule create`")
    for name, node in plan.read("schedules", what="schedules").items():
        section = reader.section(node, SCHEDULE, f"schedules.{name}")
        inputs, file = section.read("with") or {}, section.read("plan") or ""
        declared = Schedule(
            name,
            section.read("cron") or "",
            0.0,
            plan=file,
            timezone=section.read("timezone") or _UNSET.timezone,
            overlap=Overlap(section.read("overlap")),
            catch_up=CatchUp(section.read("catch_up")),
            chosen=tuple(key for key in ("overlap", "catch_up") if key in section),
        )
        try:
            yield checked(declared), inputs
        except UsageError as error:
            reader.problem("plan.value", node, f"schedules.{name}.{error.message}", error.hint)


def cron_warnings(plan: Plan) -> Iterator[Problem]:
    """Yield a warning for each schedule or trigger that restricts both day fields, which means either day and not both."""
    timed = [("triggers", trigger.schedule(), plan.trigger_positions) for trigger in plan.typed_triggers]
    timed += [("schedules", schedule, plan.schedule_positions) for schedule, _ in plan.schedules]
    for key, schedule, positions in timed:
        if schedule and (fault := either_day_warning(schedule.cron)):
            message = f"{key}.{schedule.name}.cron {fault}"
            yield Problem.at("check.cron", positions[schedule.name], message, EITHER_DAY_HINT)


# Keys

_UNSET = Schedule("", "", 0.0)  # This has the defaults of a schedule.

SCHEDULE = map_of(
    {
        "plan": Key(
            text(v.BESIDE_FORM, "name a YAML file in the same folder"),
            "The schedule runs the plan in this file. That plan must have tasks, and be in the same folder "
            "as this one.",
            required="name a plan with tasks, such as report.yaml",
        ),
        "with": Key(CONSTANTS, "Each run gets these inputs."),
        "cron": Key(
            TEXT,
            "A run starts at these times, written as minute, hour, day, month and weekday, such as "
            "`0 9 * * 1-5`.",
            required='such as "0 9 * * 1-5"',
        ),
        "timezone": Key(
            TEXT, "The times of `cron` are in this time zone, such as `Europe/Zurich`.", _UNSET.timezone
        ),
        "overlap": Key(
            choice(Overlap),
            "If a run is due while an earlier one has not ended, the schedule leaves it out (`skip`), "
            "starts it afterwards (`queue`), or starts it at once (`allow`). Without this key, skipped times "
            "are listed for a person.",
            _UNSET.overlap,
        ),
        "catch_up": Key(
            choice(CatchUp),
            "Of the times that it missed while the platform was down, the schedule runs `none`, the latest "
            "`one`, or `all` of the latest ten. Without this key, the other times are listed for a person.",
            _UNSET.catch_up,
        ),
    }
)
SCHEDULES = named(v.PART_FORM, "use a-z, digits, - and _", SCHEDULE)
