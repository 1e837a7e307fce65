"""Parses `tasks:`, `finally:` and `defaults:` of a plan, including each task's retries, gate, vote or auction.

Each task is parsed into a `TaskDraft`. Its expressions may refer to other tasks, so `plan_file` resolves these references after
all tasks are parsed. The keys are declared at the end of this module.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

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
from .inputs import RESULT_SCHEMA
from .problem import quoted
from .reader import (
    AMOUNTS,
    BOOLEAN,
    DURATION,
    NAMES,
    TEXT,
    Key,
    LocatedReference,
    Reader,
    Section,
    ValueType,
    choice,
    either,
    integer,
    map_of,
    named,
    number,
    of_kind,
    text,
    texts,
    usd,
)

GATE_FIELDS = frozenset({"gate", "needs", "if", "when", "rates"})
CALL_FIELDS = frozenset({"agent", "capability", "assign", "heartbeat", "may"})
# The default timeout of compensations and `finally` tasks, so that none of their attempts hangs.
LAST_TIMEOUT_S = 300.0
# The default time for a bid: long enough to assess the work, and short enough that a lost bidder causes little delay.
BID_TIMEOUT_S = 5.0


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
    declared, what = (TASK, f"tasks.{name}") if role is Role.WORK else (CLOSING_TASK, f"finally.{name}")
    # The keys that a `finally` task cannot have are refused here, and then read as if they were left out.
    fields = Section(reader, node, what, reader.section(node, declared, what).entries, TASK.keys)
    references: list[LocatedReference] = []
    item_references: list[LocatedReference] = []
    late_references: list[LocatedReference] = []

    def template(key: str) -> Template:
        parsed, refers = reader.template(fields[key], fields.path(key))
        item_references.extend(refers)
        return parsed

    def whole(key: str) -> Template | None:
        read = fields.read(key)
        references.extend(read[1] if read else [])
        return read[0] if read else None

    fields.read("with")
    when = When(fields.read("when"))
    agent = _known_agent(fields, agents)
    # A named agent may be an MCP server, so accept any valid MCP tool name as its capability. For other agents, `check` later
    # verifies that the capability exists.
    capability = (
        fields.read("capability") if "agent" in fields else fields.read("capability", form=v.CAPABILITY_FORM)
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
        for_each=whole("for_each"),
        condition=whole("if"),
        when=when,
        retry=retry(fields, base.retry),
        timeout_s=fields.read("timeout")
        if "timeout" in fields
        else base.timeout_s or (None if role is Role.WORK else LAST_TIMEOUT_S),
        deadline_s=fields.read("deadline"),
        idempotency_key=template("idempotency_key") if fields.read("idempotency_key") is not None else None,
        gate=_gate(fields, references),
        vote=assignment if isinstance(assignment, Vote) else None,
        budget=fields.read("budget") or {},
        position=reader.position(place),
        role=role,
        priority=Priority[fields.read("priority").upper()],
        max_parallel=_for_items(fields, "max_parallel"),
        allow_failures=_tolerance(fields),
        labels=_labels(fields),
        may=_may(fields),
        heartbeat_s=fields.read("heartbeat"),
        output=_output(fields),
        compensate=_compensation(fields, agent, base, agents, late_references),
        market=assignment if isinstance(assignment, Market) else None,
        plan=fields.read("plan"),
        rates=fields.read("rates"),
        needs=tuple(dict(needs := fields.items("needs"))),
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
    name: str | None = found.read("agent")
    if name is not None and name not in agents:
        _refuse_unknown_agent(found.reader, found["agent"], name, agents)
        return None
    return name


def _refuse_unknown_agent(reader: Reader, node: Node, name: str, agents: Mapping[str, AgentSpec]) -> None:
    known = f"the plan has {', '.join(list(agents)[:10])}" if agents else "add it under `agents`"
    message = f"there is no agent {quoted(name)}"
    reader.problem("plan.unknown_agent", node, message, nearest(name, agents) or known)


# Defaults and retries


def defaults(plan: Section) -> Defaults:
    section = plan.read("defaults", what="defaults")
    return Defaults(section.read("timeout"), retry(section, Retry())) if section else Defaults()


def retry(section: Section, base: Retry) -> Retry:
    """Parse the section's `retry`, taking unset values from `base`."""
    settings = section.read("retry")
    if settings is None:
        return base
    on = base.on
    if "on" in settings:
        families = settings.items("on")
        for name, item in families:
            if name not in v.RETRY_ON:
                hint = nearest(name, v.RETRY_ON) or f"one of {', '.join(v.RETRY_ON)}"
                settings.reader.problem(
                    "plan.value", item, f"{settings.path('on')} cannot be {quoted(name)}", hint
                )
        on = frozenset(name for name, _ in families)
    return Retry(settings.written("attempts") or base.attempts, _backoff(settings, base.backoff), on)


def _backoff(section: Section, base: Backoff) -> Backoff:
    settings = section.read("backoff")
    if settings is None:
        return base
    written = {
        key + BACKOFF.keys[key].type.suffix: settings.written(key)
        for key in ("initial", "max", "factor", "jitter")
    }
    backoff = replace(base, **{name: value for name, value in written.items() if value is not None})
    if backoff.initial_s > backoff.max_s:
        message = f"{settings.what}: initial ({backoff.initial_s:g}s) is longer than max ({backoff.max_s:g}s)"
        settings.reader.problem("plan.value", settings.node, message, "raise max, or lower initial")
    return backoff


# Single keys


def _may(found: Section) -> tuple[str, ...]:
    """Parse `may`, the capabilities that a task's work may call. An empty list is an error: it could mean "no limit"."""
    if "may" not in found:
        return ()
    reader, node, what, declared = (
        found.reader,
        found["may"],
        found.path("may"),
        found.keys["may"].type.schema,
    )
    names = found.items("may")
    for name, item in names:
        if not re.match(declared["items"].schema["pattern"], name):
            hint = "write AGENT.CAPABILITY, such as tools.git.git_log, or AGENT.* for everything of one agent"
            reader.problem("plan.value", item, f"{what} cannot be {quoted(name)}", hint)
    if node.value == []:
        reader.problem("plan.value", node, f"{what} is empty", "remove it to set no limit")
    elif len(names) > (most := declared["maxItems"]):
        reader.problem("plan.value", node, f"{what} has {len(names)} names; the limit is {most}")
    return tuple(name for name, _ in names)


def _for_items(found: Section, key: str) -> Any:
    """Read a key that only a task with `for_each` may have."""
    if key in found and "for_each" not in found:
        message = f"{found.path(key)} is for tasks with for_each only"
        found.reader.problem("plan.value", found[key], message, f"remove {key}, or add for_each")
    return found.read(key)


def _tolerance(found: Section) -> Tolerance | None:
    """Parse `allow_failures`, which is a number of items or a percentage of them."""
    if isinstance(allowed := _for_items(found, "allow_failures"), str):
        return Tolerance(percent=float(allowed.rstrip("%")))
    return None if allowed is None else Tolerance(allowed)


def _labels(found: Section) -> dict[str, str]:
    if len(entries := found.read("labels") or {}) > v.LABELS_MAX:
        message = f"{found.what} has {len(entries)} labels; the limit is {v.LABELS_MAX}"
        found.reader.problem("plan.value", found["labels"], message)
    return found.values("labels", entries) if entries else {}


def _output(found: Section) -> OutputRule | None:
    rule = found.read("output")
    if rule is None:
        return None
    if not rule.entries:
        rule.require("schema", "add a schema for the result, a ttl, or the field that has files")
    return OutputRule(
        rule.read("schema"),
        rule.read("ttl"),
        rule.reader.position((rule.node.line, rule.node.column)),
        rule.read("files") or "",
    )


def _compensation(
    found: Section,
    agent: str | None,
    base: Defaults,
    agents: Mapping[str, AgentSpec],
    references: list[LocatedReference],
) -> Compensation | None:
    section = found.read("compensate")
    if section is None:
        return None
    reader = section.reader
    if "agent" in section:
        agent = _known_agent(section, agents)
    section.require("capability", "name the capability that undoes the task")
    arguments = Template({})
    if section.read("with") is not None:
        arguments, refers = reader.template(section["with"], section.path("with"))
        references.extend(refers)
    return Compensation(
        agent,
        section.read("capability") or "",
        arguments,
        retry(section, base.retry),
        section.read("timeout") or base.timeout_s or LAST_TIMEOUT_S,
        reader.position((section.node.line, section.node.column)),
    )


def _gate(found: Section, references: list[LocatedReference]) -> Gate | None:
    gate = found.read("gate")
    if gate is None:
        return None
    question = Template("")
    if gate.read("question") is not None:
        question, refers = gate.reader.template(gate["question"], gate.path("question"))
        references.extend(refers)
    default, excludes = gate.read("default"), gate.read(key := "exclude_requester")
    approvers = _approvers(gate)
    if excludes and any(name.startswith("council:") for name in approvers):
        gate.problem(key, "plan.value", f"{gate.path(key)} does not go with a council", "leave it out")
    return Gate(question, approvers, gate.read("expires"), default, None, excludes)


def _approvers(gate: Section) -> tuple[str, ...]:
    """Parse a gate's approvers: users and roles, or a single council. An empty list is an error: it could mean "anybody"."""
    what = gate.path("approvers")
    names = gate.items("approvers")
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
    assign = section.read("assign")
    if assign is None:
        return None
    mode = assign.read("mode") if "mode" in assign else "direct"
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
    threshold = found.read("threshold")
    return Vote(
        voters,
        (found.read("quorum", high=len(voters)) if voters else None) or majority,
        threshold,
        _method(found),
        _weights(found, voters),
        found.read("weight") is not None,
        found.read("deadline"),
    )


def _voters(found: Section, who: _Candidates) -> tuple[str, ...]:
    reader, node, what = found.reader, found["voters"], found.path("voters")
    if isinstance(node.value, list):
        if who.node is not None:
            reader.problem("plan.value", who.node, f"{what} names the agents already", "remove `agent`")
        return _agents(found, "voters", who)
    count: int | None = found.read("voters")
    if count is None:
        return ()
    if who.node is None:
        message = f"{what} is a number of replicas, but the task names no agent"
        reader.problem("plan.missing", node, message, "add `agent` to the task, or list the voters by name")
        return ()
    if who.name is not None and who.agents[who.name].replicas_max < count:
        replicas = who.agents[who.name].replicas_max
        message = f"{count} voters need as many replicas, but {quoted(who.name)} has at most {replicas}"
        reader.problem("plan.voters", node, message, f"set agents.{who.name}.replicas to {count}")
    return (who.name or "",) * count


def _method(found: Section) -> Method:
    """Return the vote's counting method, which is weighted by default if the plan gives `weights` or `weight`."""
    weight_keys = [key for key in ("weights", "weight") if key in found]
    if len(weight_keys) > 1:
        message = f"{found.what} has both weights and weight"
        found.reader.problem("plan.value", found["weight"], message, "keep one of them")
    chosen = found.read("method")
    method = Method(chosen) if chosen else Method.WEIGHTED if weight_keys else Method.MAJORITY
    if method is Method.WEIGHTED and not weight_keys:
        message = f"{found.path('method')} is weighted, but the votes have no weights"
        found.reader.problem("plan.missing", found["method"], message, "add weights, or weight: reputation")
    elif weight_keys and method is Method.RANKED:
        message = f"{found.path(weight_keys[0])} has no effect, because every ranking counts once"
        found.reader.problem(
            "plan.value", found[weight_keys[0]], message, "remove it, or write method: weighted"
        )
    return method


def _weights(found: Section, voters: tuple[str, ...]) -> dict[str, int] | None:
    if (entries := found.read("weights")) is None:
        return None
    for name in entries:
        if name not in voters and voters:
            hint = nearest(name, voters) or f"the voters are {', '.join(dict.fromkeys(voters))}"
            found.reader.problem(
                "plan.voters", found["weights"].keys[name], f"{quoted(name)} is not among the voters", hint
            )
    return found.values("weights", entries)


def _market(found: Section, who: _Candidates) -> Market:
    """Parse an auction. The bidders default to all of the plan's agents except its models and tool servers."""
    if who.node is not None:
        message = f"{found.what} chooses the agent by auction"
        found.reader.problem("plan.value", who.node, message, "remove `agent`, or name the bidders")
    found.read("auction")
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
        found.read("max_price") or 0,
        found.read("bid_timeout"),
        found.read("weight") is not None,
        USD_MICRO if in_dollars else CREDITS,
    )


def _dollars(reader: Reader, node: Node, what: str) -> Any:
    """Parse a `max_price` of the form `{usd: 0.01}` into micro-dollars."""
    if list(node.value) != ["usd"]:
        reader.problem("plan.value", node, f"{what} has other keys than usd", "write {usd: 0.01}")
        return None
    return _USD.read(reader, node.value["usd"], f"{what}.usd")


def _agents(found: Section, key: str, who: _Candidates) -> tuple[str, ...]:
    names = found.items(key)
    for name, item in names:
        if name not in who.agents:
            _refuse_unknown_agent(found.reader, item, name, who.agents)
    if isinstance(found[key].value, list) and not 1 <= len(found[key].value) <= v.VOTERS_MAX:
        found.reader.problem(
            "plan.value", found[key], f"{found.path(key)} must name 1 to {v.VOTERS_MAX} agents"
        )
    return tuple(name for name, _ in names)


# Keys


def _capability_patterns() -> ValueType:
    from ...runtime.guard.credential import CAPABILITIES_FORM, PATTERNS_MAX

    return replace(
        NAMES,
        schema={"type": "array", "items": text(CAPABILITIES_FORM), "minItems": 1, "maxItems": PATTERNS_MAX},
    )


def _expression_or(kind: type, name: str, json_type: str) -> ValueType:
    schema = {"anyOf": [text(r"^\s*\$\{\{"), {"type": json_type}]}
    return ValueType(f"an expression, or {name}", schema, partial(Reader.whole_expression, also=kind))


_USD = usd(v.USD_MAX)
_ARGUMENTS = of_kind(dict, "a map of arguments", type="object")
_CAPABILITY = text(v.TOOL_FORM, "write a name or domain.name in lower case, or a tool as its server names it")
_AGENT_NAMES = replace(NAMES, schema={"$ref": "#/$defs/names", "minItems": 1, "maxItems": v.VOTERS_MAX})

BACKOFF = map_of(
    {
        "initial": Key(
            DURATION, "The task waits this long after its first failed attempt.", Backoff().initial_s
        ),
        "factor": Key(
            number(1, 100),
            "Each further wait is this many times as long as the one before.",
            Backoff().factor,
        ),
        "max": Key(DURATION, "The waits stop growing at this length.", Backoff().max_s),
        "jitter": Key(
            number(0, 1),
            "Each wait is made longer or shorter at random, by up to this share of it.",
            Backoff().jitter,
        ),
    }
)
RETRY = map_of(
    {
        "attempts": Key(
            integer(1, v.ATTEMPTS_MAX),
            "A task gets at most this many attempts, including the first.",
            Retry().attempts,
        ),
        "backoff": Key(BACKOFF, "These settings decide how long a task waits between its attempts."),
        "on": Key(
            NAMES.having(items=choice(v.RETRY_ON)),
            "Only these kinds of failure are retried: `transient` errors, a `timeout`, the loss of the "
            "agent (`agent_lost`), or `any` failure.",
            sorted(Retry().on),
        ),
    }
)
DEFAULTS = map_of(
    {
        "timeout": Key(
            DURATION,
            "One attempt of a task may take this long, such as `5m`. Without this key, it has no time limit.",
        ),
        "retry": Key(
            RETRY, "These settings decide when and how often a failed attempt of a task is repeated."
        ),
    }
)
GATE = map_of(
    {
        "question": Key(
            TEXT,
            "The approvers are asked this question. It may contain expressions.",
            required="write the question that a person has to answer",
        ),
        "approvers": Key(
            texts(v.APPROVER_FORM).having(minItems=1),
            "One of these may decide: persons as `user:NAME` or `role:NAME`, or a single `council:NAME`. "
            "Without this key, everybody who may approve runs can decide.",
        ),
        "expires": Key(
            DURATION,
            "The gate waits this long for a decision, such as `24h`. Without this key, it waits "
            "indefinitely.",
        ),
        "default": Key(choice(("approve", "deny")), "This decision applies if the gate expires.", "deny"),
        "exclude_requester": Key(
            BOOLEAN,
            "The requester has submitted the run, or its outermost parent; a scheduled run has none. "
            + v.EXCLUDE_REQUESTER,
        ),
    }
)
ASSIGN = map_of(
    {
        "mode": Key(
            choice(v.ASSIGN_FIELDS, v.NOT_YET_VALUES["mode"]),
            "With `direct`, one agent does the task. With `vote`, several agents answer, and their votes "
            "are counted. With `market`, agents bid for the task.",
            required=f"one of {', '.join(v.ASSIGN_FIELDS)}",
        ),
        "voters": Key(
            either(integer(1, v.VOTERS_MAX), _AGENT_NAMES, lambda value: isinstance(value, list)),
            "A vote asks this many replicas of the task's `agent`, or the agents that are listed here.",
        ),
        "quorum": Key(
            integer(1, v.VOTERS_MAX),
            "A vote needs at least this many valid votes. Without this key, more than half of the voters "
            "must vote.",
        ),
        "method": Key(
            choice((Method.MAJORITY, Method.WEIGHTED, Method.RANKED), v.NOT_YET_VALUES["method"]),
            "With `majority`, all votes count the same, and with `weighted` they count by `weights` or "
            "`weight`. With `ranked`, each vote lists answers, the best first. Without this key, a vote is "
            "weighted if it has weights.",
        ),
        "weights": Key(
            named(v.AGENT_FORM, "write the names of voters", integer(0, v.WEIGHT_MAX)),
            "Each voter's vote counts as often as the number beside its name. A voter that is not named "
            "counts once.",
        ),
        "weight": Key(
            choice(["reputation"]),
            "With `reputation`, each vote counts by its voter's reputation. In an auction, the bid with the "
            "lowest ratio of price to reputation wins.",
        ),
        "deadline": Key(
            DURATION,
            "A vote ends this long after its first voter has started, and later answers do not count.",
        ),
        "auction": Key(
            choice(["vickrey"]),
            "In a `vickrey` auction, the bids are sealed and the lowest wins. The winner earns the "
            "second-lowest price in credits, or its own price in dollars.",
        ),
        "max_price": Key(
            either(
                integer(1, v.PRICE_MAX),
                ValueType(
                    "`{usd: AMOUNT}`",
                    {
                        "type": "object",
                        "properties": {"usd": _USD},
                        "required": ["usd"],
                        "additionalProperties": False,
                    },
                    _dollars,
                ),
                lambda value: isinstance(value, dict),
            ),
            "In an auction, one item of the work may cost at most this many credits, or this many dollars, "
            "as in `{usd: 0.01}`.",
        ),
        "bid_timeout": Key(DURATION, "In an auction, each bidder has this long to answer.", BID_TIMEOUT_S),
        "bidders": Key(
            _AGENT_NAMES,
            "These agents are asked to bid in an auction. Without this key, all under `agents` are asked.",
        ),
        "threshold": Key(
            replace(
                number(0.5, math.nextafter(1, 0)),
                name="a number from 0.5 to less than 1",
                schema={"type": "number", "minimum": 0.5, "exclusiveMaximum": 1},
            ),
            "An answer wins a vote only if it gets more than this share of the votes.",
            Vote((), 0).threshold,
        ),
    }
)
OUTPUT = map_of(
    {
        "schema": Key(RESULT_SCHEMA, "A result that does not match this JSON Schema fails the attempt."),
        "ttl": Key(
            DURATION,
            "A large result is kept this long after the last task that needs it has ended, such as `7d`.",
        ),
        "files": Key(
            text(v.NAME_FORM, "name a field of the result"),
            "This field of the result holds files, as texts by file name. `aip run files` saves them.",
        ),
    }
).having(minProperties=1)
COMPENSATE = map_of(
    {
        "agent": Key(TEXT, "This agent undoes the task. Without this key, the task's own agent does."),
        "capability": Key(
            _CAPABILITY,
            "This capability undoes the task. It may be called more than once, so it must be idempotent.",
            required=True,
        ),
        "with": Key(
            _ARGUMENTS,
            "The capability gets these arguments. They are evaluated after all work has ended, so they may "
            "refer to any task, to `run.state` and to `run.error`. The task's own `outputs` have null for each "
            "unfinished item.",
        ),
        "retry": Key(
            RETRY, "These settings replace those of `defaults.retry` for the call that undoes the task."
        ),
        "timeout": Key(
            DURATION,
            f"One attempt to undo the task may take this long. Without this key, `defaults.timeout` applies, or else "
            f"{LAST_TIMEOUT_S:g} seconds.",
        ),
    }
)
TASK = map_of(
    {
        "agent": Key(
            TEXT,
            "This agent of the plan does the task: a name under `agents`, `models.NAME` or `tools.NAME`. "
            "Without this key, the registry chooses an agent that has the capability.",
        ),
        "capability": Key(
            _CAPABILITY,
            "The task calls this capability of the agent, such as a method with `@aip.capability`.",
        ),
        "with": Key(
            _ARGUMENTS,
            "The capability gets these arguments. Expressions in `${{ … }}` may refer to `inputs`, `tasks` "
            "and `run`, and under `for_each` also to `item` and `index`.",
        ),
        "needs": Key(
            NAMES,
            "The task waits until these tasks have ended. It also waits for the tasks that its expressions "
            "refer to.",
        ),
        "for_each": Key(
            _expression_or(list, "a list", "array"),
            "The task runs once for each item of this list. Its arguments can refer to the item as `item`, "
            "and to its position as `index`.",
        ),
        "if": Key(
            _expression_or(bool, "true or false", "boolean"),
            "The task is skipped if this condition is false. The condition is evaluated once, before "
            "`for_each`.",
        ),
        "when": Key(
            choice(When),
            "The task starts only if the tasks that it waits for have ended like this: all have succeeded "
            "(`all_ok`), none has failed (`none_failed`), at least one has succeeded (`any_ok`), or in any "
            "way (`always`).",
            When.ALL_OK,
        ),
        "retry": Key(
            RETRY, "These settings replace those of `defaults.retry` for this task. The others still apply."
        ),
        "timeout": Key(
            DURATION,
            "One attempt of the task may take this long. Without this key, `defaults.timeout` applies.",
        ),
        "deadline": Key(
            DURATION, "All attempts of the task together may take this long, from the start of the first."
        ),
        "idempotency_key": Key(
            TEXT,
            "This text identifies the work, so that a repeated attempt does not repeat its effects. It may "
            "contain expressions. Without this key, the run, the task and the item identify the work.",
        ),
        "gate": Key(GATE, "The task calls no agent, and waits instead until a person approves or denies."),
        "assign": Key(
            ASSIGN,
            "These settings let several agents vote on the task's result, or bid for the task in an auction.",
        ),
        "budget": Key(
            AMOUNTS, "The task may spend these amounts of the run's budget, such as `{tokens: 50000}`."
        ),
        "priority": Key(
            choice(priority.name.lower() for priority in Priority),
            "Of two tasks that are ready, the one with the higher priority starts first. The messages and "
            "child runs that it starts inherit the priority.",
            Priority.NORMAL.name.lower(),
        ),
        "max_parallel": Key(
            integer(1, v.CONCURRENCY_MAX),
            "At most this many items of `for_each` run at the same time. `limits.concurrency` applies as "
            "well.",
        ),
        "allow_failures": Key(
            either(
                integer(0, lambda limits: limits.fan_out_max),
                text(v.PERCENT_FORM, "write a number of items, or a percentage such as 20%"),
                lambda value: isinstance(value, str),
            ),
            "The task still succeeds if this many items of `for_each` fail, or this share of them, such as "
            "`20%`. The outputs of those items are null. Without this key, no item may fail.",
        ),
        "labels": Key(
            named(
                v.LABEL_FORM,
                "use lower case letters, digits and - _ .; task, attempt and approved are set by AIP",
                text(v.LABEL_VALUE_FORM),
                v.RESERVED_LABELS,
            ),
            "The task's messages carry these labels, which policies and `limits.concurrency_by_label` can "
            "use.",
        ),
        "may": Key(
            _capability_patterns,
            "While agents work on the task, they may call only these capabilities, written as "
            "`AGENT.CAPABILITY` or `AGENT.*`. Without this key, they may call all that the policy allows.",
        ),
        "heartbeat": Key(
            DURATION,
            "An attempt that does not call `ctx.progress` for this long counts as lost, and is retried.",
        ),
        "rates": Key(
            TEXT,
            "The result of this task grades the agents of the earlier task that is named here, which "
            "changes their reputation. The result must have `quality` (0 to 1), `honest` (true or false) or "
            "both.",
        ),
        "output": Key(
            OUTPUT,
            "These settings say what the task's result must look like, how long it is kept, and where its "
            "files are.",
        ),
        "plan": Key(
            text(
                v.PLAN_FILE_FORM, "name a file beside this plan or in a folder below it, such as ./other.yaml"
            ),
            "The task runs the plan in this file, instead of calling an agent. `with` gives that plan its "
            "inputs, and its outputs are the task's result.",
        ),
        "compensate": Key(
            COMPENSATE,
            "This call undoes the task if the run fails or is cancelled after the task, or one of its items, has succeeded.",
        ),
    },
    v.NOT_YET["task"],
)
CLOSING_TASK = map_of(
    {
        name: key
        for name, key in TASK.keys.items()
        if name not in ("gate", "budget", "compensate", "plan", "rates")
    }
)
