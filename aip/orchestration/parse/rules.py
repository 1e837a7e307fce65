"""Reads the key `rules` of a plan. `aip/client/deployment/plan_rules.py` checks the rules themselves."""

from __future__ import annotations

from collections.abc import Iterator

from ..plan import RulesSpec
from .document import Node
from .reader import Section
from .vocabulary import RULES_HINT

# Error messages need the line numbers of inline rules. These are recorded down to this nesting depth, which reaches the keys
# under a rule's `total:`.
LEVELS = 4

Place = tuple[str | int, ...]


def rules(section: Section) -> RulesSpec:
    node, position = section["rules"], section.reader.position(section.node.keys["rules"])
    if isinstance(node.value, list | dict):
        top: Place = ("rules",) if isinstance(node.value, list) else ()
        return RulesSpec(position, "", node.plain(), {(): node.line, **dict(_lines(node, top))})
    if not isinstance(node.value, str):
        section.problem(
            "rules", "plan.value", f"rules must be a file or rules, and is {node.kind}", RULES_HINT
        )
        return RulesSpec(position, "", [], {})
    return RulesSpec(position, section.read("rules") or "", None, {})


def _lines(node: Node, place: Place) -> Iterator[tuple[Place, int]]:
    yield place, node.line
    if isinstance(node.value, list | dict) and len(place) < LEVELS:
        children = node.value.items() if isinstance(node.value, dict) else enumerate(node.value)
        for key, child in children:
            yield from _lines(child, (*place, key))
