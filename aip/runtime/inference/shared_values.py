"""Finds the values that an author's function shares with surrounding code, such as its closure variables.

A replay skips the function, so changes to these values must be recorded. The records refer to the values by index, so each
attempt must find them in the same order. In a framework's object, the search therefore follows only the references that are set
at construction. It ignores caches.
"""

from __future__ import annotations

import functools
from collections import deque
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from ..turns.object_forms import is_authors
from ..turns.tool_functions import parts_with_code, role_of


class GlobalsOf(NamedTuple):
    """A placeholder for the global variables of some code, which are watched but not restored (`global_variables.py`)."""

    code: Any


def closure_of(holder: Any) -> list[Any]:
    """Return the values that the callable `holder` shares with other code.

    These are its closure variables, the arguments of a `partial`, and the object behind a method or callable.

    `holder` may refer to other functions, tools, agents and graphs. Their shared values are included, since a replay skips
    their calls too.
    """
    values, seen, waiting = [], {}, deque([holder])
    while waiting:
        if id(part := waiting.popleft()) not in seen:
            seen[id(part)] = part
            values += _shared(part)
            waiting += parts_with_code(part)
    return [*values, GlobalsOf(holder)]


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
