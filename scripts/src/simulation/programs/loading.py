"""Makes a module of a program's text, whose source the runtime can read as that of any agent, or cannot find at all."""

from __future__ import annotations

import hashlib
import linecache
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

FILE = "generated.py"
LINES: dict[str, list[str]] = {}  # The oracle's own copy of each loaded program, by its file name.


@contextmanager
def loaded(text: str, has_source: bool = True, **names: Any) -> Iterator[ModuleType]:
    """Each text has a file name of its own, so no cache of the runtime takes one program for another."""
    path = f"{hashlib.sha256(f'{has_source} {text}'.encode()).hexdigest()[:12]}/{FILE}"
    module = ModuleType("generated")
    vars(module).update(names, __file__=path)
    LINES[path] = text.splitlines(keepends=True)
    if has_source:
        linecache.cache[path] = len(text), None, LINES[path], path
    sys.modules[module.__name__] = module
    try:
        exec(compile(text, path, "exec", dont_inherit=True), vars(module))
        yield module
    finally:
        linecache.cache.pop(path, None)
        LINES.pop(path, None)
        sys.modules.pop(module.__name__, None)
