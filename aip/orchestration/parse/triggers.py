"""Parses the `triggers` of a service, which send messages to its agents at set times or for signed webhooks."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

from ...base.formats.amounts import OF_TRIGGER
from ...base.ids import PLAN_SETTING, event_queue
from ...base.principals import UNTRUSTED_TRIGGERS
from ...errors import AIPError, UsageError
from ..event_names import parts_of
from ..plan import Plan, Retry
from ..schedules import checked
from ..triggers import KINDS, Trigger, WebhookTrigger, kind_of
from ..webhook_senders import SENDERS
from . import vocabulary as v
from .agents import refuse_unpriced
from .problem import Problem, quoted
from .reader import Section

_OF_WORK = ("agent", "capability", "prompt", "with", "key", "attempts", "deadline", "budget")
# Maps each sender-specific key to the senders that support it.
_SENDERS = {
    key: [name for name, sender in SENDERS.items() if sender.setting == key] for key in ("follow_ups", "mode")
}
# Maps each trigger setting to (its default in `aip/v1` plans, its default in `aip/v2` plans).
_DEFAULTS = {"role": ("operator", "user"), "follow_ups": ("take", "drop"), "mode": ("both", "live")}


def with_triggers(plan: Plan, written: Section) -> Plan:
    """Return `plan` with the triggers that its file (`written`) declares.

    Each trigger's budget is added to the plan's budget limits, under keys that include the trigger's name.
    """
    reader, triggers, positions, limits = written.reader, [], {}, dict(plan.limits.budget)
    for trigger, section in _triggers(written, plan.serves, plan.defaults.retry):
        implied = unwritten_defaults(trigger, is_explicit=True) if plan.is_explicit else {}
        triggers.append(trigger.of(trigger.stored | implied))
        positions[trigger.name] = reader.position(written["triggers"].keys[trigger.name])
        if "budget" in section:
            limits |= (budget := _budget(section, trigger.name))
            refuse_unpriced(reader, plan.agents.values(), {section.path("budget"): budget})
            if len(limits) > v.LIMITS_MAX:
                message = f"the plan's budget and those of its triggers have {len(limits)} limits, at most {v.LIMITS_MAX}"
                section.problem("budget", "plan.value", message, "remove some")
    return replace(
        plan,
        triggers=tuple(triggers),
        trigger_positions=positions,
        limits=replace(plan.limits, budget=limits),
    )


def unwritten_defaults(trigger: Trigger, *, is_explicit: bool) -> dict[str, str]:
    """Return {setting: default} for the settings that `trigger` omits.

    This covers only the settings whose defaults differ between `aip/v1` and `aip/v2`. `is_explicit` selects those of `aip/v2`.
    """
    keys = (
        "" if trigger.delivers else "role",
        trigger.sender.setting if isinstance(trigger, WebhookTrigger) else "",
    )
    return {key: _DEFAULTS[key][is_explicit] for key in keys if key and key not in trigger.stored}


def dead_filters(plan: Plan, *, refused: bool) -> Iterator[Problem]:
    """Yield a problem for each item of a trigger's `events` that matches no known event.

    If `refused` is true, yield the errors; otherwise yield the warnings. An unknown name may be an event that is newer than
    AIP's lists. Such a name is a warning in `aip/v1`, and an error in `aip/v2`. This check is separate from parsing, because
    the plans of running services must still parse.
    """
    for trigger in (trigger for trigger in plan.triggers if isinstance(trigger, WebhookTrigger)):
        for pattern in trigger.events:
            fault = trigger.sender.fault_of(pattern)
            if fault and (fault.is_mistake or plan.is_explicit) is refused:
                message = f"triggers.{trigger.name}.events: {quoted(pattern)} {fault.message}"
                yield _problem(plan, trigger, message, fault.hint)


def trigger_warnings(plan: Plan, *, policy_tracks: bool) -> Iterator[Problem]:
    """Yield warnings about triggers with risky defaults. `policy_tracks` is true if the policy always labels untrusted text."""
    yield from dead_filters(plan, refused=False)
    for trigger in plan.triggers:
        what, unwritten = f"triggers.{trigger.name}", unwritten_defaults(trigger, is_explicit=False)
        if "role" in unwritten:
            message = f"{what} has no role, so its work passes the rules as an operator's"
            yield _problem(plan, trigger, message, "write `role: user`, or `role: operator` if you mean that")
        if trigger.kind in UNTRUSTED_TRIGGERS and not (
            policy_tracks or plan.is_explicit or PLAN_SETTING in plan.labels
        ):
            message = f"the events of {what} are not tracked as untrusted: their text can cause writes without a person"
            yield _problem(plan, trigger, message, "write `untrusted: approval` in the plan")
        if (
            isinstance(trigger, WebhookTrigger)
            and trigger.sender.setting in unwritten
            and (risk := trigger.sender.risk_without_setting(trigger.events))
        ):
            yield _problem(plan, trigger, f"{what} {risk.message}", risk.hint)


def _problem(plan: Plan, trigger: Trigger, message: str, hint: str) -> Problem:
    at = plan.trigger_positions[trigger.name]
    return Problem("check.trigger", at.file, at.line, at.column, message, hint)


def _budget(trigger: Section, name: str) -> dict[str, int]:
    reader, what, limits = trigger.reader, trigger.path("budget"), {}
    for period, node in reader.section(trigger["budget"], "per_person", what).entries.items():
        for unit, limit in reader.amounts(node, f"{what}.{period}").items():
            limits[f"{OF_TRIGGER}{name}.{period}.{unit}"] = limit
            if unit in ("messages", "credits"):
                reader.problem(
                    "plan.value", node, f"{unit} are not counted by period", f"write limits.budget.{unit}"
                )
    return limits


def _triggers(plan: Section, agents: Collection[str], base: Retry) -> Iterator[tuple[Trigger, Section]]:
    """Yield each trigger with its section of the file. `base` is the plan's default `retry`."""
    reader = plan.reader
    if "tasks" in plan:
        plan.problem("triggers", "plan.value", "only a service has triggers", "use `aip schedule create`")
        return
    entries = reader.entries(plan["triggers"], "triggers", v.PART_FORM, "use a-z, digits, - and _")
    for name, node in entries.items():
        section = reader.section(node, "trigger", f"triggers.{name}")
        if "delivers" in section:
            _check_delivers(section)
        else:
            section.require("agent", f"name one of: {', '.join(agents)}")
        kind = kind_of(section.entries)
        section.require(kind.kind, f"one of {', '.join(SENDERS)}; or write `cron`")
        for key in (key for other in KINDS for key in other.keys if key in section and key not in kind.keys):
            section.problem(
                key, "plan.value", f"{section.path(key)} does not go with `{kind.kind}`", "leave it out"
            )
        for key, senders in _SENDERS.items():
            if key in section and ("webhook" not in section or section["webhook"].value not in senders):
                message = f"{section.path(key)} is only for a webhook of {' or '.join(senders)}"
                section.problem(key, "plan.value", message, "leave it out")
        if "webhook" in section:
            section.require("secret", "write secret:NAME, and store it: aip secret set NAME")
        has_arguments = "with" in section and reader.is_kind(
            section["with"], dict, section.path("with"), "a map"
        )
        fields: dict[str, Any] = {
            # The stored form of a trigger requires an agent. A trigger with `delivers` calls no agent, so store the plan's
            # first agent as a placeholder.
            "agent": next(iter(agents), "") if "delivers" in section else section.choice("agent", agents),
            "webhook": section.choice("webhook", SENDERS),
            "secret": "secret" in section and reader.secret(section["secret"], section.path("secret")),
            "events": [text for text, _ in section.texts("events")],
            "follow_ups": section.choice("follow_ups", v.FOLLOW_UPS),
            "mode": section.choice("mode", v.EVENT_MODES),
            "arguments": has_arguments and reader.constant(section["with"], section.path("with")),
            "key": section.text("key", v.PART_FORM, "use a-z, digits, - and _"),
            "attempts": section.integer("attempts", 1, v.ATTEMPTS_MAX)
            or (_has_attempts(plan) and base.attempts),
            "role": section.choice("role", v.TRIGGER_ROLES),
            "within_s": section.duration_s("deadline"),
            **{key: section.text(key) for key in ("capability", "prompt", "cron", "timezone", "delivers")},
        }
        trigger = kind.of({"name": name, **{key: value for key, value in fields.items() if value}})
        try:
            if times := trigger.schedule():
                checked(times)
        except UsageError as error:
            reader.problem("plan.value", node, f"triggers.{name}.{error.message}", error.hint)
        yield trigger, section


def _check_delivers(trigger: Section) -> None:
    for key in filter(trigger.__contains__, _OF_WORK):
        trigger.problem(key, "plan.value", f"{trigger.path(key)} does not go with `delivers`", "leave it out")
    if not isinstance(text := trigger["delivers"].value, str):
        return
    try:
        event_queue("".join(part if isinstance(part, str) else "x" for part in parts_of(text)))
    except AIPError as error:
        trigger.problem("delivers", "plan.value", f"{trigger.path('delivers')}: {error.message}", error.hint)


def _has_attempts(plan: Section) -> bool:
    """Return whether the plan sets `defaults.retry.attempts` explicitly. Triggers inherit that value only if it does."""
    value: Any = plan.entries
    for key in ("defaults", "retry", "attempts"):
        if not isinstance(value, dict) or key not in value:
            return False
        value = value[key].value
    return True
