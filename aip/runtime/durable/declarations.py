"""Defines the annotations `Service` and `Kept`, for an agent's attributes and the fields of a framework's context.

A replay reruns a durable method, and other messages may have changed its agent meanwhile. So the method's own
code may use only the agent's methods, `config`, class attributes and declared services. Step functions may use any attribute.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Annotated, Any, TypeVar, get_args, get_origin

from ...base.signatures import annotations_of, text_if_unresolved
from ...errors import UsageError
from ..current_turn import current_turn
from .introspection import callers_line, is_authors, module_of

T = TypeVar("T")

SERVICE, KEPT = "aip.Service", "aip.Kept"
Service = Annotated[T, SERVICE]
"""Declares a client, a connection or shared data, which AIP neither records nor restores: `bank: aip.Service[Bank]`."""
Kept = Annotated[T, KEPT]
"""Declares a field of the context of an `agent_of` that lasts from one turn of a chat to the next: `cart: aip.Kept[Cart]`."""

_PATCHED = ("__getattribute__", "__setattr__", "__delattr__")
_MARKED = "__aip_guards_attributes__"


def declared(kind: Any, mark: str) -> frozenset[str]:
    """Return the names of the attributes that a class or its bases annotate with `mark` (`SERVICE` or `KEPT`)."""
    return _declared(kind, mark)


@functools.lru_cache(4_096)
def _declared(kind: type, mark: str) -> frozenset[str]:
    marks = {
        name: _marks_of(annotation, getattr(sys.modules.get(base.__module__), "__dict__", {}))
        for base in reversed(kind.__mro__)
        for name, annotation in annotations_of(base).items()
    }
    return frozenset(name for name in marks if mark in marks[name])


def _marks_of(annotation: Any, namespace: dict[str, Any]) -> list[Any]:
    """Return the `Annotated` markers of an annotation, even in a union. A string is resolved only up to its first bracket."""
    if isinstance(annotation := text_if_unresolved(annotation), str):
        first, *rest = annotation.strip("'\"").partition("[")[0].strip().split(".")
        annotation = functools.reduce(
            lambda owner, name: getattr(owner, name, None), rest, namespace.get(first)
        )
    if get_origin(annotation) is Annotated:
        return [mark for mark in annotation.__metadata__ if isinstance(mark, str)]
    members = get_args(annotation) if type(None) in get_args(annotation) else ()
    return [mark for member in members for mark in _marks_of(member, namespace)]


def guard_attributes(kind: Any, is_durable_code: Callable[[object], bool]) -> None:
    """Patch an agent class so that using an undeclared attribute raises `UsageError` while `is_durable_code` is true."""
    if _MARKED in vars(kind):
        return
    plain_get, plain_set, plain_delete = kind.__getattribute__, kind.__setattr__, kind.__delattr__
    per_agent = (MemberDescriptorType, functools.cached_property)
    held = {name for name in dir(kind) if isinstance(inspect.getattr_static(kind, name), per_agent)}

    def check(agent: object, name: str) -> None:
        if name == "config" or not is_durable_code(agent) or name in declared(type(agent), SERVICE):
            return
        # Allow accesses from AIP's own code. That covers AIP's base classes, and a subclass's copy of this check.
        if not module_of(user := sys._getframe(2)).startswith("aip."):
            error = UsageError(
                f"{callers_line()}: durable code uses self.{name}, which other messages may change before its replay",
                hint="keep data in a `State` and change it with `ctx.update`; annotate a client as `aip.Service[…]`",
            )
            # Only an access by the author's code stops the work: a library may merely be inspecting the agent.
            is_meant = is_authors(user, type(agent).__module__.partition(".")[0])
            raise current_turn().keys.broken(error) if is_meant else error

    def get(self: object, name: str) -> Any:
        if name in held or name == "__dict__" or name in object.__getattribute__(self, "__dict__"):
            check(self, name)
        return plain_get(self, name)

    def put(self: object, name: str, value: Any) -> None:
        check(self, name)
        plain_set(self, name, value)

    def delete(self: object, name: str) -> None:
        check(self, name)
        plain_delete(self, name)

    setattr(kind, _MARKED, {name: vars(kind)[name] for name in _PATCHED if name in vars(kind)})
    kind.__getattribute__, kind.__setattr__, kind.__delattr__ = get, put, delete


def unguarded(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return a class's attributes as they were before `guard_attributes`."""
    patched = (*_PATCHED, _MARKED) if _MARKED in attributes else ()
    kept = {name: value for name, value in attributes.items() if name not in patched}
    return {**kept, **attributes.get(_MARKED, {})}


def checkpoint_refusal() -> UsageError:
    return UsageError(
        f"{callers_line()}: durable code calls ctx.checkpoint, and its replay would save an outdated state",
        hint="declare the agent's `State`, and change it with `await ctx.update(function, *arguments)`",
    )
