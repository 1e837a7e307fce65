"""Compiles Rego modules together with their data, once after each change.

`Rules` is the interface that the server uses; `Regorus` implements it. OPA's REST API needs more than `PolicyEngine` offers: ad
hoc queries, and data under any path.

A query sees one consistent version of modules and data. It never sees an earlier query's input. Writing a module that does not
compile is refused, with the error's location. Writing data at the path of a rule is refused too. Otherwise regorus, the Rego
engine, would silently prefer the data to the rule.

An ad hoc query is evaluated as the body of a rule, because regorus evaluates `not` and `some` wrongly outside rules.

There are two differences from OPA. A failing built-in function always fails the query, as with OPA's
`strict-builtin-errors=true`. A query's solutions are deduplicated and sorted by value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from ...governance.policy.decision import UNDEFINED
from ...governance.policy.engine import query_of
from .document import MISSING, get
from .errors import COMPILING, EVALUATING, INTERNAL, PARSING, Problem, Rejected, invalid
from .regorus import UNDEFINED_TEXT, RegorusInterpreter

_PLACE = re.compile(r"--> (?P<file>[^\n]*):(?P<row>\d+):(?P<col>\d+)")
_WORDS = re.compile(r"error: (?P<words>[^\n]*)")
QUERY = "query"  # The file name that errors show for a query.
QUERY_PACKAGE = "aip_query"
PARSE_ERROR = "rego_parse_error"
# Maps fragments of regorus's messages to OPA's error codes. Any other error is an evaluation error.
CODES = {
    "keyword is required": PARSE_ERROR,
    "expect": PARSE_ERROR,
    "unrecognized": PARSE_ERROR,
    "invalid token": PARSE_ERROR,
    "unsafe": "rego_unsafe_var_error",
    "could not find function": "rego_type_error",
    "recursion": "rego_recursion_error",
}


@dataclass(frozen=True, slots=True)
class Syntax:
    """The parsed form of one Rego module."""

    name: str
    package: tuple[str, ...]
    imports: Mapping[str, tuple[str, ...]]
    rules: tuple[Mapping[str, Any], ...]

    def rule_names(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for rule in self.rules if (name := rule_name(rule))))


class Rules(Protocol):
    """One compiled version of modules and data."""

    modules: Mapping[str, str]
    syntax: tuple[Syntax, ...]

    def value(self, path: tuple[str, ...], input: Any) -> Any:
        """Return the value of `data.<path>`, or `UNDEFINED`. `input` is `UNDEFINED` if the request has none."""

    def solutions(self, query: str, input: Any) -> list[dict[str, Any]]:
        """Return the variable bindings of each solution of the query."""

    def parsed(self, query: str) -> Syntax:
        """Parse a query into a module whose only rule has the query as its body."""


class Compile(Protocol):
    def __call__(self, modules: Mapping[str, str], data: Mapping[str, Any]) -> Rules: ...


class Regorus:
    """`Rules` implemented with regorus. An instance may only be used in the thread that created it."""

    def __init__(self, modules: Mapping[str, str], data: Mapping[str, Any]) -> None:
        self.modules = modules
        self._template = RegorusInterpreter()
        # Capture prints, so that a policy cannot write into the log of the process that serves it.
        self._template.set_gather_prints(True)
        for name, text in modules.items():
            self._attempt(COMPILING, partial(self._template.add_policy, name, text))
        self.syntax = tuple(_syntax(module) for module in json.loads(self._template.get_ast_as_json()))
        self._rule_paths = {
            (*module.package, name)
            for module in self.syntax
            for name in module.rule_names()
            if all(map(str.isidentifier, module.package))
        }
        if problems := list(overlaps(self.syntax, data)):
            raise invalid(COMPILING, problems)
        self._template.add_data_json(json.dumps(data))
        # Use one engine for queries with an input and one for queries without, since regorus cannot remove an input once it is
        # set. `_template` is only cloned, and never evaluates a query.
        self._without_input, self._with_input = (
            RegorusInterpreter(self._template),
            RegorusInterpreter(self._template),
        )
        # Regorus detects unsafe variables and recursion only at the first query, so run one now.
        self._attempt(COMPILING, lambda: self._without_input.eval_query_as_json("1"))

    def value(self, path: tuple[str, ...], input: Any) -> Any:
        engine = self._asked(input)
        if path in self._rule_paths:  # Evaluating a rule directly is three times as fast as a query.
            rule = ".".join(("data", *path))
            text = self._attempt(EVALUATING, lambda: engine.eval_rule_as_json(rule))
            # `UNDEFINED_TEXT` may mean "undefined" or be the rule's real value. In that case the query below tells which.
            if text != UNDEFINED_TEXT:
                return json.loads(text)
        query = query_of(path)
        text = self._attempt(EVALUATING, lambda: engine.eval_query_as_json(query))
        result = json.loads(text).get("result")
        return result[0]["expressions"][0]["value"] if result else UNDEFINED

    def solutions(self, query: str, input: Any) -> list[dict[str, Any]]:
        names = variables(statements_of(self.parsed(query)))
        row = ", ".join(f"{json.dumps(name)}: {name}" for name in names)
        engine = self._asked(input, copy=True)
        text = f"package {QUERY_PACKAGE}\nanswers contains {{{row}}} if {{\n{query}\n}}\n"
        self._attempt(EVALUATING, lambda: engine.add_policy(QUERY, text))
        answers = self._attempt(EVALUATING, lambda: engine.eval_rule_as_json(f"data.{QUERY_PACKAGE}.answers"))
        rows: list[dict[str, Any]] = json.loads(answers)
        return rows

    def parsed(self, query: str) -> Syntax:
        """Parse a query into a module whose only rule has the query as its body."""
        alone = RegorusInterpreter()
        text = f"package {QUERY_PACKAGE}\nanswers if {{\n{query}\n}}\n"
        self._attempt(PARSING, lambda: alone.add_policy(QUERY, text))
        syntax = _syntax(json.loads(alone.get_ast_as_json())[0])
        if len(syntax.rules) != 1 or len(syntax.rules[0]["Spec"]["bodies"]) != 1:
            raise invalid(PARSING)  # The query's text escaped from the rule that wraps it.
        return replace(syntax, package=())

    def _asked(self, input: Any, *, copy: bool = False) -> RegorusInterpreter:
        """Return an engine with this input. With `copy`, return a fresh clone, to which a module may be added."""
        if input is UNDEFINED:
            return RegorusInterpreter(self._template) if copy else self._without_input
        engine = RegorusInterpreter(self._template) if copy else self._with_input
        engine.set_input_json(json.dumps(input))
        return engine

    @staticmethod
    def _attempt(message: str, act: Callable[[], Any]) -> Any:
        try:
            return act()
        except RuntimeError as error:
            problem = problem_of(str(error))
            if message == EVALUATING and problem.code == "eval_builtin_error":
                raise Rejected(500, INTERNAL, EVALUATING, [problem]) from error
            raise invalid(message, [problem]) from error


def problem_of(text: str) -> Problem:
    """Convert a regorus error to OPA's format. The most common messages are the same in both."""
    place, words = _PLACE.search(text), _WORDS.search(text)
    message = words["words"] if words else text.partition("\nStack")[0].strip()[:500]
    code = next((code for words, code in CODES.items() if words in message), "eval_builtin_error")
    if place is None:
        return Problem(code, message)
    # A query starts on the third line of its wrapper module.
    row = int(place["row"]) - (2 if place["file"] == QUERY else 0)
    return Problem(code, message, place["file"], max(row, 1), int(place["col"]))


def overlaps(syntax: tuple[Syntax, ...], data: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield a problem for data at a rule's path, and for a non-object value at a package's path."""
    for module in syntax:
        for depth in range(1, len(module.package) + 1):
            value = get(data, module.package[:depth])
            if value is not MISSING and not isinstance(value, Mapping):
                yield _overlap(module, module.package[:depth])
                break
        else:
            paths = [(*module.package, name) for name in module.rule_names()]
            yield from (_overlap(module, path) for path in paths if get(data, path) is not MISSING)


def _overlap(module: Syntax, path: tuple[str, ...]) -> Problem:
    return Problem(
        "rego_compile_error", f"conflicting rule for data path {'/'.join(path)} found", module.name
    )


# The parser's tree ---------------------------------------------------------------------------------------------------------


def _syntax(parsed: Mapping[str, Any]) -> Syntax:
    tree = parsed["ast"]
    package = reference(tree["package"]["refr"])
    imports = {}
    for entry in tree["imports"]:
        path = reference(entry["refr"])
        if path and path[0] in ("data", "input"):
            imports[_alias(entry, parsed["source"]["contents"]) or path[-1]] = path
    return Syntax(parsed["source"]["file"], package or (), imports, tuple(tree["rules"]))


def _alias(statement: Mapping[str, Any], text: str) -> str:
    """Return the alias of an import `statement`, or "" if it has none.

    The syntax tree stores only the alias's offsets, so the alias is read from the module's source `text`.
    """
    span = statement.get("as")
    return text.encode()[span["start"] : span["end"]].decode() if span else ""


def rule_name(rule: Mapping[str, Any]) -> str:
    """Return the first segment of the name that a rule defines."""
    if "Default" in rule:
        place = rule["Default"]["refr"]
    else:
        (head,) = rule["Spec"]["head"].values()
        place = head["refr"]
    while "Var" not in place:
        ((_, node),) = place.items()
        place = node["refr"]
    return str(place["Var"]["value"])


def reference(tree: Mapping[str, Any]) -> tuple[str, ...] | None:
    """Split a reference such as `a.b["c"]` into its parts. Return None if a part is not a literal."""
    ((kind, node),) = tree.items()
    if kind == "Var":
        return (str(node["value"]),)
    if kind == "RefDot":
        before = reference(node["refr"])
        return None if before is None else (*before, str(node["field"][1]))
    if kind == "RefBrack" and "String" in node["index"]:
        before = reference(node["refr"])
        return None if before is None else (*before, str(node["index"]["String"]["value"]))
    return None


def statements_of(query: Syntax) -> list[Mapping[str, Any]]:
    """Return the statements of a parsed query."""
    (rule,) = query.rules
    (body,) = rule["Spec"]["bodies"]
    statements: list[Mapping[str, Any]] = body["query"]["stmts"]
    return statements


# These nodes have their own scope, so their variables do not belong to the query.
SCOPES = frozenset({"ArrayCompr", "SetCompr", "ObjectCompr", "Every", "NotExpr"})


def variables(tree: Any) -> tuple[str, ...]:
    """Return a query's variables in order of first appearance."""
    return tuple(dict.fromkeys(_variables(tree)))


def _variables(tree: Any) -> Iterator[str]:
    if isinstance(tree, list):
        for item in tree:
            yield from _variables(item)
    elif isinstance(tree, Mapping):
        for kind, node in tree.items():
            if kind == "Var":
                if node["value"] not in ("data", "input", "_"):
                    yield str(node["value"])
            elif kind == "Call":
                yield from _variables(node["params"])
            elif kind not in SCOPES:
                yield from _variables(node)
