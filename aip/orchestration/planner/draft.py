"""A plan that is being made, and its text as plan.yaml, with the reason for each task as a comment.

PyYAML writes each value in flow style on one line, so that text from a goal is always quoted correctly.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import yaml

from ..parse.vocabulary import API_VERSION

COMMENT_CHARS_MAX = 140
COMMENTS_MAX = 12  # The maximum number of comment lines for one task.
NAME_CHARS_MAX = 60
_REFERENCE = re.compile(r"\btasks\.(\w+)\.(outputs?|status)\b")


@dataclass(frozen=True, slots=True)
class Result:
    """A step's result, as later steps refer to it. `expression` reads it (without `${{ }}`), and `gives` is its schema.

    `when` is the `when:` setting that a task needs in order to read the result. This matters if the result comes from one of
    several alternative tasks, since the skipped alternatives would otherwise cause the reading task to be skipped too.
    """

    expression: str
    gives: Any
    task: str
    when: str | None = None

    @property
    def whole(self) -> str:
        return f"${{{{ {self.expression} }}}}"


@dataclass(frozen=True, slots=True)
class DraftTask:
    """A task with its keys in plan.yaml, including `agent` and `capability`."""

    name: str
    keys: Mapping[str, Any]
    comments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Draft:
    """A partial plan. It is immutable, because the search tries many."""

    tasks: tuple[DraftTask, ...] = ()
    inputs: Mapping[str, Any] = field(default_factory=dict)
    agents: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    last: Result | None = None
    notes: tuple[str, ...] = ()

    @property
    def names(self) -> frozenset[str]:
        return frozenset(task.name for task in self.tasks)

    def free_name(self, wanted: str) -> str:
        """Return `wanted` as a task name, with a number appended if the name is taken."""
        name, number = wanted[:NAME_CHARS_MAX] or "task", 1
        while name in self.names:
            number += 1
            name = f"{wanted[:NAME_CHARS_MAX]}_{number}"
        return name

    def with_input(self, name: str, schema: Mapping[str, Any]) -> Draft:
        return self if name in self.inputs else replace(self, inputs={**self.inputs, name: schema})

    def with_agent(self, name: str, use: str, replicas: int = 1) -> Draft:
        before = self.agents.get(name, {})
        keys: dict[str, Any] = {"use": use}
        if (count := max(replicas, before.get("replicas", 1))) > 1:
            keys["replicas"] = count
        return replace(self, agents={**self.agents, name: keys})

    def with_task(self, task: DraftTask, last: Result) -> Draft:
        return replace(self, tasks=(*self.tasks, task), last=last)

    def with_notes(self, *notes: str) -> Draft:
        return replace(self, notes=tuple(dict.fromkeys((*self.notes, *notes))))


def rewired(value: Any, results: Mapping[str, Result]) -> Any:
    """Return `value` with each reference `tasks.STEP.output` replaced by the expression of `results[STEP]`."""
    if isinstance(value, str):
        return _rewired(value, results)
    if isinstance(value, Mapping):
        return {key: rewired(item, results) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [rewired(item, results) for item in value]
    return value


def read_by(value: Any, results: Mapping[str, Result]) -> list[Result]:
    """Return the entries of `results` that `value` refers to as `tasks.STEP.output`."""
    names = dict.fromkeys(match[1] for match in _REFERENCE.finditer(repr(value)))
    return [results[name] for name in names if name in results]


def _rewired(text: str, results: Mapping[str, Result]) -> str:
    def substitute(found: re.Match[str]) -> str:
        result = results.get(found[1])
        if result is None:
            return found[0]
        if found[2] == "status":
            return f"tasks.{result.task}.status"
        simple = re.fullmatch(r"[\w.]+", result.expression)
        return result.expression if simple else f"({result.expression})"

    return _REFERENCE.sub(substitute, text) if "${{" in text else text


def as_yaml(draft: Draft, name: str, outputs: Mapping[str, Any], head: Iterable[str] = ()) -> str:
    """Render the draft as plan.yaml. The lines of `head` become comments at the top."""
    lines = [f"# {_comment(line)}".rstrip() for line in (*head, *draft.notes)]
    lines += [f"apiVersion: {API_VERSION}", "kind: Plan", f"metadata: {{name: {name}}}"]
    lines += _map("inputs", draft.inputs)
    lines += _map("agents", draft.agents)
    lines.append("tasks:")
    for task in draft.tasks:
        lines.append(f"  {_flow(task.name)}:")
        lines += [f"    # {_comment(line)}" for line in task.comments[:COMMENTS_MAX]]
        lines += [f"    {key}: {_flow(value)}" for key, value in task.keys.items()]
    lines += _map("outputs", outputs)
    return "\n".join(lines) + "\n"


def plan_name(goal: str) -> str:
    """Derive a plan name from the first words of the goal."""
    ascii_only = unicodedata.normalize("NFKD", goal).encode("ascii", "ignore").decode().lower()
    words = re.findall(r"[a-z0-9]+", ascii_only)[:6]
    name = "-".join(words)[:NAME_CHARS_MAX].strip("-")
    return name if name[:1].isalpha() else f"plan-{name}".rstrip("-")


def _map(key: str, values: Mapping[str, Any]) -> list[str]:
    if not values:
        return []
    return [f"{key}:", *(f"  {_flow(name)}: {_flow(value)}" for name, value in values.items())]


def _flow(value: Any) -> str:
    """Render a value as YAML on one line. Strings such as `on`, `no` and `1e3` are quoted, so that they stay strings."""
    if isinstance(value, str):
        return _scalar(value)
    dumped = yaml.safe_dump(value, default_flow_style=True, width=10**9, allow_unicode=True, sort_keys=False)
    return str(dumped).removesuffix("\n").removesuffix("\n...").rstrip()


def _scalar(text: str) -> str:
    if re.fullmatch(r"[A-Za-z][A-Za-z0-9_.-]*", text) and yaml.safe_load(text) == text:
        return text
    dumped = yaml.safe_dump(text, default_style='"', width=10**9, allow_unicode=True)
    return str(dumped).strip()


def _comment(line: str) -> str:
    """Reduce text to one short line, so that no character of a goal or docstring can end the YAML comment."""
    plain = "".join(char if char.isprintable() else " " for char in line)
    return plain if len(plain) <= COMMENT_CHARS_MAX else plain[: COMMENT_CHARS_MAX - 1] + "…"
