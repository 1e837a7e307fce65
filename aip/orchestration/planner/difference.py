"""Compares two plans: what was added, removed and changed, and which tasks a half-finished run would have to run again.

A finished task's result stays valid if the task's capability, arguments and agent are unchanged. The same must hold for all its
direct and indirect dependencies. Keys such as `timeout` and `retry` (KEEP_RESULTS) may change without invalidating the result.

Plans are compared as parsed values: comments, order and layout do not count, and writing out a default is no change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass
from enum import Enum
from typing import Any

from ..expressions.expression import Template
from ..graph import edges, order
from ..plan import Plan, RulesSpec, TaskSpec

# Fields of the parsed plan whose key in plan.yaml has another name.
KEYS = {
    "arguments": "with",
    "condition": "if",
    "timeout_s": "timeout",
    "deadline_s": "deadline",
    "heartbeat_s": "heartbeat",
    "vote": "assign",
    "market": "assign",
    "cpu": "resources.cpu",
    "memory_bytes": "resources.memory",
    "replicas_min": "replicas.min",
    "replicas_max": "replicas.max",
}
KEEP_RESULTS = frozenset(
    {
        "timeout",
        "deadline",
        "heartbeat",
        "retry",
        "budget",
        "priority",
        "labels",
        "max_parallel",
        "compensate",
        "rates",
    }
)
AGENT_KEEPS_RESULTS = frozenset(
    {
        "replicas.min",
        "replicas.max",
        "isolation",
        "density",
        "resources.cpu",
        "resources.memory",
        "restart",
        "node",
    }
)
DERIVED = frozenset({"name", "position", "digest"})  # Fields that are not compared.


@dataclass(frozen=True, slots=True)
class Sides:
    """The differences of one section: names only in the new plan, names only in the old one, and changed keys by name."""

    added: tuple[str, ...]
    removed: tuple[str, ...]
    changed: Mapping[str, tuple[str, ...]]

    def __bool__(self) -> bool:
        return bool(self.added or self.removed or self.changed)


@dataclass(frozen=True, slots=True)
class Difference:
    tasks: Sides
    edges_added: tuple[tuple[str, str], ...]  # Each edge is (dependency, dependant).
    edges_removed: tuple[tuple[str, str], ...]
    agents: Sides
    inputs: Sides
    outputs: Sides
    settings: tuple[str, ...]  # The plan-wide keys that changed, such as `name` or `limits.deadline`.

    def __bool__(self) -> bool:
        named = (self.tasks, self.agents, self.inputs, self.outputs)
        return any(named) or bool(self.edges_added or self.edges_removed or self.settings)


def difference(old: Plan, new: Plan) -> Difference:
    before = {(need, name) for name, needs in edges(old).items() for need in needs}
    after = {(need, name) for name, needs in edges(new).items() for need in needs}
    return Difference(
        tasks=sides(_tasks(old), _tasks(new), changed_keys),
        edges_added=tuple(sorted(after - before)),
        edges_removed=tuple(sorted(before - after)),
        agents=sides(old.agents, new.agents, changed_keys),
        inputs=sides(old.inputs, new.inputs, changed_keys),
        outputs=sides(old.outputs, new.outputs, lambda left, right: () if left == right else ("value",)),
        settings=_settings(old, new),
    )


def runs_again(old: Plan, new: Plan, finished: Iterable[str]) -> tuple[str, ...]:
    """Return the tasks of the new plan that must still run, given the tasks that a run of the old plan has finished."""
    done = set(finished)
    again: list[str] = []
    open_tasks: set[str] = set()
    agents = difference(old, new).agents
    stale_agents = {*agents.added, *agents.removed} | {
        name for name, keys in agents.changed.items() if not AGENT_KEEPS_RESULTS.issuperset(keys)
    }
    for name in order(edges(new)):
        before, task = old.tasks.get(name), new.tasks[name]
        holds = (
            name in done
            and before is not None
            and KEEP_RESULTS.issuperset(changed_keys(before, task))
            and open_tasks.isdisjoint(task.needs)
            and stale_agents.isdisjoint(_agents_of(task))
        )
        if not holds:
            open_tasks.add(name)
            again.append(name)
    return tuple(again)


def sides(
    old: Mapping[str, Any], new: Mapping[str, Any], changed: Callable[[Any, Any], tuple[str, ...]]
) -> Sides:
    changes = {name: changed(old[name], new[name]) for name in old if name in new}
    return Sides(
        added=tuple(name for name in new if name not in old),
        removed=tuple(name for name in old if name not in new),
        changed={name: keys for name, keys in changes.items() if keys},
    )


def changed_keys(old: Any, new: Any) -> tuple[str, ...]:
    """Return the plan.yaml keys in which two versions of a task, agent or input differ."""
    keys: dict[str, None] = {}
    for field in fields(old):
        if field.name not in DERIVED and plain(getattr(old, field.name)) != plain(getattr(new, field.name)):
            keys[KEYS.get(field.name, field.name)] = None
    return tuple(keys)


def plain(value: Any) -> Any:
    """Convert a part of a plan to JSON data, without its source positions."""
    if isinstance(value, Template):
        return plain(value.source)
    if isinstance(value, Enum):
        return value.value if isinstance(value.value, str) else value.name.lower()
    if isinstance(value, RulesSpec):
        return value.file or value.inline
    if is_dataclass(value) and not isinstance(value, type):
        return {
            field.name: plain(getattr(value, field.name))
            for field in fields(value)
            if field.name not in DERIVED
        }
    if isinstance(value, Mapping):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, frozenset | set):
        return sorted(map(plain, value))
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value


def as_json(found: Difference) -> dict[str, Any]:
    return {**asdict(found), "same": not found}


def _tasks(plan: Plan) -> dict[str, TaskSpec]:
    return {**plan.tasks, **{f"finally.{name}": task for name, task in plan.closing.items()}}


def _agents_of(task: TaskSpec) -> tuple[str, ...]:
    return tuple(task.vote.voters) if task.vote else (task.agent,) if task.agent else ()


def _settings(old: Plan, new: Plan) -> tuple[str, ...]:
    """Return the changed plan-wide keys: each limit, and the fields outside the tasks, agents, inputs and outputs."""
    keys = [f"limits.{key.removesuffix('_s')}" for key in changed_keys(old.limits, new.limits)]
    apart = {"tasks", "agents", "inputs", "outputs", "limits", "closing", *DERIVED}
    names = [field.name for field in fields(old) if field.name not in apart]
    keys += [f"metadata.{key}" for key in ("name",) if old.name != new.name]
    keys += [
        f"metadata.{name}" if name == "labels" else name
        for name in names
        if plain(getattr(old, name)) != plain(getattr(new, name))
    ]
    return tuple(keys)
