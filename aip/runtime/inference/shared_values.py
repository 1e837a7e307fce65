"""Finds the values that an author's code shares with the code around it, and may change while a replay skips it.

The order of the values is the same in each attempt, since records name them by it. So the search follows only what is fixed when
a framework's object is built, and none of its caches.
"""

from __future__ import annotations

import functools
from collections import deque
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from ..turns.held_code import parts_with_code, role_of
from ..turns.object_forms import is_authors


class GlobalsOf(NamedTuple):
    """Stands for the global variables of some code, which are watched and not restored (`global_variables.py`)."""

    code: Any


def closure_of(holder: Any) -> list[Any]:
    """The variables of an author's function, the arguments of its `partial`, and the object of a method or of a call.

    Those of the functions, tools, agents and graphs that it names count too: a replay skips their calls with its own.
    """
    found, seen, waiting = [], {}, deque([holder])
    while waiting:
        if id(one := waiting.popleft()) not in seen:
            seen[id(one)] = one
            found += _shared(one)
            waiting += parts_with_code(one)
    return [*found, GlobalsOf(holder)]


def _shared(value: Any) -> list[Any]:
    if isinstance(value, FunctionType):
        return list(value.__closure__ or ()) if is_authors(value.__module__) else []
    if isinstance(value, functools.partial):
        is_own = is_authors(getattr(value.func, "__module__", "functools"))
        return [*value.args, *value.keywords.values()] if is_own else []
    if isinstance(value, MethodType):
        owner = value.__self__
        return [owner] if role_of(type(owner)) == "data" and is_authors(type(owner).__module__) else []
    return [value] if role_of(type(value)) == "own" else []
