"""The Rego engine of OPA's REST API: regorus, from the extra `opa-server`.

The API needs syntax trees for partial evaluation, and must survive any module that a client sends. rego-cpp offers neither. One
person packages regorus for Python, so nothing else in AIP uses it, and no decision of a platform depends on it.
"""

from __future__ import annotations

import functools
import importlib
import threading
from collections.abc import Callable
from typing import Any

from ...base.system.extras import missing

# regorus's output for an undefined rule. It is ambiguous, since a rule's real value may be the same string.
UNDEFINED_TEXT = '"<undefined>"'


def binding() -> Any:
    """Import and return the regorus module. Raises `ExtraMissing`."""
    try:
        return importlib.import_module("regorus")
    except ImportError as error:
        raise missing("opa-server", "serving OPA's REST API") from error


# The native objects that lost their last reference in a foreign thread, by the id of the thread that must free them.
_unfreed: dict[int, list[Any]] = {}


class RegorusInterpreter:
    """A `regorus.Engine`, with the same methods. Only the thread that created it may use it, but any thread may drop it.

    regorus prints an error and leaks the memory if a foreign thread frees an engine. That thread cannot be chosen: the garbage
    collector runs in any thread, and a forked child drops the data of all other threads. So a foreign thread sets the engine
    aside, and the owning thread frees it when it creates its next interpreter.
    """

    def __init__(self, original: RegorusInterpreter | None = None) -> None:
        """Create an empty interpreter, or a copy of `original`."""
        self._thread_id = threading.get_native_id()
        _unfreed.get(self._thread_id, []).clear()
        self._native = binding().Engine() if original is None else original.clone()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        # A bound method of the native object would keep it alive, beyond the reach of `__del__`.
        return functools.partial(self._call, method)

    def _call(self, method: str, *arguments: Any) -> Any:
        return getattr(self._native, method)(*arguments)

    def __del__(self) -> None:
        if threading.get_native_id() != self._thread_id:
            _unfreed.setdefault(self._thread_id, []).append(vars(self).pop("_native", None))
