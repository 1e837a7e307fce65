"""Finds what an author's code can reach by its names: closures, global variables, imports, and the values within those.

`held_code.py` finds the values that records name by their order, and so follows only what is fixed. This search also follows
what may differ between attempts. It ends at a tool, whose call passes the guard by itself, and leaves out the arguments of
`bind_tools`, which only describes them to a model. It does not enter libraries: any but the listed ones counts as a way to act.
"""

from __future__ import annotations

import ast
import dis
import functools
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec, resolve_name
from itertools import islice
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from ...agent import Agent
from ..durable.introspection import CODES_MAX, by_class, function_of
from .held_code import parts_with_code
from .object_forms import attributes_of, form_of, is_authors

REACHED_MAX = 2_048  # Objects of one search, the nearest first.
_LOADS = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_DEREF")
_CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT")  # Python 3.14 loads the level of an import by the second.
_RUNS_TEXT = frozenset({"__import__", "eval", "exec"})
_BY_NAME = frozenset({"getattr", "globals", "vars"})
_AROUND_TOOLS = "wrap_tool_call"  # Only a `ToolNode` runs this hook of a middleware, so only it leads there.
_FINDS_CODE = frozenset({"importlib", "pkgutil", "pydoc", "runpy"})
# These only compute or log, or their calls pass the guard by themselves.
_HARMLESS = frozenset(
    {"aip", "langchain", "langchain_core", "langgraph", "pydantic", "pydantic_core", "typing_extensions"}
    | {"abc", "builtins", "collections", "copy", "dataclasses", "datetime", "decimal", "enum", "fractions"}
    | {"functools", "itertools", "json", "logging", "math", "operator", "_operator", "pprint", "re", "string"}
    | {"textwrap", "time", "types", "typing", "uuid", "warnings", "zoneinfo"}
)


@dataclass(slots=True)
class Reach:
    objects: dict[int, Any] = field(default_factory=dict)  # By id.
    words: set[str] = field(default_factory=set)  # The names and texts in the author's code.
    spreads_arguments: bool = False  # It calls some function with `**call["args"]`.
    is_partial: bool = False  # It gets code in a way that this search cannot follow.
    libraries: set[str] = field(default_factory=set)  # The packages by which it can act outside.
    has_memory: bool = False  # It names a container or an object that outlives it.
    # The global variables that this code names, each with the namespace of its module.
    variables: dict[tuple[int, str], dict[str, Any]] = field(default_factory=dict)


class _Names(NamedTuple):
    variables: frozenset[str]
    words: frozenset[str]
    imports: frozenset[str]  # Within the function. A relative one begins with its dots.


def reach_of(holder: Any, *given: Any) -> Reach:
    """`given` are the values that the code gets when it runs."""
    found, waiting = Reach({id(one): one for one in (holder, *given)}), deque([holder, *given])
    while waiting and len(found.objects) < REACHED_MAX:
        if (one := waiting.popleft()) is holder or not is_tool(one):
            for part in _parts(one, found):
                found.libraries |= _libraries_of(part)
                if id(part) not in found.objects and form_of(type(part)) != "scalar":
                    found.objects[id(part)] = part
                    waiting.append(part)
    found.libraries.update(*map(_libraries_of, given))
    found.is_partial |= not _FINDS_CODE.isdisjoint(found.libraries)
    return found


def is_tool(value: Any) -> bool:
    """Whether this is a tool of LangChain."""
    return any(one.__name__ == "BaseTool" for one in type(value).__mro__)


def _libraries_of(value: Any) -> frozenset[str]:
    if isinstance(value, ModuleType):
        return _library(value.__name__)
    if isinstance(value, FunctionType | BuiltinFunctionType):
        return _library(value.__module__ or type(getattr(value, "__self__", None)).__module__)
    return _libraries_of_class(value if isinstance(value, type) else type(value))


@by_class
def _libraries_of_class(kind: type) -> frozenset[str]:
    if any(one.__name__ in ("BaseChatModel", "BaseTool") for one in kind.__mro__):
        return frozenset()
    if issubclass(kind, Agent):  # Its attributes are not followed.
        return frozenset({"aip.Agent"})
    return frozenset().union(*(_library(one.__module__) for one in kind.__mro__))


@functools.lru_cache(CODES_MAX)
def _library(module: str) -> frozenset[str]:
    top = module.partition(".")[0]
    is_harmless = top in _HARMLESS and not module.startswith("langgraph.store")
    return frozenset(() if is_harmless or is_authors(module) else (top,))


def _parts(value: Any, found: Reach) -> Iterator[Any]:
    if isinstance(value, FunctionType) and is_authors(value.__module__):
        yield from _named(value, found)
    elif isinstance(value, dict | list | tuple):
        yield from list(islice(value.values() if isinstance(value, dict) else value, REACHED_MAX))
    elif isinstance(value, staticmethod | classmethod):
        yield value.__func__
    elif isinstance(value, type):
        if is_authors(value.__module__) and not issubclass(value, Agent):
            yield from (one for name, one in vars(value).items() if not name.endswith(_AROUND_TOOLS))
            yield from value.__bases__
    elif isinstance(value, FunctionType):
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        apart = {
            id(cell.cell_contents) for name, cell in cells if _AROUND_TOOLS in name and cell != CellType()
        }
        yield from (one for one in parts_with_code(value) if id(one) not in apart)
    elif isinstance(value, functools.partial):
        yield from (value.func, *value.args, *value.keywords.values())
    else:
        yield from parts_with_code(value)
        if isinstance(value, MethodType):
            yield value.__self__
        if form_of(type(value)) == "object":
            yield from (type(value), *attributes_of(value).values())


def _named(function: FunctionType, found: Reach) -> Iterator[Any]:
    code, names = function.__code__, _names(function.__code__)
    found.words |= names.words
    found.libraries |= names.variables & {"open"}
    found.spreads_arguments |= "args" in names.words and _spreads_arguments(code)
    yield from (*(function.__defaults__ or ()), getattr(function, "__wrapped__", None))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if name in names.variables and cell != CellType():
            found.has_memory |= _is_memory(cell.cell_contents)
            yield cell.cell_contents
    is_dynamic = not _BY_NAME.isdisjoint(names.variables)
    spaces = [
        (function.__globals__, names.variables.difference(code.co_freevars), "globals" in names.variables)
    ]
    seen = {id(function.__globals__)}
    found.is_partial |= not _RUNS_TEXT.isdisjoint(names.variables) or _finds_modules(names.words)
    for module in _imported(function, names, found):
        found.is_partial |= module is None
        spaces += [] if module is None else [(vars(module), names.words, is_dynamic)]
    while spaces:
        space, wanted, is_whole = spaces.pop()
        for name in list(space) if is_whole else wanted:
            if isinstance(value := space.get(name), ModuleType):
                found.libraries |= _library(value.__name__)
                if is_authors(value.__name__) and id(vars(value)) not in seen:
                    seen.add(id(vars(value)))
                    spaces.append((vars(value), names.words, is_dynamic))
            elif name in space and not name.startswith("__"):
                found.variables[id(space), name] = space
                found.has_memory |= _is_memory(value)
                yield value


def _is_memory(value: Any) -> bool:
    return form_of(type(value)) in ("map", "list", "set", "object") and not isinstance(value, tuple)


def _finds_modules(words: frozenset[str]) -> bool:
    return words >= {"sys", "modules"} or "import_module" in words


def _imported(function: FunctionType, names: _Names, found: Reach) -> Iterator[ModuleType | None]:
    """The author's modules that a function imports when it runs; None for one that is not loaded yet."""
    for name in names.imports:
        with suppress(ImportError, ValueError):  # The function's own import fails too.
            top = (name := resolve_name(name, function.__globals__.get("__package__"))).partition(".")[0]
            found.libraries |= _library(name) if top in sys.modules else {top} - _HARMLESS
            if top in sys.modules and is_authors(top):
                yield from (sys.modules[top], sys.modules.get(name))
            elif top not in sys.modules and top not in sys.stdlib_module_names and (spec := find_spec(top)):
                yield from (
                    () if "-packages/" in str(spec.origin or spec.submodule_search_locations) else (None,)
                )


@functools.lru_cache(CODES_MAX)
def _names(code: CodeType) -> _Names:
    variables, words, is_binding = set[str](), set(code.co_names), False
    imports, constants = set[str](), deque[Any](maxlen=2)  # An import follows its level and its names.
    for one in dis.get_instructions(code):
        if one.opname == "IMPORT_NAME":
            imports.add("." * constants[0] + one.argval)
        constants.extend([one.argval] if one.opname in _CONSTANTS else ())
        if one.opname in _LOADS and not is_binding:
            variables.add(one.argval)
        is_binding = not one.opname.startswith("CALL") and (is_binding or one.argval == "bind_tools")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            inner = _names(constant)
            variables |= inner.variables
            words |= inner.words
            imports |= inner.imports
        else:
            words.update(
                one for one in (constant if type(constant) is tuple else [constant]) if type(one) is str
            )
    return _Names(frozenset(variables), frozenset(words), frozenset(imports))


@functools.lru_cache(CODES_MAX)
def _spreads_arguments(code: CodeType) -> bool:
    """A name with a capital is taken for a class, as in `Plan(**call["args"])`."""
    function = function_of(code)
    return any(
        one.arg is None and ast.unparse(one.value).endswith(("['args']", ".get('args', {})"))
        for call in (ast.walk(function) if function else ())
        if isinstance(call, ast.Call)
        and not getattr(call.func, "id", getattr(call.func, "attr", ""))[:1].isupper()
        for one in call.keywords
    )
