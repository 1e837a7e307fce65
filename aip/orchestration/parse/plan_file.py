"""Parses plan.yaml into a `Plan`: reads each section, resolves names and finds the dependencies between tasks.

Guarantees
- `parse` either returns a plan or raises `PlanInvalid`, whatever the input. The plan can run, as far as the file alone shows.
- The error lists all problems found, up to PROBLEMS_MAX. Each has a code, file, line, column, message and suggestion.
- `parse` imports no code of the plan, evaluates no expression, and reads nothing but the given bytes.
- No setting is silently ignored. An unsupported key or value is reported with the code `plan.not_yet`.
- Parsed plans are cached by file name and text. Callers share the cached `Plan`, so they must copy any part before changing it.

The keys are declared at the end of this module. It does not know the agents' capabilities.
`check` compares the plan with the agents' manifests.

A task's agent can add tasks to its run (`ctx.add_tasks`). They are JSON in the format of `tasks:`, and `parse_added` parses
them. They may refer to the plan's agents, models, tools, inputs and tasks. Tasks added by one task may also refer to each
other, but never to those added by another task. So a retry can remove a task's additions without breaking any other task.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from typing import Any

from ...base.formats.amounts import DURATION_FORM, duration_s
from ...base.formats.text_file import nearest
from ...base.ids import OWN_CODE, PLAN_SETTING
from ...base.system.sized_cache import SizedCache
from ...errors import InvalidPayload, PlanInvalid, UsageError
from ...migrations.versions import FORMER
from ...storage.settings import DEFAULT_LIMITS, Limits
from ..expressions.expression import LATE_RUN_FIELDS, Template
from ..graph import cycle
from ..plan import AgentSpec, Defaults, InputSpec, Isolation, Plan, Role, TaskSpec
from . import vocabulary as v
from .agents import (
    AGENT,
    TOOL,
    agent,
    models_of,
    refuse_unpriced,
    servers_without_owner,
    tool_server,
    variables,
)
from .document import Node, read, text_of
from .inputs import INPUT, input_spec
from .limits import LIMITS, plan_limits, refuse_unused_labels, refuse_unused_price
from .problem import Problem, invalid, pointed, quoted
from .reader import (
    BOOLEAN,
    DURATION,
    TEXT,
    Key,
    LocatedReference,
    Place,
    Reader,
    Section,
    ValueType,
    choice,
    duration,
    either,
    map_of,
    named,
    of_kind,
    text,
    texts,
)
from .tasks import CLOSING_TASK, DEFAULTS, TASK, TaskDraft, defaults, task

KIND = "Plan"
CYCLE_NAMES_MAX = 12  # The maximum number of task names that the error for a cycle lists.
SERVICE_LIMITS = frozenset({"budget", "deadline"})  # The only limits that a plan without tasks may set.
# The size limit for one `add_tasks` call, since the tasks are stored in the run's journal.
ADDED_BYTES_MAX = 64 * 1024
CACHED_BYTES_MAX = 32 << 20  # The size of a process's cache of parsed plans: about 15,000 tasks.

_NAME_HINT = (
    "use letters, digits and _, beginning with a letter, at most 63, so that expressions can refer to it"
)
_TREATMENTS = ("approval", "deny", "allow")  # The words that `untrusted` can be.
_AGENT_HINT = "use lower case letters, digits and - _ ., beginning with a letter"
_PART_HINT = "use lower case letters, digits and - _, beginning with a letter, at most 55"
_APPROVERS_HINT = "such as approvers: [role:approver, user:ada]"
_PARTS = ("models", "tools")  # The entries of these sections also become agents.
_NOT_ADDED = {  # Keys that only tasks of the plan itself can have.
    "plan": "a run can only run plans that were submitted with it",
    "compensate": "added tasks are not undone: add a task that does it",
}

_parsed: SizedCache[tuple[str, str, Limits], Plan] = SizedCache(CACHED_BYTES_MAX)


def parse(text: bytes, file: str, limits: Limits = DEFAULT_LIMITS) -> Plan:
    """Parse the text of a plan file. Raises `PlanInvalid`, whose `details["problems"]` lists the problems."""
    key = hashlib.sha256(text).hexdigest(), file, limits
    if (cached := _parsed.get(key)) is not None:
        return cached
    root = read(text, file, limits)
    _refuse_former_version(root, file)
    plan = plan_of_tree(root, text, file, limits)
    _parsed.put(key, plan, size_in_cache(text, root))
    return plan


def plan_of_tree(root: Node, text: bytes, file: str, limits: Limits) -> Plan:
    """Do as `parse` for the nodes `root`, which were read from `text`. The result is not cached."""
    source = text_of(text, file, limits)
    reader = Reader(file, source, limits)
    plan = _plan(reader, root, hashlib.sha256(text).hexdigest())
    if reader.problems:
        raise invalid(pointed(reader.problems, source))
    return plan


def size_in_cache(text: bytes, root: Node) -> int:
    """Estimate a parsed plan's size in bytes. `root.nodes` also counts the copies that YAML aliases make."""
    return 10 * len(text) + 200 * root.nodes


def _refuse_former_version(root: Node, file: str) -> None:
    node = root.value.get("apiVersion") if isinstance(root.value, dict) else None
    if node is None or node.value not in FORMER:
        return
    hint = f"run `aip plan upgrade {file}`"
    if not file.endswith((".yaml", ".yml", ".json")):  # The plan may be a map in a program.
        hint = f"run `aip plan upgrade FILE`, or write apiVersion: {v.API_VERSION} if the plan has no file"
    problem = Problem(
        "plan.version", file, node.line, node.column, f"{node.value} is no longer supported", hint
    )
    raise PlanInvalid(f"{file} has a former apiVersion", hint=hint, problems=[asdict(problem)])


def _plan(reader: Reader, root: Node, digest: str) -> Plan:
    found = reader.section(root, PLAN, "the plan")
    if isinstance(root.value, dict):
        _check_header(reader, found)
    name, labels, description = _metadata(found)
    if (untrusted := found.read("untrusted")) != "allow":
        labels[PLAN_SETTING] = untrusted
    if "transcripts" in found:
        labels[v.TRANSCRIPTS] = found.read("transcripts")
    base, limits = defaults(found), plan_limits(found)
    slow_s, timeout_s = (found.read(key) if key in found else 0.0 for key in ("slow_step", "step_timeout"))
    inputs = {
        name: input_spec(reader, name, entry, found["inputs"].keys[name])
        for name, entry in (found.read("inputs", what="inputs") or {}).items()
    }
    agents = _agents(reader, found, inputs)
    refuse_unused_price(reader, found, limits, agents.values())
    written = found["limits"].value if "limits" in found else None
    if models_of(agents.values()) and not (isinstance(written, dict) and "concurrency" in written):
        # Raise the default concurrency to the total number of replicas. This is safe: each model limits its own calls.
        replicas = sum(agent.replicas_max for agent in agents.values())
        limits = replace(limits, concurrency=max(limits.concurrency, min(replicas, v.CONCURRENCY_MAX)))
    together = _together(found, agents.values())
    drafts = _drafts(reader, found, "tasks", base, agents)
    closing_drafts = _drafts(reader, found, "finally", base, agents)
    tasks = {name: _linked(reader, draft, drafts, inputs) for name, draft in drafts.items()}
    closing = _linked_closing(reader, closing_drafts, drafts, inputs)
    tasks = _without_implied_retries(found, "tasks", tasks)
    closing = _without_implied_retries(found, "finally", closing)
    _refuse_cycle(reader, tasks)
    _refuse_cycle(reader, closing)
    refuse_unused_labels(reader, found, limits, [*tasks.values(), *closing.values()])
    budgets = {"limits.budget": limits.budget} | {
        f"tasks.{spec.name}.budget": spec.budget for spec in tasks.values()
    }
    refuse_unpriced(reader, agents.values(), budgets)
    outputs = {}
    for key, node in (found.read("outputs", what="outputs") or {}).items():
        outputs[key], references = reader.template(node, f"outputs.{key}")
        for reference in references:
            _check_reference(reader, reference, drafts, inputs, item_known=False)
    plan = Plan(
        name,
        labels,
        inputs,
        limits,
        agents,
        tasks,
        outputs,
        digest,
        closing,
        base,
        together,
        description,
        refuses_ungoverned=found.read("ungoverned") == "refuse",
        chat_approvals=found.read("chat_approvals"),
        rolls_back=found.read("on_failing_update") == "rollback",
        retry_after_update_s=found.read("retry_after_update", what="retry_after_update"),
        shows_approvers_steps=found.read("approvers_see") == "steps",
        step_limits_s=(slow_s, timeout_s) if slow_s or timeout_s else None,
        repeated_tools=tuple(found.read("repeat_framework_tools"))
        if "repeat_framework_tools" in found
        else None,
    )
    owned = {
        server.name: replace(server, config={**server.config, "session": "person"})
        for server in servers_without_owner(plan)
    }
    plan = replace(plan, agents={**agents, **owned})
    if any(key in found for key in v.ENVIRONMENT_KEYS):
        from .environment import environment

        plan = replace(plan, environment=environment(found, plan))
    if "rules" in found:
        from .rules import rules

        plan = replace(plan, rules=rules(found))
    if "tasks" not in found and "agents" in found:
        _check_service(reader, found, plan)
    for spec in plan.agents.values():
        if (spec.message_limits or spec.priority) and spec.name not in plan.serves:
            key = "message_limits" if spec.message_limits else "priority"
            message = f"agents.{spec.name}.{key} is only for a service's agent without `key`"
            hint = (
                "remove it; a run has `limits.concurrency`, and a `priority` for each task"
                if tasks
                else "remove one of the two"
            )
            reader.problem("plan.value", spec.position, message, hint)
    if "schedules" in found:
        from .schedules import schedules

        declared = tuple(schedules(found))
        places = {
            each.name: found.reader.position(found["schedules"].keys[each.name]) for each, _ in declared
        }
        plan = replace(plan, schedules=declared, schedule_positions=places)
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
    for key, wanted in (("apiVersion", v.API_VERSION), ("kind", KIND)):
        hint = f"write {key}: {wanted}"
        if key not in found:
            reader.missing(found.node, key, hint)
        elif found[key].value != wanted:
            reader.problem("plan.version", found[key], f"{key} must be {wanted}", hint)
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
    if (section := plan.read("metadata", what="metadata")) is None:
        return "", {}, ""
    labels = section.values("labels", section.read("labels"))
    return section.read("name") or "", labels, section.read("description") or ""


def _untrusted(reader: Reader, node: Node, what: str) -> str:
    """Parse the plan's `untrusted` setting into "allow", "deny" or "approval".

    Any approvers are appended, as in "approval role:approver user:ada".
    """
    if isinstance(node.value, dict):
        section = reader.section(node, UNTRUSTED, "untrusted")
        approvers = " ".join(section.read("approvers") or ())
        if "approvers" in section and (
            section["approvers"].value == [] or len(approvers) > v.UNTRUSTED_CHARS_MAX
        ):
            message = f"untrusted.approvers must have 1 to {v.UNTRUSTED_CHARS_MAX} characters in all"
            section.problem("approvers", "plan.value", message, _APPROVERS_HINT)
        return f"approval {approvers}"
    if node.value not in _TREATMENTS:
        reader.problem(
            "plan.value",
            node,
            "untrusted must be approval, deny or allow, or name approvers",
            "with allow only the policy decides",
        )
    return str(node.value)


def _transcripts(reader: Reader, node: Node, what: str) -> str:
    """Parse the plan's `transcripts` setting into a string: "off", or the retention time in seconds."""
    if node.value is False or node.value == "off":
        return "off"
    kept_s = duration_s(node.value) if isinstance(node.value, str) else None
    if kept_s is None or not v.TRANSCRIPTS_S_MIN <= kept_s <= v.TRANSCRIPTS_S_MAX:
        message = f"transcripts must be off, or a duration from 1m to {v.TRANSCRIPTS_S_MAX // 86_400:g}d"
        reader.problem("plan.value", node, message, "such as transcripts: 7d")
        return ""
    return str(int(kept_s))


def _agents(reader: Reader, found: Section, inputs: Mapping[str, InputSpec]) -> dict[str, AgentSpec]:
    """Parse the plan's agents, models and tool servers, keyed by the names that tasks use."""
    agents: dict[str, AgentSpec] = {}
    if "agents" in found:
        node = found["agents"]
        for name, entry in found.read("agents", what="agents").items():
            section = name.partition(".")[0]
            if section in _PARTS and "." in name:
                message = f"{quoted(name)} cannot be a name under agents: it belongs to the section {section}"
                reader.problem("plan.name", node.keys[name], message, "choose another name")
            agents[name] = agent(reader, name, entry, node.keys[name])
            if isinstance(entry.value, dict) and "key" in entry.value:
                agents[name] = replace(agents[name], key=_key(reader, agents[name], entry, inputs))
    if "models" in found:
        from .models import model

        for name, entry in found.read("models", what="models").items():
            agents[f"models.{name}"] = model(reader, name, entry, found["models"].keys[name])
    for name, entry in (found.read("tools", what="tools") or {}).items():
        agents[f"tools.{name}"] = tool_server(reader, name, entry, found["tools"].keys[name])
    return agents


def _key(reader: Reader, agent: AgentSpec, node: Node, inputs: Mapping[str, InputSpec]) -> Template | None:
    """Parse the `key` of an agent that all runs share."""
    what, key = f"agents.{agent.name}.key", node.value["key"]
    if AGENT.keys["key"].type.read(reader, key, what) is None:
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


def _together(plan: Section, agents: Iterable[AgentSpec]) -> bool:
    """Parse `together`, and report a problem if it is true while the plan's agents need different kinds of nodes."""
    if not plan.read("together", what="together"):
        return False
    own = (agent for agent in agents if not agent.use.startswith(OWN_CODE))
    kinds = {"the control node" if agent.data else agent.node: agent.name for agent in own}
    if len(kinds) > 1:
        listing = ", ".join(f"{name} on {kind or 'an ordinary one'}" for kind, name in sorted(kinds.items()))
        message = (
            f"agents that are together run on one node, but these need nodes of different kinds: {listing}"
        )
        plan.reader.problem(
            "plan.value", plan["together"], message, "give them the same `node` or `data`, or remove together"
        )
    return True


def _drafts(
    reader: Reader, found: Section, section: str, base: Defaults, agents: Mapping[str, AgentSpec]
) -> dict[str, TaskDraft]:
    if section not in found:
        return {}
    node = found[section]
    entries = found.read(section, what=section)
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
    entries = PLAN.keys["tasks"].type.read(reader, root, "tasks")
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


# Keys


def _by_name(item: ValueType) -> ValueType:
    """Declare a map whose names can be used in expressions."""
    return named(v.NAME_FORM, _NAME_HINT, item, v.RESERVED_NAMES)


def _models() -> ValueType:
    from .models import MODEL

    return named(v.PART_FORM, _PART_HINT, MODEL)


def _schedules() -> ValueType:
    from .schedules import SCHEDULES

    return SCHEDULES


def _triggers() -> ValueType:
    from .triggers import TRIGGERS

    return TRIGGERS


METADATA = map_of(
    {
        "name": Key(
            text(v.PLAN_NAME_FORM, _AGENT_HINT),
            "Runs, services and policies know the plan by this name. It consists of lower-case letters, "
            "digits, `-`, `_` and `.`.",
            required="give the plan a name",
        ),
        "description": Key(
            TEXT, "This text says what the plan is for. People and models choose a published plan by it."
        ),
        "labels": Key(
            replace(of_kind(dict, "a map of texts", type="object", additionalProperties=TEXT), item=TEXT),
            "Each message of a run carries these labels, which policies can use.",
        ),
    }
)
UNTRUSTED = map_of(
    {
        "approvers": Key(
            replace(
                texts(v.PERSON_OR_ROLE_FORM, _APPROVERS_HINT),
                schema={"type": "array", "minItems": 1, "items": text(v.PERSON_OR_ROLE_FORM)},
            ),
            "One of these persons approves each write that follows untrusted text, written as `user:NAME` "
            "or `role:NAME`. If the policy tracks untrusted text itself, the policy names the approvers "
            "instead.",
            required=_APPROVERS_HINT,
        )
    }
)
PLAN = map_of(
    {
        "apiVersion": Key(
            choice([v.API_VERSION]),
            "The plan is written in this version of the format.",
            required=True,
        ),
        "kind": Key(
            replace(choice([KIND]), schema={"const": KIND}),
            "This says that the file is a plan.",
            required=True,
        ),
        "metadata": Key(METADATA, "These settings name and describe the plan.", required=True),
        "inputs": Key(
            _by_name(replace(INPUT, schema={"$ref": "#/$defs/input", "required": ["type"]})),
            "A run is given these values, as in `aip submit plan.yaml -i name=value`. An input without a "
            "`default` must be given, unless it has `required: false`.",
        ),
        "defaults": Key(DEFAULTS, "These settings apply to every task that does not set its own."),
        "limits": Key(
            LIMITS, "These settings limit the time, the concurrency and the spending of a whole run."
        ),
        "agents": Key(
            named(v.AGENT_FORM, _AGENT_HINT, AGENT),
            "These agents do the plan's work. Tasks refer to them by name.",
        ),
        "together": Key(
            BOOLEAN,
            "With `true`, all agents of the plan's own code run on one node, so that they can pass each "
            "other files.",
            False,
        ),
        "models": Key(
            _models,
            "Agents may ask these language models. Each model becomes an agent named `models.NAME`.",
        ),
        "tools": Key(
            named(v.PART_FORM, _PART_HINT, TOOL),
            "Agents may call the tools of these MCP servers. Each server becomes an agent named "
            "`tools.NAME`.",
        ),
        "tasks": Key(
            _by_name(TASK).having(minProperties=1),
            "A run consists of these tasks. Each starts when the tasks that it needs or refers to have "
            "ended. A plan without tasks is a service, whose agents answer calls.",
        ),
        "finally": Key(
            _by_name(CLOSING_TASK).having(minProperties=1),
            "These tasks run last, whether the run has succeeded, failed or been cancelled. They do not run "
            "after a kill. "
            "They cannot have `gate`, `budget`, `compensate`, `plan` or `rates`.",
        ),
        "transcripts": Key(
            ValueType(
                "`off`, or a duration",
                {"anyOf": [{"enum": ["off", False]}, text(DURATION_FORM)]},
                _transcripts,
            ),
            "Transcripts of the agents' work are kept this long, from `1m` to `3660d`. With `off`, they are "
            "kept only while their work needs them.",
            "30d",  # The parser leaves this to `aip.runtime.transcripts.lifetime`.
        ),
        "rules": Key(
            ValueType(
                "a file name, a list or a map",
                {"anyOf": [text(v.LOCAL_PATH_FORM), {"type": "array"}, {"type": "object"}]},
                text(v.LOCAL_PATH_FORM, v.RULES_HINT).read,
            ),
            "These rules allow, deny or require approval of the plan's calls. Name a file such as "
            "`rules.yaml`, or write a list of rules, or a map with the keys of such a file.",
        ),
        "untrusted": Key(
            replace(either(choice(_TREATMENTS), UNTRUSTED, bool), read=_untrusted),
            "After an agent has read untrusted text, such as a web page, each of its writes needs a "
            "person's `approval`, is refused (`deny`), or is left to the policy (`allow`). "
            "`{approvers: […]}` names the persons who approve.",
            "approval",
        ),
        "chat_approvals": Key(
            choice(("background", "blocking")),
            "While a turn of a chat waits for an approval, the chat goes on (`background`) or waits too "
            "(`blocking`).",
            "background",
        ),
        "approvers_see": Key(
            choice(("call", "steps")),
            "With `call`, approvers see only the call that they decide on. With `steps`, they also see the "
            "request and the steps that led to it.",
            "call",
        ),
        "on_failing_update": Key(
            choice(("alert", "rollback")),
            "If this version of a service clearly fails more often than the one before, a person decides "
            "(`alert`), or the previous version returns and retries the failed messages (`rollback`). "
            "An application only alerts.",
            "alert",
        ),
        "retry_after_update": Key(
            DURATION,
            "After each change of a service's code, the messages that have failed in earlier code are retried, "
            "if they were first sent at most this long ago. Without this key, AIP only names them.",
        ),
        "ungoverned": Key(
            choice(("allow", "refuse")),
            "An agent's code may send a request to a model's vendor that no model of the plan answers, so "
            "that no rule or budget covers it. This key says whether to `allow` or `refuse` such a request.",
            "refuse",
        ),
        "repeat_framework_tools": Key(
            texts(v.TOOL_PATTERN_FORM, "write names of tools, such as search or get_*"),
            "These tools of agent frameworks are safe to run again after a crash or an error. `*` stands "
            "for any text. Without this key, none of them is repeated.",
        ),
        "slow_step": Key(
            duration(), "A `ctx.step` that has not returned for this long is listed as slow.", "30s"
        ),
        "step_timeout": Key(
            duration(),
            "A `ctx.step` that has not returned for this long ends its attempt, and runs again in the next one.",
            "10m",
        ),
        "env": Key(
            variables(v.VARIABLE_FORM, has_words=False),
            "The plan's own code gets these environment variables. Write a secret as `secret:NAME`.",
        ),
        "env_file": Key(
            either(
                text(v.LOCAL_PATH_FORM, "write env_file: .env"),
                texts(v.LOCAL_PATH_FORM, "name a file"),
                lambda value: not isinstance(value, str),
            ),
            "The plan's own code also gets the environment variables in this file, such as `.env`, or in "
            "these files. They are read at each submission.",
        ),
        "workdir": Key(
            text(v.LOCAL_PATH_FORM, "write workdir: ."),
            "The plan's own agents work in this folder, relative to the plan. With `.`, their relative "
            "paths reach the project's real files.",
        ),
        "scratch_files": Key(
            texts(v.LOCAL_PATH_FORM, "such as cache/*"),
            "Agents may write these files in the copy of the code that they run from, such as `cache/*`. An "
            "update of the code loses these files.",
        ),
        "outputs": Key(
            _by_name(of_kind(object, "any value")),
            "A run returns these values as its result. Expressions in `${{ … }}` may refer to `inputs`, "
            "`run` and `tasks`.",
        ),
        "schedules": Key(
            _schedules,
            "A service runs these other plans at set times. The schedules are updated and ended with the "
            "service.",
        ),
        "triggers": Key(
            _triggers,
            "These triggers send messages to a service's agents, at set times or when a signed webhook "
            "arrives.",
        ),
    },
    v.NOT_YET["plan"],
)
