"""Conditions of a policy's rules, which fail where a recipient might read an argument otherwise than they do.

In CEL `"true" == true` is false, while many tools take that text for true. So values of different types are not compared here;
null may be compared with all. CEL's other operators fail on a wrong type by themselves.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from .cel import ExpressionFailed, Node
from .conditions import compiled, holds

# Arguments that could not be read as a map reach the guard as one text, under one of these names.
WRAPPERS = frozenset({"json", "arguments", "input"})
_KINDS = {bool: "a boolean", int: "a number", float: "a number", str: "a text", list: "a list", dict: "a map"}
_JSON = re.compile(r'\s*(\[\s*[-\d"\[\]{]|\{\s*["}])')

Bound = Mapping[str, list[Any]]  # The values that each name takes.


def holds_strictly(text: str, scope: Mapping[str, Any], *, is_validated: bool) -> bool:
    """Whether the condition holds. `is_validated`: the recipient gets exactly these `args`. Raises `ExpressionFailed`."""
    result = holds(text, scope)  # First: it bounds the work.
    _check(text, scope, is_validated)
    return result


def value_strictly(text: str, scope: Mapping[str, Any], *, is_validated: bool) -> Any:
    """As `holds_strictly`, for a value of any type."""
    result = compiled(text).evaluate(scope)
    _check(text, scope, is_validated)
    return result


def _check(text: str, scope: Mapping[str, Any], is_validated: bool) -> None:
    expression, given = compiled(text), scope["args"]
    if not is_validated and isinstance(given, dict) and len(given) == 1:
        ((name, value),) = given.items()
        read = {one.path[1:2] for one in expression.references if one.path[0] == "args"}
        if name in WRAPPERS and isinstance(value, str) and read and (name,) not in read:
            raise ExpressionFailed("the arguments are one text, not a map", text)
    walk, bound = _Walk(text, is_validated), {name: [value] for name, value in scope.items()}
    if expression.tree is not None:
        walk.values(expression.tree, bound)
    else:
        values: list[Any] = [scope]
        for name in expression.references[0].path:
            values = walk.field(values, name)


class _Walk:
    """Follows arguments and literals to the places where a condition compares them."""

    def __init__(self, text: str, is_validated: bool) -> None:
        self._text = text
        self._is_validated = is_validated

    def values(self, node: Node, bound: Bound) -> list[Any]:
        """The values that a node may take; a literal stands for its type. Empty for most computed ones."""
        if node.kind == "macro":
            members = _members(self.values(node.children[0], bound))
            bodies = [self.values(one, {**bound, node.variable: members}) for one in node.children[1:]]
            return [{"filter": members, "map": bodies[-1]}.get(node.name, True)]
        parts = [self.values(one, bound) for one in node.children]
        found: list[Any] = []
        match node.kind, node.name:
            case "name", name:
                found = bound.get(name, [])
            case "text", text:
                found = [text]
            case "number", word:  # Also the other literals, and texts with escapes.
                other = 0 if re.fullmatch(r"[.\d][\w.+-]*", word) else ""
                found = [{"true": True, "false": False, "null": None}.get(word, other)]
            case "field", name:
                found = self.field(parts[0], name)
            case "index", _ if node.children[1].kind == "text":
                found = self.field(parts[0], node.children[1].name)
            case "index", _:
                found = _members([list(one.values()) if isinstance(one, dict) else one for one in parts[0]])
            case "list", _:
                found = [_members(parts)]
            case "choice", _:
                found = parts[1] + parts[2]
            case "binary", "==" | "!=":
                self._compare(*parts)
            case "binary", "in":
                self._compare(parts[0], _members(parts[1]))
            case ("unary", _) | ("binary", "+" | "-" | "*" | "/" | "%"):
                found = _members(parts)
            case "method", "lowerAscii" | "upperAscii":
                found = [""]
            case "call" | "method", "size":
                if not self._is_validated and any(
                    isinstance(one, str) and _JSON.match(one) for one in parts[0]
                ):
                    raise ExpressionFailed("it takes the size of a text that may be read as JSON", self._text)
                found = [0]
        return found

    def field(self, values: list[Any], name: str) -> list[Any]:
        maps = [one for one in values if isinstance(one, dict)]
        # Go's decoder, for one, ignores the case of keys.
        if not self._is_validated and any(
            key != name and _bare(key) == _bare(name) for key in _members(maps)
        ):
            raise ExpressionFailed(f"`{name}` is given in another spelling", self._text)
        return [one[name] for one in maps if name in one]

    def _compare(self, left: list[Any], right: list[Any]) -> None:
        ours, theirs = ({_KINDS[type(one)] for one in side if type(one) in _KINDS} for side in (left, right))
        if ours and theirs and len(ours | theirs) > 1:
            raise ExpressionFailed(f"it compares {' with '.join(sorted(ours | theirs))}", self._text)
        if ours == theirs == {"a list"}:
            self._compare(_members(left), _members(right))


def _members(values: list[Any]) -> list[Any]:
    return [member for one in values if isinstance(one, list | dict) for member in one]


def _bare(key: str) -> str:
    return key.casefold().replace("_", "").replace("-", "")
