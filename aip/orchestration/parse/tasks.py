"""Parses `tasks:`, `finally:` and `defaults:` of a plan, including each task's retries, gate, vote or auction.

Each task is parsed into a `TaskDraft`. Its expressions may refer to other tasks, so `plan_file` resolves these references after
all tasks are parsed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from ...base.formats.text_file import nearest
from ...base.ids import COUNCIL
from ...runtime.backoff import Backoff
from ..expressions.expression import Template
from ..plan import (
    CREDITS,
    USD_MICRO,
    AgentSpec,
    Compensation,
    Defaults,
    Gate,
    Market,
    Method,
    OutputRule,
    Priority,
    Retry,
    Role,
    TaskSpec,
    Tolerance,
    Vote,
    When,
)
from . import vocabulary as v
from .document import Node
from .inputs import value_schema
from .problem import quoted
from .reader import LocatedReference, Reader, Section

GATE_FIELDS = frozenset({"gate", "needs", "if", "when", "rates"})
CALL_FIELDS = frozenset({"agent", "capability", "assign", "heartbeat", "may"})
# The default timeout of compensations and `finally` tasks, so that a run always ends.
LAST_TIMEOUT_S = 300.0
# The default time for a bid: long enough to assess the work, and short enough that a lost bidder causes little delay.
BID_TIMEOUT_S = 5.0

_WHENS = tuple(map(str, When))
_CAPABILITY_HINT = "write a name or domain.name in lower case, or a tool as its server names it"
_PLAN_FILE_HINT = "name a file beside this plan or in a folder below it, such as ./other.yaml"


@dataclass(slots=True)
class TaskDraft:
    """A task whose references are not resolved yet."""

    spec: TaskSpec
    references: list[LocatedReference]
    item_references: list[LocatedReference]  # References in keys that may use `item` and `index`.
    needs: list[tuple[str, Node]]
    node: Node
    # These references are evaluated after all work has ended, so they add no dependencies.
    late_references: list[LocatedReference] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _Candidates:
    """The agents that a task can be assigned to: the one that its `agent` names, and all agents of the plan."""

    node: Node | None
    name: str | None
    agents: Mapping[str, AgentSpec]


def task(
    reader: Reader,
    name: str,
    node: Node,
    place: tuple[int, int],
    base: Defaults,
    agents: Mapping[str, AgentSpec],
    role: Role = Role.WORK,
) -> TaskDraft:
    """Parse an entry of `tasks:`, or of `finally:` if `role` is CLOSE."""
    section, what = ("task", f"tasks.{name}") if role is Role.WORK else ("closing_task", f"finally.{name}")
    fields = reader.section(node, section, what)
    references: list[LocatedReference] = []
    item_references: list[LocatedReference] = []
    late_references: list[LocatedReference] = []

    def template(key: str) -> Template:
        parsed, refers = reader.template(fields[key], fields.path(key))
        item_references.extend(refers)
        return parsed

    def whole(key: str, also: type) -> Template | None:
        read = reader.whole_expression(fields[key], fields.path(key), also) if key in fields else None
        references.extend(read[1] if read else [])
        return read[0] if read else None

    if "with" in fields:
        reader.is_kind(fields["with"], dict, fields.path("with"), "a map of arguments")
    when = fields.choice("when", _WHENS)
    agent = _known_agent(fields, agents)
    # A named agent may be an MCP server, so accept any valid MCP tool name as its capability. For other agents, `check` later
    # verifies that the capability exists.
    capability = fields.text(
        "capability", v.TOOL_FORM if "agent" in fields else v.CAPABILITY_FORM, _CAPABILITY_HINT
    )
    if "gate" not in fields and "plan" not in fields:
        fields.require("capability", "name what the agent has to do, or add a gate instead")
    _refuse_mixed_kinds(fields)
    assignment = _assign(fields, _Candidates(fields.entries.get("agent"), agent, agents))
    spec = TaskSpec(
        name=name,
        agent=agent,
        capability=capability,
        arguments=template("with") if "with" in fields else Template({}),
        for_each=whole("for_each", list),
        condition=whole("if", bool),
        when=When(when) if when else When.ALL_OK,
        retry=retry(fields, base.retry),
        timeout_s=fields.duration_s("timeout")
        if "timeout" in fields
        else base.timeout_s or (None if role is Role.WORK else LAST_TIMEOUT_S),
        deadline_s=fields.duration_s("deadline"),
        idempotency_key=template("idempotency_key") if fields.text("idempotency_key") is not None else None,
        gate=_gate(fields, references),
        vote=assignment if isinstance(assignment, Vote) else None,
        budget=fields.amounts("budget"),
        position=reader.position(place),
        role=role,
        priority=_priority(fields),
        max_parallel=_max_parallel(fields),
        allow_failures=_tolerance(fields),
        labels=_labels(fields),
        may=_may(fields),
        heartbeat_s=fields.duration_s("heartbeat"),
        output=_output(fields),
        compensate=_compensation(fields, agent, base, agents, late_references),
        market=assignment if isinstance(assignment, Market) else None,
        plan=fields.text("plan", v.PLAN_FILE_FORM, _PLAN_FILE_HINT),
        rates=fields.text("rates"),
        needs=tuple(dict(needs := fields.texts("needs"))),
    )
    if spec.rates is not None:  # A task can be rated only after it has ended.
        needs.append((spec.rates, fields["rates"]))
    return TaskDraft(spec, references, item_references, needs, node, late_references)


def _refuse_mixed_kinds(found: Section) -> None:
    """Report keys that mix the three kinds of task: a call of an agent, a `gate`, and a run of another `plan`."""
    if "gate" in found:
        for key in sorted(set(found.entries) - GATE_FIELDS):
            message = f"{found.what} is a gate, which has no {quoted(key)}"
            found.problem(key, "plan.gate", message, "move it to a task of its own")
    elif "plan" in found:
        for key in sorted(set(found.entries) & CALL_FIELDS):
            message = f"{found.what} runs a plan, so it has no {quoted(key)}"
            found.problem(key, "plan.subplan", message, "move it to a task of its own")


def _known_agent(found: Section, agents: Mapping[str, AgentSpec]) -> str | None:
    name = found.text("agent")
    if name is not None and name not in agents:
        _refuse_unknown_agent(found.reader, found["agent"], name, agents)
        return None
    return name


def _refuse_unknown_agent(reader: Reader, node: Node, name: str, agents: Mapping[str, AgentSpec]) -> None:
    known = f"the plan has {', '.join(list(agents)[:10])}" if agents else "add it under `agents`"
    message = f"there is no agent {quoted(name)}"
    reader.problem("plan.unknown_agent", node, message, nearest(name, agents) or known)


# Defaults and retries


def defaults(reader: Reader, node: Node) -> Defaults:
    section = reader.section(node, "defaults", "defaults")
    return Defaults(section.duration_s("timeout"), retry(section, Retry()))


def retry(section: Section, base: Retry) -> Retry:
    """Parse the section's `retry`, taking unset values from `base`."""
    settings = section.section("retry", "retry")
    if settings is None:
        return base
    on = base.on
    if "on" in settings:
        families = settings.texts("on")
        for name, item in families:
            if name not in v.RETRY_ON:
                hint = nearest(name, v.RETRY_ON) or f"one of {', '.join(v.RETRY_ON)}"
                settings.reader.problem(
                    "plan.value", item, f"{settings.path('on')} cannot be {quoted(name)}", hint
                )
        on = frozenset(name for name, _ in families)
    return Retry(
        settings.integer("attempts", 1, v.ATTEMPTS_MAX) or base.attempts, _backoff(settings, base.backoff), on
    )


def _backoff(section: Section, base: Backoff) -> Backoff:
    settings = section.section("backoff", "backoff")
    if settings is None:
        return base
    initial_s, max_s = settings.duration_s("initial"), settings.duration_s("max")
    factor, jitter = settings.number("factor", 1, 100), settings.number("jitter", 0, 1)
    backoff = Backoff(
        base.initial_s if initial_s is None else initial_s,
        base.factor if factor is None else factor,
        base.max_s if max_s is None else max_s,
        base.jitter if jitter is None else jitter,
    )
    if backoff.initial_s > backoff.max_s:
        message = f"{settings.what}: initial ({backoff.initial_s:g}s) is longer than max ({backoff.max_s:g}s)"
        settings.reader.problem("plan.value", settings.node, message, "raise max, or lower initial")
    return backoff


# Single keys


def _priority(found: Section) -> Priority:
    chosen = found.choice("priority", v.PRIORITIES)
    return Priority[chosen.upper()] if chosen else Priority.NORMAL


def _may(found: Section) -> tuple[str, ...]:
    """Parse `may`, the capabilities that a task's work may call. An empty list is an error: it could mean "no limit"."""
    if "may" not in found:
        return ()
    # Imported late because few plans need it.
    from ...runtime.guard.credential import CAPABILITIES_FORM, PATTERNS_MAX

    reader, node, what = found.reader, found["may"], found.path("may")
    names = found.texts("may")
    for name, item in names:
        if not re.match(CAPABILITIES_FORM, name):
            hint = "write AGENT.CAPABILITY, such as tools.git.git_log, or AGENT.* for everything of one agent"
            reader.problem("plan.value", item, f"{what} cannot be {quoted(name)}", hint)
    if node.value == []:
        reader.problem("plan.value", node, f"{what} is empty", "remove it to set no limit")
    elif len(names) > PATTERNS_MAX:
        reader.problem("plan.value", node, f"{what} has {len(names)} names; the limit is {PATTERNS_MAX}")
    return tuple(name for name, _ in names)


def _max_parallel(found: Section) -> int | None:
    _require_for_each(found, "max_parallel")
    return found.integer("max_parallel", 1, v.CONCURRENCY_MAX)


def _tolerance(found: Section) -> Tolerance | None:
    """Parse `allow_failures`, which is a number of items or a percentage of them."""
    _require_for_each(found, "allow_failures")
    if "allow_failures" in found and isinstance(found["allow_failures"].value, str):
        text = found.text(
            "allow_failures", v.PERCENT_FORM, "write a number of items, or a percentage such as 20%"
        )
        return None if text is None else Tolerance(percent=float(text.rstrip("%")))
    count = found.integer("allow_failures", 0, found.reader.limits.fan_out_max)
    return None if count is None else Tolerance(count)


def _require_for_each(found: Section, key: str) -> None:
    if key in found and "for_each" not in found:
        message = f"{found.path(key)} is for tasks with for_each only"
        found.reader.problem("plan.value", found[key], message, f"remove {key}, or add for_each")


def _labels(found: Section) -> dict[str, str]:
    if "labels" not in found:
        return {}
    reader, what = found.reader, found.path("labels")
    entries = reader.entries(found["labels"], what, v.LABEL_FORM, v.LABEL_HINT, v.RESERVED_LABELS)
    if len(entries) > v.LABELS_MAX:
        message = f"{found.what} has {len(entries)} labels; the limit is {v.LABELS_MAX}"
        reader.problem("plan.value", found["labels"], message)
    read = {key: reader.text(value, f"{what}.{key}", v.LABEL_VALUE_FORM) for key, value in entries.items()}
    return {key: value for key, value in read.items() if value is not None}


def _output(found: Section) -> OutputRule | None:
    rule = found.section("output", "output")
    if rule is None:
        return None
    if not rule.entries:
        rule.require("schema", "add a schema for the result, a ttl, or the field that has files")
    return OutputRule(
        value_schema(rule.reader, rule["schema"], rule.path("schema")) if "schema" in rule else None,
        rule.duration_s("ttl"),
        rule.reader.position((rule.node.line, rule.node.column)),
        rule.text("files", v.NAME_FORM, "name a field of the result") or "",
    )


def _compensation(
    found: Section,
    agent: str | None,
    base: Defaults,
    agents: Mapping[str, AgentSpec],
    references: list[LocatedReference],
) -> Compensation | None:
    section = found.section("compensate", "compensate")
    if section is None:
        return None
    reader = section.reader
    if "agent" in section:
        agent = _known_agent(section, agents)
    section.require("capability", "name the capability that undoes the task")
    arguments = Template({})
    if "with" in section and reader.is_kind(
        section["with"], dict, section.path("with"), "a map of arguments"
    ):
        arguments, refers = reader.template(section["with"], section.path("with"))
        references.extend(refers)
    return Compensation(
        agent,
        section.text("capability", v.TOOL_FORM, _CAPABILITY_HINT) or "",
        arguments,
        retry(section, base.retry),
        section.duration_s("timeout") or base.timeout_s or LAST_TIMEOUT_S,
        reader.position((section.node.line, section.node.column)),
    )


def _gate(found: Section, references: list[LocatedReference]) -> Gate | None:
    gate = found.section("gate", "gate")
    if gate is None:
        return None
    gate.require("question", "write the question that a person has to answer")
    question = Template("")
    if gate.text("question") is not None:
        question, refers = gate.reader.template(gate["question"], gate.path("question"))
        references.extend(refers)
    default = gate.choice("default", v.DECISIONS)
    key = "exclude_requester"
    excludes = (
        key in gate
        and gate.reader.is_kind(gate[key], bool, gate.path(key), "true or false")
        and gate[key].value
    )
    approvers = _approvers(gate)
    if excludes and any(name.startswith("council:") for name in approvers):
        gate.problem(key, "plan.value", f"{gate.path(key)} does not go with a council", "leave it out")
    return Gate(question, approvers, gate.duration_s("expires"), default or "deny", None, excludes is True)


def _approvers(gate: Section) -> tuple[str, ...]:
    """Parse a gate's approvers: users and roles, or a single council. An empty list is an error: it could mean "anybody"."""
    what = gate.path("approvers")
    names = gate.texts("approvers")
    for name, item in names:
        if not re.match(v.APPROVER_FORM, name):
            message = f"{what} cannot be {quoted(name)}"
            gate.reader.problem("plan.value", item, message, "write user:NAME or role:NAME, or council:NAME")
        elif name.startswith(COUNCIL) and len(names) > 1:
            hint = "give the other approvers a gate of their own"
            gate.reader.problem("plan.value", item, f"{name} must be the only one of {what}", hint)
    if "approvers" in gate and gate["approvers"].value == []:
        hint = "remove it to let everybody decide who may approve runs"
        gate.reader.problem("plan.value", gate["approvers"], f"{what} is empty", hint)
    return tuple(name for name, _ in names)


# assign: one agent, a vote of several, or an auction among them


def _assign(section: Section, who: _Candidates) -> Vote | Market | None:
    """Parse `assign` into a vote or an auction. Return None if a single agent does the task."""
    assign = section.section("assign", "assign")
    if assign is None:
        return None
    assign.require("mode", f"one of {', '.join(v.ASSIGN_MODES)}")
    mode = assign.choice("mode", v.ASSIGN_MODES, v.NOT_YET_VALUES["mode"]) if "mode" in assign else "direct"
    if mode is None:
        return None
    for key in assign.entries:
        if key != "mode" and key not in v.ASSIGN_FIELDS[mode]:
            modes = " and ".join(name for name, keys in v.ASSIGN_FIELDS.items() if key in keys)
            assign.problem(
                key, "plan.value", f"{assign.path(key)} is for mode: {modes} only", f"remove {key}"
            )
    if mode == "vote":
        return _vote(assign, who)
    return _market(assign, who) if mode == "market" else None


def _vote(found: Section, who: _Candidates) -> Vote | None:
    if "voters" not in found:
        found.require("voters", "write a number of replicas, or a list of agents")
        return None
    voters = _voters(found, who)
    majority = len(voters) // 2 + 1
    threshold = found.number("threshold", 0.5, math.nextafter(1, 0))
    return Vote(
        voters,
        (found.integer("quorum", 1, len(voters)) if voters else None) or majority,
        0.5 if threshold is None else threshold,
        _method(found),
        _weights(found, voters),
        found.choice("weight", v.WEIGHTS) is not None,
        found.duration_s("deadline"),
    )


def _voters(found: Section, who: _Candidates) -> tuple[str, ...]:
    reader, node, what = found.reader, found["voters"], found.path("voters")
    if isinstance(node.value, list):
        if who.node is not None:
            reader.problem("plan.value", who.node, f"{what} names the agents already", "remove `agent`")
        return _agents(found, "voters", who)
    number = found.integer("voters", 1, v.VOTERS_MAX)
    if number is None:
        return ()
    if who.node is None:
        message = f"{what} is a number of replicas, but the task names no agent"
        reader.problem("plan.missing", node, message, "add `agent` to the task, or list the voters by name")
        return ()
    if who.name is not None and who.agents[who.name].replicas_max < number:
        replicas = who.agents[who.name].replicas_max
        message = f"{number} voters need as many replicas, but {quoted(who.name)} has at most {replicas}"
        reader.problem("plan.voters", node, message, f"set agents.{who.name}.replicas to {number}")
    return (who.name or "",) * number


def _method(found: Section) -> Method:
    """Return the vote's counting method, which must be weighted if and only if the plan gives `weights` or `weight`."""
    weight_keys = [key for key in ("weights", "weight") if key in found]
    if len(weight_keys) > 1:
        message = f"{found.what} has both weights and weight"
        found.reader.problem("plan.value", found["weight"], message, "keep one of them")
    chosen = found.choice("method", v.VOTE_METHODS, v.NOT_YET_VALUES["method"])
    method = Method(chosen) if chosen else Method.WEIGHTED if weight_keys else Method.MAJORITY
    if method is Method.WEIGHTED and not weight_keys:
        message = f"{found.path('method')} is weighted, but the votes have no weights"
        found.reader.problem("plan.missing", found["method"], message, "add weights, or weight: reputation")
    elif weight_keys and method is Method.RANKED:
        message = f"{found.path(weight_keys[0])} has no effect, because every ranking counts once"
        found.reader.problem(
            "plan.value", found[weight_keys[0]], message, "remove it, or write method: weighted"
        )
    elif weight_keys:
        method = Method.WEIGHTED
    return method


def _weights(found: Section, voters: tuple[str, ...]) -> dict[str, int] | None:
    if "weights" not in found:
        return None
    reader, node, what = found.reader, found["weights"], found.path("weights")
    entries = reader.entries(node, what, v.AGENT_FORM, "write the names of voters")
    for name in entries:
        if name not in voters and voters:
            hint = nearest(name, voters) or f"the voters are {', '.join(dict.fromkeys(voters))}"
            reader.problem("plan.voters", node.keys[name], f"{quoted(name)} is not among the voters", hint)
    read = {name: reader.integer(entry, f"{what}.{name}", 0, v.WEIGHT_MAX) for name, entry in entries.items()}
    return {name: weight for name, weight in read.items() if weight is not None}


def _market(found: Section, who: _Candidates) -> Market:
    """Parse an auction. The bidders default to all of the plan's agents except its models and tool servers."""
    if who.node is not None:
        message = f"{found.what} chooses the agent by auction"
        found.reader.problem("plan.value", who.node, message, "remove `agent`, or name the bidders")
    found.choice("auction", v.AUCTIONS)
    found.require(
        "max_price", "write the most that one item of the work may cost: 10 credits, or {usd: 0.01}"
    )
    if "bidders" in found:
        bidders = _agents(found, "bidders", who)
    else:
        bidders = tuple(name for name in who.agents if not name.startswith(("models.", "tools.")))
        if not bidders:
            found.require("bidders", "the plan has no agent that could bid: add some under `agents`")
    in_dollars = "max_price" in found and isinstance(found["max_price"].value, dict)
    return Market(
        bidders[: v.VOTERS_MAX],
        (_dollars(found) if in_dollars else found.integer("max_price", 1, v.PRICE_MAX)) or 0,
        found.duration_s("bid_timeout") or BID_TIMEOUT_S,
        found.choice("weight", v.WEIGHTS) is not None,
        USD_MICRO if in_dollars else CREDITS,
    )


def _dollars(found: Section) -> int | None:
    """Parse a `max_price` of the form `{usd: 0.01}` into micro-dollars."""
    node, what = found["max_price"], found.path("max_price")
    if list(node.value) != ["usd"]:
        found.reader.problem("plan.value", node, f"{what} has other keys than usd", "write {usd: 0.01}")
        return None
    return found.reader.usd_micro(node.value["usd"], f"{what}.usd", v.USD_MAX)


def _agents(found: Section, key: str, who: _Candidates) -> tuple[str, ...]:
    names = found.texts(key)
    for name, item in names:
        if name not in who.agents:
            _refuse_unknown_agent(found.reader, item, name, who.agents)
    if isinstance(found[key].value, list) and not 1 <= len(found[key].value) <= v.VOTERS_MAX:
        found.reader.problem(
            "plan.value", found[key], f"{found.path(key)} must name 1 to {v.VOTERS_MAX} agents"
        )
    return tuple(name for name, _ in names)
