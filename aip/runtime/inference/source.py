"""Analyses the source around a line of the agent's code, for facts that frames and values do not show.

    function                what it finds out
    `site_of`               whether the line is in a loop, and which variables its step and the later code depend on
    `reads_map`             whether the line uses the result of its step as a dict
    `tested`                which attributes were tested before a `raise` or in a failed `assert`
    `stored_names`          which variables a function stores in attributes
    `restored_attributes`   which attributes `on_start` restores from a checkpoint
    `ways_of_change`        whether the code adds to a number in the agent's state, or overwrites it

For code without a source file, the answers are conservative: a replay stops rather than risk using the wrong record.
"""

from __future__ import annotations

import ast
import dis
import functools
import inspect
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from types import CodeType

from ..durable.introspection import CODES_MAX, FILES_MAX, function_of as function_of, module_with

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
LOOPS = (ast.For, ast.AsyncFor, ast.While)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)

_CLOCK = re.compile(r"(time|monotonic|perf_counter)(_ns)?|(utc)?now|today|(strf|c|asc|gm|local)time")
_FRESH_ID = re.compile(r"uuid[1467]|token_(hex|urlsafe|bytes)|urandom|getrandbits|rand(om|int|range|bytes)")
# Matches calls whose result depends only on their arguments, including class constructors.
_PURE = re.compile(
    r"[A-Z]\w*|str|int|float|round|repr|dict|list|tuple|len|timedelta|isoformat|format|date|timestamp|astimezone|replace"
    r"|join|upper|lower|hex|dumps|partial|effect|step|send|wait_for|shield"
)
_ADDS = frozenset(
    "append appendleft extend add insert setdefault pop popleft remove discard put_nowait write".split()  # noqa: SIM905
)
_LOGS = ("print", "debug", "info", "warning", "error", "exception", "progress")
_FRESH_NAMES = ("time", "datetime", "dt", "date", "UTC", "timezone", "uuid", "secrets", "os", "random")
_OF_MAPS = frozenset({"get", "items", "keys", "values"})


@dataclass(frozen=True, slots=True)
class Site:
    """Facts about one `await` in the agent's code. The tuples hold variable names."""

    is_in_loop: bool
    names_step: bool = False  # True if this line requests the step itself, not through a helper function.
    items: tuple[str, ...] = ()  # The variables that the enclosing loops set in each round.
    live: tuple[str, ...] = ()  # The variables read later, other than for logging or timing.
    # The call's arguments that are computed from a timestamp or a fresh id. Each entry holds the argument's position or
    # keyword, and the other variables in that computation.
    passed: tuple[tuple[int | str, tuple[str, ...]], ...] = ()
    # The step's input variables. Timestamps, fresh ids, and variables that the step appends to or increments are left out.
    inputs: tuple[str, ...] | None = None
    # True if the step depends on more than `inputs`. That is so if it uses a timestamp or a fresh id, appends to a variable, or
    # increments one.
    has_others: bool = False
    sinks: tuple[str, ...] = ()
    is_fresh_used: bool = False  # True if other lines also use the step's timestamp or fresh id.


def path_to(code: CodeType, offset: int) -> list[ast.AST]:
    """Return the syntax nodes that enclose an instruction, from the outermost function inward; [] without the source."""
    line, last_line, column, last_column = next(
        islice(code.co_positions(), max(offset, 0) // 2, None), (None,) * 4
    )
    node: ast.AST | None = module_with(code)
    path: list[ast.AST] = []
    while node is not None and line and last_line and column is not None and last_column is not None:
        path += [node] if path or isinstance(node, FUNCTIONS) else []
        around = (child for child in _placed(node) if start(child) <= (line, column))
        node = next((child for child in around if (last_line, last_column) <= end(child)), None)
    names = {getattr(outer, "name", "") for outer in path}
    return path if code.co_name.startswith("<") or code.co_name in names else []


def _placed(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        yield from (child,) if hasattr(child, "lineno") else _placed(child)


def start(node: ast.AST) -> tuple[int, int]:
    return getattr(node, "lineno", 0), getattr(node, "col_offset", 0)


def end(node: ast.AST) -> tuple[int, int]:
    return getattr(node, "end_lineno", 0), getattr(node, "end_col_offset", 0)


def in_function(path: Sequence[ast.AST]) -> Sequence[ast.AST]:
    """Return the part of a path that starts at its innermost function."""
    return path[max((at for at, node in enumerate(path) if isinstance(node, FUNCTIONS)), default=0) :]


def walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield these nodes and their descendants, skipping the bodies of nested functions."""
    for node in nodes:
        yield node
        yield from walk(node.args.defaults if isinstance(node, FUNCTIONS) else ast.iter_child_nodes(node))


def called(node: ast.Call) -> str:
    return str(getattr(node.func, "attr", getattr(node.func, "id", "")))


def _names(nodes: Iterable[ast.AST], kind: type = ast.Load) -> list[str]:
    return [node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, kind)]


@functools.lru_cache(CODES_MAX)
def site_of(code: CodeType, file: str, offset: int) -> Site:
    """Analyse the `await` at this offset. `file` is in the cache key because code objects of two files can compare equal."""
    path = in_function(path_to(code, offset))
    if not path:
        jumps_back = any(op.opname == "JUMP_BACKWARD" for op in dis.get_instructions(code))
        return Site(jumps_back, live=code.co_varnames)
    function, here = path[0], path[-1]
    loops = [node for node in path if isinstance(node, (*LOOPS, *_COMPREHENSIONS))]
    is_spread = any(isinstance(node, (ast.Starred, *_COMPREHENSIONS)) for node in walk([here]))
    is_spread &= any(
        isinstance(node, ast.Call) and called(node) in ("gather", "wait") for node in walk([here])
    )
    sources = _Sources(function, _fresh_functions(module_with(code)))
    local_names = {*code.co_varnames, *code.co_cellvars}
    live = _read_later(path, loops) & local_names
    items = tuple(name for loop in loops for name in _items(loop, here, sources))
    calls = [called(node) for node in walk([here]) if isinstance(node, ast.Call)]
    names_step = not {"effect", "step", "send"}.isdisjoint(calls)
    site = functools.partial(
        Site, bool(loops) or is_spread, names_step, items, tuple(sorted(live)), _passed(here, sources)
    )
    if is_spread or not all(_PURE.fullmatch(call) or sources.is_fresh(call) for call in calls):
        return site()
    bodies = [node for node in walk([here]) if isinstance(node, ast.Lambda)]
    defined = {node.name: node for node in walk(sources.body) if isinstance(node, FUNCTIONS[:2])}
    used = _names(walk([here]))
    inner = [part for body in (*bodies, *filter(None, map(defined.get, used))) for part in ast.walk(body)]
    held = [name for name in _names(inner) if name in local_names or name in code.co_freevars]
    names, sinks = {*used, *held} - defined.keys(), _sinks(inner) & {*local_names, *code.co_freevars}
    inputs = {origin for name in names - sinks for origin in sources.of(name)}
    if inputs == names and not sinks and not any(map(sources.is_fresh, calls)):
        return site(tuple(sorted(inputs)))
    fresh = sources.fresh_in(names - sinks)
    own_uses = {*ast.walk(here), *inner, *walk(sources.values_of(fresh)), *_unimportant(function)}
    others = _names(node for node in ast.walk(function) if node not in own_uses)
    return site(tuple(sorted(inputs)), True, tuple(sorted(sinks)), not fresh.isdisjoint(others))


def _unimportant(function: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that only log something, or compare a time with the clock."""
    for node in ast.walk(function):
        if isinstance(node, ast.Call) and called(node) in _LOGS:
            yield from ast.walk(node)
        elif isinstance(node, ast.Compare) or isinstance(getattr(node, "op", None), ast.Sub):
            parts = [*ast.iter_child_nodes(node)]
            if any(isinstance(part, ast.Call) and _CLOCK.fullmatch(called(part)) for part in parts):
                yield from parts


def _passed(here: ast.AST, sources: _Sources) -> tuple[tuple[int | str, tuple[str, ...]], ...]:
    call = getattr(here, "value", None)
    if not isinstance(call, ast.Call) or any(isinstance(arg, ast.Starred) for arg in call.args):
        return ()
    is_method = isinstance(call.func, ast.Attribute) and ast.unparse(call.func.value) == "self"
    arguments: list[tuple[int | str, ast.expr]] = [*enumerate(call.args, is_method)]
    arguments += [(keyword.arg, keyword.value) for keyword in call.keywords if keyword.arg]
    traced = ((place, sources.inputs_of([value])) for place, value in arguments)
    return tuple((place, tuple(sorted(inputs))) for place, inputs in traced if inputs is not None)


@functools.lru_cache(FILES_MAX)
def _fresh_functions(module: ast.Module | None) -> frozenset[str]:
    """Return the names of a module's functions that do nothing but return a timestamp or a fresh id."""
    names = set()
    for node in ast.walk(module) if module else ():
        if isinstance(node, ast.FunctionDef) and isinstance(last := node.body[-1], ast.Return) and last.value:
            is_short = all(isinstance(getattr(line, "value", None), ast.Constant) for line in node.body[:-1])
            inputs = _Sources(node, frozenset()).inputs_of([last.value]) if is_short else None
            if inputs is not None and inputs <= {*_FRESH_NAMES, *(arg.arg for arg in node.args.args)}:
                names.add(node.name)
    return frozenset(names)


class _Sources:
    """Traces a function's variables back to their inputs through its assignments."""

    def __init__(self, function: ast.AST, fresh_functions: frozenset[str]) -> None:
        self._fresh_functions = fresh_functions
        self.body = list(ast.iter_child_nodes(function))
        self._stores = _names(walk(self.body), ast.Store)
        self._values: dict[str, list[ast.expr]] = {}
        for node in walk(self.body):
            if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr) and node.value is not None:
                for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    self._assign(target, node.value)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        if isinstance(target, ast.Name):
            self._values.setdefault(target.id, []).append(value)
        elif isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            for element, part in zip(target.elts, value.elts, strict=False):
                self._assign(element, part)

    def is_fresh(self, call: str) -> bool:
        return bool(_CLOCK.fullmatch(call) or _FRESH_ID.fullmatch(call)) or call in self._fresh_functions

    def values_of(self, names: Iterable[str]) -> list[ast.expr]:
        return [value for name in names for value in self._values[name]]

    def fresh_in(self, names: set[str]) -> set[str]:
        """Return the variables in `names` that are computed from a timestamp or a fresh id.

        If such a variable is computed from another variable of this kind, the other variable is included too.
        """
        fresh: set[str] = set()
        while more := {name for name in names - fresh if self.of(name) != {name}}:
            fresh |= more
            names = set(_names(walk(self.values_of(more))))
        return fresh

    def of(self, name: str, seen: tuple[str, ...] = ()) -> set[str]:
        """Return the set of variables that identify the value of `name`.

        That is `name` itself or, if it is computed from the clock or a fresh id, the other variables in that computation.
        """
        values = self._values.get(name, [])
        if name in seen or not values or len(values) != self._stores.count(name):
            return {name}
        inputs = self.inputs_of(values, (*seen, name))
        return {name} if inputs is None else inputs

    def inputs_of(self, values: Sequence[ast.expr], seen: tuple[str, ...] = ()) -> set[str] | None:
        """If the expressions `values` use a timestamp or a fresh id, return their other input variables. Otherwise return None.

        For `f"{order}-{uuid4()}"` the result is `{"order"}`. `seen` names the variables that are already being traced, which
        prevents endless recursion.
        """
        nodes = list(walk(values))
        calls = {called(node) for node in nodes if isinstance(node, ast.Call)}
        others = {call for call in calls if not self.is_fresh(call)}
        if not all(map(_PURE.fullmatch, others)) or any(isinstance(node, ast.Await) for node in nodes):
            return None
        used = set(_names(nodes)) - calls
        inputs = {name for other in used for name in self.of(other, seen)}
        return inputs if calls != others or inputs != used else None


def _sinks(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the variables that these nodes append to or increment."""
    targets: list[ast.AST] = []
    for node in nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _ADDS:
            targets.append(node.func.value)
        elif isinstance(node, ast.AugAssign):
            targets.append(getattr(node.target, "value", node.target))
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            targets += [] if isinstance(node.slice, ast.Constant) else [node.value]
    return {target.id for target in targets if isinstance(target, ast.Name)}


def _items(loop: ast.AST, here: ast.AST, sources: _Sources) -> list[str]:
    if not isinstance(loop, ast.While):
        return _names(walk(clause.target for clause in getattr(loop, "generators", [loop])), ast.Store)
    plain = [node for node in loop.body if isinstance(node, ast.Assign) and not _awaits(node)]
    used = _names(ast.walk(here))
    names = (name for name in _names(walk([loop.test, *plain]), ast.Store) if name in used)
    return [name for name in names if sources.of(name) == {name}]


def _awaits(node: ast.AST) -> bool:
    return any(isinstance(part, ast.Await) for part in walk([node]))


def _read_later(path: Sequence[ast.AST], loops: Sequence[ast.AST]) -> set[str]:
    function, here = path[0], path[-1]
    statement = next((node for node in reversed(path) if isinstance(node, ast.stmt)), here)
    nodes = list(ast.walk(function))
    calls = (node.value for node in nodes if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call))
    lambdas = (
        node.body for node in nodes if isinstance(node, ast.Lambda) and isinstance(node.body, ast.Call)
    )
    filled = {getattr(call.func, "value", None) for call in (*calls, *lambdas) if called(call) in _ADDS}
    filled |= set(_unimportant(function))
    counted = {node.target for node in nodes if isinstance(node, ast.AugAssign)}
    certain = {
        target
        for around in path
        if isinstance(around, ast.stmt)
        for node in getattr(around, "body", ())
        for target in walk(getattr(node, "targets", [node.target] if isinstance(node, ast.For) else []))
    }
    in_loops = [node for loop in loops for node in ast.walk(loop)]
    live = set(_names(node for node in in_loops if node not in filled)) - set(_names(in_loops, ast.Store))
    dead: dict[str, int] = {}  # The line at which each variable is reassigned.
    for name in sorted((node for node in nodes if isinstance(node, ast.Name)), key=start):
        if start(name) < start(statement) or start(here) <= start(name) < end(here) or name in filled:
            continue
        if isinstance(name.ctx, ast.Load) or name in counted:
            live |= {name.id} if name.lineno <= dead.get(name.id, name.lineno) else set()
        elif name in certain:
            dead.setdefault(name.id, name.lineno)
    return live


@functools.lru_cache(CODES_MAX)
def reads_map(code: CodeType, file: str, offset: int) -> bool:
    """Return whether the code uses the result of this `await` as a map, and never reads an attribute of it."""
    path = in_function(path_to(code, offset))
    if len(path) < 2:
        return False
    names = _names(getattr(path[-2], "targets", [getattr(path[-2], "target", None)]), ast.Store)
    uses = [
        getattr(node, "attr", "get")
        for node in ast.walk(path[0])
        if isinstance(node, ast.Attribute)
        or (isinstance(node, ast.Subscript) and isinstance(getattr(node.slice, "value", None), str))
        if node.value is path[-1] or getattr(node.value, "id", None) in names
    ]
    return bool(uses) and _OF_MAPS.issuperset(uses)


def tested(code: CodeType, offset: int) -> set[str]:
    """Find the conditions that lead to the `raise` or `assert` at `offset`. Return the attribute names in those conditions."""
    path = in_function(path_to(code, offset))
    if not any(isinstance(node, ast.Raise | ast.Assert) for node in path):
        return set()
    tests = [node.test for node in path if isinstance(node, ast.If | ast.Assert)]
    return {node.attr for node in walk(tests) if isinstance(node, ast.Attribute)}


@functools.lru_cache(CODES_MAX)
def stored_names(code: CodeType) -> tuple[str, ...]:
    """Return the variables that a function stores in attributes, as `self.last = order` does."""
    function = function_of(code)
    stored: list[ast.AST] = []
    for node in walk(ast.iter_child_nodes(function)) if function else ():
        if isinstance(node, ast.Assign) and any(
            isinstance(part, ast.Attribute) for part in walk(node.targets)
        ):
            stored += [*node.targets, node.value, *getattr(node.value, "values", ())]
        elif isinstance(node, ast.Call) and called(node) in ("append", "appendleft", "insert"):
            stored += node.args
    return tuple({node.id for node in stored if isinstance(node, ast.Name)})


@functools.lru_cache(CODES_MAX)
def restored_attributes(kind: type) -> frozenset[str] | None:
    """Return the attributes that the agent's `on_start` may set from `ctx.restored`, or None if it may set any attribute.

    Every other attribute loses its value when the agent restarts.
    """
    restored: set[str] = set()
    starts = [
        vars(base).get("on_start")
        for base in reversed(kind.__mro__)
        if not base.__module__.startswith("aip.")
    ]
    for method in filter(None, starts):
        code = getattr(inspect.unwrap(method), "__code__", None)
        function = code and function_of(code)
        if not isinstance(function, ast.AsyncFunctionDef) or len(function.args.args) != 2:
            return None
        agent, context = (arg.arg for arg in function.args.args)
        tainted = {"restored", context}
        for statement in function.body:
            nodes = list(ast.walk(statement))
            reads = [node for node in nodes if isinstance(node, ast.Attribute)]
            owners = {read.value for read in reads}
            bare = set(_names(node for node in nodes if node not in owners))
            used = {read.attr for read in reads} | bare | set(_names(nodes)) - {context}
            if used & (tainted | restored):
                named = _named_by(kind, {read.attr for read in reads})
                if agent in bare or named & {"__dict__", "vars", "setattr"}:
                    return None
                restored |= named - {"config"}
                tainted.update(_names(nodes, ast.Store))
    return frozenset(restored)


def ways_of_change(nodes: Iterable[ast.AST | None], attribute: str, key: object) -> set[str]:
    """Return the ways in which `nodes` change a number stored in `attribute`.

    The ways are "add", "set", and "compute" for any other use of the old value. `key` is the dict key or attribute name that
    directly holds the number.
    """
    by_name, by_variable = set[str](), set[str]()
    for assignment in (part for node in nodes if node is not None for part in ast.walk(node)):
        change = (
            assignment if isinstance(assignment, ast.AugAssign) else getattr(assignment, "value", assignment)
        )
        for target in getattr(
            assignment, "targets", [assignment.target] if isinstance(assignment, ast.AugAssign) else []
        ):
            last = getattr(target, "slice", None)
            base = ast.unparse(target.value if last else target)
            adds = isinstance(getattr(change, "op", None), ast.Add | ast.Sub)
            way = "set" if base not in ast.unparse(change) else "add" if adds else "compute"
            if getattr(target, "attr", getattr(last, "value", None)) == key:
                by_name.add(way)
            elif last and not isinstance(last, ast.Constant) and f".{attribute}" in base:
                by_variable.add(way)
    return by_name or by_variable


def statement_at(code: CodeType, offset: int) -> ast.AST | None:
    return next((node for node in reversed(path_to(code, offset)) if isinstance(node, ast.stmt)), None)


def _named_by(kind: type, names: set[str]) -> set[str]:
    """Extend `names` with the names that methods of the class `kind` use.

    Each name of a method adds all names in that method's code. This is repeated for the added names.
    """
    waiting = list(names)
    while waiting:
        member = inspect.getattr_static(kind, name := waiting.pop(), None)
        code = getattr(getattr(member, "fset", member), "__code__", None)
        if code is not None and name != "on_start":
            waiting += set(code.co_names) - names
            names = names | set(code.co_names)
    return names
