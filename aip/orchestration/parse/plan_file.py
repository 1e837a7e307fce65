"""Parses plan.yaml into a `Plan`: reads each section, resolves names and finds the dependencies between tasks.

Guarantees
- `parse` either returns a plan or raises `PlanInvalid`, whatever the input. The plan can run, as far as the file alone shows.
- The error lists all problems found, up to PROBLEMS_MAX. Each has a code, file, line, column, message and suggestion.
- `parse` imports no code of the plan, evaluates no expression, and reads nothing but the given bytes.
- No setting is silently ignored. An unsupported key or value is reported with the code `plan.not_yet`.
- Parsed plans are cached by file name and text. Callers share the cached `Plan`, so they must copy any part before changing it.

This module does not know the agents' capabilities. `check` compares the plan with the agents' manifests.

A task's agent can add tasks to its run (`ctx.add_tasks`). They are JSON in the format of `tasks:`, and `parse_added` parses
them. They may refer to the plan's agents, models, tools, inputs and tasks. Tasks added by one task may also refer to each
other, but never to those added by another task. So a retry can remove a task's additions without breaking any other task.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from ...base.formats.amounts import PER_PERSON, duration_s
from ...base.formats.text_file import nearest
from ...base.ids import OWN_CODE, PLAN_SETTING
from ...base.system.sized_cache import SizedCache
from ...errors import InvalidPayload, UsageError
from ...storage.settings import DEFAULT_LIMITS, Limits
from ..expressions.expression import LATE_RUN_FIELDS, Template
from ..graph import cycle
from ..plan import AgentSpec, Defaults, InputSpec, Isolation, OnExceeded, Plan, PlanLimits, Role, TaskSpec
from . import vocabulary as v
from .agents import agent, model, models_of, refuse_unpriced, servers_without_owner, tool_server
from .document import Node, read, text_of
from .inputs import input_spec
from .problem import invalid, pointed, quoted
from .reader import LocatedReference, Place, Reader, Section
from .tasks import TaskDraft, defaults, task

CYCLE_NAMES_MAX = 12  # The maximum number of task names that the error for a cycle lists.
SERVICE_LIMITS = frozenset({"budget", "deadline"})  # The only limits that a plan without tasks may set.
# The size limit for one `add_tasks` call, since the tasks are stored in the run's journal.
ADDED_BYTES_MAX = 64 * 1024
CACHED_BYTES_MAX = 32 << 20  # The size of a process's cache of parsed plans: about 15,000 tasks.

_NAME_HINT = (
    "use letters, digits and _, beginning with a letter, at most 63, so that expressions can refer to it"
)
_AGENT_HINT = "use lower case letters, digits and - _ ., beginning with a letter"
_PART_HINT = "use lower case letters, digits and - _, beginning with a letter, at most 55"
# The parser for each plan section whose entries become agents.
_PARTS = {"models": model, "tools": tool_server}
_NOT_ADDED = {  # Keys that only tasks of the plan itself can have.
    "plan": "a run can only run plans that were submitted with it",
    "compensate": "added tasks are not undone: add a task that does it",
}

_parsed: SizedCache[tuple[str, str, Limits], Plan] = SizedCache(CACHED_BYTES_MAX)


def parse(text: bytes, file: str, limits: Limits = DEFAULT_LIMITS) -> Plan:
    """Parse the text of a plan file. Raises `PlanInvalid`, whose `details["problems"]` lists the problems."""
    digest = hashlib.sha256(text).hexdigest()
    key = digest, file, limits
    if (cached := _parsed.get(key)) is not None:
        return cached
    root = read(text, file, limits)
    source = text_of(text, file, limits)
    reader = Reader(file, source, limits)
    plan = _plan(reader, root, digest)
    if reader.problems:
        raise invalid(pointed(reader.problems, source))
    # Cache the plan with its estimated size in bytes. `root.nodes` also counts the copies that YAML aliases make.
    _parsed.put(key, plan, 10 * len(text) + 200 * root.nodes)
    return plan


def _plan(reader: Reader, root: Node, digest: str) -> Plan:
    found = reader.section(root, "plan", "the plan")
    if isinstance(root.value, dict):
        _check_header(reader, found)
    name, labels, description = _metadata(found)
    is_explicit = "apiVersion" in found and found["apiVersion"].value == v.API_VERSION
    untrusted = "approval" if is_explicit else "allow"
    if (
        untrusted := _untrusted(reader, found["untrusted"]) if "untrusted" in found else untrusted
    ) != "allow":
        labels[PLAN_SETTING] = untrusted
    if "transcripts" in found:
        labels[v.TRANSCRIPTS] = _transcripts(reader, found["transcripts"])
    base = defaults(reader, found["defaults"]) if "defaults" in found else Defaults()
    limits = _limits(reader, found["limits"]) if "limits" in found else PlanLimits()
    inputs = _inputs(reader, found["inputs"]) if "inputs" in found else {}
    agents = _agents(reader, found, inputs)
    _refuse_unused_price(reader, found, limits, agents.values())
    written = found["limits"].value if "limits" in found else None
    if models_of(agents.values()) and not (isinstance(written, dict) and "concurrency" in written):
        # Raise the default concurrency to the total number of replicas. This is safe: each model limits its own calls.
        replicas = sum(agent.replicas_max for agent in agents.values())
        limits = replace(limits, concurrency=max(limits.concurrency, min(replicas, v.CONCURRENCY_MAX)))
    together = "together" in found and _together(reader, found["together"], agents.values())
    drafts = _drafts(reader, found, "tasks", base, agents)
    closing_drafts = _drafts(reader, found, "finally", base, agents)
    tasks = {name: _linked(reader, draft, drafts, inputs) for name, draft in drafts.items()}
    closing = _linked_closing(reader, closing_drafts, drafts, inputs)
    if is_explicit:
        tasks, closing = (
            _without_implied_retries(found, "tasks", tasks),
            _without_implied_retries(found, "finally", closing),
        )
    _refuse_cycle(reader, tasks)
    _refuse_cycle(reader, closing)
    _refuse_unused_labels(reader, found, limits, [*tasks.values(), *closing.values()])
    budgets = {"limits.budget": limits.budget} | {
        f"tasks.{spec.name}.budget": spec.budget for spec in tasks.values()
    }
    refuse_unpriced(reader, agents.values(), budgets)
    outputs = {}
    if "outputs" in found:
        entries = reader.entries(found["outputs"], "outputs", v.NAME_FORM, _NAME_HINT, v.RESERVED_NAMES)
        for key, node in entries.items():
            outputs[key], references = reader.template(node, f"outputs.{key}")
            for reference in references:
                _check_reference(reader, reference, drafts, inputs, item_known=False)
    plan = Plan(
        name, labels, inputs, limits, agents, tasks, outputs, digest, closing, base, together, description
    )
    if is_explicit:
        owned = {
            server.name: replace(server, config={**server.config, "session": "person"})
            for server in servers_without_owner(plan)
        }
        plan = replace(plan, agents={**agents, **owned})
    ungoverned = found.choice("ungoverned", v.UNGOVERNED) or ("refuse" if is_explicit else "allow")
    plan = replace(plan, is_explicit=is_explicit, refuses_ungoverned=ungoverned == "refuse")
    chat_approvals = found.choice("chat_approvals", v.CHAT_APPROVALS)
    plan = replace(plan, chat_approvals=chat_approvals or ("background" if is_explicit else "blocking"))
    if found.choice("approvers_see", v.APPROVERS_SEE) == "steps":
        plan = replace(plan, shows_approvers_steps=True)
    if "repeat_framework_tools" in found:
        tools = found.texts(
            "repeat_framework_tools", v.TOOL_PATTERN_FORM, "write names of tools, such as search or get_*"
        )
        plan = replace(plan, repeated_tools=tuple(name for name, _ in tools))
    if any(key in found for key in v.ENVIRONMENT_KEYS):
        from .environment import environment

        plan = replace(plan, environment=environment(found, plan))
    if "rules" in found:
        from .rules import rules

        plan = replace(plan, rules=rules(found))
    if "tasks" not in found and "agents" in found:
        _check_service(reader, found, plan)
    if "schedules" in found:
        from .schedules import schedules

        plan = replace(plan, schedules=tuple(schedules(found)))
    if "triggers" in found:
        from .triggers import with_triggers

        plan = with_triggers(plan, found)
    return plan


def _without_implied_retries(plan: Section, key: str, tasks: dict[str, TaskSpec]) -> dict[str, TaskSpec]:
    """Disable the default retries for tasks that run a sub-plan, since the sub-plan's tasks have retries of their own."""
    return {
        name: replace(task, retry=replace(task.retry, attempts=1))
        if task.plan is not None and "retry" not in plan[key].value[name].keys
        else task
        for name, task in tasks.items()
    }


# Sections


def _check_header(reader: Reader, found: Section) -> None:
    for key, known in (("apiVersion", v.API_VERSIONS), ("kind", ("Plan",))):
        hint = f"write {key}: {known[0]}"
        if key not in found:
            reader.missing(found.node, key, hint)
        elif found[key].value not in known:
            reader.problem("plan.version", found[key], f"{key} must be {' or '.join(known)}", hint)
    if "metadata" not in found:
        reader.missing(found.node, "metadata", "write metadata: {name: my-plan}")
    if "tasks" not in found and "agents" not in found:
        reader.missing(found.node, "tasks", "add at least one task; or agents, which others call")


def _check_service(reader: Reader, found: Section, plan: Plan) -> None:
    """Report settings that a service (a plan without tasks, whose agents are called as PLAN.AGENT) cannot have."""
    if not plan.serves and isinstance(found["agents"].value, dict):
        reader.missing(
            found.node, "tasks", "add at least one task; or an agent without `key`, which others call"
        )
    if "outputs" in found:
        message = "a plan without tasks has no outputs: it answers calls until it is cancelled"
        reader.problem("plan.value", found["outputs"], message, "remove outputs, or add tasks")
    if "limits" in found and isinstance(found["limits"].value, dict):
        for key in sorted(found["limits"].value.keys() - SERVICE_LIMITS):
            message = f"limits.{key} is about tasks, and this plan has none"
            reader.problem("plan.value", found["limits"].value[key], message, "remove it, or add tasks")
    for name in plan.serves:
        place = plan.agents[name].position
        if not re.match(v.AGENT_FORM, f"{plan.name or 'x'}.{name}"):
            message = f"{plan.name}.{name} is too long for the name under which others call this agent"
            reader.problem("plan.name", place, message, "shorten one of the two names")
        if plan.agents[name].isolation is Isolation.PROCESS:
            message = f"agents.{name} is one agent for each key of its callers, which have no processes of their own"
            reader.problem("plan.value", place, message, "write isolation: container, or remove it")


def _metadata(plan: Section) -> tuple[str, dict[str, str], str]:
    """Return the plan's name, labels and description."""
    if "metadata" not in plan:
        return "", {}, ""
    reader, labels = plan.reader, {}
    section = reader.section(plan["metadata"], "metadata", "metadata")
    section.require("name", "give the plan a name")
    if "labels" in section and reader.is_kind(section["labels"], dict, "metadata.labels", "a map of texts"):
        texts = section["labels"].value.items()
        read = {key: reader.text(value, f"metadata.labels.{key}") for key, value in texts}
        labels = {key: value for key, value in read.items() if value is not None}
    name = section.text("name", v.PLAN_NAME_FORM, _AGENT_HINT) or ""
    return name, labels, section.text("description") or ""


def _untrusted(reader: Reader, node: Node) -> str:
    """Parse the plan's `untrusted` setting into "allow", "deny" or "approval".

    Any approvers are appended, as in "approval role:approver user:ada".
    """
    if isinstance(node.value, dict):
        section, hint = (
            reader.section(node, "untrusted", "untrusted"),
            "such as approvers: [role:approver, user:ada]",
        )
        section.require("approvers", hint)
        approvers = " ".join(name for name, _ in section.texts("approvers", v.PERSON_OR_ROLE_FORM, hint))
        if "approvers" in section and (
            section["approvers"].value == [] or len(approvers) > v.UNTRUSTED_CHARS_MAX
        ):
            message = f"untrusted.approvers must have 1 to {v.UNTRUSTED_CHARS_MAX} characters in all"
            section.problem("approvers", "plan.value", message, hint)
        return f"approval {approvers}"
    if node.value not in v.UNTRUSTED:
        reader.problem(
            "plan.value",
            node,
            "untrusted must be approval, deny or allow, or name approvers",
            "with allow only the policy decides",
        )
    return str(node.value)


def _transcripts(reader: Reader, node: Node) -> str:
    """Parse the plan's `transcripts` setting into a string: "off", or the retention time in seconds."""
    if node.value is False or node.value == "off":
        return "off"
    kept_s = duration_s(node.value) if isinstance(node.value, str) else None
    if kept_s is None or not v.TRANSCRIPTS_S_MIN <= kept_s <= v.TRANSCRIPTS_S_MAX:
        message = f"transcripts must be off, or a duration from 1m to {v.TRANSCRIPTS_S_MAX // 86_400:g}d"
        reader.problem("plan.value", node, message, "such as transcripts: 7d")
        return ""
    return str(int(kept_s))


def _limits(reader: Reader, node: Node) -> PlanLimits:
    section = reader.section(node, "limits", "limits")
    act = section.choice("on_exceeded", [str(action) for action in OnExceeded])
    by_label: dict[str, int | None] = {}
    if "concurrency_by_label" in section:
        what, hint = section.path("concurrency_by_label"), "write label=value, such as effect=external-write"
        entries = reader.entries(section["concurrency_by_label"], what, v.LABEL_LIMIT_FORM, hint)
        by_label = {
            key: reader.integer(entry, f"{what}.{key}", 1, v.CONCURRENCY_MAX)
            for key, entry in entries.items()
        }
    return PlanLimits(
        deadline_s=section.duration_s("deadline"),
        concurrency=section.integer("concurrency", 1, v.CONCURRENCY_MAX) or PlanLimits().concurrency,
        budget=_budget(reader, section["budget"]) if "budget" in section else {},
        on_exceeded=OnExceeded(act) if act else PlanLimits().on_exceeded,
        concurrency_by_label={key: limit for key, limit in by_label.items() if limit is not None},
        dynamic_tasks=section.integer("dynamic_tasks", 0, reader.limits.plan_tasks_max) or 0,
        slot_price=_slot_price(section) if "slot_price" in section else {},
    )


def _budget(reader: Reader, node: Node) -> dict[str, int]:
    """Parse `limits.budget` into a flat map of limits, with keys such as `tokens` or `per_day.tokens`.

    A plain number under a key such as `per_day` is not a daily limit, but the limit of a custom unit with that name.
    """
    what, given = "limits.budget", node.value if isinstance(node.value, dict) else {}
    scopes = {
        key: given[key] for key in v.KNOWN["budget"] if key in given and not isinstance(given[key].value, int)
    }
    flat = replace(node, value={key: given[key] for key in given if key not in scopes}) if scopes else node
    limits = reader.amounts(flat, what)
    if PER_PERSON in scopes:
        periods = reader.section(scopes.pop(PER_PERSON), PER_PERSON, f"{what}.{PER_PERSON}")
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
    node, what = found["slot_price"], found.path("slot_price")
    hint = "write the kind of node and USD for a slot and hour, such as {gpu: 0.40}"
    entries = found.reader.entries(node, what, v.NODE_FORM, hint)
    if isinstance(node.value, dict) and len(entries) != 1:
        found.problem("slot_price", "plan.value", f"{what} must name one kind of node", hint)
    found.require("deadline", "the money for slots is reserved until the run's deadline: add one, such as 2h")
    prices = {
        kind: found.reader.usd_micro(price, f"{what}.{kind}", v.SLOT_PRICE_USD_MAX)
        for kind, price in entries.items()
    }
    return {kind: price for kind, price in prices.items() if price is not None}


def _refuse_unused_price(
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


def _inputs(reader: Reader, node: Node) -> dict[str, InputSpec]:
    entries = reader.entries(node, "inputs", v.NAME_FORM, _NAME_HINT, v.RESERVED_NAMES)
    return {name: input_spec(reader, name, entry, node.keys[name]) for name, entry in entries.items()}


def _agents(reader: Reader, found: Section, inputs: Mapping[str, InputSpec]) -> dict[str, AgentSpec]:
    """Parse the plan's agents, models and tool servers, keyed by the names that tasks use."""
    agents: dict[str, AgentSpec] = {}
    if "agents" in found:
        node = found["agents"]
        for name, entry in reader.entries(node, "agents", v.AGENT_FORM, _AGENT_HINT).items():
            section = name.partition(".")[0]
            if section in _PARTS and "." in name:
                message = f"{quoted(name)} cannot be a name under agents: it belongs to the section {section}"
                reader.problem("plan.name", node.keys[name], message, "choose another name")
            agents[name] = agent(reader, name, entry, node.keys[name])
            if isinstance(entry.value, dict) and "key" in entry.value:
                agents[name] = replace(agents[name], key=_key(reader, agents[name], entry, inputs))
    for section, read_entry in _PARTS.items():
        if section in found:
            node = found[section]
            for name, entry in reader.entries(node, section, v.PART_FORM, _PART_HINT).items():
                agents[f"{section}.{name}"] = read_entry(reader, name, entry, node.keys[name])
    return agents


def _key(reader: Reader, agent: AgentSpec, node: Node, inputs: Mapping[str, InputSpec]) -> Template | None:
    """Parse the `key` of an agent that all runs share."""
    what, key = f"agents.{agent.name}.key", node.value["key"]
    if reader.text(key, what) is None:
        return None
    template, references = reader.template(key, what)
    for located in references:
        if located.reference.path[0] != "inputs":
            message = f"{what} can only refer to inputs, because it is read before the first task"
            reader.problem("plan.unknown_reference", located, message, "add an input for it")
        else:
            _check_reference(reader, located, {}, inputs, item_known=False)
    if (agent.replicas_min, agent.replicas_max) != (1, 1) or agent.isolation is Isolation.PROCESS:
        message = f"agents.{agent.name} is one agent for all runs, without replicas or a process of its own"
        reader.problem("plan.value", key, message, "remove replicas and isolation: process, or the key")
    return template


def _together(reader: Reader, node: Node, agents: Iterable[AgentSpec]) -> bool:
    """Parse `together`, and report a problem if it is true while the plan's agents need different kinds of nodes."""
    if not reader.is_kind(node, bool, "together", "true or false"):
        return False
    own = (agent for agent in agents if not agent.use.startswith(OWN_CODE))
    kinds = {"the control node" if agent.data else agent.node: agent.name for agent in own}
    if node.value and len(kinds) > 1:
        listing = ", ".join(f"{name} on {kind or 'an ordinary one'}" for kind, name in sorted(kinds.items()))
        message = (
            f"agents that are together run on one node, but these need nodes of different kinds: {listing}"
        )
        reader.problem("plan.value", node, message, "give them the same `node` or `data`, or remove together")
    return bool(node.value)


def _drafts(
    reader: Reader, found: Section, section: str, base: Defaults, agents: Mapping[str, AgentSpec]
) -> dict[str, TaskDraft]:
    if section not in found:
        return {}
    node = found[section]
    entries = reader.entries(node, section, v.NAME_FORM, _NAME_HINT, v.RESERVED_NAMES)
    limit = reader.limits.plan_tasks_max
    if len(entries) > limit:
        hint = "use for_each for tasks that differ only in their data"
        reader.problem("plan.tasks", node, f"{len(entries)} {section}; the limit is {limit}", hint)
        return {}
    if not entries and isinstance(node.value, dict):
        reader.missing(node, "a task", "add at least one" if section == "tasks" else "remove `finally`")
    role = Role.WORK if section == "tasks" else Role.CLOSE
    return {
        name: task(reader, name, entry, node.keys[name], base, agents, role)
        for name, entry in entries.items()
    }


# Dependencies


def _linked(
    reader: Reader, draft: TaskDraft, drafts: Mapping[str, TaskDraft], inputs: Mapping[str, InputSpec]
) -> TaskSpec:
    """Return the task's spec with all its dependencies: those under `needs`, then those that its expressions refer to."""
    needs: dict[str, None] = {}
    for name, node in draft.needs:
        if name in drafts:
            needs[name] = None
        else:
            _unknown_task(reader, node, name, drafts)
    _refuse_unrateable(reader, draft, drafts)
    in_items = draft.spec.for_each is not None
    for item_known, references in ((False, draft.references), (in_items, draft.item_references)):
        for located in references:
            root, *rest = located.reference.path
            if _check_reference(reader, located, drafts, inputs, item_known) and root == "tasks":
                needs[rest[0]] = None
    for located in draft.late_references:
        _check_reference(reader, located, drafts, inputs, item_known=False, late=True)
    linked = tuple(needs)
    return draft.spec if linked == draft.spec.needs else replace(draft.spec, needs=linked)


def _refuse_unrateable(reader: Reader, draft: TaskDraft, drafts: Mapping[str, TaskDraft]) -> None:
    rated = drafts.get(draft.spec.rates or "")
    if rated is not None and (rated.spec.gate is not None or rated.spec.plan is not None):
        message = f"tasks.{draft.spec.name} rates {quoted(rated.spec.name)}, which no agent of this plan does"
        reader.problem("plan.value", draft.node.value["rates"], message, "name a task with a capability")


def _linked_closing(
    reader: Reader,
    closing: Mapping[str, TaskDraft],
    work: Mapping[str, TaskDraft],
    inputs: Mapping[str, InputSpec],
) -> dict[str, TaskSpec]:
    """Resolve the dependencies of the `finally` tasks (`closing`).

    They depend only on each other, since the plan's ordinary tasks (`work`) have all ended before they start.
    """
    linked = {}
    both = {**work, **closing}
    for name, draft in closing.items():
        if name in work:
            message = f"{quoted(name)} is already the name of a task under `tasks`"
            reader.problem("plan.name", draft.spec.position, message, "choose another name")
        references = [(located, False) for located in draft.references]
        references += [(located, draft.spec.for_each is not None) for located in draft.item_references]
        needs: dict[str, None] = {}
        for need, node in draft.needs:
            if need in closing:
                needs[need] = None
            elif need in work:
                message = f"{quoted(need)} is under `tasks`, and so always ends before `finally`"
                reader.problem("plan.unknown_task", node, message, "remove it from `needs`")
            else:
                _unknown_task(reader, node, need, closing)
        for located, item_known in references:
            root, *rest = located.reference.path
            exists = _check_reference(reader, located, both, inputs, item_known, late=True)
            if exists and root == "tasks" and rest[0] in closing:
                needs[rest[0]] = None
        linked[name] = replace(draft.spec, needs=tuple(needs))
    return linked


def _check_reference(
    reader: Reader,
    located: LocatedReference,
    drafts: Mapping[str, TaskDraft],
    inputs: Mapping[str, InputSpec],
    item_known: bool,
    late: bool = False,
) -> bool:
    """Return whether a referenced value exists, and report a problem if not. `late` is true if it is read after all work ends."""
    root, *rest = located.reference.path
    if root in ("item", "index") and not item_known:
        message = f"{quoted(root)} exists only in `with` and `idempotency_key` of a task with for_each"
        reader.problem(
            "plan.unknown_reference", located, message, "add for_each, or refer to the list itself"
        )
        return False
    if root == "run" and rest and rest[0] in LATE_RUN_FIELDS and not late:
        message = f"run.{rest[0]} exists only in `finally` and in `compensate.with`, after all work has ended"
        reader.problem(
            "plan.unknown_reference", located, message, "use `when`, or move the task to `finally`"
        )
        return False
    if root == "inputs" and rest and rest[0] not in inputs:
        hint = nearest(rest[0], inputs) or "add it under `inputs`"
        reader.problem("plan.unknown_reference", located, f"there is no input {quoted(rest[0])}", hint)
        return False
    if root == "tasks" and rest[0] not in drafts:
        _unknown_task(reader, located, rest[0], drafts)
        return False
    if root == "tasks" and rest[1] == "outputs" and drafts[rest[0]].spec.for_each is None:
        message = f"{quoted(rest[0])} has no for_each, so it has a single output"
        reader.problem("plan.unknown_reference", located, message, f"write tasks.{rest[0]}.output")
        return False
    return True


def _unknown_task(reader: Reader, place: Place, name: str, drafts: Mapping[str, TaskDraft]) -> None:
    hint = nearest(name, drafts) or "correct the name, or add the task"
    reader.problem("plan.unknown_task", place, f"there is no task {quoted(name)}", hint)


def _refuse_unused_labels(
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


def _refuse_cycle(reader: Reader, tasks: Mapping[str, TaskSpec]) -> None:
    names = cycle({name: task.needs for name, task in tasks.items()})
    if not names:
        return
    first = min(names, key=lambda name: (tasks[name].position.line, tasks[name].position.column))
    turn = names.index(first)
    ring = [*names[turn:-1], *names[:turn], first]
    chain = " → ".join(ring if len(ring) <= CYCLE_NAMES_MAX else [*ring[:CYCLE_NAMES_MAX], "…"])
    message = f"these tasks wait for each other: {chain}"
    hint = "remove one of these dependencies: a name under `needs`, or a reference in an expression"
    reader.problem("plan.cycle", tasks[first].position, message, hint)


# Tasks that agents add


def added_source(tasks: Mapping[str, Any]) -> bytes:
    """Encode the tasks that an agent adds as JSON. Raises `InvalidPayload`, `UsageError`."""
    if not tasks:
        hint = 'pass tasks by name, such as {"draft": {"agent": "writer", "capability": "draft"}}'
        raise UsageError("add_tasks: there are no tasks to add", hint=hint)
    try:
        source = json.dumps(tasks, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError, UnicodeEncodeError) as error:
        raise InvalidPayload(f"add_tasks: the tasks cannot be written as JSON: {error}") from None
    if len(source) > ADDED_BYTES_MAX:
        raise InvalidPayload(
            f"add_tasks: the tasks take {len(source)} bytes; the limit is {ADDED_BYTES_MAX}",
            hint="let the tasks refer to results (${{ tasks.NAME.output }}) instead of containing them",
        )
    return source


def added_entries(source: bytes) -> dict[str, Any]:
    """Decode added tasks into plain values by name, so that repeated additions can be compared."""
    entries = json.loads(source)
    if not isinstance(entries, dict):
        raise UsageError("add_tasks: pass a map of tasks by name")
    return entries


def parse_added(
    source: bytes, plan: Plan, known: Mapping[str, TaskSpec], by: str, limits: Limits = DEFAULT_LIMITS
) -> dict[str, TaskSpec]:
    """Parse the tasks that the task `by` adds. They may refer to the tasks in `known`. Raises `PlanInvalid`."""
    file = f"added by {by}"
    root = read(source, file, limits)
    reader = Reader(file, source.decode("utf-8"), limits)
    entries = reader.entries(root, "tasks", v.NAME_FORM, _NAME_HINT, v.RESERVED_NAMES)
    drafts: dict[str, TaskDraft] = {}
    for name, node in entries.items():
        if name in known or name in plan.closing:
            message = f"there is a task {quoted(name)} already"
            reader.problem("plan.name", node, message, "choose another name")
        for key in sorted(_NOT_ADDED.keys() & node.value) if isinstance(node.value, dict) else ():
            reader.problem(
                "plan.added", node.keys[key], f"tasks.{name}.{key}: {_NOT_ADDED[key]}", f"remove {key}"
            )
        drafts[name] = task(reader, name, node, root.keys[name], plan.defaults, plan.agents)
    others = {name: TaskDraft(spec, [], [], [], root) for name, spec in known.items()}
    specs = {
        name: _linked(reader, draft, {**others, **drafts}, plan.inputs) for name, draft in drafts.items()
    }
    _refuse_cycle(
        reader,
        {
            name: replace(spec, needs=tuple(n for n in spec.needs if n in specs))
            for name, spec in specs.items()
        },
    )
    if reader.problems:
        raise invalid(reader.problems)
    return specs
