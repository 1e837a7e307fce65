"""Finds the objects that outlive a turn because they are reachable from its agent or from the application's globals.

The search follows the references that the garbage collector tracks. It starts at the agent, the user's modules, and the modules
that those import from. It skips other modules, running code and AIP's objects, which all lead back to the turn.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from itertools import chain, compress, filterfalse
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any

from ..durable.introspection import by_class
from .object_forms import is_authors

_OF_PLATFORM = ("aip", "actors", "ray")
_OF_RUNNING_CODE = ("asyncio", "_asyncio", "uvloop", "concurrent", "threading", "_contextvars", "logging")
# Each test module refers to pytest's session, which holds all tests and the running one's objects.
_OF_TEST_RUNNER = ("_pytest", "pluggy")
_NOT_ENTERED = (
    str,
    int,
    type,
    ModuleType,
    FrameType,
    CoroutineType,
    GeneratorType,
    AsyncGeneratorType,
    BaseException,
)


def lasting_ids(agent: object) -> set[int]:
    """Return the ids of the objects that outlive the agent's turn. The cost grows with the application's data."""
    modules = {
        name: vars(module) for name, module in sys.modules.copy().items() if type(module) is ModuleType
    }
    package = _package(type(agent).__module__)
    foreign = {*_OF_PLATFORM, *sys.stdlib_module_names}
    packages = {name for name in set(map(_package, modules)) - foreign if name == package or is_authors(name)}
    user_modules = {name for name in modules if _package(name) in packages}
    imported = {
        source
        for name in user_modules
        for source in _sources(modules[name])
        if _package(source) not in foreign
    }
    entered = user_modules | imported & modules.keys()
    seen = {id(sys.modules), *map(id, modules.values())}
    level = [agent, *type(agent).__mro__, *(modules[name] for name in entered)]
    while level:  # There may be millions of objects, so no Python-level loop visits them all.
        referents = gc.get_referents(*level)
        referents += chain.from_iterable(_of_kinds(level, {dict}))  # `gc.get_referents` omits string keys.
        by_id = dict(zip(map(id, referents), referents, strict=True))
        values = list(map(by_id.get, filterfalse(seen.__contains__, by_id)))
        seen.update(by_id)
        kinds = set(map(type, values))
        classes = _of_kinds(values, {kind for kind in kinds if issubclass(kind, type)})
        level = [kind for kind in classes if str(kind.__module__) in user_modules]
        level += _of_kinds(values, set(filter(_is_entered, kinds)))
    return seen


def _of_kinds(values: list[Any], kinds: set[type]) -> Iterator[Any]:
    return compress(values, map(kinds.__contains__, map(type, values)))


def _sources(namespace: dict[str, Any]) -> Iterator[str]:
    for value in list(namespace.values()):
        if type(value) is ModuleType:
            yield value.__name__
        elif type(value) is FunctionType:
            yield str(value.__module__)


def _package(module: str) -> str:
    return module.partition(".")[0]


@by_class
def _is_entered(kind: type) -> bool:
    is_foreign = _package(str(kind.__module__)) in (*_OF_PLATFORM, *_OF_RUNNING_CODE, *_OF_TEST_RUNNER)
    return not is_foreign and not issubclass(kind, _NOT_ENTERED)
