"""Parses the `schedules` of a service, which run other plans from the same folder at set times."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ...errors import UsageError
from ..schedules import CatchUp, Overlap, Schedule, checked
from . import vocabulary as v
from .reader import Section


def schedules(plan: Section) -> Iterator[tuple[Schedule, Any]]:
    reader = plan.reader
    if "tasks" in plan:
        plan.problem("schedules", "plan.value", "only a service has schedules", "use `aip schedule create`")
    entries = reader.entries(plan["schedules"], "schedules", v.PART_FORM, "use a-z, digits, - and _")
    for name, node in entries.items():
        section = reader.section(node, "schedule", f"schedules.{name}")
        section.require("plan", "name a plan with tasks, such as report.yaml")
        section.require("cron", 'such as "0 9 * * 1-5"')
        has_inputs = "with" in section and reader.is_kind(
            section["with"], dict, section.path("with"), "a map"
        )
        inputs = reader.constant(section["with"], section.path("with")) if has_inputs else {}
        file = section.text("plan", v.BESIDE_FORM, "name a YAML file in the same folder") or ""
        declared = Schedule(
            name,
            section.text("cron") or "",
            0.0,
            plan=file,
            timezone=section.text("timezone") or "UTC",
            overlap=Overlap(section.choice("overlap", list(Overlap)) or Overlap.SKIP),
            catch_up=CatchUp(section.choice("catch_up", list(CatchUp)) or CatchUp.ONE),
        )
        try:
            yield checked(declared), inputs
        except UsageError as error:
            reader.problem("plan.value", node, f"schedules.{name}.{error.message}", error.hint)
