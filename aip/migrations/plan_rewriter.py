"""Rewrites a plan file of `aip/v1` or `aip/v2` as `aip/v3`, for `aip plan upgrade`. Comments and layout stay."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

from ..base.formats.text_file import marked_encoding
from ..errors import PlanInvalid, UsageError
from ..orchestration.parse import Problem
from ..orchestration.parse.agents import ANY_TOOL, MODEL_AGENTS, REMOTE_AGENT, TOOL_SERVER
from ..orchestration.parse.document import Node, read, text_of
from ..orchestration.plan import Plan
from ..storage.settings import DEFAULT_LIMITS
from .plans import KeyPath, entries_of, former_settings, upgraded_tree, version_of
from .versions import API_VERSION, FORMER

CODE = "plan.version"
_LINE = re.compile(
    r"[^\r\n\x85\u2028\u2029]*(?:\r\n|[\r\n\x85\u2028\u2029]|\Z)"
)  # These are the characters that end a line for libyaml.
_FLOW_MAP = re.compile(r"(&\S+\s+)?\{")


class Upgraded(NamedTuple):
    text: bytes
    settings: dict[str, Any]  # The settings that were added, by their paths.


def upgraded(data: bytes, file: str, rules: str | list[Any] | None = None) -> Upgraded:
    """Rewrite the valid plan file `data`, if it has a former version. Raises `UsageError` for an unusual layout.

    A plan of `aip/v1` without the key `rules` gets the given ones.
    """
    root, text = read(data, file, DEFAULT_LIMITS), text_of(data, file, DEFAULT_LIMITS)
    if version_of(root) not in FORMER:
        return Upgraded(data, {})
    settings, editor, version = former_settings(root.plain(), rules), _Editor(text), root.value["apiVersion"]
    by_parent: dict[KeyPath, dict[str, Any]] = {}
    for path, value in settings.items():
        by_parent.setdefault(path[:-1], {})[path[-1]] = value
    for parent, entries in by_parent.items():
        node = root
        for key in parent:
            node = node.value.get(key) or Node({}, 0, 0)
        if node.keys:  # The check below reports a map that is empty or missing.
            editor.add(
                node, entries, "" if parent else max(("apiVersion", "kind"), key=root.keys.__getitem__)
            )
    if (start := text.find(version.value, editor.offset(version.line, version.column))) >= 0:
        editor.edits[start] = len(version.value), API_VERSION
    mark, encoding = marked_encoding(data)
    named = {".".join(path): value for path, value in settings.items()}
    result = Upgraded(mark + editor.edited().encode(encoding), named)
    if _document(result.text) != upgraded_tree(root, settings).plain():
        added = ", ".join(f"{path}: {json.dumps(value)}" for path, value in named.items())
        raise UsageError(
            f"{file} is unchanged, because this command cannot edit its YAML layout safely",
            hint=f"write apiVersion: {API_VERSION} by hand, and add {added or 'nothing else'}",
        )
    return result


def _document(data: bytes) -> Any:
    try:
        return read(data, "", DEFAULT_LIMITS).plain()
    except PlanInvalid:
        return None


def former_inner_plans(path: Path) -> list[str]:
    """Return the plans of a former version that the plan at `path` runs, also through other plans."""
    files, former = [path], []
    for file in files:  # The loop appends to this list.
        if not file.is_file():
            continue  # `aip plan check` reports a missing plan.
        document = entries_of(_document(file.read_bytes()))
        former += [str(file)] if file != path and document.get("apiVersion") in FORMER else []
        for section in ("tasks", "finally", "schedules"):
            for entry in entries_of(document, section).values():
                inner = file.parent / str(entries_of(entry).get("plan", ""))
                files += [] if inner.resolve() in map(Path.resolve, files) else [inner]
    return sorted(former)


def decisions(plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each line at which `aip/v3` may hold or stop work that has gone on so far."""
    for agent in plan.agents.values():
        if agent.use == TOOL_SERVER and ANY_TOOL not in agent.config.get("effects", ()):
            message = (
                f"each tool of {agent.name} is now an effect, so a retry after its error waits for a person"
            )
            yield Problem.at(CODE, agent.position, message, "list the tools that only read under `safe`")
        elif agent.use == TOOL_SERVER and "repeat_after_errors" not in agent.config:
            message = f"a retry after an error of {agent.name} now waits for a person"
            yield Problem.at(CODE, agent.position, message, "decide such doubts with `aip effects`")
        elif agent.use == REMOTE_AGENT:
            message = (
                f"each call of {agent.name} is now an effect, so a retry after its error waits for a person"
            )
            yield Problem.at(
                CODE, agent.position, message, "list the skills that only read under `config.safe`"
            )
    if model := next((agent for agent in plan.agents.values() if agent.use in MODEL_AGENTS), None):
        message = "a model's second equal call of a tool that acts now waits for an approval"
        yield Problem.at(CODE, model.position, message, "give each tool that is meant to repeat `may_repeat`")
    for name, task in plan.tasks.items():
        if task.compensate:
            message = f"{name} can be undone, so its effects may no longer have keys that outlast it"
            yield Problem.at(CODE, task.position, message, "give them keys from `ctx.key`, or none")
    if plan.rules and plan.rules.inline != [] and plan.schedules:
        message = "a scheduled plan can no longer be submitted by hand, which escaped these rules"
        yield Problem.at(CODE, plan.rules.position, message, "start it with `aip schedule run`")


class _Editor:
    def __init__(self, text: str) -> None:
        self._text = text
        self._starts = [0, *accumulate(map(len, _LINE.findall(text)))]
        self._newline = "\r\n" if "\r\n" in text else "\n"
        self.edits: dict[int, tuple[int, str]] = {}  # Maps offset to (length to remove, new text).

    def offset(self, line: int, column: int) -> int:
        return self._starts[line - 1] + column - 1

    def add(self, node: Node, entries: dict[str, Any], after: str = "") -> None:
        """Add entries to a map: below the key `after` if there is one, or else before the map's first key."""
        line, column = node.keys[after] if after else min(node.keys.values())
        start, indent = self.offset(line, column), " " * (column - 1)
        is_json = self._text[start] == '"'
        written = [
            f"{json.dumps(key) if is_json else key}: {value if isinstance(value, str) and not is_json else json.dumps(value)}"
            for key, value in entries.items()
        ]
        if _FLOW_MAP.match(self._text, self.offset(node.line, node.column)):
            self.edits[start] = 0, "".join(f"{entry}, " for entry in written)
        elif after:
            end = self._starts[line - 1] + len(
                self._text[self._starts[line - 1] : self._starts[line]].rstrip("\r\n")
            )
            self.edits[end] = 0, "".join(f"{self._newline}{indent}{entry}" for entry in written)
        else:
            self.edits[start] = 0, "".join(f"{entry}{self._newline}{indent}" for entry in written)

    def edited(self) -> str:
        text = self._text
        for start, (length, new) in sorted(self.edits.items(), reverse=True):
            text = text[:start] + new + text[start + length :]
        return text
