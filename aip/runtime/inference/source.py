"""Reads the source around a line of the agent's code, for what neither its frames nor its values show.

    `site_of`     whether the line is in a loop, and which variables its step and the rest of its function depend on
    `reads_map`   whether it takes the result of its step for a map
    `tested`      the attributes whose test has led to an exception
    `stored_names`, `restored_attributes`    what a function puts into the agent, and what `on_start` takes from a checkpoint
    `ways_of_change`    whether a number of the state is added to, or set

Code without a source file gets answers with which a replay stops rather than matches.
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

from ..durable.introspection import CODES_MAX, FILES_MAX, module_with
from ..durable.introspection import function_of as function_of

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
LOOPS = (ast.For, ast.AsyncFor, ast.While)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)

_CLOCK = re.compile(r"(time|monotonic|perf_counter)(_ns)?|(utc)?now|today|(strf|c|asc|gm|local)time")
_FRESH_ID = re.compile(r"uuid[1467]|token_(hex|urlsafe|bytes)|urandom|getrandbits|rand(om|int|range|bytes)")
# Calls whose results follow from their arguments. Classes are among them.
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
    """An `await` in the agent's code. Its tuples name variables."""

    is_in_loop: bool
    names_step: bool = False  # Its own line asks for the step, and no function that it calls.
    items: tuple[str, ...] = ()  # Which the loops around it set in each round.
    live: tuple[str, ...] = ()  # Which the function reads afterwards, other than for a log or a duration.
    # The arguments of its call that have a time or a fresh id, by position or name, each with its other sources.
    passed: tuple[tuple[int | str, tuple[str, ...]], ...] = ()
    # The sources of its step's values, apart from the clock, fresh ids, and `sinks` that the step itself fills.
    inputs: tuple[str, ...] | None = None
    has_others: bool = False  # Whether it has any of these.
    sinks: tuple[str, ...] = ()
    is_fresh_used: bool = False  # Other lines use its time or its fresh id too.


def path_to(code: CodeType, offset: int) -> list[ast.AST]:
    """The nodes around an instruction, from the outermost function inward; none without a source."""
    line, last_line, column, last_column = next(
        islice(code.co_positions(), max(offset, 0) // 2, None), (None,) * 4
    )
    node: ast.AST | None = module_with(code)
    path: list[ast.AST] = []
    while node is not None and line and last_line and column is not None and last_column is not None:
        path += [node] if path or isinstance(node, FUNCTIONS) else []
        around = (one for one in _placed(node) if start(one) <= (line, column))
        node = next((one for one in around if (last_line, last_column) <= end(one)), None)
    names = {getattr(one, "name", "") for one in path}
    return path if code.co_name.startswith("<") or code.co_name in names else []


def _placed(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        yield from (child,) if hasattr(child, "lineno") else _placed(child)


def start(node: ast.AST) -> tuple[int, int]:
    return getattr(node, "lineno", 0), getattr(node, "col_offset", 0)


def end(node: ast.AST) -> tuple[int, int]:
    return getattr(node, "end_lineno", 0), getattr(node, "end_col_offset", 0)


def in_function(path: Sequence[ast.AST]) -> Sequence[ast.AST]:
    """The part of a path from its innermost function on."""
    return path[max((at for at, one in enumerate(path) if isinstance(one, FUNCTIONS)), default=0) :]


def walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """These nodes and all within them that run with them, so without the bodies of inner functions."""
    for node in nodes:
        yield node
        yield from walk(node.args.defaults if isinstance(node, FUNCTIONS) else ast.iter_child_nodes(node))


def called(node: ast.Call) -> str:
    return str(getattr(node.func, "attr", getattr(node.func, "id", "")))


def _names(nodes: Iterable[ast.AST], kind: type = ast.Load) -> list[str]:
    return [one.id for one in nodes if isinstance(one, ast.Name) and isinstance(one.ctx, kind)]


@functools.lru_cache(CODES_MAX)
def site_of(code: CodeType, file: str, offset: int) -> Site:
    """`file` is part of the cache's key: equal functions of two files are equal."""
    path = in_function(path_to(code, offset))
    if not path:
        jumps_back = any(one.opname == "JUMP_BACKWARD" for one in dis.get_instructions(code))
        return Site(jumps_back, live=code.co_varnames)
    function, here = path[0], path[-1]
    loops = [one for one in path if isinstance(one, (*LOOPS, *_COMPREHENSIONS))]
    is_spread = any(isinstance(one, (ast.Starred, *_COMPREHENSIONS)) for one in walk([here]))
    is_spread &= any(isinstance(one, ast.Call) and called(one) in ("gather", "wait") for one in walk([here]))
    sources = _Sources(function, _fresh_functions(module_with(code)))
    own = {*code.co_varnames, *code.co_cellvars}
    live = _read_later(path, loops) & own
    items = tuple(name for loop in loops for name in _items(loop, here, sources))
    calls = [called(one) for one in walk([here]) if isinstance(one, ast.Call)]
    names_step = not {"effect", "step", "send"}.isdisjoint(calls)
    site = functools.partial(
        Site, bool(loops) or is_spread, names_step, items, tuple(sorted(live)), _passed(here, sources)
    )
    if is_spread or not all(_PURE.fullmatch(one) or sources.is_fresh(one) for one in calls):
        return site()
    bodies = [one for one in walk([here]) if isinstance(one, ast.Lambda)]
    defined = {one.name: one for one in walk(sources.body) if isinstance(one, FUNCTIONS[:2])}
    used = _names(walk([here]))
    inner = [part for one in (*bodies, *filter(None, map(defined.get, used))) for part in ast.walk(one)]
    held = [name for name in _names(inner) if name in own or name in code.co_freevars]
    names, sinks = {*used, *held} - defined.keys(), _sinks(inner) & {*own, *code.co_freevars}
    inputs = {one for name in names - sinks for one in sources.of(name)}
    if inputs == names and not sinks and not any(map(sources.is_fresh, calls)):
        return site(tuple(sorted(inputs)))
    fresh = sources.fresh_in(names - sinks)
    own_uses = {*ast.walk(here), *inner, *walk(sources.values_of(fresh)), *_unimportant(function)}
    others = _names(one for one in ast.walk(function) if one not in own_uses)
    return site(tuple(sorted(inputs)), True, tuple(sorted(sinks)), not fresh.isdisjoint(others))


def _unimportant(function: ast.AST) -> Iterator[ast.AST]:
    """The nodes that only log something, or measure a time against the clock."""
    for one in ast.walk(function):
        if isinstance(one, ast.Call) and called(one) in _LOGS:
            yield from ast.walk(one)
        elif isinstance(one, ast.Compare) or isinstance(getattr(one, "op", None), ast.Sub):
            parts = [*ast.iter_child_nodes(one)]
            if any(isinstance(it, ast.Call) and _CLOCK.fullmatch(called(it)) for it in parts):
                yield from parts


def _passed(here: ast.AST, sources: _Sources) -> tuple[tuple[int | str, tuple[str, ...]], ...]:
    call = getattr(here, "value", None)
    if not isinstance(call, ast.Call) or any(isinstance(one, ast.Starred) for one in call.args):
        return ()
    is_method = isinstance(call.func, ast.Attribute) and ast.unparse(call.func.value) == "self"
    given: list[tuple[int | str, ast.expr]] = [*enumerate(call.args, is_method)]
    given += [(one.arg, one.value) for one in call.keywords if one.arg]
    found = ((place, sources.inputs_of([one])) for place, one in given)
    return tuple((place, tuple(sorted(inputs))) for place, inputs in found if inputs is not None)


@functools.lru_cache(FILES_MAX)
def _fresh_functions(module: ast.Module | None) -> frozenset[str]:
    """The functions of a module that only return a time or a fresh id."""
    found = set()
    for one in ast.walk(module) if module else ():
        if isinstance(one, ast.FunctionDef) and isinstance(last := one.body[-1], ast.Return) and last.value:
            is_short = all(isinstance(getattr(it, "value", None), ast.Constant) for it in one.body[:-1])
            inputs = _Sources(one, frozenset()).inputs_of([last.value]) if is_short else None
            if inputs is not None and inputs <= {*_FRESH_NAMES, *(it.arg for it in one.args.args)}:
                found.add(one.name)
    return frozenset(found)


class _Sources:
    """The assignments of a function."""

    def __init__(self, function: ast.AST, fresh_functions: frozenset[str]) -> None:
        self._fresh_functions = fresh_functions
        self.body = list(ast.iter_child_nodes(function))
        self._stores = _names(walk(self.body), ast.Store)
        self._values: dict[str, list[ast.expr]] = {}
        for one in walk(self.body):
            if isinstance(one, ast.Assign | ast.AnnAssign | ast.NamedExpr) and one.value is not None:
                for target in one.targets if isinstance(one, ast.Assign) else [one.target]:
                    self._assign(target, one.value)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        if isinstance(target, ast.Name):
            self._values.setdefault(target.id, []).append(value)
        elif isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            for one, its in zip(target.elts, value.elts, strict=False):
                self._assign(one, its)

    def is_fresh(self, call: str) -> bool:
        return bool(_CLOCK.fullmatch(call) or _FRESH_ID.fullmatch(call)) or call in self._fresh_functions

    def values_of(self, names: Iterable[str]) -> list[ast.expr]:
        return [one for name in names for one in self._values[name]]

    def fresh_in(self, names: set[str]) -> set[str]:
        """The variables with a time or a fresh id among these, and among those that they are computed from."""
        found: set[str] = set()
        while more := {one for one in names - found if self.of(one) != {one}}:
            found |= more
            names = set(_names(walk(self.values_of(more))))
        return found

    def of(self, name: str, seen: tuple[str, ...] = ()) -> set[str]:
        """The variable itself; for one that only the clock or a fresh id can change, the others that it is computed from."""
        values = self._values.get(name, [])
        if name in seen or not values or len(values) != self._stores.count(name):
            return {name}
        found = self.inputs_of(values, (*seen, name))
        return {name} if found is None else found

    def inputs_of(self, values: Sequence[ast.expr], seen: tuple[str, ...] = ()) -> set[str] | None:
        """The variables in expressions that have a time or a fresh id; None for any others."""
        nodes = list(walk(values))
        calls = {called(one) for one in nodes if isinstance(one, ast.Call)}
        others = {one for one in calls if not self.is_fresh(one)}
        if not all(map(_PURE.fullmatch, others)) or any(isinstance(one, ast.Await) for one in nodes):
            return None
        used = set(_names(nodes)) - calls
        found = {one for other in used for one in self.of(other, seen)}
        return found if calls != others or found != used else None


def _sinks(nodes: Iterable[ast.AST]) -> set[str]:
    """The variables that these nodes add to, or count in."""
    found: list[ast.AST] = []
    for one in nodes:
        if isinstance(one, ast.Call) and isinstance(one.func, ast.Attribute) and one.func.attr in _ADDS:
            found.append(one.func.value)
        elif isinstance(one, ast.AugAssign):
            found.append(getattr(one.target, "value", one.target))
        elif isinstance(one, ast.Subscript) and isinstance(one.ctx, ast.Store):
            found += [] if isinstance(one.slice, ast.Constant) else [one.value]
    return {one.id for one in found if isinstance(one, ast.Name)}


def _items(loop: ast.AST, here: ast.AST, sources: _Sources) -> list[str]:
    if not isinstance(loop, ast.While):
        return _names(walk(one.target for one in getattr(loop, "generators", [loop])), ast.Store)
    plain = [one for one in loop.body if isinstance(one, ast.Assign) and not _awaits(one)]
    used = _names(ast.walk(here))
    names = (one for one in _names(walk([loop.test, *plain]), ast.Store) if one in used)
    return [one for one in names if sources.of(one) == {one}]


def _awaits(node: ast.AST) -> bool:
    return any(isinstance(one, ast.Await) for one in walk([node]))


def _read_later(path: Sequence[ast.AST], loops: Sequence[ast.AST]) -> set[str]:
    function, here = path[0], path[-1]
    statement = next((one for one in reversed(path) if isinstance(one, ast.stmt)), here)
    nodes = list(ast.walk(function))
    calls = (one.value for one in nodes if isinstance(one, ast.Expr) and isinstance(one.value, ast.Call))
    lambdas = (one.body for one in nodes if isinstance(one, ast.Lambda) and isinstance(one.body, ast.Call))
    filled = {getattr(one.func, "value", None) for one in (*calls, *lambdas) if called(one) in _ADDS}
    filled |= set(_unimportant(function))
    counted = {one.target for one in nodes if isinstance(one, ast.AugAssign)}
    certain = {
        target
        for around in path
        if isinstance(around, ast.stmt)
        for one in getattr(around, "body", ())
        for target in walk(getattr(one, "targets", [one.target] if isinstance(one, ast.For) else []))
    }
    in_loops = [one for loop in loops for one in ast.walk(loop)]
    live = set(_names(one for one in in_loops if one not in filled)) - set(_names(in_loops, ast.Store))
    dead: dict[str, int] = {}  # Set anew from this line on.
    for one in sorted((one for one in nodes if isinstance(one, ast.Name)), key=start):
        if start(one) < start(statement) or start(here) <= start(one) < end(here) or one in filled:
            continue
        if isinstance(one.ctx, ast.Load) or one in counted:
            live |= {one.id} if one.lineno <= dead.get(one.id, one.lineno) else set()
        elif one in certain:
            dead.setdefault(one.id, one.lineno)
    return live


@functools.lru_cache(CODES_MAX)
def reads_map(code: CodeType, file: str, offset: int) -> bool:
    """Whether the result of this `await` is used as a map, and has no attribute read."""
    path = in_function(path_to(code, offset))
    if len(path) < 2:
        return False
    names = _names(getattr(path[-2], "targets", [getattr(path[-2], "target", None)]), ast.Store)
    uses = [
        getattr(one, "attr", "get")
        for one in ast.walk(path[0])
        if isinstance(one, ast.Attribute)
        or (isinstance(one, ast.Subscript) and isinstance(getattr(one.slice, "value", None), str))
        if one.value is path[-1] or getattr(one.value, "id", None) in names
    ]
    return bool(uses) and _OF_MAPS.issuperset(uses)


def tested(code: CodeType, offset: int) -> set[str]:
    """The attributes in the conditions of this `raise` or `assert`."""
    path = in_function(path_to(code, offset))
    if not any(isinstance(one, ast.Raise | ast.Assert) for one in path):
        return set()
    tests = [one.test for one in path if isinstance(one, ast.If | ast.Assert)]
    return {one.attr for one in walk(tests) if isinstance(one, ast.Attribute)}


@functools.lru_cache(CODES_MAX)
def stored_names(code: CodeType) -> tuple[str, ...]:
    """The variables whose objects a function puts into attributes, as `self.last = order` does."""
    function = function_of(code)
    stored: list[ast.AST] = []
    for one in walk(ast.iter_child_nodes(function)) if function else ():
        if isinstance(one, ast.Assign) and any(isinstance(it, ast.Attribute) for it in walk(one.targets)):
            stored += [*one.targets, one.value, *getattr(one.value, "values", ())]
        elif isinstance(one, ast.Call) and called(one) in ("append", "appendleft", "insert"):
            stored += one.args
    return tuple({one.id for one in stored if isinstance(one, ast.Name)})


@functools.lru_cache(CODES_MAX)
def restored_attributes(kind: type) -> frozenset[str] | None:
    """The attributes that `on_start` may set from `ctx.restored`; None for all. The others begin anew with each start."""
    found: set[str] = set()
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
        agent, context = (one.arg for one in function.args.args)
        tainted = {"restored", context}
        for statement in function.body:
            nodes = list(ast.walk(statement))
            reads = [one for one in nodes if isinstance(one, ast.Attribute)]
            owners = {one.value for one in reads}
            bare = set(_names(one for one in nodes if one not in owners))
            used = {one.attr for one in reads} | bare | set(_names(nodes)) - {context}
            if used & (tainted | found):
                named = _named_by(kind, {one.attr for one in reads})
                if agent in bare or named & {"__dict__", "vars", "setattr"}:
                    return None
                found |= named - {"config"}
                tainted.update(_names(nodes, ast.Store))
    return frozenset(found)


def ways_of_change(nodes: Iterable[ast.AST | None], attribute: str, key: object) -> set[str]:
    """Whether these functions or statements `add` to a number in an attribute, `set` it, or `compute` it from itself otherwise.

    `key` is the last key or name on the way to it.
    """
    by_name, by_variable = set[str](), set[str]()
    for one in (part for node in nodes if node is not None for part in ast.walk(node)):
        change = one if isinstance(one, ast.AugAssign) else getattr(one, "value", one)
        for target in getattr(one, "targets", [one.target] if isinstance(one, ast.AugAssign) else []):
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
    return next((one for one in reversed(path_to(code, offset)) if isinstance(one, ast.stmt)), None)


def _named_by(kind: type, names: set[str]) -> set[str]:
    """These names, and all that the methods among them name."""
    waiting = list(names)
    while waiting:
        member = inspect.getattr_static(kind, name := waiting.pop(), None)
        code = getattr(getattr(member, "fset", member), "__code__", None)
        if code is not None and name != "on_start":
            waiting += set(code.co_names) - names
            names = names | set(code.co_names)
    return names
