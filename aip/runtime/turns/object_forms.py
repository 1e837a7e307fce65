"""Classifies an application's objects by type, and converts its data for the records of framework calls."""

from __future__ import annotations

import functools
import itertools
import sys
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from ...agent import Agent, Context
from ...errors import InvalidPayload
from ..durable.introspection import CODES_MAX, TEXT_MODULES, by_class
from ..transcripts import typed_values

LIBRARIES_OF_MODELS = ("agents", "pydantic_ai", "langchain_core", "langgraph", "openai", "anthropic")
RECORDED = "_aip_recorded"  # Marks a method that AIP has wrapped.
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
# Packages whose objects are mutable and compared by pickling.
_ARRAYS = ("numpy", "pandas", "polars", "array", "_io")
_SLOTTED = (("langgraph.types", "Send"), ("langgraph.store.base", "Item"))


def is_authors(module: str) -> bool:
    """Return whether a module is user code: not part of AIP, the standard library or an installed package."""
    top = (module or "").partition(".")[0]
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    if top == "aip" or top in sys.stdlib_module_names or "-packages/" in file:
        return False
    return not _is_installed(top, next(iter(getattr(sys.modules.get(top), "__path__", ())), ""))


@functools.lru_cache(CODES_MAX)
def _is_installed(package: str, folder: str) -> bool:
    """Return whether pip installed the package in this folder, as it does with `--target`."""
    records = Path(folder).parent.glob("*.dist-info/RECORD") if folder else ()
    return any(f"\n{package}/" in f"\n{record.read_text(errors='replace')}" for record in records)


@by_class
def form_of(kind: type) -> str:
    top = kind.__module__.partition(".")[0]
    if kind in _SCALARS or issubclass(kind, Enum | str | int | frozenset) or top in TEXT_MODULES:
        return "scalar"
    for base, form in (
        (dict, "map"),
        (list | deque | tuple, "list"),
        (set | bytearray, "set"),
        (CellType, "cell"),
    ):
        if issubclass(kind, base):
            return form
    if top in _ARRAYS or kind is itertools.count or top == "sqlite3":
        return "array"
    if issubclass(kind, type | ModuleType | FunctionType | Agent | Context):
        return "opaque"
    if kind is SimpleNamespace or is_authors(kind.__module__):
        return "object"
    if top in LIBRARIES_OF_MODELS or top in sys.stdlib_module_names or top == "aip":
        return "opaque"
    return "data" if hasattr(kind, "model_fields") or typed_values.field_names(kind) else "library"


def attributes_of(value: Any) -> dict[str, Any]:
    slots = (name for base in type(value).__mro__ for name in _slots(base) if not name.startswith("__"))
    attributes: dict[str, Any] = {}
    for name in slots:
        with suppress(AttributeError):  # `getattr` would run `__getattr__` for an unset slot.
            attributes[name] = object.__getattribute__(value, name)
    for more in ("__dict__", "__pydantic_extra__", "__pydantic_private__"):
        with suppress(AttributeError):
            attributes |= object.__getattribute__(value, more) or {}
    return attributes


def _slots(kind: type) -> Sequence[str]:
    names = vars(kind).get("__slots__", ())
    return (names,) if isinstance(names, str) else names


def is_plain(kind: type) -> bool:
    """Whether objects of this class are recorded by their attributes."""
    if (kind.__module__, kind.__name__) in _SLOTTED or kind is SimpleNamespace:
        return True
    is_special = hasattr(kind, "model_construct") or typed_values.field_names(kind) is not None
    return (
        not is_special
        and all(is_authors(base.__module__) for base in kind.__mro__[:-1])
        and kind is not object
    )


def tree_of(value: Any) -> Any:
    """Return a copy of a value as a tree of plain values that keeps its types. Raises `InvalidPayload`."""
    # Wrap the value in a tuple to force a copy: `pack` returns plain values as they are, and the application may mutate them.
    return typed_values.tree_of(typed_values.pack((value,), is_plain))["value"][0]


def is_recordable(value: Any) -> bool:
    try:
        tree_of(value)
    except InvalidPayload:
        return False
    return True


def value_of(tree: Any) -> Any:
    """Rebuild a value from the result of `tree_of`. Raises `StepsDiverged`."""
    return typed_values.unpack({typed_values.TYPED: [tree]}, is_plain)[0]
