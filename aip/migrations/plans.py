"""Reads a stored plan, whatever its `apiVersion`.

    plan = stored_plan(spec.plan_source, spec.plan_file)

The parser accepts only `aip/v3`, but runs, journals and templates keep the text that was submitted. A text of `aip/v1` or
`aip/v2` is read as `aip/v3`, with the defaults of `aip/v1` as explicit settings. These are added to the tree of nodes, so the
layout of the text does not matter, and the plan keeps its digest and its positions. `plan_rewriter.py` writes the same
settings into a user's file.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from ..base.system.sized_cache import SizedCache
from ..errors import PlanInvalid
from ..orchestration.parse.agents import ANY_TOOL, TOOL_SERVER
from ..orchestration.parse.document import Node, read
from ..orchestration.parse.plan_file import CACHED_BYTES_MAX, parse, plan_of_tree, size_in_cache
from ..orchestration.parse.vocabulary import MCP, PERSONAL
from ..orchestration.plan import Plan, Retry
from ..storage.settings import DEFAULT_LIMITS
from .versions import API_VERSION, FORMER, V1

Json = dict[str, Any]
KeyPath = tuple[str, ...]
Settings = dict[KeyPath, Any]

_converted: SizedCache[tuple[bytes, str], Plan] = SizedCache(CACHED_BYTES_MAX)


def stored_plan(source: bytes, file: str) -> Plan:
    """Parse the text of a plan that was accepted earlier. The result is cached and shared, as that of `parse` is."""
    if (plan := _converted.get((source, file))) is not None:
        return plan
    try:
        return parse(source, file)
    except PlanInvalid:
        if version_of(root := read(source, file, DEFAULT_LIMITS)) not in FORMER:
            raise
    plan = plan_of_tree(_as_current(root), source, file, DEFAULT_LIMITS)
    _converted.put((source, file), plan, size_in_cache(source, root))
    return plan


def stored_document(source: bytes, file: str) -> Json:
    """Return the plain data from which `stored_plan` makes its plan."""
    document: Json = _as_current(read(source, file, DEFAULT_LIMITS)).plain()
    return document


def documents_to_compare(submitted: bytes, current: bytes, file: str) -> tuple[Json, Json]:
    """Return a run's plan and its present file as plain data, without the differences that `aip plan upgrade` makes."""
    old, new = stored_document(submitted, file), stored_document(current, file)
    root = read(submitted, file, DEFAULT_LIMITS)
    may_be_added = new.get("rules", []) in ([], "rules.yaml", "rules.yml")
    if version_of(root) == V1 and "rules" not in root.value and may_be_added:
        new["rules"] = old["rules"]
    return old, new


def version_of(root: Node) -> object:
    return entries_of(root.plain()).get("apiVersion")


def entries_of(value: Any, *path: str) -> Json:
    """Return the map at `path` in the plain data `value`, or an empty one if there is none."""
    for key in path:
        value = entries_of(value).get(key)
    return value if isinstance(value, dict) else {}


def former_settings(document: Json, rules: str | list[Any] | None) -> Settings:
    """Return the settings that a plan of `aip/v1` needs to keep its defaults. A plan without `rules` gets the given ones."""
    defaults = _v1_defaults(document) if document["apiVersion"] == V1 else ()
    named = [(("rules",), rules)] if document["apiVersion"] == V1 and rules is not None else []
    return {
        path: value for path, value in (*defaults, *named) if path[-1] not in entries_of(document, *path[:-1])
    }


def _v1_defaults(document: Json) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the path and the value of each default of `aip/v1` that differs from today's."""
    yield ("ungoverned",), "allow"
    yield ("untrusted",), "allow"
    yield ("repeat_framework_tools",), ["*"]
    if "tasks" not in document:
        yield ("chat_approvals",), "blocking"
        for path in _tool_servers(document):
            if entries_of(document, *path).get("login") != PERSONAL:
                yield (*path, "session"), "shared"
    for name, trigger in entries_of(document, "triggers").items():
        if "delivers" not in entries_of(trigger):
            yield ("triggers", name, "role"), "operator"
        if (sender := entries_of(trigger).get("webhook")) in ("github", "slack"):
            yield ("triggers", name, "follow_ups"), "take"
        elif sender == "stripe":
            yield ("triggers", name, "mode"), "both"
    attempts = entries_of(document, "defaults", "retry").get("attempts") or Retry().attempts
    for section in ("tasks", "finally"):
        for name, task in entries_of(document, section).items():
            if "plan" in entries_of(task) and attempts != 1:
                yield (section, name, "retry"), {"attempts": attempts}


def _tool_servers(document: Json) -> Iterator[KeyPath]:
    """Yield the path of each tool server's settings."""
    for name, agent in entries_of(document, "agents").items():
        if (use := str(entries_of(agent).get("use"))) == TOOL_SERVER or use.startswith(MCP):
            yield "agents", name, "config"
    for name in entries_of(document, "tools"):
        yield "tools", name


def _as_current(root: Node) -> Node:
    if version_of(root) not in FORMER:
        return root
    document = root.plain()
    # `aip/v1` ignored a rules file that the plan does not name, which is what `rules: []` says.
    settings = former_settings(document, [])
    for path in _tool_servers(document):
        # Such a server could have no effects, and the parser now demands that the plan says so.
        is_own_config = entries_of(document, *path[:-1]).get("use") == TOOL_SERVER
        if entries_of(document, *path).get("calls_from") == "caller" and not is_own_config:
            settings[*path, "safe"] = [ANY_TOOL]
    return upgraded_tree(root, settings)


def upgraded_tree(root: Node, settings: Mapping[KeyPath, Any]) -> Node:
    """Return a copy of the tree with today's `apiVersion` and with `settings`."""
    for path, value in {("apiVersion",): API_VERSION, **settings}.items():
        root = _with(root, path, value)
    return root


def _with(node: Node, path: KeyPath, value: Any) -> Node:
    """Return a copy of the map `node` with `value` at `path`. The node itself stays, since YAML aliases may share it."""
    if not isinstance(node.value, dict):
        return node  # The parser reports this mistake.
    key, place = path[0], (node.line, node.column)
    child = (
        _with(node.value.get(key) or _node({}, place), path[1:], value) if path[1:] else _node(value, place)
    )
    return replace(node, value={**node.value, key: child}, keys={**node.keys, key: node.keys.get(key, place)})


def _node(value: Any, place: tuple[int, int]) -> Node:
    if isinstance(value, dict):
        entries = {key: _node(item, place) for key, item in value.items()}
        return Node(entries, *place, keys=dict.fromkeys(value, place))
    return Node([_node(item, place) for item in value] if isinstance(value, list) else value, *place)
