"""Finds what user code can reach by name: closures, globals, imports, and the values inside them.

The search stops at a tool, since the guard checks each tool call anyway. It skips the arguments of `bind_tools`, which merely
describes tools to a model. It does not enter libraries. A library is assumed to have side effects unless it is listed as
harmless.

`tool_functions.py` has a narrower search. Records refer to the functions found there by position, so that search follows only
references that are equal in every attempt. The search here follows other references too.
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
from .object_forms import attributes_of, form_of, is_authors
from .tool_functions import parts_with_code

REACHED_MAX = 2_048  # The maximum number of objects that one breadth-first search visits.
_LOADS = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_DEREF")
# Opcodes that load a constant. Python 3.14 added `LOAD_SMALL_INT`.
_CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT")
_RUNS_TEXT = frozenset({"__import__", "eval", "exec"})
_BY_NAME = frozenset({"getattr", "globals", "vars"})
# The name of a LangChain middleware hook. Only a `ToolNode` runs it, so the search enters it only from a `ToolNode`.
_AROUND_TOOLS = "wrap_tool_call"
_FINDS_CODE = frozenset({"importlib", "pkgutil", "pydoc", "runpy"})
# Packages that only compute or log, or whose calls already pass the guard.
_HARMLESS = frozenset(
    {"aip", "langchain", "langchain_core", "langgraph", "pydantic", "pydantic_core", "typing_extensions"}
    | {"abc", "builtins", "collections", "copy", "dataclasses", "datetime", "decimal", "enum", "fractions"}
    | {"functools", "itertools", "json", "logging", "math", "operator", "_operator", "pprint", "re", "string"}
    | {"textwrap", "time", "types", "typing", "uuid", "warnings", "zoneinfo"}
)


@dataclass(slots=True)
class Reach:
    objects: dict[int, Any] = field(default_factory=dict)  # The reachable objects, by id.
    words: set[str] = field(default_factory=set)  # The identifiers and string literals in the user's code.
    spreads_arguments: bool = False  # Whether the code calls a function with `**call["args"]`.
    is_partial: bool = False  # Whether the code loads other code in a way that the search cannot follow.
    # The packages through which the code can have side effects.
    libraries: set[str] = field(default_factory=set)
    has_memory: bool = False  # Whether the code refers to a container or object that outlives the call.
    # The global variables that this code names, each with the namespace of its module.
    variables: dict[tuple[int, str], dict[str, Any]] = field(default_factory=dict)


class _Names(NamedTuple):
    variables: frozenset[str]
    words: frozenset[str]
    imports: frozenset[str]  # The imports inside the function. Relative ones keep their dots.


def reach_of(holder: Any, *given: Any) -> Reach:
    """Search everything reachable from `holder`, and from the values `given` that its code receives when it runs."""
    reach, waiting = Reach({id(root): root for root in (holder, *given)}), deque([holder, *given])
    while waiting and len(reach.objects) < REACHED_MAX:
        if (value := waiting.popleft()) is holder or not is_tool(value):
            for part in _parts(value, reach):
                reach.libraries |= _libraries_of(part)
                if id(part) not in reach.objects and form_of(type(part)) != "scalar":
                    reach.objects[id(part)] = part
                    waiting.append(part)
    reach.libraries.update(*map(_libraries_of, given))
    reach.is_partial |= not _FINDS_CODE.isdisjoint(reach.libraries)
    return reach


def is_tool(value: Any) -> bool:
    """Whether this is a tool of LangChain."""
    return any(cls.__name__ == "BaseTool" for cls in type(value).__mro__)


def _libraries_of(value: Any) -> frozenset[str]:
    if isinstance(value, ModuleType):
        return _library(value.__name__)
    if isinstance(value, FunctionType | BuiltinFunctionType):
        return _library(value.__module__ or type(getattr(value, "__self__", None)).__module__)
    return _libraries_of_class(value if isinstance(value, type) else type(value))


@by_class
def _libraries_of_class(kind: type) -> frozenset[str]:
    if any(cls.__name__ in ("BaseChatModel", "BaseTool") for cls in kind.__mro__):
        return frozenset()
    if issubclass(kind, Agent):  # An agent's attributes are not searched.
        return frozenset({"aip.Agent"})
    return frozenset().union(*(_library(cls.__module__) for cls in kind.__mro__))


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
            yield from (member for name, member in vars(value).items() if not name.endswith(_AROUND_TOOLS))
            yield from value.__bases__
    elif isinstance(value, FunctionType):
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        apart = {
            id(cell.cell_contents) for name, cell in cells if _AROUND_TOOLS in name and cell != CellType()
        }
        yield from (part for part in parts_with_code(value) if id(part) not in apart)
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
    """Yield the user modules that a function imports when it runs, and None for each that is not loaded yet."""
    for name in names.imports:
        with suppress(ImportError, ValueError):  # The import will also fail when the function runs.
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
    # In bytecode, `IMPORT_NAME` follows two constants: the number of leading dots, and the names to import.
    imports, constants = set[str](), deque[Any](maxlen=2)
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            imports.add("." * constants[0] + instruction.argval)
        constants.extend([instruction.argval] if instruction.opname in _CONSTANTS else ())
        if instruction.opname in _LOADS and not is_binding:
            variables.add(instruction.argval)
        is_binding = not instruction.opname.startswith("CALL") and (
            is_binding or instruction.argval == "bind_tools"
        )
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            inner = _names(constant)
            variables |= inner.variables
            words |= inner.words
            imports |= inner.imports
        else:
            words.update(
                item for item in (constant if type(constant) is tuple else [constant]) if type(item) is str
            )
    return _Names(frozenset(variables), frozenset(words), frozenset(imports))


@functools.lru_cache(CODES_MAX)
def _spreads_arguments(code: CodeType) -> bool:
    """Return whether the code calls a function with `**call["args"]`, as when it executes a model's tool call itself.

    A callee with a capitalised name is taken for a class, and ignored.
    """
    function = function_of(code)
    return any(
        keyword.arg is None and ast.unparse(keyword.value).endswith(("['args']", ".get('args', {})"))
        for call in (ast.walk(function) if function else ())
        if isinstance(call, ast.Call)
        and not getattr(call.func, "id", getattr(call.func, "attr", ""))[:1].isupper()
        for keyword in call.keywords
    )
