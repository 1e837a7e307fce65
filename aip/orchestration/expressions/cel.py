"""The Common Expression Language (CEL): its syntax tree, the cost of an evaluation, and the library that evaluates.

`expression.Expression` uses the syntax tree to check an expression and estimate its cost. Only then does the library compile
the expression.

Syntax. The grammar is that of cel-spec, `doc/langdef.md`, "Syntax", and is parsed by precedence climbing. `parse` refuses
unknown functions, and macros without a variable. The pattern of `matches` must be a literal, because the cost depends on the
pattern. Length, nesting and the depth of the tree are limited, since every walk over the tree is recursive.

Cost. Macros are CEL's only loops, and they can nest. `Cost` measures the expression's input values and walks the tree once.
Each node adds its steps, and each macro multiplies the steps of its body by the length of its list. `map` and `filter` are
quadratic, because the library copies their list for every item. The estimate is an upper bound. The time to compute it depends
on the sizes of the expression and the values, and not on the predicted work.
"""

from __future__ import annotations

import importlib.util
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from ...base.formats.json_schema import VALUE_DEPTH_MAX
from ...base.formats.text_file import nearest
from ...errors import UserError

EXPRESSION_CHARS_MAX = 4_000  # Longer logic belongs in an agent, where it can be tested.
NESTING_MAX = 32  # The library accepts 96 levels, but that is too deep for a person to read.
TREE_DEPTH_MAX = 100  # Limits chains such as a && b && …, since every walk over the tree is recursive.

MACROS = frozenset({"all", "exists", "exists_one", "map", "filter"})
CASES = frozenset({"lowerAscii", "upperAscii"})
METHODS = frozenset({"contains", "endsWith", "matches", "startsWith"}) | CASES
DATE_PARTS = frozenset(
    f"get{part}"
    for part in (
        *("Date", "DayOfMonth", "DayOfWeek", "DayOfYear", "FullYear"),
        *("Hours", "Milliseconds", "Minutes", "Month", "Seconds"),
    )
)
FUNCTIONS = frozenset(
    {"bytes", "double", "duration", "dyn", "int", "size", "string", "timestamp", "type", "uint"}
)
NOT_NAMES = frozenset({"true", "false", "null", "in"})

FieldPath = tuple[str, ...]

TOKEN = re.compile(
    r"""(?P<space>\s+|//[^\n]*)
    |(?P<text>[bB]?[rR](?:'''.*?'''|\"\"\".*?\"\"\"|'[^'\n]*'|"[^"\n]*")
             |[bB]?(?:'''(?:\\.|[^\\])*?'''|\"\"\"(?:\\.|[^\\])*?\"\"\"|'(?:\\.|[^'\\\n])*'|"(?:\\.|[^"\\\n])*"))
    |(?P<number>0[xX][0-9a-fA-F]+[uU]?|(?:\d+\.\d+|\.\d+|\d+)(?:[eE][-+]?\d+)?[uU]?)
    |(?P<name>[A-Za-z_]\w*)
    |(?P<sign>&&|\|\||[<>=!]=|[-+*/%<>!?:.,()\[\]{}])""",
    re.VERBOSE | re.ASCII | re.DOTALL,
)
_BINDING = {"||": 1, "&&": 2, "+": 4, "-": 4, "*": 5, "/": 5, "%": 5} | dict.fromkeys(
    ("<", "<=", ">", ">=", "==", "!=", "in"), 3
)
_HABITS = {
    "and": "write &&",
    "or": "write ||",
    "not": "write !",
    "is": "write ==",
    "=": "write == to compare",
    "&": "write &&",
    "|": "write ||; there are no filters",
    "'": "the text is not closed",
    '"': "the text is not closed",
}


# The maximum cost of evaluating one expression, in steps. One step takes the CEL library about 0.2 microseconds.
WORK_MAX = 5_000_000
# The maximum number of values (or 64-character pieces of text) in a result, so that it fits in a cell's memory.
SIZE_MAX = 2_000_000
CALL_STEPS = 20  # The cost in steps of calling a Python function (`expression.py`).
TEXT_PIECE = 64  # The number of characters of text that cost as much as one value.

_INT_MIN, _INT_MAX = -(2**63), 2**63 - 1


class _ExpressionError(UserError):
    """An error in a CEL expression. `details` holds the `expression`, and the error's `column` within it (from 1)."""

    def __init__(
        self, problem: str, expression: str = "", at: int = 0, *, hint: str = "", **details: Any
    ) -> None:
        excerpt = expression.strip() if len(expression) <= 120 else expression[:117].strip() + "..."
        super().__init__(
            f"{problem} in `{excerpt}`",
            hint=hint,
            expression=expression,
            column=at + 1,
            problem=problem,
            **details,
        )
        self.problem = problem
        self.at = at


class ExpressionInvalid(_ExpressionError):
    """The expression can never be evaluated: a syntax error, an unknown name, too long, or nested too deeply."""

    code = "expression.invalid"


class ExpressionFailed(_ExpressionError):
    """The expression is valid, but its evaluation failed with these values."""

    code = "expression.failed"


class SyntaxProblem(Exception):
    """A syntax error and its offset. Callers that know the whole text turn it into `ExpressionInvalid`."""

    def __init__(self, message: str, at: int, hint: str = "") -> None:
        super().__init__(message)
        self.message, self.at, self.hint = message, at, hint


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the syntax tree.

    `start` is the offset in the expression's text where the node begins. `at` is the offset of the node's operator or name.

    `kind`                  `name`               `children`
    name, text, number      the token's text     none
    field                   the field's name     the value before the dot
    index                   -                    the indexed value, then the key
    list, map               -                    the members; for a map, keys and values alternate
    call, method            the function's name  the arguments; for a method, the receiver comes first
    macro                   the macro's name     the list, then the expressions that run for each item (`variable`)
    has                     -                    the field whose presence is tested
    unary, binary, choice   the operator         the operands
    """

    kind: str
    name: str
    children: tuple[Node, ...]
    at: int
    start: int
    variable: str = ""
    depth: int = 1


def parse(text: str) -> Node:
    """Parse one expression into its syntax tree. Raises `SyntaxProblem`."""
    if len(text) > EXPRESSION_CHARS_MAX:
        raise SyntaxProblem(
            f"the expression is longer than {EXPRESSION_CHARS_MAX} characters", 0, "compute it in an agent"
        )
    if not text.strip():
        raise SyntaxProblem(
            "the expression between ${{ and }} is empty", 0, "to write ${{ as plain text, use $${{"
        )
    return _Parser(text).whole()


def scan_end(text: str, start: int) -> int:
    """Return the offset of the `}}` that closes the expression at `start`, skipping nested braces and strings."""
    depth = 0
    for _, sign, at in _tokens(text, start):
        if at - start > EXPRESSION_CHARS_MAX:
            raise SyntaxProblem(
                f"the expression is longer than {EXPRESSION_CHARS_MAX} characters",
                start,
                "compute it in an agent",
            )
        if sign == "}" and depth == 0:
            if text.startswith("}}", at):
                return at
            raise SyntaxProblem("unexpected `}`", at, "an expression ends with }}")
        depth += (sign == "{") - (sign == "}")
    raise SyntaxProblem(
        "`${{` is not closed", start - 3, "close it with }}; to write ${{ as plain text, use $${{"
    )


def path_of(node: Node, bound: frozenset[str]) -> FieldPath:
    """Return `("tasks", "find", "output")` for `tasks.find.output` or `tasks["find"].output`; `()` for a non-path."""
    names: list[str] = []
    while True:
        if node.kind == "field":
            names.append(node.name)
        elif node.kind == "index" and node.children[1].kind == "text":
            names.append(node.children[1].name)
        else:
            break
        node = node.children[0]
    if node.kind != "name" or node.name in bound:
        return ()
    return (node.name, *reversed(names))


class _Parser:
    """Parses the tokens of one expression by precedence climbing."""

    def __init__(self, text: str) -> None:
        self._tokens = [token for token in _tokens(text, 0) if token[0] != "space"]
        self._tokens.append(("end", "", len(text)))
        self._next = 0
        self._depth = 0

    def whole(self) -> Node:
        node = self._expression()
        kind, text, at = self._tokens[self._next]
        if kind != "end":
            raise SyntaxProblem(f"unexpected `{text[:40]}`", at, _HABITS.get(text, ""))
        return node

    def _expression(self) -> Node:
        self._depth += 1
        if self._depth > NESTING_MAX:
            raise SyntaxProblem(
                f"the expression is nested deeper than {NESTING_MAX} levels", self._tokens[self._next][2]
            )
        node = self._binary(1)
        if self._accept("?"):
            yes = self._binary(1)
            self._expect(":")
            node = _node("choice", "?:", (node, yes, self._expression()), node.start, node.start)
        self._depth -= 1
        return node

    def _binary(self, level: int) -> Node:
        left = self._unary()
        while True:
            _, sign, at = self._tokens[self._next]
            binding = _BINDING.get(sign, 0)
            if binding < level:
                return left
            self._next += 1
            left = _node("binary", sign, (left, self._binary(binding + 1)), at, left.start)

    def _unary(self) -> Node:
        signs: list[tuple[str, int]] = []
        while self._tokens[self._next][1] in ("!", "-"):
            signs.append(self._tokens[self._next][1:])
            self._next += 1
        node = self._member()
        for sign, at in reversed(signs):
            node = _node("unary", sign, (node,), at, at)
        return node

    def _member(self) -> Node:
        node = self._primary()
        while True:
            at = self._tokens[self._next][2]
            if self._accept("."):
                name, at = self._name("a field's name after the dot")
                if self._accept("("):
                    node = _called(node, name, self._list(")"), at)
                else:
                    node = _node("field", name, (node,), at, node.start)
            elif self._accept("["):
                node = _node("index", "", (node, self._expression()), at, node.start)
                self._expect("]")
            else:
                return node

    def _primary(self) -> Node:
        kind, text, at = self._tokens[self._next]
        self._next += 1
        match kind, text:
            case "number", _:
                return Node("number", text, (), at, at)
            case "text", _:
                body, plain = _body(text)
                return Node("text" if plain else "number", body, (), at, at)
            case "name", "true" | "false" | "null":
                return Node("number", text, (), at, at)
            case "name", _ if text != "in":
                if self._accept("("):
                    return _called(None, text, self._list(")"), at)
                return Node("name", text, (), at, at)
            case "sign", "(":
                node = self._expression()
                self._expect(")")
                return node
            case "sign", "[":
                return _node("list", "", self._list("]"), at, at)
            case "sign", "{":
                return _node("map", "", self._list("}", of_pairs=True), at, at)
        problem = f"unexpected `{text[:40]}`" if text else "the expression ends too early"
        raise SyntaxProblem(problem, at, _HABITS.get(text, ""))

    def _list(self, close: str, *, of_pairs: bool = False) -> tuple[Node, ...]:
        nodes: list[Node] = []
        while not self._accept(close):
            nodes.append(self._expression())
            if of_pairs:
                self._expect(":")
                nodes.append(self._expression())
            if not self._accept(","):
                self._expect(close)
                break
        return tuple(nodes)

    def _accept(self, sign: str) -> bool:
        kind, text, _ = self._tokens[self._next]
        accepted = kind == "sign" and text == sign
        self._next += accepted
        return accepted

    def _expect(self, sign: str) -> None:
        if not self._accept(sign):
            _, text, at = self._tokens[self._next]
            found = f"found `{text[:40]}`" if text else "the expression ends"
            raise SyntaxProblem(f"expected `{sign}`, {found}", at, _HABITS.get(text, ""))

    def _name(self, wanted: str) -> tuple[str, int]:
        kind, text, at = self._tokens[self._next]
        if kind != "name" or text in NOT_NAMES:
            raise SyntaxProblem(
                f"expected {wanted}",
                at,
                f"this is a reserved word: to use it as a field name, write ['{text}']"
                if kind == "name"
                else "",
            )
        self._next += 1
        return text, at


def _tokens(text: str, start: int) -> Iterator[tuple[str, str, int]]:
    """Yield (kind, text, offset) of each token. This is lazy, so that text after the end of an expression is never read."""
    while start < len(text):
        token = TOKEN.match(text, start)
        if token is None:
            sign = text[start]
            raise SyntaxProblem(f"unexpected {sign!r}", start, _HABITS.get(sign, ""))
        yield token.lastgroup or "", token[0], start
        start = token.end()


def _node(kind: str, name: str, children: tuple[Node, ...], at: int, start: int, variable: str = "") -> Node:
    depth = 1 + max((child.depth for child in children), default=0)
    if depth > TREE_DEPTH_MAX:
        raise SyntaxProblem(
            f"too many operations: more than {TREE_DEPTH_MAX} in one chain",
            at,
            "split the expression over several tasks",
        )
    return Node(kind, name, children, at, start, variable, depth)


def _called(target: Node | None, name: str, arguments: tuple[Node, ...], at: int) -> Node:
    """Build the node for a call of a macro, `has`, a method or a function. Raises `SyntaxProblem` for an unknown name."""
    if name in MACROS and target is not None:
        variable = arguments[0] if arguments else None
        if (
            variable is None
            or variable.kind != "name"
            or len(arguments) not in ((2, 3) if name == "map" else (2,))
        ):
            raise SyntaxProblem(f"`{name}` needs a variable and a body", at, f"write list.{name}(x, …)")
        return _node("macro", name, (target, *arguments[1:]), at, target.start, variable.name)
    if target is None:
        if name == "has":
            if len(arguments) != 1 or arguments[0].kind != "field":
                raise SyntaxProblem(
                    "invalid argument: `has` takes exactly one field", at, "write has(item.url)"
                )
            return _node("has", name, arguments, at, at)
        if name not in FUNCTIONS:
            wrong = (
                f"`{name}` must be called on a value"
                if name in METHODS | DATE_PARTS | MACROS
                else f"unknown function `{name}`"
            )
            hint = (
                f"write value.{name}(…)"
                if name in METHODS | DATE_PARTS | MACROS
                else nearest(name, FUNCTIONS | {"has"})
            )
            raise SyntaxProblem(wrong, at, hint)
        return _node("call", name, arguments, at, at)
    if re.search("lower|upper|case", name.lower()) and (arguments or name not in CASES):
        raise SyntaxProblem(f"invalid call of `{name}`", at, "write text.lowerAscii() or text.upperAscii()")
    if name not in METHODS | DATE_PARTS | FUNCTIONS:
        raise SyntaxProblem(
            f"unknown function `{name}`", at, nearest(name, METHODS | DATE_PARTS | FUNCTIONS | MACROS)
        )
    if name == "matches" and not (len(arguments) == 1 and arguments[0].kind == "text"):
        raise SyntaxProblem(
            "the pattern of `matches` must be written out as a string literal",
            at,
            "write the pattern as r'…', so that the cost of the search can be estimated",
        )
    return _node("method", name, (target, *arguments), at, target.start)


def _body(token: str) -> tuple[str, bool]:
    """Return the content of a string token without its quotes, and whether it is text rather than bytes."""
    prefix = token[: len(token) - len(token.lstrip("bBrR"))]
    quoted = token[len(prefix) :]
    ticks = 3 if quoted[:3] in ("'''", '"""') else 1
    return quoted[ticks:-ticks], "b" not in prefix.lower()


class Cost:
    """The upper bound of one evaluation's work, computed from the actual values that the expression reads."""

    def __init__(self, text: str, *, is_condition: bool = False) -> None:
        self._is_condition = is_condition
        self.work = 0
        # The size of the largest value, intermediate ones included: all of it has to fit into memory.
        self.largest = 0
        self._text = text

    def add(self, node: Node, bound: dict[str, Extent], seen: Mapping[str, Any]) -> Extent:
        """Add the cost of evaluating `node` to `self.work`. Return an upper bound on the size of the node's value.

        `bound` maps the loop variables of the enclosing macros to their sizes. `seen` holds the expression's input values.
        """
        self.work += 1
        extent = self._of(node, bound, seen)
        self.largest = max(self.largest, extent.size)
        return extent

    def _of(self, node: Node, bound: dict[str, Extent], seen: Mapping[str, Any]) -> Extent:
        match node.kind:
            case "name" | "field" | "index":
                return self._read(node, bound, seen)
            case "text":
                return Extent(1 + len(node.name) // TEXT_PIECE)
            case "macro":
                return self._macro(node, bound, seen)
        parts = [self.add(child, bound, seen) for child in node.children]
        total = 1 + sum(part.size for part in parts)
        if node.name in CASES or (self._is_condition and node.kind == "binary" and node.name in "+-*/%"):
            self.work += CALL_STEPS + total
        match node.kind:
            case "list" | "map":
                inner: Extent | None = None
                for part in parts:
                    inner = _either(inner, part)
                return Extent(total, len(parts), inner)
            case "choice":
                return _either(parts[1], parts[2]) or _ONE
            case "binary" if node.name == "+":
                self.work += total
                return Extent(total, parts[0].count + parts[1].count, _either(parts[0].inner, parts[1].inner))
            case "binary" if node.name in ("==", "!=", "in", "<", "<=", ">", ">="):
                self.work += total
            case "call" | "method":
                self.work += total
                if node.name == "matches":
                    self.work += pattern_work(node.children[1].name, parts[0].size)
                return Extent(total) if node.name in ("string", "bytes", "dyn", *CASES) else _ONE
        return _ONE

    def _read(self, node: Node, bound: dict[str, Extent], seen: Mapping[str, Any]) -> Extent:
        path = path_of(node, frozenset(bound))
        if path:
            value: Any = seen
            for name in path:
                if not isinstance(value, _MAPS) or name not in value:
                    return _ONE
                value = value[name]
            extent = self._measure(value, 0)
            self.work += extent.size
            return extent
        if node.kind == "name":
            return bound[node.name]
        for child in node.children[1:]:
            self.add(child, bound, seen)
        return self.add(node.children[0], bound, seen).member

    def _macro(self, node: Node, bound: dict[str, Extent], seen: Mapping[str, Any]) -> Extent:
        target = self.add(node.children[0], bound, seen)
        before, self.work = self.work, 0
        inside = {**bound, node.variable: target.member}
        bodies = [self.add(body, inside, seen) for body in node.children[1:]]
        count = target.count
        self.work = before + count * (1 + self.work)
        if node.name in ("all", "exists", "exists_one"):
            return _ONE
        # For every item, the library copies the list that it has built so far.
        self.work += count * count // 4
        member = target.member if node.name == "filter" else bodies[-1]
        return Extent(1 + count * member.size, count, member)

    def _measure(self, value: Any, depth: int) -> Extent:
        """Measure an input value. Raises `ExpressionFailed` for a value that the CEL library would alter or reject."""
        if isinstance(value, str):
            return Extent(1 + len(value) // TEXT_PIECE)
        if value is None or isinstance(value, bool | float):
            return _ONE
        if isinstance(value, int):
            if _INT_MIN <= value <= _INT_MAX:
                return _ONE
            raise ExpressionFailed(
                "an integer does not fit in 64 bits",
                self._text,
                hint="do not compute with this integer: pass it on by a plain reference, or store it as a string",
            )
        if depth > VALUE_DEPTH_MAX:
            raise ExpressionFailed(f"a value is nested deeper than {VALUE_DEPTH_MAX}", self._text)
        if isinstance(value, _MAPS):
            members: Iterable[Any] = value.values()
            size, inner = (
                1 + len(value),
                None if not value else Extent(1 + max(len(str(k)) for k in value) // TEXT_PIECE),
            )
        elif isinstance(value, list | tuple):
            members, size, inner = value, 1, None
        else:
            raise ExpressionFailed(f"a value of type {type(value).__name__} is not JSON", self._text)
        for member in members:
            extent = self._measure(member, depth + 1)
            size += extent.size
            inner = _either(inner, extent)
        return Extent(size, len(value), inner)


@dataclass(frozen=True, slots=True)
class Extent:
    """An upper bound on the size of a CEL value.

    `size` counts the value and all values nested in it. `count` is the length of a list or map. `inner` is an upper bound for
    each member.
    """

    size: int
    count: int = 0
    inner: Extent | None = None

    @property
    def member(self) -> Extent:
        return self.inner or _ONE


_ONE = Extent(1)
_MAPS = dict, Mapping  # `dict` comes first because `isinstance` tests it ten times as fast.


def _either(left: Extent | None, right: Extent | None) -> Extent | None:
    if left is None or right is None or left is right:
        return left or right
    inner = _either(left.inner, right.inner)
    return Extent(max(left.size, right.size), max(left.count, right.count), inner)


def pattern_work(pattern: str, text_size: int) -> int:
    """Estimate the steps of a regex search as pattern size times text size. Counted repetitions multiply the pattern size."""
    states = len(pattern) + 1
    for repeat in re.finditer(r"\{(\d*),?(\d*)\}", pattern):
        states *= max(1, int(repeat[1][:9] or 0), int(repeat[2][:9] or 0))
    # The constant covers compiling the pattern, which takes 0.4 ms (2,000 steps) even if it is short.
    return 2_000 + states + 2 * states * text_size


ENGINE_MODULE = "cel.cel"


def _load_engine() -> ModuleType:
    """Load the compiled engine of the package `common-expression-language` without the rest of the package.

    `import cel` also imports the library's own command line, with typer and prompt_toolkit: a quarter of a second and 15 MiB for
    each process that reads a plan, and every run is such a process. The engine is registered under its own name, because a
    process can load it only once: an agent that imports the package then finds it there.
    """
    if ENGINE_MODULE in sys.modules:
        return sys.modules[ENGINE_MODULE]
    package = importlib.util.find_spec("cel")  # Locates the package without running its code.
    for folder in (package and package.submodule_search_locations) or ():
        for file in Path(folder).glob("cel.*.so"):
            spec = importlib.util.spec_from_file_location(ENGINE_MODULE, file)
            if spec is not None and spec.loader is not None:
                engine = sys.modules[ENGINE_MODULE] = importlib.util.module_from_spec(spec)
                spec.loader.exec_module(engine)
                return engine
    raise ImportError(
        "the compiled module of the package common-expression-language is missing: "
        "reinstall it with `pip install --force-reinstall common-expression-language`"
    )


engine = _load_engine()
