"""Turns agent classes of `__main__` into a module, `__notebook__.py`, which is then stored and imported like any other code.

A notebook has no file that a cell could import. So cloudpickle saves its classes by value, as for `@ray.remote`, together with
the functions, classes and globals that they name. Nothing else of the notebook is saved. The pickle is loaded only by importing
the module, and so only where a plan's code may run.

A bundle's digest covers the module, so equal definitions must give equal bytes, also in another interpreter. This module
therefore changes what cloudpickle would write:

    cloudpickle writes                             this module writes
    a random id for each class                     none
    a set in the order of its hashes               its sorted items
    a string again, unless it is the same object   each text once
    pydantic's schemas, which contain addresses    none; they are built again after loading
    a copy of the globals for each function        one namespace, the module's, where annotations and stored values find names
"""

from __future__ import annotations

import annotationlib
import ast
import dataclasses
import functools
import inspect
import io
import os
import pickle
import sys
import textwrap
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.util import MAGIC_NUMBER
from types import FunctionType, GenericAlias, ModuleType
from typing import Any, NamedTuple, NewType, TypeAliasType, TypeVar, cast

import cloudpickle
import msgspec
import pydantic
from pydantic.dataclasses import rebuild_dataclass

from ..agent.contract import Capability
from ..agent.effects import TRANSACTIONS
from ..base.ids import NOTEBOOK
from ..base.signatures import annotations_of
from ..errors import UsageError
from ..runtime.durable.declarations import unguarded
from ..storage.settings import VERSION
from .private_keys import has_private_key

MAIN = "__main__"
# The most that a notebook's classes and globals may take. Each release stores them anew, and they count as its code.
SAVED_BYTES_MAX = 16 * 2**20
_WRITER = f"AIP {VERSION} on Python {sys.version_info.major}.{sys.version_info.minor} ({MAGIC_NUMBER.hex()})"
_SCHEMAS = ("__pydantic_core_schema__", "__pydantic_validator__", "__pydantic_serializer__")
# The attributes of classes that are derived from the others, or are caches.
_DERIVED = (
    *_SCHEMAS,
    "__pydantic_parent_namespace__",
    "__pydantic_setattr_handlers__",
    "__annotations_cache__",
    "__slotnames__",
)
_FRAMEWORKS = ("agents.", "deepagents", "langchain", "langgraph", "pydantic_ai")
_CURE = (
    "make it in the agent's `on_start`, or load it with `aip.resource`; reach other agents through `ctx`, "
    "and get secrets through the plan's `env`; or move the class to a module"
)


class Notebook(NamedTuple):
    """The module with a notebook's classes."""

    source: bytes
    definitions: frozenset[object]  # The notebook's functions and classes that the module has.
    imports: frozenset[str]  # The modules to which it refers.


def is_interactive() -> bool:
    """Return whether `__main__` has no file, as in a notebook, at a prompt, or under `python -c`."""
    return not os.path.isfile(getattr(sys.modules[MAIN], "__file__", None) or "")


def save(classes: Mapping[str, type], *, runs_here: bool = False) -> Notebook:
    """Return the module that has these classes of `__main__`, by name. Raises `UsageError` for a value that cannot be saved.

    With `runs_here`, agents use the live objects, and the module serves only replays. It then lacks such a value instead.
    """
    left_out, comment = set[str](), ""
    while True:
        pickler = _Pickler(left_out)
        try:
            text = "\n".join(textwrap.wrap(b64encode(pickler.dump_all(classes)).decode(), 10_000))
        except _Unfit as unfit:
            name, cause, is_code = unfit.args
            if not runs_here or name in left_out:
                raise UsageError(
                    f"the notebook's {name} cannot be sent with the agents that use it: {cause}", hint=_CURE
                ) from unfit.__cause__
            left_out.add(name)
            # A change to code that is left out would go unnoticed, so such a module is always a new release.
            comment = f"# {os.urandom(8).hex()}\n" if is_code else comment
        else:
            source = (
                f'from {__name__} import load as _load\n\n_load(globals(), "{_WRITER}", """\n{text}\n""")\n'
            )
            return Notebook(
                (comment + source).encode(), frozenset(pickler.definitions), frozenset(pickler.imports)
            )


def load(namespace: dict[str, Any], writer: str, text: str) -> None:
    """Fill the namespace of `__notebook__`, which calls this function when it is imported."""
    if writer != _WRITER:
        raise UsageError(
            f"the notebook's classes were saved by {writer}, and this is {_WRITER}",
            hint="run the notebook with the platform's versions, and submit it again with update=True",
        )
    unpickler = pickle.Unpickler(io.BytesIO(b64decode(text)))  # noqa: S301 - this is the plan's code
    while name := unpickler.load():
        namespace[name] = unpickler.load()
    models, transactions = unpickler.load()
    TRANSACTIONS.update(transactions)
    for model in models:  # Each was created without fields, and another model would reuse that schema.
        for name in vars(model).keys() & _SCHEMAS:
            delattr(model, name)
    for model in models:
        rebuild = model.model_rebuild if issubclass(model, pydantic.BaseModel) else None
        (rebuild or functools.partial(rebuild_dataclass, model))(
            force=True, raise_errors=False, _types_namespace=namespace
        )


def _namespace_of(module: str) -> dict[str, Any]:
    return vars(import_module(module))


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


class _OfFramework(pickle.PicklingError):
    """A pickle would restore this object without the hooks that AIP has put into its constructor."""


class _Unfit(Exception):
    """A value cannot be saved. The arguments are its name, the cause, and whether it is code."""


@dataclasses.dataclass(slots=True)
class _Named:
    """A global or a class's attribute, which is saved as its plain value."""

    name: str
    value: Any


@dataclasses.dataclass(slots=True)
class _Call:
    """A call that is saved in place of its result."""

    function: Any
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, tuple[Any, ...]]:
        return self.function, self.arguments


class _Pickler(pickle._Pickler):
    """The pickler in Python, since the one in C lets no subclass change how sets and strings are written."""

    dispatch_table = cloudpickle.Pickler.dispatch_table

    def __init__(self, left_out: set[str]) -> None:
        self._file, self._left_out = io.BytesIO(), left_out
        super().__init__(self._file, pickle.HIGHEST_PROTOCOL)
        self._library = cloudpickle.Pickler(io.BytesIO())
        self._globals = vars(sys.modules[MAIN])
        self._wanted: dict[str, Any] = {}  # The globals that the saved code names.
        self._texts: dict[str, str] = {}
        self._models: list[type] = []
        self._transactions: dict[object, object] = {}
        self.definitions, self.imports = set[object](), set[str]()

    def dump_all(self, classes: Mapping[str, type]) -> bytes:
        """Return a series of pickles: each name and its value, an empty name, and what `load` has to register."""
        self._wanted.update(classes)
        done = {name for name in self._left_out if name not in classes}
        while names := sorted(self._wanted.keys() - done):
            done.update(names)
            for name in names:
                self.dump(name)
                self.dump(_Named(name, self._wanted[name]))
        self.dump("")
        self.dump((self._models, self._transactions))
        return self._file.getvalue()

    def memoize(self, obj: Any) -> None:
        if type(obj) not in (
            tuple,
            bytes,
        ):  # Whether two equal constants are one object differs between runs.
            super().memoize(obj)  # type: ignore[misc]

    def save(self, obj: Any, save_persistent_id: bool = True) -> None:
        if type(obj) is _Named:
            try:
                return self.save(obj.value)
            except _Unfit:
                raise
            except Exception as error:  # An object's own `__reduce__` may raise anything.
                is_code = isinstance(error, _OfFramework) or inspect.isfunction(obj.value)
                raise _Unfit(obj.name, f"{error}"[:500], is_code) from error
        if type(obj) is str:
            obj = self._texts.setdefault(obj, obj)
        if type(obj) in (str, bytes) and has_private_key(
            obj.encode(errors="replace") if type(obj) is str else obj
        ):
            raise pickle.PicklingError("it has a private key, and stored code is not encrypted")
        super().save(obj, save_persistent_id)  # type: ignore[misc]
        if self._file.tell() > SAVED_BYTES_MAX:
            raise pickle.PicklingError(f"with it, the classes take more than {SAVED_BYTES_MAX >> 20} MiB")
        return None

    def save_global(self, obj: Any, name: str | None = None) -> None:
        if (module := getattr(obj, "__module__", None)) == MAIN:
            raise pickle.PicklingError(f"{obj!r:.80} is pickled only by its name in {MAIN}")
        self.imports.add(str(module))
        super().save_global(obj, name)  # type: ignore[misc]

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind is FunctionType or issubclass(kind, type):
            if (reduced := self._library.reducer_override(obj)) is NotImplemented or len(reduced) == 2:
                return reduced
            if obj.__module__ == MAIN:
                self.definitions.add(obj)
            return self._function(obj, *reduced) if kind is FunctionType else self._class(obj, *reduced)
        if any(str(base.__module__).startswith(_FRAMEWORKS) for base in kind.__mro__):
            raise _OfFramework(
                f"it has a {kind.__name__} of another framework, whose copy could bypass the guard"
            )
        if kind in (set, frozenset):
            return kind, (sorted(obj, key=repr),)
        if obj is self._globals:
            return _namespace_of, (NOTEBOOK,)
        if kind is ModuleType:
            self.imports.add(obj.__name__)
            return (import_module, (NOTEBOOK,)) if obj.__name__ == MAIN else NotImplemented
        if obj is os.environ or obj is dataclasses.MISSING:
            return getattr, (os, "environ") if obj is os.environ else (dataclasses, "MISSING")
        if kind is Capability:  # The fields from `_takes` on are filled by the first call.
            names = [field.name for field in dataclasses.fields(obj)]
            return kind, tuple(getattr(obj, name) for name in names[: names.index("_takes")])
        if kind.__module__.startswith("pydantic.") and "cls_ref" in getattr(kind, "__dataclass_fields__", ()):
            # A validator's `cls_ref` ends with an address, and serves only pydantic's errors.
            stable = dataclasses.replace(obj, cls_ref=obj.cls_ref.partition(":")[0])
            return kind, tuple(getattr(stable, field.name) for field in dataclasses.fields(kind))
        if kind is functools._lru_cache_wrapper and obj.__module__ == MAIN:
            return _cached, (obj.__wrapped__, obj.cache_parameters())
        return self._of_typing(obj)

    def _of_typing(self, obj: Any) -> Any:
        kind = type(obj)
        if kind is annotationlib.ForwardRef:
            self._want_names([obj.__forward_arg__])
            return kind, (obj.__forward_arg__,)
        if kind is GenericAlias:
            self._want_names(obj.__args__)
        elif kind is TypeVar and obj.__module__ in (MAIN, "typing"):
            make, arguments = self.dispatch_table[kind](obj)
            return make, _without_id(arguments)
        elif kind is NewType and obj.__module__ == MAIN:
            return kind, (obj.__name__, obj.__supertype__)
        elif kind is TypeAliasType and obj.__module__ == MAIN:
            return functools.partial(cast("Any", kind), type_params=obj.__type_params__), (
                obj.__name__,
                obj.__value__,
            )
        return NotImplemented

    def _function(self, function: FunctionType, make: Any, arguments: Any, state: Any, *more: Any) -> Any:
        code, namespace, *rest = arguments
        slots, module = state[1], function.__globals__.get("__name__", "")
        if module == MAIN:
            self._wanted = slots["__globals__"] | self._wanted
            self._want_names(slots["__annotations__"].values())
        if module == MAIN or getattr(sys.modules.get(module), "__dict__", None) is function.__globals__:
            namespace, slots["__globals__"] = _Call(_namespace_of, (_renamed(module),)), {}
        slots["__globals__"] = dict(sorted(slots["__globals__"].items()))
        slots["__module__"] = _renamed(slots["__module__"])
        # Which of AIP's modules are imported depends on what has run so far.
        submodules = {each.__name__: each for each in slots["_cloudpickle_submodules"]}
        slots["_cloudpickle_submodules"] = [
            submodules[name] for name in sorted(submodules) if not _is_lazy(name)
        ]
        if function in TRANSACTIONS:
            self._transactions[function] = TRANSACTIONS[function]
        return make, (code, namespace, *rest), state, *more

    def _class(self, kind: type, make: Any, arguments: Any, state: Any, *more: Any) -> Any:
        if issubclass(kind, msgspec.Struct):
            raise pickle.PicklingError(f"{kind.__name__} is a msgspec.Struct, which only a module can define")
        attributes = {
            name: value for name, value in sorted(unguarded(state[0]).items()) if name not in _DERIVED
        }
        if vars(kind).keys() & _SCHEMAS:
            self._models.append(kind)
            attributes.pop("__signature__", None)
            attributes["__pydantic_complete__"] = False
        if annotations := annotations_of(kind):
            attributes["__annotations__"] = annotations
            self._want_names(annotations.values())
        attributes |= {"__module__": _renamed(kind.__module__), "__qualname__": kind.__qualname__}
        named = {
            name: _Named(label, value)
            for name, value in attributes.items()
            if (label := f"{kind.__name__}.{name}") not in self._left_out
        }
        return make, _without_id(arguments), (named, state[1]), *more

    def _want_names(self, annotations: Iterable[object]) -> None:
        """Save the globals that annotations in quotes name."""
        for text in annotations:
            with suppress(SyntaxError, ValueError):
                for node in ast.walk(ast.parse(text, mode="eval")) if isinstance(text, str) else ():
                    if isinstance(node, ast.Name) and node.id in self._globals:
                        self._wanted.setdefault(node.id, self._globals[node.id])


def _renamed(module: str) -> str:
    return NOTEBOOK if module == MAIN else module


def _is_lazy(module: str) -> bool:
    """Return whether this is one of AIP's modules that code names by chance, or gets without an import."""
    return module.startswith("aip.") and not module.startswith("aip.adapters.")


def _without_id(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Remove the random id by which cloudpickle recognises a class that it has seen before."""
    ids = cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID
    return tuple(None if type(argument) is str and argument in ids else argument for argument in arguments)
