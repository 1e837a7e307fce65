"""Rewrites the text of a plan in a later version, with the defaults of `aip/v1` spelled out. Keeps comments and layout. Pure."""

from __future__ import annotations

import json
import re
from itertools import accumulate
from typing import Any, NamedTuple

from ...base.formats.text_file import marked_encoding
from ...base.versions import VERSIONS, newest
from ...errors import PlanInvalid, UsageError
from ...storage.settings import DEFAULT_LIMITS
from ..plan import Plan
from . import vocabulary as v
from .agents import servers_without_owner
from .document import Node, read, text_of
from .plan_file import parse
from .triggers import unwritten_defaults

FORMER_DEFAULTS = {"ungoverned": "allow", "untrusted": "allow", "repeat_framework_tools": ["*"]}
_LINE = re.compile(
    r"[^\r\n\x85\u2028\u2029]*(?:\r\n|[\r\n\x85\u2028\u2029]|\Z)"
)  # These are the characters that end a line for libyaml.
_FLOW_MAP = re.compile(r"(&\S+\s+)?\{")


class Upgraded(NamedTuple):
    text: bytes
    settings: dict[str, Any]  # The settings that were added, by their paths.


def upgraded(
    data: bytes, file: str, rules: str | list[Any] | None = None, to: str = v.API_VERSION
) -> Upgraded:
    """Rewrite the plan file `data` in the version `to`. Raises `PlanInvalid`, or `UsageError` for an unusual layout.

    If `rules` is given and the plan has no `rules:` key, that key is added.
    """
    if newest((plan := parse(data, file)).behaviours, VERSIONS[to]) is plan.behaviours:
        return Upgraded(data, {})
    root, text = read(data, file, DEFAULT_LIMITS), text_of(data, file, DEFAULT_LIMITS)
    editor = _Editor(text)
    settings = {} if plan.behaviours.has_safe_defaults else _add_former_defaults(editor, plan, root, rules)
    version = editor.offset(root.value["apiVersion"].line, root.value["apiVersion"].column)
    if (start := text.find(plan.behaviours.version, version)) >= 0:
        editor.edits[start] = len(plan.behaviours.version), to
    mark, encoding = marked_encoding(data)
    result = Upgraded(mark + editor.edited().encode(encoding), settings)
    if not _has_only(result, root, file, to):
        added = ", ".join(f"{path}: {json.dumps(value)}" for path, value in settings.items())
        raise UsageError(
            f"{file} is unchanged, because this command cannot edit its YAML layout safely",
            hint=f"write apiVersion: {to} by hand, and add {added or 'nothing else'}",
        )
    return result


def _add_former_defaults(
    editor: _Editor, plan: Plan, root: Node, rules: str | list[Any] | None
) -> dict[str, Any]:
    """Write the defaults of `aip/v1` that the plan relies on, and return them by their paths."""
    settings: dict[str, Any] = {key: value for key, value in FORMER_DEFAULTS.items() if key not in root.value}
    if plan.serves and "chat_approvals" not in root.value:  # Only a service has chats.
        settings["chat_approvals"] = plan.chat_approvals
    if rules is not None and "rules" not in root.value:
        settings["rules"] = rules
    editor.add(root, settings, max(("apiVersion", "kind"), key=root.keys.__getitem__))
    for trigger in plan.typed_triggers:
        if former := unwritten_defaults(trigger, is_safe=False):
            editor.add(root.value["triggers"].value[trigger.name], former)
            settings |= {f"triggers.{trigger.name}.{key}": value for key, value in former.items()}
    for server in servers_without_owner(plan):
        path, node = server.name if server.name.startswith("tools.") else f"agents.{server.name}.config", root
        for key in path.split("."):
            node = node.value[key]
        editor.add(node, {"session": "shared"})
        settings[f"{path}.session"] = "shared"
    for section, tasks in (("tasks", plan.tasks), ("finally", plan.closing)):
        for name, task in tasks.items():
            if (
                task.plan
                and task.retry.attempts > 1
                and "retry" not in (node := root.value[section].value[name]).keys
            ):
                editor.add(node, {"retry": {"attempts": task.retry.attempts}})
                settings[f"{section}.{name}.retry"] = {"attempts": task.retry.attempts}
    return settings


def _has_only(result: Upgraded, before: Node, file: str, version: str) -> bool:
    """Return whether `result.text` parses to the old plan `before`, apart from `apiVersion` and `result.settings`."""
    expected = before.plain() | {"apiVersion": version}
    for path, value in result.settings.items():
        *parents, key = path.split(".")
        owner = expected
        for parent in parents:
            owner = owner[parent]
        owner[key] = value
    try:
        return bool(read(result.text, file, DEFAULT_LIMITS).plain() == expected)
    except PlanInvalid:
        return False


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
