"""Partial evaluation (`/v1/compile`): reduces a query to the conditions that remain when part of its input is unknown.

A query that depends on no unknown is fully decided: the answer `[[]]` means true for every value of the unknowns, and an answer
without `queries` means false. For any other query, the known part is evaluated and the rest is returned as OPA does: a list of
alternatives, each a list of conditions in OPA's syntax tree format.

Every answer guarantees that, for every value of the unknowns, one of the alternatives holds if and only if the query does.

Comparisons, membership, references, `not` before one of these, and complete rules that are built from them and yield true are
supported. A query that depends on the unknowns in any other way (local variables, comprehensions, functions, `else`) is refused
with its location.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ...governance.policy.decision import UNDEFINED
from .compiler import Rules, Syntax, reference, rule_name, statements_of
from .errors import Problem, Rejected, invalid

# The maximum number of alternatives in a result, since each may become a database query.
ALTERNATIVES_MAX = 256
DEPTH_MAX = 32
OPERATORS = {"Eq": "eq", "Ne": "neq", "Lt": "lt", "Le": "lte", "Gt": "gt", "Ge": "gte"}
SIGNS = {"eq": "==", "neq": "!=", "lt": "<", "lte": "<=", "gt": ">", "gte": ">="}
MEMBER = "internal.member_2"
DEFAULT_UNKNOWNS = ("input",)

Path = tuple[str, ...]
Condition = dict[str, Any]
Alternative = tuple[Condition, ...]
YES: tuple[Alternative, ...] = ((),)
NO: tuple[Alternative, ...] = ()


@dataclass(frozen=True, slots=True)
class _Known:
    value: Any


@dataclass(frozen=True, slots=True)
class _Unknown:
    path: Path


def partial_result(rules: Rules, query: Syntax, input: Any, unknowns: Sequence[str]) -> dict[str, Any]:
    """Partially evaluate a query and return OPA's compile result. `query` is a module whose only rule is the query."""
    paths = tuple(tuple(unknown.split(".")) for unknown in unknowns)
    evaluator = PartialEvaluator(rules, input, paths)
    alternatives = evaluator.body(statements_of(query), query, 0)
    if () in alternatives:
        return {"queries": [[]]}
    if not alternatives:
        return {}
    return {"queries": [[{"index": index, **cond} for index, cond in enumerate(alt)] for alt in alternatives]}


class PartialEvaluator:
    """Partially evaluates one query. `input` is the known part of the input, or `UNDEFINED` if nothing is known."""

    def __init__(self, rules: Rules, input: Any, unknowns: tuple[Path, ...]) -> None:
        self._rules = rules
        self._input = input
        self._unknowns = unknowns
        self._modules: dict[Path, list[Syntax]] = {}
        for module in rules.syntax:
            self._modules.setdefault(module.package, []).append(module)

    def body(
        self, statements: list[Mapping[str, Any]], module: Syntax, depth: int
    ) -> tuple[Alternative, ...]:
        """Return the alternatives under which all the statements hold."""
        result = YES
        for statement in statements:
            if statement.get("with_mods"):
                raise _refused("with", statement, module)
            options = self._literal(statement["literal"], module, depth)
            result = tuple(_merged(first, other) for first in result for other in options)
            if len(result) > ALTERNATIVES_MAX:
                raise invalid(f"the query is too complex: more than {ALTERNATIVES_MAX} alternatives are left")
            if not result:
                return NO
        return result

    def _literal(self, literal: Mapping[str, Any], module: Syntax, depth: int) -> tuple[Alternative, ...]:
        ((kind, node),) = literal.items()
        if kind == "Expr":
            return self._expression(node["expr"], module, depth)
        if kind == "NotExpr":
            return self._negated(self._expression(node["expr"], module, depth), node, module)
        raise _refused(kind, node, module)

    @staticmethod
    def _negated(
        found: tuple[Alternative, ...], node: Mapping[str, Any], module: Syntax
    ) -> tuple[Alternative, ...]:
        if found == NO:
            return YES
        if () in found:
            return NO
        if len(found) == 1 and len(found[0]) == 1:
            return (({**found[0][0], "negated": not found[0][0].get("negated", False)},),)
        raise _refused("`not` applied to several conditions on unknowns", node, module)

    def _expression(self, tree: Mapping[str, Any], module: Syntax, depth: int) -> tuple[Alternative, ...]:
        ((kind, node),) = tree.items()
        if kind == "BoolExpr":
            if (rule := self._rule_that_is_true(node, module)) is not None:
                return self._truth(rule, module, depth)
            return self._condition(OPERATORS[node["op"]], node["lhs"], node["rhs"], module, depth)
        if kind == "Membership" and node["key"] is None:
            return self._condition(MEMBER, node["value"], node["collection"], module, depth)
        return self._truth(tree, module, depth)

    def _rule_that_is_true(self, node: Mapping[str, Any], module: Syntax) -> Mapping[str, Any] | None:
        """If `node` is `RULE == true` and that rule depends on an unknown, return the term `RULE`. Otherwise return None.

        For a boolean rule, the term alone is equivalent to the comparison.
        """
        for side, other in (("lhs", "rhs"), ("rhs", "lhs")):
            term: Mapping[str, Any] = node[other]
            path = reference(term)
            if node["op"] == "Eq" and node[side].get("Bool", {}).get("value") is True and path:
                full = _absolute(path, module)
                if full[0] == "data" and not self._is_unknown(full) and self._depends_on_unknown(full):
                    return term
        return None

    def _truth(self, tree: Mapping[str, Any], module: Syntax, depth: int) -> tuple[Alternative, ...]:
        """Return the alternatives for a bare term, which holds unless it is false or undefined."""
        path = reference(tree)
        full = _absolute(path, module) if path else None
        if full and full[0] == "data" and not self._is_unknown(full) and self._depends_on_unknown(full):
            return self._rule(full[1:], tree, module, depth)
        term = self._term(tree, module, depth)
        if isinstance(term, _Known):
            return NO if term.value is UNDEFINED or term.value is False else YES
        return (({"terms": _ref(term.path)},),)

    def _condition(
        self, operator: str, left: Mapping[str, Any], right: Mapping[str, Any], module: Syntax, depth: int
    ) -> tuple[Alternative, ...]:
        lhs, rhs = self._term(left, module, depth), self._term(right, module, depth)
        if any(isinstance(term, _Known) and term.value is UNDEFINED for term in (lhs, rhs)):
            return NO  # No comparison with an undefined value holds.
        if isinstance(lhs, _Known) and isinstance(rhs, _Known):
            return YES if self._holds(operator, lhs.value, rhs.value) else NO
        call = _ref(tuple(operator.split(".")))
        return (({"terms": [call, _written(lhs), _written(rhs)]},),)

    def _holds(self, operator: str, left: Any, other: Any) -> bool:
        """Return whether the comparison holds.

        The policy engine evaluates it, since Rego orders values differently from Python.
        """
        sign = "in" if operator == MEMBER else SIGNS[operator]
        return bool(self._rules.solutions(f"{json.dumps(left)} {sign} {json.dumps(other)}", UNDEFINED))

    def _term(self, tree: Mapping[str, Any], module: Syntax, depth: int) -> _Known | _Unknown:
        ((kind, node),) = tree.items()
        if kind in ("String", "Number", "Bool", "RawString"):
            return _Known(node["value"])
        if kind == "Null":
            return _Known(None)
        if kind in ("Array", "Set"):  # For membership tests, a set can be treated as a list.
            inner = [self._term(item, module, depth) for item in node["items"]]
            if all(isinstance(item, _Known) for item in inner):
                values = [item.value for item in inner if isinstance(item, _Known)]
                return _Known(UNDEFINED if UNDEFINED in values else values)
        path = reference(tree)
        full = _absolute(path, module) if path else None
        if full is None:
            raise _refused(kind, node, module)
        return self._referred(full, tree, module)

    def _referred(self, path: Path, tree: Mapping[str, Any], module: Syntax) -> _Known | _Unknown:
        if self._is_unknown(path):
            if any(len(unknown) > len(path) for unknown in self._unknowns if unknown[: len(path)] == path):
                raise _refused("a reference to a partly unknown value", next(iter(tree.values())), module)
            return _Unknown(path)
        if path[0] == "input":
            return _Known(_walk(self._input, path[1:]))
        if path[0] != "data":
            raise _refused(f"the local variable {path[0]}", next(iter(tree.values())), module)
        if self._depends_on_unknown(path):
            raise _refused(
                "the value of a rule that depends on an unknown", next(iter(tree.values())), module
            )
        return _Known(self._rules.value(path[1:], self._input))

    def _is_unknown(self, path: Path) -> bool:
        return any(_overlap(path, unknown) for unknown in self._unknowns)

    def _depends_on_unknown(self, path: Path) -> bool:
        """Return whether a rule at this path reads an unknown, directly or through other rules."""
        seen: set[Path] = set()
        waiting = [path]
        while waiting:
            current = waiting.pop()
            if self._is_unknown(current):
                return True
            if current in seen or current[0] != "data":
                continue
            seen.add(current)
            for module, rule in self._rules_at(current[1:]):
                waiting += [_absolute(path, module) for path in _references(rule)]
        return False

    def _rules_at(self, path: Path) -> Iterator[tuple[Syntax, Mapping[str, Any]]]:
        """Yield the rules that define `data.<path>`, a part of it, or a value that contains it."""
        for module in self._rules.syntax:
            for rule in module.rules:
                if _overlap(path, (*module.package, rule_name(rule))):
                    yield module, rule

    def _rule(
        self, path: Path, tree: Mapping[str, Any], module: Syntax, depth: int
    ) -> tuple[Alternative, ...]:
        """Return the alternatives under which a complete rule is true."""
        node = next(iter(tree.values()))
        if depth >= DEPTH_MAX:
            raise _refused(f"rules nested more than {DEPTH_MAX} deep", node, module)
        result: list[Alternative] = []
        defined = [
            (owner, rule) for owner, rule in self._rules_at(path) if (*owner.package, rule_name(rule)) == path
        ]
        if not defined:
            raise _refused(f"data.{'.'.join(path)}", node, module)
        for owner, rule in defined:
            if "Default" in rule:
                if rule["Default"]["value"].get("Bool", {}).get("value") is not False:
                    raise _refused("a rule with a default other than `false`", node, module)
                continue
            for statements in _bodies(rule, owner):
                result += [alt for alt in self.body(statements, owner, depth + 1) if alt not in result]
        if len(result) > ALTERNATIVES_MAX:
            raise invalid(f"the query is too complex: more than {ALTERNATIVES_MAX} alternatives are left")
        return YES if () in result else tuple(result)


# The tree ------------------------------------------------------------------------------------------------------------------


def _bodies(rule: Mapping[str, Any], module: Syntax) -> list[list[Mapping[str, Any]]]:
    """Return the bodies of a complete rule whose value is true. Refuse any other kind of rule."""
    ((kind, head),) = rule["Spec"]["head"].items()
    assigned = head.get("assign")
    gives_true = kind == "Compr" and "Var" in head["refr"]
    if assigned is not None:
        gives_true = gives_true and assigned["value"].get("Bool", {}).get("value") is True
    bodies = rule["Spec"]["bodies"]
    if not gives_true or any(body["is_else"] or body["assign"] for body in bodies):
        raise _refused("anything but a complete rule that yields `true`, without `else`,", head, module)
    return [body["query"]["stmts"] for body in bodies] or [[]]


def _absolute(path: Path, module: Syntax) -> Path:
    """Resolve a path so that it starts at `data` or `input`. A local variable is returned unchanged."""
    head, rest = path[0], path[1:]
    if head in ("data", "input"):
        return path
    if head in module.imports:
        return (*module.imports[head], *rest)
    if head in module.rule_names() and module.package:
        return ("data", *module.package, *path)
    return path


def _references(tree: Any) -> Iterator[Path]:
    """Yield every reference in a tree, each cut off before its first non-literal part."""
    if isinstance(tree, Mapping):
        for kind, node in tree.items():
            if kind in ("Var", "RefDot", "RefBrack") and (path := _prefix({kind: node})):
                yield path
            yield from _references(node)
    elif isinstance(tree, list):
        for item in tree:
            yield from _references(item)


def _prefix(tree: Mapping[str, Any]) -> Path:
    """Return the parts of a reference that precede its first non-literal index."""
    ((kind, node),) = tree.items()
    path = reference(tree)
    if path is not None or kind not in ("RefDot", "RefBrack"):
        return path or ()
    return _prefix(node["refr"])


def _overlap(path: Path, other: Path) -> bool:
    shorter = min(len(path), len(other))
    return path[:shorter] == other[:shorter]


def _walk(value: Any, path: Path) -> Any:
    for part in path:
        if not isinstance(value, Mapping) or part not in value:
            return UNDEFINED
        value = value[part]
    return value


def _merged(first: Alternative, other: Alternative) -> Alternative:
    return (*first, *(condition for condition in other if condition not in first))


# OPA's tree ----------------------------------------------------------------------------------------------------------------


def _ref(path: Path) -> dict[str, Any]:
    head, *rest = path
    return {
        "type": "ref",
        "value": [{"type": "var", "value": head}, *({"type": "string", "value": part} for part in rest)],
    }


def _written(term: _Known | _Unknown) -> dict[str, Any]:
    return _ref(term.path) if isinstance(term, _Unknown) else _constant(term.value)


def _constant(value: Any) -> dict[str, Any]:
    if isinstance(value, dict):
        return {"type": "object", "value": [[_constant(key), _constant(item)] for key, item in value.items()]}
    if isinstance(value, list):
        return {"type": "array", "value": [_constant(item) for item in value]}
    kinds = {bool: "boolean", int: "number", float: "number", str: "string"}
    return {"type": "null"} if value is None else {"type": kinds[type(value)], "value": value}


def _refused(what: str, node: Mapping[str, Any], module: Syntax) -> Rejected:
    span = node.get("span") or {}
    problem = Problem(
        "compile_unsupported",
        f"{what} cannot be compiled here",
        module.name,
        span.get("line", 0),
        span.get("col", 0),
    )
    return invalid("partial evaluation of this query is not served", [problem])
