"""Checks a parsed plan: against what its agents can do, against the platform's connectors, and for results that may be null.

    function               purpose
    check                  finds errors in capabilities, arguments, configs, and fields that are read from results
    unclear_conditions     finds approvals whose `when` is not an expression over the capability's arguments
    unknown_connectors     finds names in an agent's `effects` that are not connectors of the platform
    unused_keys            warns of keys that have no effect as written, and of tool servers without `session`
    cautions               warns of results that may be null when a task reads them

A manifest describes an agent's code as plain data: {"capabilities": {name: {"input": schema, "output": schema}}}. It may also
have "config": schema. It has "open_ended": true if the agent accepts undeclared capabilities. Anything that is unknown before
the run is not checked. The value of an expression is unknown, so it fits every type. Agents without a manifest are skipped, as
are tasks without an agent.

Null results. Suppose that one task (the *reader*) reads the result of a dependency. The reader's `when` may let it start
although the dependency did not succeed. The result is then null:

    `when` of the reader    the result of a dependency may be null if
    all_ok                  never: the reader starts only if all have succeeded
    none_failed             the dependency was skipped because of a failed task that the reader does not list in `needs`
    any_ok                  the reader has another dependency, which succeeded
    always                  the dependency did not succeed

With `none_failed`, a dependency may also be skipped by its own `if`. That causes no warning, since `none_failed` exists for
this case. A reader also avoids the warning by testing the dependency first. It can read `tasks.NAME.status` in any expression.
Or it can use `has(tasks.NAME.output)`, or compare the output with null. These two tests must be in the reading expression or in
the reader's `if`.

A test in the `if` also covers earlier tasks. If task B can succeed only after A has succeeded, a test of B covers A.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any

from ...base.formats.json_schema import UNKNOWN, missing_field, resolved, violations, with_definitions
from ...base.formats.spelling import identity, normal_name
from ...base.formats.text_file import nearest, quoted_kind
from ...base.ids import TOOLS_ONCE_PER
from ...runtime.service_limits import BY_ARGUMENT
from ..expressions.cel import ExpressionInvalid
from ..expressions.conditions import check_condition
from ..expressions.expression import Expression, Template
from ..plan import (
    BID,
    USD_MICRO,
    AgentSpec,
    Compensation,
    Isolation,
    Market,
    Method,
    Plan,
    Position,
    TaskSpec,
    When,
    why_not_across_runs,
    why_not_undone_by_item,
)
from .agents import ANY_TOOL, MODEL_AGENTS, TOOL_SERVER, servers_without_owner
from .problem import PROBLEMS_MAX, Problem, quoted

EVENT, EVENT_FIELDS = (
    "event",
    ("id", "type", "data"),
)  # The parameter that gets a trigger's event, and its fields.
MODELS = "models."  # The prefix of the agent names of a plan's models.
# Maps likely misspellings of a budget unit to the right name. The keys have no `_` and no plural `s`.
_MEANT_UNITS = {
    **dict.fromkeys(("token", "maxtoken", "totaltoken"), "tokens"),
    **dict.fromkeys(("toolcall", "maxtoolcall"), "tool_calls"),
    **dict.fromkeys(("dollar", "usd", "usdmicro", "maxusd", "costusd"), "usd"),
    "message": "messages",
    "credit": "credits",
}
SHOWN_MAX = 10  # The maximum number of names that a suggestion lists.
# The maximum number of tasks that `_is_covered` visits. If it reaches this limit, the result is reported as possibly null.
COVERED_MAX = 200

Manifest = Mapping[str, Any]

# The schema of a vote's output; with `for_each` the output is a list of these.
VOTE_OUTPUT: Mapping[str, Any] = {
    "type": "object",
    "properties": {
        "decision": {"type": ["string", "boolean"]},
        "votes": {"type": "array", "items": {"type": "object"}},
        "counts": {"type": "object", "additionalProperties": {"type": "integer"}},
        "quorum": {"type": "integer"},
    },
}

_NULL = re.compile(r"\bnull\b")


def check(plan: Plan, manifests: Mapping[str, Manifest]) -> list[Problem]:
    """Return at most PROBLEMS_MAX problems of the plan, in task order. `manifests` is keyed by the plan's agent names."""
    problems = list(islice(_Check(plan, manifests).problems(), PROBLEMS_MAX))
    if plan.triggers:
        from .triggers import dead_filters

        problems += dead_filters(plan)
    return problems[:PROBLEMS_MAX]


def unclear_conditions(manifest: Manifest) -> Iterator[tuple[str, str]]:
    """Yield (message, hint) for each approval whose `when` is not a valid expression over the capability's arguments."""
    for name, capability in manifest.get("capabilities", {}).items():
        when = (capability.get("approval") or {}).get("when")
        schema = capability.get("input", True)
        try:
            if when:
                check_condition(when, _properties(schema))
        except ExpressionInvalid as error:
            yield f"the condition {quoted(when)} of the approval of {name}: {error.message}", error.hint


def unknown_connectors(plan: Plan, connectors: Collection[str]) -> Iterator[Problem]:
    """Yield a problem for each name in an agent's `effects` that is not in `connectors`. It is most likely misspelled.

    `connectors` lists the platform's connectors. That list may change before the run, and plans are often checked on another
    machine. So the command that checks a plan file shows these problems as warnings. They are errors only when the plan is
    submitted.
    """
    known = sorted(connectors)
    for agent in plan.agents.values():
        for name in agent.effects:
            if name not in known:
                hint = nearest(name, known) or (
                    _listed(known) if known else "add it there, see docs/guides/effects.md"
                )
                message = f"agents.{agent.name}.effects: the platform's effects.yaml has no {quoted(name)}"
                yield Problem.at("check.effects", agent.position, message, hint)


@dataclass(frozen=True, slots=True)
class _TaskCall:
    """The call that a task, or its compensation, makes to an agent."""

    name: str
    capability: str
    arguments: Template
    position: Position

    @classmethod
    def of(cls, task: TaskSpec) -> _TaskCall:
        return cls(task.name, task.capability or "", task.arguments, task.position)


class _Check:
    def __init__(self, plan: Plan, manifests: Mapping[str, Manifest]) -> None:
        self._plan = plan
        self._manifests = manifests
        self._outputs: dict[str, Any] = {}  # Each task's output schema; True if it is unknown.

    def problems(self) -> Iterator[Problem]:
        for agent in self._plan.agents.values():
            yield from self._config(agent)
            yield from self._fallback(agent)
            yield from self._serves(agent)
            yield from self._limit_key(agent)
            for message, hint in unclear_conditions(self._manifests.get(agent.name, {})):
                yield Problem.at("check.approval", agent.position, f"agents.{agent.name}: {message}", hint)
        for task in (*self._plan.tasks.values(), *self._plan.closing.values()):
            yield from self._task(task)
            if task.compensate is not None:
                yield from self._compensation(task, task.compensate)
                yield from self._undone_key(task)
        file = next((task.position.file for task in self._plan.tasks.values()), "")
        for name, template in self._plan.outputs.items():
            yield from self._references(template, f"outputs.{name}", Position(file, 1, 1), None)

    def _config(self, agent: AgentSpec) -> Iterator[Problem]:
        """Check the agent's `config` against the schema that its class declares, if any."""
        schema = self._manifests.get(agent.name, {}).get("config", True)
        config = {key: value for key, value in agent.config.items() if key != TOOLS_ONCE_PER}
        for path, message in violations(config, schema):
            where = ".".join(map(str, ("config", *path)))
            hint = nearest(str(path[-1]), _properties(schema)) if message == "is not known" and path else ""
            hint = hint or _unquote_hint(agent.config, path, message)
            yield Problem.at("check.config", agent.position, f"agents.{agent.name}.{where} {message}", hint)
        model = agent.config.get("sampling") if agent.use == TOOL_SERVER else None
        if model and f"{MODELS}{model}" not in self._plan.agents:
            known = [name.removeprefix(MODELS) for name in self._plan.agents if name.startswith(MODELS)]
            message = f"{agent.name}.sampling: the plan has no model {quoted(model)}"
            yield Problem.at("check.config", agent.position, message, nearest(model, known) or _listed(known))

    def _limit_key(self, agent: AgentSpec) -> Iterator[Problem]:
        """Report a key of `message_limits` that is an argument of none of the agent's capabilities."""
        key, manifest = agent.message_limits and agent.message_limits.key, self._manifests.get(agent.name)
        if not (key and key.startswith(BY_ARGUMENT) and manifest) or manifest.get("open_ended"):
            return
        path = tuple(takewhile(lambda name: not name.isdecimal(), key.split(".")[1:]))
        inputs = [capability.get("input", True) for capability in manifest["capabilities"].values()]
        gaps = [missing_field(schema, schema, path) if _properties(schema) else (0, []) for schema in inputs]
        # The schema of the parameter for a trigger's event is that of any map.
        is_of_trigger = path[:1] == (EVENT,) and any(
            trigger.agent == agent.name for trigger in self._plan.typed_triggers
        )
        if is_of_trigger and None in gaps and path[1:] and path[1] not in EVENT_FIELDS:
            gaps = [(1, list(EVENT_FIELDS))]
        if gaps and None not in gaps:
            at = max(gap[0] for gap in gaps if gap)
            known = sorted({name for gap in gaps if gap and gap[0] == at for name in gap[1]})
            where = ".".join(("arguments", *path[: at + 1]))
            message = f"agents.{agent.name}.message_limits.each.key: no capability has {where}"
            yield Problem.at(
                "check.config", agent.position, message, nearest(path[at], known) or _listed(known)
            )

    def _serves(self, agent: AgentSpec) -> Iterator[Problem]:
        """Report `serves` patterns that overlap with those of an earlier model."""
        if agent.use not in MODEL_AGENTS or not agent.config.get("serves"):
            return
        if not agent.name.startswith(MODELS):
            message = f"agents.{agent.name}.config.serves is for the plan's `models`"
            yield Problem.at("check.config", agent.position, message, "move this model there")
            return
        from ...models.profiles.serving import clashes

        for other in takewhile(lambda spec: spec is not agent, self._plan.agents.values()):
            theirs = other.config.get("serves", ()) if other.name.startswith(MODELS) else ()
            for ours, same in clashes(agent.config["serves"], theirs):
                message = f"{agent.name}.serves is ambiguous: a name can match {quoted(ours)}, and {quoted(same)} of {other.name}"
                yield Problem.at(
                    "check.config", agent.position, message, "remove one of them, or write exact names"
                )

    def _fallback(self, agent: AgentSpec) -> Iterator[Problem]:
        """Report a model's fallbacks that are not models of the plan, or that form a cycle."""
        model, where = agent.name.removeprefix(MODELS), f"{agent.name}.fallback"
        if agent.use not in MODEL_AGENTS or not agent.config.get("fallback"):
            return
        after = {
            name.removeprefix(MODELS): spec.config.get("fallback", ())
            for name, spec in self._plan.agents.items()
            if name.startswith(MODELS)
        }
        if not agent.name.startswith(MODELS):
            message = f"agents.{agent.name}.config.fallback is for the plan's `models`"
            yield Problem.at("check.config", agent.position, message, "move this model there")
            return
        for name in after[model]:
            if name not in after:
                known = [other for other in after if other != model]
                message = f"{where}: the plan has no model {quoted(name)}"
                hint = nearest(name, known) or (_listed(known) if known else "add it to `models`")
                yield Problem.at("check.config", agent.position, message, hint)
        paths, seen = [[model]], set()
        for path in paths:
            for name in after.get(path[-1], ()):
                if name == model:
                    message = f"{where} leads back to it: {' → '.join((*path, model))}"
                    yield Problem.at("check.config", agent.position, message, "remove one of these fallbacks")
                    return
                if name not in seen:
                    seen.add(name)
                    paths.append([*path, name])

    def _task(self, task: TaskSpec) -> Iterator[Problem]:
        for agent in dict.fromkeys(task.vote.voters if task.vote else (task.agent,) if task.agent else ()):
            manifest = self._manifests.get(agent)
            if manifest is not None and task.capability is not None:
                yield from self._call(_TaskCall.of(task), agent, manifest["capabilities"])
        if task.market is not None:
            yield from self._market(task, task.market)
        if task.for_each is not None:
            yield from self._list(task)
        if task.idempotency_key and (reason := why_not_across_runs(task, task.idempotency_key.source)):
            yield Problem.at("check.config", task.position, *reason)
        templates = {
            "if": task.condition,
            "for_each": task.for_each,
            "with": task.arguments,
            "idempotency_key": task.idempotency_key,
        }
        if task.gate is not None:
            templates["gate.question"] = task.gate.question
        for key, template in templates.items():
            if template is not None and not template.is_constant:
                in_items = task if key != "for_each" else None
                yield from self._references(template, f"{task.name}.{key}", task.position, in_items)

    def _undone_key(self, task: TaskSpec) -> Iterator[Problem]:
        """Yield a problem if the work that a task undoes keeps a business key, so that the next run would skip it."""
        agent, name = self._plan.agents.get(task.agent or ""), task.capability or ""
        declared = self._manifests.get(task.agent or "", {}).get("capabilities", {}).get(name, {})
        if declared.get("once_per") or (
            agent
            and agent.name.startswith("tools.")
            and identity(name) in map(identity, agent.config.get("once_per", ()))
        ):
            message = f"task {task.name} undoes {name}, which has `once_per`, so the next run would skip undone work"
            hint = (
                "remove `compensate`, or call a capability without `once_per`: a task happens once in its run"
            )
            yield Problem.at("check.capability", task.position, message, hint)

    def _compensation(self, task: TaskSpec, how: Compensation) -> Iterator[Problem]:
        manifest = self._manifests.get(how.agent or "")
        call = _TaskCall(f"{task.name}.compensate", how.capability, how.arguments, how.position)
        if how.agent is not None and manifest is not None:
            yield from self._call(call, how.agent, manifest["capabilities"])
        yield from self._references(how.arguments, f"{call.name}.with", how.position, None)
        if reason := why_not_undone_by_item(task):
            yield Problem.at("check.config", how.position, *reason)

    def _market(self, task: TaskSpec, market: Market) -> Iterator[Problem]:
        """Check that at least one agent can bid, and that every bidder can do the task."""
        manifests = {name: self._manifests[name] for name in market.bidders if name in self._manifests}
        bidding = [
            name
            for name, manifest in manifests.items()
            if BID in manifest["capabilities"] or manifest.get("open_ended")
        ]
        if not bidding and len(manifests) == len(market.bidders):
            message = f"{task.name}: none of {', '.join(list(manifests)[:SHOWN_MAX])} has a capability {quoted(BID)}"
            yield Problem.at("check.market", task.position, message, f"add a capability {BID} to an agent")
        for name in bidding:
            yield from self._call(_TaskCall.of(task), name, manifests[name]["capabilities"])

    def _call(self, task: _TaskCall, agent: str, capabilities: Mapping[str, Any]) -> Iterator[Problem]:
        if task.capability not in capabilities:
            if self._manifests[agent].get("open_ended"):
                yield from self._allowed_tool(task, self._plan.agents[agent])
                return
            hint = nearest(task.capability, capabilities) or _listed(capabilities)
            message = f"agent {quoted(agent)} has no capability {quoted(task.capability)}"
            yield Problem.at("check.capability", task.position, message, hint)
            return
        schema = capabilities[task.capability].get("input", True)
        arguments = task.arguments.known(UNKNOWN)
        for path, message in violations(arguments, schema):
            where = ".".join(map(str, path))
            known, hint = _properties(schema), _unquote_hint(arguments, path, message)
            if message == "is not known":
                hint = nearest(where, known) or f"it takes {', '.join(known) or 'no arguments'}"
            message = f"{task.name}: argument {quoted(where)} of {task.capability} {message}"
            yield Problem.at("check.argument", task.position, message, hint)

    def _allowed_tool(self, task: _TaskCall, agent: AgentSpec) -> Iterator[Problem]:
        """Check a tool call against the plan's `allow` list, since a server's own tools are known only once it runs."""
        allow = agent.config.get("allow") if agent.use == TOOL_SERVER else None
        if allow is None or ANY_TOOL in allow:
            return
        if normal_name(task.capability) not in map(normal_name, allow):
            message = f"{quoted(task.capability)} is not among the tools that {agent.name} allows"
            hint = nearest(task.capability, allow) or f"add it to `allow` of {agent.name}"
            yield Problem.at("check.capability", task.position, message, hint)

    def _list(self, task: TaskSpec) -> Iterator[Problem]:
        """Report a `for_each` over a task result that is not a list."""
        name, schema = self._iterated(task)
        kind = schema.get("type") if isinstance(schema, Mapping) else None
        if isinstance(kind, str) and kind != "array":
            message = f"{task.name}.for_each needs a list, but {name}.output is of type {kind}"
            yield Problem.at("check.for_each", task.position, message, "refer to a list inside it")

    def _references(
        self, template: Template, where: str, place: Position, task: TaskSpec | None
    ) -> Iterator[Problem]:
        """Report references to fields that a result or an item does not have."""
        for reference in (ref for expression in template.expressions for ref in expression.references):
            root, *rest = reference.path
            schema: Any = True
            prefix = root
            if root == "tasks" and len(rest) > 2:
                schema, prefix = self._seen(rest[0], rest[1]), f"tasks.{rest[0]}.{rest[1]}"
                rest = rest[2:]
            elif root == "item" and task is not None:
                schema = self._item(task)
            missing = None if reference.tested else missing_field(schema, schema, tuple(rest))
            if missing is not None:
                depth, known = missing
                message = (
                    f"{where}: {quoted('.'.join((prefix, *rest[:depth])))} has no field {quoted(rest[depth])}"
                )
                hint = nearest(rest[depth], known) or (_listed(known) if known else "")
                yield Problem.at("check.output", place, message, hint)

    def _seen(self, name: str, field: str) -> Any:
        """Return the JSON Schema of the value `tasks.<name>.<field>`, including its `$defs`, or True if it is unknown."""
        task = self._plan.tasks.get(name) or self._plan.closing.get(name)
        if task is None or field not in ("output", "outputs"):
            return True
        if task.name not in self._outputs:
            self._outputs[task.name] = self._output(task)
        schema = self._outputs[task.name]
        if task.for_each is None or not isinstance(schema, Mapping):
            return {"type": "array"} if task.for_each is not None else schema
        return {"type": "array", "items": schema, "$defs": schema.get("$defs", {})}

    def _output(self, task: TaskSpec) -> Any:
        if task.vote is not None:
            return VOTE_OUTPUT
        if task.output is not None and task.output.schema is not None:
            return task.output.schema
        if task.gate or task.agent is None or task.agent not in self._manifests:
            return True
        capability = self._manifests[task.agent]["capabilities"].get(task.capability)
        schema = capability.get("output", True) if capability else True
        return with_definitions(resolved(schema, schema), schema)

    def _iterated(self, task: TaskSpec) -> tuple[str, Any]:
        """Return the name and schema of the task result that `for_each` iterates over, or ("", True) for any other source."""
        if task.for_each is None or not task.for_each.is_whole or not task.for_each.expressions[0].is_path:
            return "", True
        root, *rest = task.for_each.expressions[0].references[0].path
        return (rest[0], self._seen(rest[0], rest[1])) if root == "tasks" and len(rest) == 2 else ("", True)

    def _item(self, task: TaskSpec) -> Any:
        """Return the schema of one item of a `for_each` over a task's result."""
        _, schema = self._iterated(task)
        if not isinstance(schema, Mapping):
            return True
        return with_definitions(resolved(schema.get("items", True), schema), schema)


def _properties(schema: Any) -> list[str]:
    target = resolved(schema, schema)
    return list(target.get("properties", {})) if isinstance(target, Mapping) else []


def _listed(names: Collection[str]) -> str:
    return f"it has {', '.join(list(names)[:SHOWN_MAX]) or 'none'}"


def _unquote_hint(document: Any, path: tuple[str | int, ...], message: str) -> str:
    """Return the hint for a number or boolean that was written in quotes, or "" for any other violation."""
    if not re.match("is a text, not (integer|number|boolean)", message):
        return ""
    for step in path:
        document = document[step]
    return "remove the quotes around it" if isinstance(document, str) and quoted_kind(document) else ""


# Keys without effect


def unused_keys(plan: Plan) -> list[Problem]:
    """Return warnings about plan keys that are missing or have no effect. They are not errors, so stored plans stay valid."""
    return list(islice(_unused_keys(plan), PROBLEMS_MAX))


def _unused_keys(plan: Plan) -> Iterator[Problem]:
    for agent in plan.agents.values():
        if agent.density not in (None, 1) and agent.isolation is Isolation.PROCESS:
            message = f"agents.{agent.name}.density has no effect with isolation: process"
            yield Problem.at("check.unused", agent.position, message, "remove one of the two")
    for server in servers_without_owner(plan):
        message = f"{server.name} has one session that all people share, so each can see what the server keeps of the others"
        hint = "write `session: person` or `conversation`; or `shared` if the server keeps nothing private"
        yield Problem.at("check.shared_session", server.position, message, hint)
    places = [spec.position for spec in plan.tasks.values()] + [
        spec.position for spec in plan.agents.values()
    ]
    if places:
        yield from _misspelt_units(plan.limits.budget, "limits.budget", Position(places[0].file, 1, 1))
    for task in plan.tasks.values():
        yield from _misspelt_units(task.budget, f"tasks.{task.name}.budget", task.position)
        if (vote := task.vote) and vote.method is Method.MAJORITY and (vote.weights or vote.by_reputation):
            message = f"the weights of tasks.{task.name} have no effect with method: majority"
            yield Problem.at("check.unused", task.position, message, "remove them, or write method: weighted")
        if task.gate is not None and task.gate.default == "approve" and task.gate.expires_s is None:
            message = f"tasks.{task.name}.gate.default has no effect without `expires`: the gate waits for an answer"
            yield Problem.at(
                "check.unused", task.position, message, "add expires, such as 24h, or remove default"
            )


def _misspelt_units(budget: Mapping[str, int], what: str, place: Position) -> Iterator[Problem]:
    """Warn of units that look misspelled. Any unit name is valid, so a limit on `token` would leave `tokens` unlimited."""
    for limit in budget:
        unit = limit.rpartition(".")[2]
        meant = _MEANT_UNITS.get(unit.replace("_", "").removesuffix("s"), unit)
        if unit in ("per_day", "per_month", "per_person"):
            meant = (
                f"per_person: {{per_day: {{usd: {budget[limit]}}}}}"
                if unit == "per_person"
                else f"{unit}: {{usd: {budget[limit]}}}"
            )
        if unit not in (meant, USD_MICRO):
            message = (
                f"{what}.{limit} is a custom unit: it limits only what agents spend under exactly this name"
            )
            yield Problem.at("check.unused", place, message, f"did you mean `{meant}`?")


# Null results


def cautions(plan: Plan) -> list[Problem]:
    """Return at most PROBLEMS_MAX warnings about results that may be null when a task reads them, in task order."""
    warnings: list[Problem] = []
    for tasks in (plan.tasks, plan.closing):
        for task in tasks.values():
            if task.when is not When.ALL_OK:
                warnings += _null_reads(task, tasks)
            if len(warnings) >= PROBLEMS_MAX:
                return warnings[:PROBLEMS_MAX]
    return warnings


def _null_reads(task: TaskSpec, tasks: Mapping[str, TaskSpec]) -> Iterator[Problem]:
    reads = _unguarded_reads(task)
    for name in (name for name in task.needs if name in reads and name in tasks):
        why = _why_null(task, tasks[name], tasks)
        if why and not _is_covered(name, task, tasks):
            message = f"{task.name} reads {quoted(reads[name])}, which is null if {why}"
            hint = f"test tasks.{name}.status first, in `if` or in the same expression"
            yield Problem.at("check.null", task.position, message, hint)


def _why_null(task: TaskSpec, need: TaskSpec, tasks: Mapping[str, TaskSpec]) -> str:
    """Describe the case in which `task` starts although `need` has no result. Return "" if there is no such case."""
    if task.when is When.NONE_FAILED:
        culprit = _unseen_failure(need, set(task.needs), tasks)
        if not culprit:
            return ""
        return f"{need.name} is skipped because {culprit} failed (`when: none_failed` lets it start)"
    if task.when is When.ANY_OK and len(task.needs) == 1:
        return ""
    return f"{need.name} does not succeed (`when: {task.when.value}` lets it start)"


def _unseen_failure(need: TaskSpec, seen: set[str], tasks: Mapping[str, TaskSpec]) -> str:
    """Return the name of a task whose failure would cause the task `need` to be skipped, or "" if there is none.

    The tasks named in `seen` are never returned.
    """
    stack, visited = [need], {need.name}
    while stack:
        current = stack.pop()
        if current.when is When.ALWAYS:
            continue  # This task runs regardless of how its dependencies ended.
        for name in current.needs:
            if name not in seen:
                return name
            if current.when is not When.NONE_FAILED and name not in visited:
                visited.add(name)
                stack.append(tasks[name])  # Search on: skipping this dependency would skip `current` too.
    return ""


def _is_covered(name: str, task: TaskSpec, tasks: Mapping[str, TaskSpec]) -> bool:
    """Return whether the `if` of `task` tests the outcome of the task `name`, directly or indirectly.

    For example, if task B can succeed only after `name` has succeeded, then testing B is an indirect test.
    """
    stack = [] if task.condition is None else sorted(_tested_tasks(task.condition.expressions))
    visited: set[str] = set()
    while stack and len(visited) < COVERED_MAX:
        current = stack.pop()
        if current == name:
            return True
        if current not in visited and current in tasks:
            before = tasks[current]
            if before.when is When.ALL_OK:
                stack += before.needs
            elif before.when is When.NONE_FAILED and name in before.needs:
                # The task `before` runs only if the task `name` did not fail, so count this as a test. `name` may still have
                # been skipped. Any warning about that belongs to the check of `before`.
                return True
        visited.add(current)
    return False


def _unguarded_reads(task: TaskSpec) -> dict[str, str]:
    """Find the results that `task` reads without first testing whether they exist.

    Return {name of the producing task: path that is read}, such as {"a": "tasks.a.output"}.
    """
    question = None if task.gate is None else task.gate.question
    templates = (task.condition, task.for_each, task.arguments, task.idempotency_key, question)
    expressions = [expr for template in templates if template is not None for expr in template.expressions]
    tested = {path[1] for expr in expressions for path in _task_paths(expr) if path[2] == "status"}
    reads: dict[str, str] = {}
    for expr in expressions:
        guarded = tested | _tested_tasks((expr,))
        for path in _task_paths(expr):
            if path[2] != "status" and path[1] not in guarded:
                reads.setdefault(path[1], ".".join(path))
    return reads


def _tested_tasks(expressions: tuple[Expression, ...]) -> set[str]:
    """Return the tasks for which any of the expressions tests the status, or tests whether there is a result."""
    return {
        reference.path[1]
        for expr in expressions
        for reference in expr.references
        if reference.path[0] == "tasks"
        and (reference.path[2] == "status" or reference.tested or _NULL.search(expr.text))
    }


def _task_paths(expr: Expression) -> Iterator[tuple[str, ...]]:
    return (reference.path for reference in expr.references if reference.path[0] == "tasks")
