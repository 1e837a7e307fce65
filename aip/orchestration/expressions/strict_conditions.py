"""Evaluates the CEL conditions of policy rules strictly, so that a rule and the called tool read an argument the same way.

In CEL, `"true" == true` is false, while many tools treat that string as true. So comparing values of different types is an
error here, except that null may be compared with anything. CEL's other operators already fail on a wrong type.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from .cel import ExpressionFailed, Node
from .conditions import compiled, holds

# If a call's arguments cannot be parsed as a map, the guard gets `{NAME: raw text}`, where NAME is one of these.
WRAPPERS = frozenset({"json", "arguments", "input"})
_KINDS = {bool: "a boolean", int: "a number", float: "a number", str: "a text", list: "a list", dict: "a map"}
_JSON = re.compile(r'\s*(\[\s*[-\d"\[\]{]|\{\s*["}])')

Bound = Mapping[str, list[Any]]  # Maps each variable's name to its possible values.


def holds_strictly(text: str, scope: Mapping[str, Any], *, is_validated: bool) -> bool:
    """Return whether the condition `text` holds, or raise `ExpressionFailed`.

    `is_validated` means that the called agent or tool gets exactly the arguments in `scope["args"]`.
    """
    # Evaluate before the type check, since only evaluation limits an expression's cost.
    result = holds(text, scope)
    _check(text, scope, is_validated)
    return result


def value_strictly(text: str, scope: Mapping[str, Any], *, is_validated: bool) -> Any:
    """Evaluate an expression of any result type, with the same checks as `holds_strictly`."""
    result = compiled(text).evaluate(scope)
    _check(text, scope, is_validated)
    return result


def _check(text: str, scope: Mapping[str, Any], is_validated: bool) -> None:
    expression, arguments = compiled(text), scope["args"]
    if not is_validated and isinstance(arguments, dict) and len(arguments) == 1:
        ((name, value),) = arguments.items()
        # `call.args` and `effect.args` can be further names for the same arguments.
        roots = [
            root for root, held in scope.items() if isinstance(held, dict) and held.get("args") is arguments
        ]
        paths = (ref.path[1:] if ref.path[0] in roots else ref.path for ref in expression.references)
        read = {path[1:2] for path in paths if path[:1] == ("args",)}
        if name in WRAPPERS and isinstance(value, str) and read and (name,) not in read:
            raise ExpressionFailed("the call's arguments are a string, not a map: cannot read a field", text)
    walk, bound = _TypeChecker(text, is_validated), {name: [value] for name, value in scope.items()}
    if expression.tree is not None:
        walk.values(expression.tree, bound)
    else:
        values: list[Any] = [scope]
        for name in expression.references[0].path:
            values = walk.field(values, name)


class _TypeChecker:
    """Traces arguments and literals through a condition, to check that compared values have the same type."""

    def __init__(self, text: str, is_validated: bool) -> None:
        self._text = text
        self._is_validated = is_validated

    def values(self, node: Node, bound: Bound) -> list[Any]:
        """Return the values that the syntax tree `node` may evaluate to. `bound` maps variables to their possible values.

        A literal is represented by a sample value of its type. For most computed values, the list is empty, meaning unknown.
        """
        if node.kind == "macro":
            members = _members(self.values(node.children[0], bound))
            bodies = [self.values(body, {**bound, node.variable: members}) for body in node.children[1:]]
            return [{"filter": members, "map": bodies[-1]}.get(node.name, True)]
        parts = [self.values(child, bound) for child in node.children]
        result: list[Any] = []
        match node.kind, node.name:
            case "name", name:
                result = bound.get(name, [])
            case "text", text:
                result = [text]
            case "number", word:  # The parser labels booleans, null and bytes as "number" too.
                other = 0 if re.fullmatch(r"[.\d][\w.+-]*", word) else ""
                result = [{"true": True, "false": False, "null": None}.get(word, other)]
            case "field", name:
                result = self.field(parts[0], name)
            case "index", _ if node.children[1].kind == "text":
                result = self.field(parts[0], node.children[1].name)
            case "index", _:
                result = _members(
                    [list(value.values()) if isinstance(value, dict) else value for value in parts[0]]
                )
            case "list", _:
                result = [_members(parts)]
            case "choice", _:
                result = parts[1] + parts[2]
            case "binary", "==" | "!=":
                self._compare(*parts)
            case "binary", "in":
                self._compare(parts[0], _members(parts[1]))
            case ("unary", _) | ("binary", "+" | "-" | "*" | "/" | "%"):
                result = _members(parts)
            case "method", "lowerAscii" | "upperAscii":
                result = [""]
            case "call" | "method", "size":
                if not self._is_validated and any(
                    isinstance(value, str) and _JSON.match(value) for value in parts[0]
                ):
                    raise ExpressionFailed(
                        "ambiguous size: the recipient may parse as JSON the text passed to `size`",
                        self._text,
                    )
                result = [0]
        return result

    def field(self, values: list[Any], name: str) -> list[Any]:
        maps = [value for value in values if isinstance(value, dict)]
        # Some decoders, such as Go's, ignore the case of keys.
        if not self._is_validated and any(
            key != name and _bare(key) == _bare(name) for key in _members(maps)
        ):
            raise ExpressionFailed(f"ambiguous field: the call has another spelling of `{name}`", self._text)
        return [value[name] for value in maps if name in value]

    def _compare(self, left: list[Any], right: list[Any]) -> None:
        ours, theirs = (
            {_KINDS[type(value)] for value in side if type(value) in _KINDS} for side in (left, right)
        )
        if ours and theirs and len(ours | theirs) > 1:
            raise ExpressionFailed(
                f"type mismatch: the condition compares {' with '.join(sorted(ours | theirs))}", self._text
            )
        if ours == theirs == {"a list"}:
            self._compare(_members(left), _members(right))


def _members(values: list[Any]) -> list[Any]:
    return [member for value in values if isinstance(value, list | dict) for member in value]


def _bare(key: str) -> str:
    return key.casefold().replace("_", "").replace("-", "")
