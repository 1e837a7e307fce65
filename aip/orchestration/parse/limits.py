"""Parses a plan's `limits:`, and declares its keys."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ...base.formats.amounts import PER_PERSON
from ...base.formats.text_file import nearest
from ...storage.settings import DEFAULT_LIMITS
from ..plan import AgentSpec, OnExceeded, PlanLimits, TaskSpec
from . import vocabulary as v
from .document import Node
from .problem import quoted
from .reader import (
    AMOUNT,
    AMOUNTS,
    DURATION,
    PERIODS,
    Key,
    Reader,
    Section,
    ValueType,
    choice,
    integer,
    map_of,
    named,
    usd,
)

_SLOT_HINT = "write the kind of node and USD for a slot and hour, such as {gpu: 0.40}"


def plan_limits(plan: Section) -> PlanLimits:
    if (section := plan.read("limits", what="limits")) is None:
        return PlanLimits()
    return PlanLimits(
        on_exceeded=OnExceeded(section.read("on_exceeded")),
        concurrency_by_label=section.values("concurrency_by_label", section.read("concurrency_by_label")),
        deadline_s=section.read("deadline"),
        concurrency=section.read("concurrency"),
        budget=section.read("budget") or {},
        dynamic_tasks=section.read("dynamic_tasks"),
        slot_price=_slot_price(section) if "slot_price" in section else {},
    )


def _budget(reader: Reader, node: Node, what: str) -> dict[str, int]:
    """Parse `limits.budget` into a flat map of limits, with keys such as `tokens` or `per_day.tokens`.

    A plain number under a key such as `per_day` is not a daily limit, but the limit of a custom unit with that name.
    """
    given = node.value if isinstance(node.value, dict) else {}
    scopes = {key: given[key] for key in _SCOPES if key in given and not isinstance(given[key].value, int)}
    flat = replace(node, value={key: given[key] for key in given if key not in scopes}) if scopes else node
    limits = reader.amounts(flat, what)
    if PER_PERSON in scopes:
        periods = reader.section(scopes.pop(PER_PERSON), PERIODS, f"{what}.{PER_PERSON}")
        scopes |= {f"{PER_PERSON}.{key}": entry for key, entry in periods.entries.items()}
    for scope, entry in scopes.items():
        limits |= {
            f"{scope}.{unit}": limit for unit, limit in reader.amounts(entry, f"{what}.{scope}").items()
        }
        for unit in ("messages", "credits"):
            if f"{scope}.{unit}" in limits:
                reader.problem(
                    "plan.value", entry, f"{unit} are not counted by period", f"write {what}.{unit}"
                )
    if scopes and len(limits) > v.LIMITS_MAX:
        reader.problem(
            "plan.value", node, f"{what} has {len(limits)} limits, at most {v.LIMITS_MAX}", "remove some"
        )
    return limits


def _slot_price(found: Section) -> dict[str, int]:
    """Parse `slot_price`: the most that the run pays per hour to host one agent, in micro-dollars, by kind of node."""
    entries = found.read("slot_price")
    if isinstance(found["slot_price"].value, dict) and len(entries) != 1:
        found.problem(
            "slot_price", "plan.value", f"{found.path('slot_price')} must name one kind of node", _SLOT_HINT
        )
    found.require("deadline", "the money for slots is reserved until the run's deadline: add one, such as 2h")
    return found.values("slot_price", entries)


def refuse_unused_price(
    reader: Reader, found: Section, limits: PlanLimits, agents: Iterable[AgentSpec]
) -> None:
    """Report a `limits.slot_price` that names a kind of node on which no agent of the plan runs."""
    kinds = sorted({agent.node for agent in agents if agent.node})
    for kind in limits.slot_price:
        if kind not in kinds:
            message = f"limits.slot_price names {quoted(kind)}, but no agent has `node: {kind}`"
            hint = nearest(kind, kinds) or (
                f"the agents live on {', '.join(kinds)}"
                if kinds
                else f"add `node: {kind}` to an agent, or remove it"
            )
            reader.problem("plan.value", found["limits"].value["slot_price"].keys[kind], message, hint)


def refuse_unused_labels(
    reader: Reader, found: Section, limits: PlanLimits, tasks: Iterable[TaskSpec]
) -> None:
    """Report a concurrency limit for a label that no task has, which is most likely a misspelling."""
    if not limits.concurrency_by_label:
        return
    labels = {f"{key}={value}" for task in tasks for key, value in task.labels.items()}
    section = found["limits"].value["concurrency_by_label"]
    for label in limits.concurrency_by_label:
        if label not in labels:
            hint = nearest(label, labels) or "add this label to a task"
            reader.problem(
                "plan.unknown_label", section.keys[label], f"no task has the label {quoted(label)}", hint
            )


# Keys

# A plain number under one of these keys is the limit of a custom unit with that name.
_SCOPES = {
    name: Key(ValueType(scope.name, {"anyOf": [scope, AMOUNT]}, scope.read, scope.keys), description)
    for name, scope, description in (
        ("per_day", AMOUNTS, "All runs of the plan together may spend these amounts on each day (UTC)."),
        (
            "per_month",
            AMOUNTS,
            "All runs of the plan together may spend these amounts in each calendar month (UTC).",
        ),
        (PER_PERSON, PERIODS, "The work for each person may spend this much, such as `{per_day: {usd: 2}}`."),
    )
}
LIMITS = map_of(
    {
        "deadline": Key(
            DURATION,
            "The run is ended after this long, such as `2h`. Compensations and `finally` still run.",
        ),
        "concurrency": Key(
            integer(1, v.CONCURRENCY_MAX),
            "At most this many attempts of tasks run at the same time. In a plan with models, the default "
            "rises to the number of replicas of all agents, if that is more.",
            PlanLimits().concurrency,
        ),
        "concurrency_by_label": Key(
            named(
                v.LABEL_LIMIT_FORM,
                "write label=value, such as effect=external-write",
                integer(1, v.CONCURRENCY_MAX),
            ),
            "At most this many attempts of the tasks with a label run at the same time, as in "
            "`{effect=external-write: 1}`.",
        ),
        "dynamic_tasks": Key(
            integer(0, lambda limits: limits.plan_tasks_max).having(maximum=DEFAULT_LIMITS.plan_tasks_max),
            "Agents may add at most this many tasks to a run with `ctx.add_tasks`.",
            PlanLimits().dynamic_tasks,
        ),
        "budget": Key(
            ValueType(
                AMOUNTS.name,
                AMOUNTS.schema | {"properties": AMOUNTS.schema["properties"] | _SCOPES},
                _budget,
                _SCOPES,
            ),
            "A run may spend these amounts, such as `{tokens: 500000, usd: 1.50}`. `per_day`, `per_month` "
            "and `per_person` add limits by period.",
        ),
        "on_exceeded": Key(
            choice(OnExceeded),
            "When its budget is used up, the run waits for more (`pause`), fails at once (`fail`), or lets "
            "its running attempts finish and then fails (`finish_running`).",
            PlanLimits().on_exceeded,
        ),
        "slot_price": Key(
            named(v.NODE_FORM, _SLOT_HINT, usd(v.SLOT_PRICE_USD_MAX)).having(
                minProperties=1, maxProperties=1
            ),
            "The run bids at most this many USD per hour for each agent's slot on one kind of node, as in "
            "`{gpu: 0.40}`. This needs a `deadline`.",
        ),
    }
).having(dependentRequired={"slot_price": ["deadline"]})
