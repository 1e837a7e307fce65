"""Expressions and templates of a plan: `${{ … }}`, written in the Common Expression Language (CEL).

`Expression` is one expression. `Template` is a value of a plan with expressions in it, at any depth. The language is specified
in github.com/google/cel-spec (`doc/langdef.md`), and evaluated by the library `common-expression-language`. `cel.py` builds an
expression's syntax tree and estimates its cost.

Guarantees
- Every evaluation is bounded. Nested macros such as `x.all(a, x.all(b, …))` can run almost forever on a long list. The library
  holds the GIL and cannot be interrupted. So an upper bound on the cost is computed first, and an expression above the limit is
  refused within microseconds.
- Results are plain JSON. Timestamps and durations become strings. Bytes, infinities and non-string keys are refused.
- Errors are `ExpressionInvalid` or `ExpressionFailed`, even if the library panics. They name the expression, the position of
  the mistake and a fix.
- References are exact. `tasks` must be followed by a literal task name, so that every dependency is known before the run.

Not guaranteed: this module checks types only during evaluation. `parse.check` checks them earlier, against the agents' schemas.
There is also no limit on wall-clock time. Instead, WORK_MAX limits the evaluation steps, to about 1 s on a slow core.

Evaluation uses the cheapest of three methods. A constant is returned as it is. A plain path (`tasks.find.output.url`) is looked
up in Python, which avoids copying the value into the library. Any other expression is compiled once, and receives only the
values that it names. Where the library departs from the specification, this module follows the specification: `size` counts
characters, not bytes.
"""

from __future__ import annotations

import json
import math
import re
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Context, Decimal
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NoReturn

from ...base.formats.json_schema import VALUE_DEPTH_MAX, kind_of
from ...base.formats.text_file import nearest
from ...runtime import codec
from ...runtime.marks import with_unset
from .cel import (
    CASES,
    EXPRESSION_CHARS_MAX,
    NOT_NAMES,
    SIZE_MAX,
    TOKEN,
    WORK_MAX,
    Cost,
    ExpressionFailed,
    ExpressionInvalid,
    FieldPath,
    Node,
    SyntaxProblem,
    engine as cel,
    parse,
    path_of,
    scan_end,
)

if TYPE_CHECKING:
    from cel import Program

# The steps charged for measuring the size of one input value. This is done in Python, which is slower than the CEL library.
MEASURE_STEPS = 10
EXPRESSIONS_CACHED_MAX = 16_384  # Enough for one large plan; an entry takes about 2 KB.

TASK_FIELDS = ("output", "outputs", "status", "added")
LATE_RUN_FIELDS = ("state", "error")  # The fields of a run that are known only after all its work has ended.
RUN_FIELDS = ("id", "plan", "attempt", *LATE_RUN_FIELDS)
ROOTS = ("inputs", "tasks", "item", "index", "run")
_PATH = re.compile(r"\s*([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)\s*\Z", re.ASCII)


_MARKER = re.compile(r"\$?\$\{\{")
_TEST_FIRST = "test whether it is there first: has(…) ? … : …"


@dataclass(frozen=True, slots=True)
class Reference:
    """A path that an expression reads, such as `tasks.a.output`.

    The path stops before any computed index: `inputs.a[index].b` gives `inputs.a`. `tested` is true if the path is inside
    `has(…)`.
    """

    path: FieldPath
    at: int
    tested: bool = False


class Effort(threading.local):
    """Counts the steps of all evaluations in a thread, so that a run can measure its own work without a clock."""

    steps = 0


EFFORT = Effort()


class Expression:
    """One CEL expression, parsed, checked and compiled when it is created. Raises `ExpressionInvalid`."""

    __slots__ = (
        "_functions",
        "_is_condition",
        "_program",
        "_projection",
        "is_path",
        "references",
        "text",
        "tree",
    )

    def __init__(
        self, text: str, roots: tuple[str, ...] | None = ROOTS, *, is_condition: bool = False
    ) -> None:
        """`roots` lists the top-level names that the expression may read: by default those of a plan, or any if None.

        With `is_condition`, numbers are exact decimals and `has` treats null as missing.
        """
        self._is_condition = is_condition
        self.text = text
        self._program: Program | None = None
        self._functions: dict[str, Any] = {}
        plain = _PATH.match(text) if len(text) <= EXPRESSION_CHARS_MAX else None
        path = tuple(plain[1].split(".")) if plain else ()
        self.is_path = bool(path) and NOT_NAMES.isdisjoint(path)
        self.tree: Node | None = None
        if self.is_path:
            self.references: tuple[Reference, ...] = (Reference(path, len(text) - len(text.lstrip())),)
        else:
            try:
                self.tree = parse(text)
            except SyntaxProblem as problem:
                raise ExpressionInvalid(problem.message, text, problem.at, hint=problem.hint) from None
            self.references = tuple(_references(self.tree, frozenset(), text))
        for reference in self.references:
            _check_reference(reference, text, roots)
        self._projection = frozenset(
            _projected(reference.path) if roots is ROOTS else reference.path[:1]
            for reference in self.references
        )
        if self.tree is not None:
            self._compile(rewritten(text, self.tree, is_condition=is_condition))

    def evaluate(self, scope: Mapping[str, Any]) -> Any:
        """Evaluate the expression and return its value as plain JSON. Raises `ExpressionFailed`."""
        if self.is_path:
            return self._look_up(scope, self.references[0])
        assert self.tree is not None
        assert self._program is not None
        seen: dict[str, Any] = {}
        for path in self._projection:
            _project(scope, path, seen)
        self._check_cost(self.tree, seen)
        sent, seen = seen, codec.unmarked(seen)
        try:
            context = cel.Context(variables=seen, functions=self._functions) if self._functions else seen
            value = self._program.execute(context)
        except KeyboardInterrupt, SystemExit, MemoryError:
            raise
        except BaseException as error:  # noqa: BLE001 - a panic of the library derives from BaseException
            self._fail(error, scope)
        value = self._plain(value, 0)
        return value if sent is seen else self._with_unset(value, _unset_by_content(sent))

    def _with_unset(self, value: Any, known: Mapping[bytes, set[tuple[str, ...]]]) -> Any:
        """Give each map that the expression has passed on, as `filter` does, the unset fields that it has had."""
        if isinstance(value, list):
            return [self._with_unset(item, known) for item in value]
        if not isinstance(value, dict):
            return value
        unset, *others = known.get(_content(value), [()])
        if others:
            problem = "two objects that it reads differ only in which fields are set"
            raise ExpressionFailed(problem, self.text, hint="pass the objects by a plain reference")
        return with_unset({key: self._with_unset(part, known) for key, part in value.items()}, list(unset))

    def _compile(self, source: str) -> None:
        try:
            # Compile the original text first, so that errors have its offsets.
            self._program = cel.compile(self.text)
            if "size" in self._program.functions():
                source = TOKEN.sub(_renamed, source)
            if source != self.text:
                self._program = cel.compile(source)
                called = self._program.functions()
                self._functions = {
                    name: function for name, function in {"size_": _size, **ADDED}.items() if name in called
                }
        except KeyboardInterrupt, SystemExit, MemoryError:
            raise
        except BaseException as error:  # noqa: BLE001 - a panic of the library derives from BaseException
            located = re.search(r"<input>:(\d+):(\d+): ([^\n]*)", str(error))
            problem = (
                located[3].partition(" expecting ")[0] if located else "the expression cannot be compiled"
            )
            at = _offset(self.text, int(located[1]), int(located[2])) if located else 0
            raise ExpressionInvalid(problem, self.text, at) from None

    def _look_up(self, scope: Mapping[str, Any], reference: Reference) -> Any:
        value: Any = scope
        for depth, name in enumerate(reference.path):
            if not isinstance(value, Mapping):
                parent = ".".join(reference.path[:depth])
                raise ExpressionFailed(
                    f"`{parent}` is {kind_of(value)}, which has no field `{name}`", self.text, reference.at
                )
            if name not in value:
                self._missing(reference.path[:depth], name, value, reference.at)
            value = value[name]
        return value

    def _missing(self, base: FieldPath, name: str, value: Mapping[str, Any], at: int) -> NoReturn:
        where = f"`{'.'.join(base)}` has no field `{name}`" if base else f"`{name}` is not known here"
        hint = nearest(name, [str(key) for key in value]) or _TEST_FIRST
        raise ExpressionFailed(where, self.text, at, hint=hint)

    def _check_cost(self, tree: Node, seen: dict[str, Any]) -> None:
        cost = Cost(self.text, is_condition=self._is_condition)
        cost.add(tree, {}, seen)
        EFFORT.steps += int(min(cost.work + MEASURE_STEPS * cost.largest, WORK_MAX))
        if cost.work > WORK_MAX or cost.largest > SIZE_MAX:
            what = (
                f"up to {cost.work:.1g} steps; the limit is {WORK_MAX}"
                if cost.work > WORK_MAX and cost.work < 1e300
                else f"a result of too many values; the limits are {WORK_MAX} steps and {SIZE_MAX} values"
            )
            raise ExpressionFailed(
                f"too much work: {what}",
                self.text,
                hint="compute it in an agent, or use for_each; map and filter take quadratic time in the length of their list",
            )

    def _fail(self, error: BaseException, scope: Mapping[str, Any]) -> NoReturn:
        if isinstance(error, KeyError) and (fault := FAULTS.get(str(error).strip("'\""))):
            raise ExpressionFailed(fault, self.text) from None
        for reference in self.references:
            if not reference.tested and isinstance(error, KeyError):
                # Look up each path again only for its error: `_look_up` raises one that names the missing path.
                self._look_up(scope, reference)
        text, hint = str(error).strip("'\""), ""
        match error:
            case KeyError():
                text, hint = f"there is no field `{text}`", _TEST_FIRST
            case TypeError():
                text = text.partition(" CEL does not coerce")[0].removeprefix("No such overload: ")
                hint = "both operands must have the same type: convert with int(), double() or string()"
            case ZeroDivisionError():
                text = "division by zero"
            case Exception():
                text = text.partition(". Check ")[0].partition("\n")[0]
            case _:
                text = f"the expression library failed ({type(error).__name__})"
        raise ExpressionFailed(text[:500] or type(error).__name__, self.text, hint=hint) from None

    def _plain(self, value: Any, depth: int) -> Any:
        if value is None or isinstance(value, bool | int | str):
            return value
        if depth > VALUE_DEPTH_MAX:
            raise ExpressionFailed(f"the value is nested deeper than {VALUE_DEPTH_MAX}", self.text)
        if isinstance(value, float) and math.isfinite(value):
            return value
        if isinstance(value, list):
            return [self._plain(item, depth + 1) for item in value]
        if isinstance(value, dict) and all(isinstance(key, str) for key in value):
            return {key: self._plain(item, depth + 1) for key, item in value.items()}
        if isinstance(value, datetime):
            return value.isoformat().replace("+00:00", "Z")
        if isinstance(value, timedelta):
            # Durations are formatted as in protobuf's JSON mapping.
            return f"{value.total_seconds():.6f}".rstrip("0").rstrip(".") + "s"
        hint = "convert it with string()" if not isinstance(value, dict) else "keys must be strings"
        raise ExpressionFailed(f"the result, {kind_of(value)}, is not JSON", self.text, hint=hint)


def _content(fields: Any) -> bytes:
    return json.dumps(codec.as_json(fields), sort_keys=True).encode()


def _unset_by_content(value: Any) -> dict[bytes, set[tuple[str, ...]]]:
    """Return the names of the unset fields of each model in `value`, by the model's content."""
    known: dict[bytes, set[tuple[str, ...]]] = {}
    waiting = [value]
    while waiting:
        if isinstance(part := waiting.pop(), dict):
            known.setdefault(_content(part), set()).add(tuple(getattr(part, "unset", ())))
            waiting += part.values()
        elif isinstance(part, list):
            waiting += part
    return known


@lru_cache(maxsize=EXPRESSIONS_CACHED_MAX)
def expression(text: str) -> Expression:
    """Return the cached `Expression` for this text, compiling it on first use. Raises `ExpressionInvalid`."""
    return Expression(text)


def _references(node: Node, bound: frozenset[str], text: str, tested: bool = False) -> Iterator[Reference]:
    """Yield every path that the tree reads from the scope. `bound` holds the variables of the enclosing macros."""
    path = path_of(node, bound)
    if path:
        yield Reference(path, node.start, tested)
        return
    match node.kind:
        case "name" if node.name not in bound:
            yield Reference((node.name,), node.at, tested)
        case "has":
            yield from _references(node.children[0], bound, text, tested=True)
            return
        case "macro":
            target, *bodies = node.children
            yield from _references(target, bound, text)
            for body in bodies:
                yield from _references(body, bound | {node.variable}, text)
            return
        case _:
            pass
    for child in node.children:
        yield from _references(child, bound, text)


def _check_reference(reference: Reference, text: str, roots: tuple[str, ...] | None) -> None:
    root, *rest = reference.path
    at = reference.at
    if roots is not None and root not in roots:
        raise ExpressionInvalid(
            f"unknown name `{root}`",
            text,
            at,
            hint=nearest(root, roots) or f"the known names are {', '.join(roots)}; put texts in quotes",
        )
    if roots is not ROOTS:
        return
    if root == "tasks" and len(rest) < 2:
        missing = "a task's name" if not rest else f"one of {', '.join(TASK_FIELDS)}"
        raise ExpressionInvalid(f"`{'.'.join(reference.path)}` must be followed by {missing}", text, at)
    for name, known, place in ((rest[1:2], TASK_FIELDS, "tasks"), (rest[:1], RUN_FIELDS, "run")):
        if root == place and name and name[0] not in known:
            hint = nearest(name[0], known) or f"known are {', '.join(known)}"
            raise ExpressionInvalid(f"`{root}` has no `{name[0]}` field", text, at, hint=hint)


def _projected(path: FieldPath) -> FieldPath:
    """Shorten `path` to the value that the CEL library receives: `tasks.a.output.url` becomes `tasks.a.output`."""
    return path[: {"tasks": 3, "inputs": 2, "run": 2}.get(path[0], 1)]


def _project(scope: Mapping[str, Any], path: FieldPath, seen: dict[str, Any]) -> None:
    """Copy the value at `path` from `scope` to the same path in the nested dict `seen`.

    A missing field stays missing, so that CEL's `has()` can detect its absence.
    """
    source: Any = scope
    for name in path[:-1]:
        if not isinstance(source, Mapping) or name not in source:
            return
        source = source[name]
        inner = seen.setdefault(name, {})
        if inner is source:
            return  # A prefix of `path` was copied before, and includes this value.
        seen = inner
    if isinstance(source, Mapping) and path[-1] in source:
        seen[path[-1]] = source[path[-1]]


def _renamed(token: re.Match[str]) -> str:
    """Replace `size(` by `size_(`: the library's own `size` counts bytes and cannot be overridden."""
    is_call = token.string[token.end() :].lstrip().startswith("(")
    return "size_" if token.lastgroup == "name" and token[0] == "size" and is_call else token[0]


def _size(value: Any) -> int | None:
    """Return the length of a string, bytes, list or dict, and None for any other type.

    This must not raise, because the CEL library prints every exception from a custom function.
    """
    return len(value) if isinstance(value, str | bytes | list | dict) else None


def _offset(text: str, line: int, column: int) -> int:
    before = text.split("\n")[: line - 1]
    return min(len(text), sum(len(part) + 1 for part in before) + column - 1)


class Template:
    """A value of a plan: constants, and strings with `${{ … }}` in them, at any depth.

    A string that consists of one `${{ … }}` keeps the type of the expression's value. In other strings the values are inserted
    into the text: strings as they are, everything else as JSON. `$${{` stands for a literal `${{`. Keys are never templates.

    Immutable; two templates are equal if their sources are. The source is parsed at first use, so that constants cost nothing.
    """

    __slots__ = ("_expressions", "_tree", "source")

    def __init__(self, source: Any) -> None:
        self.source = source
        self._tree: Any = _UNREAD
        self._expressions: tuple[Expression, ...] = ()

    def __repr__(self) -> str:
        return f"Template({self.source!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Template) and self.source == other.source

    def __hash__(self) -> int:
        return hash(repr(self.source))

    def __reduce__(self) -> tuple[Any, ...]:
        return Template, (self.source,)

    @property
    def expressions(self) -> tuple[Expression, ...]:
        """Every expression in the value, in order. Raises `ExpressionInvalid` for the first one that is malformed."""
        self._read()
        return self._expressions

    @property
    def is_constant(self) -> bool:
        return not self.expressions

    @property
    def is_whole(self) -> bool:
        """Whether the value is a string that consists of one expression, whose value may have any type."""
        self._read()
        return isinstance(self._tree, Expression)

    @property
    def references(self) -> frozenset[str]:
        """The names that the expressions refer to: `inputs.topic`, `tasks.find`, `item`, `index`, `run.id`."""
        return frozenset(
            ".".join(reference.path[: 1 if reference.path[0] in ("item", "index") else 2])
            for parsed in self.expressions
            for reference in parsed.references
        )

    @property
    def tasks(self) -> tuple[str, ...]:
        """The tasks that the expressions refer to, in order of first mention."""
        names = (
            reference.path[1]
            for parsed in self.expressions
            for reference in parsed.references
            if reference.path[0] == "tasks"
        )
        return tuple(dict.fromkeys(names))

    def evaluate(self, scope: Mapping[str, Any]) -> Any:
        """Return the template's value as plain JSON. Raises `ExpressionFailed`, or `ExpressionInvalid` on first use."""
        self._read()
        return _evaluate(self._tree, scope)

    def known(self, unknown: Any) -> Any:
        """Return the template's value, with the placeholder `unknown` in place of each string that contains an expression."""
        self._read()
        return _known(self._tree, unknown)

    def _read(self) -> None:
        if self._tree is _UNREAD:
            expressions: list[Expression] = []
            tree = _tree(self.source, expressions, 0)
            self._expressions = tuple(expressions)
            self._tree = tree


_UNREAD: Any = object()
_Part = str | Expression


@dataclass(frozen=True, slots=True)
class _Text:
    """A string in which texts and expressions alternate."""

    parts: tuple[_Part, ...]


def split(text: str) -> list[_Part]:
    """Split a string into its literal parts and expressions, in order. Errors carry their `offset` in the string."""
    parts: list[_Part] = []
    done = 0
    while marker := _MARKER.search(text, done):
        parts.append(text[done : marker.start()])
        if marker[0].startswith("$$"):
            parts.append("${{")
            done = marker.end()
            continue
        try:
            end = scan_end(text, marker.end())
            parts.append(expression(text[marker.end() : end]))
        except SyntaxProblem as problem:
            raise ExpressionInvalid(
                problem.message, text, problem.at, hint=problem.hint, offset=problem.at
            ) from None
        except ExpressionInvalid as error:
            error.details["offset"] = marker.end() + error.at
            raise
        done = end + 2
    parts.append(text[done:])
    return [part for part in parts if part != ""]


def _tree(value: Any, found: list[Expression], depth: int) -> Any:
    """Return `value` with each string that contains expressions replaced by an `Expression` or a `_Text`."""
    if isinstance(value, str):
        if "${{" not in value:
            return value
        parts = split(value)
        expressions = [part for part in parts if isinstance(part, Expression)]
        found.extend(expressions)
        if not expressions:
            return "".join(str(part) for part in parts)
        return parts[0] if len(parts) == 1 else _Text(tuple(parts))
    if depth > VALUE_DEPTH_MAX:
        raise ExpressionInvalid(f"the value is nested deeper than {VALUE_DEPTH_MAX}")
    if isinstance(value, Mapping):
        return {key: _tree(item, found, depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_tree(item, found, depth + 1) for item in value]
    return value


def _evaluate(tree: Any, scope: Mapping[str, Any]) -> Any:
    match tree:
        case Expression():
            return tree.evaluate(scope)
        case _Text():
            return "".join(
                part if isinstance(part, str) else _as_text(part.evaluate(scope)) for part in tree.parts
            )
        case dict():
            return {key: _evaluate(item, scope) for key, item in tree.items()}
        case list():
            return [_evaluate(item, scope) for item in tree]
        case _:
            return tree


def _as_text(value: Any) -> str:
    value = codec.as_json(value) if isinstance(value, datetime | bytes) else value
    if isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=codec.as_json)


def _known(tree: Any, unknown: Any) -> Any:
    match tree:
        case Expression() | _Text():
            return unknown
        case dict():
            return {key: _known(item, unknown) for key, item in tree.items()}
        case list():
            return [_known(item, unknown) for item in tree]
        case _:
            return tree


# Python functions that extend the CEL library, and the code that rewrites an expression to call them. Pure.
#
# Every expression can use `lowerAscii` and `upperAscii`, from CEL's string extension. A condition on a call's arguments also
# departs from standard CEL in two ways, so that a caller cannot change the result by writing the same value differently:
#
#     all numbers are exact decimals   `3 * 0.1 == 0.3`, `5 / 2 == 2.5`
#     null counts as missing           `has(args.cc)` is false if `cc` is null, unless the condition compares `cc` with null
#
# The library prints any exception that a function raises. To avoid that, each function returns its value in a map, and signals
# failure with an empty map.


# The error message for each custom CEL function. A function returns `{key: result}`, or `{}` if it fails. So a failure shows as
# a `KeyError` for one of these keys.
FAULTS = {
    "aip_number": "an operand has the wrong type, a divisor is zero, or the result is too large",
    "aip_text": "lowerAscii and upperAscii need a text",
}
# With these settings, the product of two 64-bit integers is exact, and every result fits in a double.
_EXACT = Context(prec=40, Emax=307)
_OPERATORS = {
    "+": _EXACT.add,
    "-": _EXACT.subtract,
    "*": _EXACT.multiply,
    "/": _EXACT.divide,
    "%": _EXACT.remainder,
}


def _compute(left: Any, sign: str, right: Any) -> dict[str, Any]:
    with suppress(ArithmeticError, TypeError, ValueError):
        if type(left) in (int, float) and type(right) in (int, float):
            result = _OPERATORS[sign](Decimal(repr(left)), Decimal(repr(right)))
            whole = int(result)
            return {"aip_number": whole if whole == result and abs(whole) < 2**63 else float(result)}
        # `+` and `-` also apply to strings, lists and times.
        if sign in "+-" and bool not in (type(left), type(right)):
            return {"aip_number": left + right if sign == "+" else left - right}
    return {}


def _in_case(text: Any, name: str) -> dict[str, str]:
    change = bytes.lower if name == "lowerAscii" else bytes.upper
    return {"aip_text": change(text.encode()).decode()} if isinstance(text, str) else {}


ADDED = {"aip_compute": _compute, "aip_case": _in_case}


def rewritten(text: str, tree: Node, *, is_condition: bool) -> str:
    """Return the expression rewritten to call the added functions, or `text` itself if it needs none of them."""
    nodes = list(_nodes(tree))
    compared = (node.children for node in nodes if node.kind == "binary" and node.name in ("==", "!="))
    with_null = {
        path_of(operand, frozenset())
        for pair in compared
        for operand in pair
        if "null" in (pair[0].name, pair[1].name)
    }

    def is_changed(node: Node) -> bool:
        # In a condition, `has(x)` is rewritten to treat null as missing. That evaluates x twice, so x must be cheap.
        if node.kind == "has" and is_condition:
            (place,) = node.children
            is_cheap = all(part.kind in ("field", "index") or not part.children for part in _nodes(place))
            return is_cheap and path_of(place, frozenset()) not in with_null - {()}
        return (node.kind == "method" and node.name in CASES) or (
            is_condition and node.kind == "binary" and node.name in _OPERATORS
        )

    def written(node: Node) -> str:
        if node.kind in ("name", "text", "number"):
            return next(TOKEN.finditer(text, node.at))[0]
        parts = [written(child) for child in node.children]
        first, name, rest = "".join(parts[:1]), node.name, ", ".join(parts[1:])
        if is_changed(node):
            return {
                "has": f"(has({first}) && {first} != null)",
                "method": f"aip_case({first}, '{name}').aip_text",
                "binary": f"aip_compute({first}, '{name}', {rest}).aip_number",
            }[node.kind]
        if node.kind == "binary" and (node.children[0].kind, node.children[0].name) == ("binary", name):
            # Drop the left operand's parentheses, since the library limits how deeply they nest.
            first = first[1:-1]
        return {
            "field": f"{first}.{name}",
            "index": f"{first}[{rest}]",
            "list": f"[{', '.join(parts)}]",
            "map": "{" + ", ".join(map("{}: {}".format, parts[::2], parts[1::2], strict=False)) + "}",
            "method": f"{first}.{name}({rest})",
            "macro": f"{first}.{name}({node.variable}, {rest})",
            "unary": f"({name}{first})",
            "binary": f"({first} {name} {rest})",
            "choice": f"({first} ? {' : '.join(parts[1:])})",
        }.get(node.kind, f"{name}({', '.join(parts)})")

    return written(tree) if any(map(is_changed, nodes)) else text


def _nodes(node: Node) -> Iterator[Node]:
    yield node
    for child in node.children:
        yield from _nodes(child)
