"""Checks that a recorded object still fits its class, which an update may have changed (semantics W14).

    change of the class                 result in a replay
    a new field with a default          the object gets that default
    a new field without a default       the work stops with `steps.diverged`
    a renamed or removed field          the work stops
    a field with another type           the work stops

The fields of a plain class or an exception are the parameters of its `__init__`.

An object may not fit its class even when it is recorded: it may have an extra attribute, for example. The record lists such
names as *loose*. The check skips them, so only a change of the class can stop the work.

That list is missing in records of earlier releases, and for objects of a library's classes. Those objects are checked only for
renamed or newly required fields.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import sys
import typing
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from enum import Enum
from types import FunctionType, SimpleNamespace, UnionType
from typing import Any, NamedTuple, TypeVar

import msgspec

from ...base.signatures import annotations_of, signature_of
from .transcript import StepsDiverged

T = TypeVar("T")

CLASSES_MAX = 4_096  # The maximum number of classes whose fields are cached.
CONTINUE = "then `aip messages retry` or `aip retry --code current` continues the work"


def cached_for_class(function: Callable[[Any], T]) -> Callable[[Any], T]:
    return functools.lru_cache(CLASSES_MAX)(function)


class Field(NamedTuple):
    annotation: Any = Any
    default: Callable[[], Any] | None = None
    aliases: tuple[str, ...] = ()
    is_set_later: bool = False  # True if the field is not a parameter of `__init__`.


@cached_for_class
def is_authors_class(kind: type) -> bool:
    """Return whether a class is user code: not part of AIP, Python or an installed package."""
    top = str(kind.__module__).partition(".")[0]
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return not (top == "aip" or top in sys.stdlib_module_names or "-packages/" in file)


def misfit(kind: type, fault: str, cure: str) -> StepsDiverged:
    return StepsDiverged(
        f"a recorded value does not fit the class {kind.__qualname__}: {fault}", hint=f"{cure}; {CONTINUE}"
    )


def loose_names(kind: type, values: Mapping[str, Any]) -> list[str] | None:
    """Return the attribute and field names on which an object's `values` disagree with its class `kind`.

    Call this when the object is recorded, so that a replay can skip these names. Return None for a library's class.
    """
    if not is_authors_class(kind):
        return None
    fields = fields_of(kind)
    return [name for name in {**fields, **values} if not _is_fitting(fields, values, name)]


def _is_fitting(fields: Mapping[str, Field], values: Mapping[str, Any], name: str) -> bool:
    return name in fields and name in values and fits(values[name], fields[name].annotation)


def fitted(kind: type, recorded: Mapping[str, Any], loose: list[str] | None) -> dict[str, Any]:
    """Return the recorded values plus the defaults of new fields. Raise `StepsDiverged` if they do not fit the class."""
    fields, values = fields_of(kind), dict(recorded)
    for name, field in fields.items():
        for alias in field.aliases:
            if name not in values and alias in values and alias not in fields:
                values[name] = values.pop(alias)
    is_model = hasattr(kind, "model_construct")
    if loose is None and (_declared_fields(kind) is None or (is_model and not is_authors_class(kind))):
        # Skip the check: a plain class or a library's pydantic model may handle missing fields in any way.
        return values
    gone = [name for name in values if name not in fields and name not in (loose or ())]
    new = [name for name in fields if name not in values and name not in (loose or ())]
    if loose is None:
        new = [name for name in new if not fields[name].is_set_later]
    if gone and (new or loose is not None):
        raise missing_field(kind, gone[0])
    for name, value in values.items():
        if loose is not None and name not in loose:
            check_type(kind, name, value)
    for name in new:
        if (default := fields[name].default) is None:
            raise misfit(kind, f"it lacks the new field `{name}`", f"give the field `{name}` a default")
        if not is_model and not isinstance(getattr(kind, name, None), property):
            values[name] = default()  # A pydantic model sets its own defaults.
    return values


def missing_field(kind: type, name: str) -> StepsDiverged:
    fault = f"it has the field `{name}`, which the class no longer has"
    return misfit(kind, fault, f"keep the field `{name}` until this work has ended")


def check_type(kind: type, name: str, value: Any) -> None:
    if not fits(value, annotation := fields_of(kind)[name].annotation):
        had, wanted = type(value).__name__, inspect.formatannotation(annotation)
        fault = f"its field `{name}` holds a value of the type {had}, and the class now declares {wanted}"
        raise misfit(
            kind, fault, f"let the field `{name}` take its former type too, until this work has ended"
        )


def fits(value: Any, annotation: Any) -> bool:
    """Return whether a value has this type. An annotation that cannot be checked fits every value."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, UnionType):
        return any(fits(value, argument) for argument in arguments)
    if origin is typing.Literal:
        return value in arguments if isinstance(value, str | bytes | int | Enum | None) else False
    if origin in (typing.Annotated, typing.Final):
        return fits(value, arguments[0])
    if isinstance(annotation, typing.NewType):
        return fits(value, annotation.__supertype__)
    kind = type(None) if annotation is None else origin or annotation
    if kind is Any or not isinstance(kind, type):
        return True
    try:
        is_instance = isinstance(value, int | float if kind is float else kind)
    except TypeError:  # `isinstance` rejects a TypedDict or a Protocol.
        return True
    if not is_instance:  # Compare by name, since a class defined in a function is recreated in each attempt.
        return any(base.__qualname__ == kind.__qualname__ for base in type(value).__mro__)
    if isinstance(value, dict) and len(arguments) == 2:
        return all(fits(key, arguments[0]) and fits(item, arguments[1]) for key, item in value.items())
    if kind is tuple and arguments and ... not in arguments:
        return len(value) == len(arguments) and all(map(fits, value, arguments, strict=False))
    is_sequence = isinstance(value, list | tuple | set | frozenset | deque)
    return not (is_sequence and arguments) or all(fits(item, arguments[0]) for item in value)


# Fields -----------------------------------------------------------------------------------------------------------------


@cached_for_class
def fields_of(kind: Any) -> dict[str, Field]:
    if (fields := _declared_fields(kind)) is not None:
        return fields
    init = kind.__init__
    if not isinstance(init, FunctionType):
        return {}
    return {
        name: Field(
            _resolved(parameter.annotation, init.__module__),
            None if parameter.default is parameter.empty else _constant(parameter.default),
        )
        for name, parameter in list(signature_of(init).parameters.items())[1:]
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }


@cached_for_class
def _declared_fields(kind: Any) -> dict[str, Field] | None:
    """Return the fields of a pydantic model, dataclass, named tuple, or msgspec or attrs class; None for other classes."""
    if hasattr(kind, "model_construct"):
        return {
            name: Field(field.annotation, None if field.is_required() else field.get_default, _aliases(field))
            for name, field in kind.model_fields.items()
        }
    defaults: dict[str, Callable[[], Any] | None]
    set_later: set[str] = set()
    if dataclasses.is_dataclass(kind):
        declared = dataclasses.fields(kind)
        defaults = {field.name: _dataclass_default(field) for field in declared}
        set_later = {field.name for field in declared if not field.init}
    elif issubclass(kind, msgspec.Struct):
        names, declared_defaults = kind.__struct_fields__, kind.__struct_defaults__
        defaults = dict.fromkeys(names) | {
            name: _default(default, msgspec.NODEFAULT)
            for name, default in zip(reversed(names), reversed(declared_defaults), strict=False)
        }
    elif hasattr(kind, "__attrs_attrs__"):
        nothing = sys.modules["attr"].NOTHING
        defaults = {field.name: _default(field.default, nothing) for field in kind.__attrs_attrs__}
        set_later = {field.name for field in kind.__attrs_attrs__ if not field.init}
    elif issubclass(kind, tuple) and hasattr(named := typing.cast(Any, kind), "_fields"):
        defaults = dict.fromkeys(named._fields) | {
            name: _constant(default) for name, default in named._field_defaults.items()
        }
    else:
        return None
    return {
        name: Field(_annotation(kind, name), default, (), name in set_later)
        for name, default in defaults.items()
    }


def _aliases(field: Any) -> tuple[str, ...]:
    choices = getattr(field.validation_alias, "choices", [field.validation_alias])
    return tuple(alias for alias in (field.alias, *choices) if isinstance(alias, str))


def _constant(value: Any) -> Callable[[], Any]:
    return lambda: value


def _dataclass_default(field: dataclasses.Field[Any]) -> Callable[[], Any] | None:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory
    if hasattr(field.default, "is_required"):  # The default is the `Field` of a pydantic dataclass.
        info: Any = field.default
        return None if info.is_required() else functools.partial(info.get_default, call_default_factory=True)
    return _default(field.default, dataclasses.MISSING)


def _default(default: Any, missing: object) -> Callable[[], Any] | None:
    if default is missing or getattr(default, "takes_self", False):
        return None
    return default.factory if type(default).__name__ == "Factory" else _constant(default)


def _annotation(kind: type, name: str) -> Any:
    for base in kind.__mro__:
        if name in (annotations := annotations_of(base)):
            return _resolved(annotations[name], base.__module__)
    return Any


def _resolved(annotation: Any, module: str) -> Any:
    with contextlib.suppress(Exception):  # The annotation may name a class that only type checkers import.
        if annotation is not inspect.Parameter.empty:
            holder = SimpleNamespace(__annotations__={"field": annotation})
            return typing.get_type_hints(holder, getattr(sys.modules.get(module), "__dict__", {}))["field"]
    return Any


# Enums ------------------------------------------------------------------------------------------------------------------


@functools.lru_cache(CLASSES_MAX)
def _other_names(kind: type[Enum], name: str) -> int:
    return zlib.crc32(" ".join(sorted(str(other.name) for other in kind if other.name != name)).encode())


def member_mark(member: Enum) -> list[Any]:
    """Return [the member's name, a checksum of the enum's other names].

    A replay uses these to tell a renamed member from a changed value.
    """
    return [member.name, _other_names(type(member), member.name)]


def member_of(kind: type[Enum], value: Any, mark: list[Any] | None) -> Enum:
    """Return the recorded member of an enum. Raise `StepsDiverged` if its value has changed meaning or is gone."""
    name, others = mark or (None, None)
    member = None
    with contextlib.suppress(ValueError):
        member = kind(value)
    if member is not None:
        if mark is None or member.name == name or kind.__members__.get(name or "") is member:
            return member
        if name not in kind.__members__ and member_mark(member)[1] == others:
            return member
    shown = f"`{name}` = {value!r}" if name else repr(value)
    now = "no member has that value now" if member is None else f"that value now means `{member.name}`"
    raise misfit(
        kind, f"it is the member {shown}, and {now}", f"keep the member {shown} until this work has ended"
    )
