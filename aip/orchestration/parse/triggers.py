"""The `triggers` of a service: messages to its agents at set times, or for signed webhooks."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from ...errors import UsageError
from ..plan import Retry
from ..schedules import Schedule, checked
from . import vocabulary as v
from .reader import Section


def triggers(plan: Section, agents: Collection[str], base: Retry) -> Iterator[dict[str, Any]]:
    """The fields of each `aip.actors.records.triggers.Trigger`. `base` is the `retry` of the plan's `defaults`."""
    reader = plan.reader
    if "tasks" in plan:
        plan.problem("triggers", "plan.value", "only a service has triggers", "use `aip schedule create`")
        return
    entries = reader.entries(plan["triggers"], "triggers", v.PART_FORM, "use a-z, digits, - and _")
    for name, node in entries.items():
        found = reader.section(node, "trigger", f"triggers.{name}")
        found.require("agent", f"name one of: {', '.join(agents)}")
        kind, others = (
            ("cron", ("webhook", "secret", "events")) if "cron" in found else ("webhook", ("timezone",))
        )
        found.require(kind, f"one of {', '.join(v.WEBHOOKS)}; or write `cron`")
        for key in filter(found.__contains__, others):
            found.problem(key, "plan.value", f"{found.path(key)} does not go with `{kind}`", "leave it out")
        if "webhook" in found:
            found.require("secret", "write secret:NAME, and store it: aip secret set NAME")
        has_arguments = "with" in found and reader.is_kind(found["with"], dict, found.path("with"), "a map")
        fields: dict[str, Any] = {
            "agent": found.choice("agent", agents),
            "webhook": found.choice("webhook", v.WEBHOOKS),
            "secret": "secret" in found and reader.secret(found["secret"], found.path("secret")),
            "events": [text for text, _ in found.texts("events")],
            "arguments": has_arguments and reader.constant(found["with"], found.path("with")),
            "key": found.text("key", v.PART_FORM, "use a-z, digits, - and _"),
            "attempts": found.integer("attempts", 1, v.ATTEMPTS_MAX)
            or (_has_attempts(plan) and base.attempts),
            "within_s": found.duration_s("deadline"),
            **{key: found.text(key) for key in ("capability", "prompt", "cron", "timezone")},
        }
        try:
            if kind == "cron":
                checked(Schedule(name, fields["cron"] or "", 0.0, timezone=fields["timezone"] or "UTC"))
        except UsageError as error:
            reader.problem("plan.value", node, f"triggers.{name}.{error.message}", error.hint)
        yield {"name": name, **{key: value for key, value in fields.items() if value}}


def _has_attempts(plan: Section) -> bool:
    """Whether `defaults.retry.attempts` is written. Its default is one for tasks."""
    value: Any = plan.entries
    for key in ("defaults", "retry", "attempts"):
        if not isinstance(value, dict) or key not in value:
            return False
        value = value[key].value
    return True
