"""Parses the `triggers` of a service, which send messages to its agents at set times or for signed webhooks."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

from ...base.formats.amounts import OF_TRIGGER
from ...base.ids import ANY, ANY_RUN, event_queue, served_key, stored_key
from ...errors import AIPError, UsageError
from ...runtime.new_message import PRIORITIES
from ..event_names import parts_of
from ..plan import Plan, Retry
from ..schedules import CatchUp, Overlap, checked
from ..triggers import KINDS, CronTrigger, Trigger, WebhookTrigger, kind_of
from ..webhook_senders import SENDERS
from . import vocabulary as v
from .agents import refuse_unpriced
from .problem import Problem, quoted
from .reader import (
    CONSTANTS,
    DURATION,
    MAP,
    NAMES,
    PERIODS,
    SECRET,
    TEXT,
    Key,
    Section,
    choice,
    either,
    integer,
    map_of,
    named,
)
from .signature_scheme import SCHEME

_OF_WORK = ("agent", "capability", "prompt", "with", "key", "attempts", "deadline", "priority", "budget")
# Maps each sender-specific key to the senders that support it.
_SENDERS = {
    key: [name for name, sender in SENDERS.items() if sender.setting == key] for key in ("follow_ups", "mode")
} | {"repeats": ["github"]}
# The order of a trigger's settings in its stored form. The keys that are not listed follow in the order of their declaration.
_STORED_FIRST = (
    "webhook",
    "secret",
    "events",
    "follow_ups",
    "mode",
    "with",
    "key",
    "attempts",
    "role",
    "deadline",
)
_FIELDS = {
    "with": "arguments",
    "deadline": "within_s",
}  # The keys whose fields in `Trigger` have other names.


def with_triggers(plan: Plan, written: Section) -> Plan:
    """Return `plan` with the triggers that its file (`written`) declares.

    Each trigger's budget is added to the plan's budget limits, under keys that include the trigger's name.
    """
    reader, triggers, positions, limits = written.reader, [], {}, dict(plan.limits.budget)
    for trigger, section in _triggers(written, plan.serves, plan.defaults.retry):
        triggers.append(trigger.of(trigger.stored | _unwritten_defaults(trigger)))
        positions[trigger.name] = reader.position(written["triggers"].keys[trigger.name])
        if "budget" in section:
            limits |= (budget := _budget(section, trigger.name))
            refuse_unpriced(reader, plan.agents.values(), {section.path("budget"): budget})
            if len(limits) > v.LIMITS_MAX:
                message = f"the plan's budget and those of its triggers have {len(limits)} limits, at most {v.LIMITS_MAX}"
                section.problem("budget", "plan.value", message, "remove some")
    return replace(
        plan,
        typed_triggers=tuple(triggers),
        trigger_positions=positions,
        limits=replace(plan.limits, budget=limits),
    )


def _unwritten_defaults(trigger: Trigger) -> dict[str, str]:
    """Return {setting: default} for the settings that `trigger` omits, and whose defaults differ from those of its class."""
    keys = (
        "" if trigger.delivers else "role",
        trigger.sender.setting if isinstance(trigger, WebhookTrigger) else "",
    )
    return {key: TRIGGER.keys[key].default for key in keys if key and key not in trigger.stored}


def dead_filters(plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each item of a trigger's `events` that matches no known event.

    This check is separate from parsing, because the plans of running services must still parse.
    """
    for trigger in (trigger for trigger in plan.typed_triggers if isinstance(trigger, WebhookTrigger)):
        for pattern in trigger.events:
            if fault := trigger.sender.fault_of(pattern):
                message = f"triggers.{trigger.name}.events: {quoted(pattern)} {fault.message}"
                yield _problem(plan, trigger, message, fault.hint)


def trigger_warnings(plan: Plan) -> Iterator[Problem]:
    """Yield warnings about webhooks with risky defaults."""
    for trigger in plan.typed_triggers:
        for risk, hint in _webhook_risks(trigger) if isinstance(trigger, WebhookTrigger) else ():
            yield _problem(plan, trigger, f"triggers.{trigger.name} {risk}", hint)


def _webhook_risks(trigger: WebhookTrigger) -> Iterator[tuple[str, str]]:
    """Yield the risk and the cure of each choice that a webhook leaves open, although its sender may need it."""
    scheme, types = trigger.sender.schemes[-1], {pattern.partition(".")[0] for pattern in trigger.events}
    if "{sorted_form}" in scheme.signed and scheme.answer is None:
        yield (
            "signs as Twilio does, which takes an answer in JSON to a message or a call as an error",
            'write `answer: {content_type: text/xml, body: "<Response/>"}` under its `webhook`',
        )
    dispatches = types & {"repository_dispatch", "workflow_dispatch"}
    if trigger.webhook == "github" and dispatches and "repeats" not in trigger.stored:
        yield (
            f"drops a {min(dispatches)} whose body equals that of an earlier one",
            "write `repeats: same_id`, or `repeats: same_body` if you mean that",
        )


def _problem(plan: Plan, trigger: Trigger, message: str, hint: str) -> Problem:
    return Problem.at("check.trigger", plan.trigger_positions[trigger.name], message, hint)


def _budget(trigger: Section, name: str) -> dict[str, int]:
    reader, what, limits = trigger.reader, trigger.path("budget"), {}
    for period, node in trigger.read("budget").entries.items():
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
    for name, node in plan.read("triggers", what="triggers").items():
        section = reader.section(node, TRIGGER, f"triggers.{name}")
        if "delivers" in section:
            _check_delivers(section)
        else:
            section.require("agent", f"name one of: {', '.join(agents)}")
        kind = kind_of(section.entries)
        section.require(
            kind.kind,
            f"one of {', '.join(SENDERS)}, or a map that says how the sender signs; or write `cron`",
        )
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
            if (
                "events" in section
                and isinstance(described := section["webhook"].value, dict)
                and "type" not in described
            ):
                message = f"{section.path('events')} would drop every event, since the webhook does not say where the type is"
                section.problem(
                    "events",
                    "plan.value",
                    message,
                    "add `type: {body: PATH}` or `type: {header: NAME}` to it",
                )
        is_map = "with" in section and MAP.read(reader, section["with"], section.path("with")) is not None
        # The stored form of a trigger requires an agent. A trigger with `delivers` calls no agent, so store the plan's first
        # agent as a placeholder.
        agent = next(iter(agents), "") if "delivers" in section else section.written("agent", allowed=agents)
        fields = {"agent": agent} | {
            _FIELDS.get(key, key): section.written(key)
            for key in dict.fromkeys((*_STORED_FIRST, *TRIGGER.keys))
            if key not in ("agent", "budget") and (is_map or key != "with")
        }
        fields["attempts"] = fields["attempts"] or (_has_attempts(plan) and base.attempts)
        trigger = kind.of({"name": name, **{key: value for key, value in fields.items() if value}})
        try:
            if times := trigger.schedule():
                checked(times)
        except UsageError as error:
            reader.problem("plan.value", node, f"triggers.{name}.{error.message}", error.hint)
        try:
            served_key(ANY_RUN, trigger.agent, stored_key("", trigger.key or ANY))
        except UsageError as error:
            section.problem("key", "plan.value", f"{section.path('key')}: {error.message}", error.hint)
        yield trigger, section


def _check_delivers(trigger: Section) -> None:
    for key in filter(trigger.__contains__, _OF_WORK):
        trigger.problem(key, "plan.value", f"{trigger.path(key)} does not go with `delivers`", "leave it out")
    if not isinstance(template := trigger["delivers"].value, str):
        return
    try:
        event_queue("".join(part if isinstance(part, str) else "x" for part in parts_of(template)))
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


# Keys

TRIGGER = map_of(
    {
        "agent": Key(
            replace(choice(()), name=TEXT.name, schema=TEXT.schema),
            "This agent of the service gets a message for each event. A trigger needs either `agent` or "
            "`delivers`.",
        ),
        "capability": Key(
            TEXT,
            "Each event calls this capability of the agent. Without this key, it calls the agent's only "
            "capability, or `ask` if the agent has several. If the capability has a parameter `event`, that "
            "parameter gets the event.",
        ),
        "prompt": Key(
            TEXT,
            "The agent gets this text with each event. A webhook's event follows the text as JSON, unless "
            "the capability has a parameter `event`.",
        ),
        "with": Key(CONSTANTS, "The capability gets these further arguments with each event."),
        "key": Key(
            TEXT,
            "All events go in order to the one instance of the agent that has this key, which may be any "
            "text. Without a key, each event gets a new instance.",
        ),
        "cron": Key(
            TEXT,
            "The trigger fires at these times, written as minute, hour, day, month and weekday, such as "
            "`0 9 * * 1-5`.",
        ),
        "timezone": Key(
            TEXT,
            "The times of `cron` are in this time zone, such as `Europe/Zurich`.",
            CronTrigger("", {}).timezone,
        ),
        "overlap": Key(
            choice(Overlap),
            "If a time of `cron` is due while an earlier message has not ended, the trigger leaves it out (`skip`), "
            "sends it afterwards (`queue`), or sends it at once unless twenty are unfinished (`allow`). Without this "
            "key, it sends each one at once.",
        ),
        "catch_up": Key(
            choice(CatchUp),
            "Of the times of `cron` that it missed while the platform was down, the trigger sends `none`, the latest "
            "`one`, or `all` of the latest ten. Without this key, the other times are listed for a person.",
            CronTrigger("", {}).catch_up,
        ),
        "webhook": Key(
            either(choice(SENDERS), SCHEME, lambda value: isinstance(value, dict)),
            "The trigger fires for the signed webhooks of this sender. `standard` is any sender of Standard "
            "Webhooks. A map describes any other sender that signs with an HMAC.",
        ),
        "secret": Key(
            replace(SECRET, schema=TEXT.schema),
            "The sender signs its webhooks with this secret. Store it with `aip secret set NAME`, and write "
            "`secret:NAME` here.",
        ),
        "events": Key(
            replace(NAMES, schema={"type": "array", "items": TEXT}),
            "The trigger handles only the webhook events with these names, such as `issues.opened` or "
            "`invoice.*`. Without this key, it handles events of all types.",
        ),
        "follow_ups": Key(
            choice(("drop", "take")),
            "A follow-up is a later event about a post, such as a new label on an issue. With `drop`, the "
            "trigger ignores the"
            f"follow-ups that `events` does not name. Only a webhook of {' or '.join(_SENDERS['follow_ups'])} has this key.",
            "drop",
        ),
        "mode": Key(
            choice(("live", "test", "both")),
            "The trigger handles the events of the sender's `live` mode, of its `test` mode, or of `both`. "
            f"Only a webhook of {' or '.join(_SENDERS['mode'])} has this key.",
            "live",
        ),
        "repeats": Key(
            choice(("same_body", "same_id")),
            "A delivery starts no work if an earlier one had the `same_body`, or only if it had the `same_id`. GitHub does "
            "not sign that id, so with `same_id` anybody who has a copy of a request can repeat its work. Only a webhook "
            "of github has this key.",
            WebhookTrigger("", {}).repeats,
        ),
        "delivers": Key(
            TEXT,
            "The webhook calls no agent, and wakes the work that waits for the outside event of this name "
            "instead. The name may contain expressions, as in `paid:${{ event.data.order }}`.",
        ),
        "attempts": Key(
            integer(1, v.ATTEMPTS_MAX),
            "An event is given up after this many failed attempts, whatever their cause. Without this key, "
            "the plan's `defaults.retry.attempts` applies if it is written; otherwise an event waits until "
            "an outage ends.",
        ),
        "deadline": Key(
            DURATION,
            "No further attempt begins once this much time has passed since the event arrived, such as `1h`.",
        ),
        "priority": Key(
            choice(PRIORITIES[::-1]),
            "In a backlog, the trigger's messages start by this priority, and the work that they start inherits it.",
        ),
        "role": Key(
            choice(("user", "viewer", "operator")),
            "Rules and policies treat the trigger's work like that of a person with this role.",
            "user",
        ),
        "budget": Key(
            PERIODS,
            "The trigger's work may spend this much, such as `{per_day: {usd: 2}}`. For other units, and "
            "without this key, `limits.budget.per_person` applies to it.",
        ),
    }
)
TRIGGERS = named(v.PART_FORM, "use a-z, digits, - and _", TRIGGER)
