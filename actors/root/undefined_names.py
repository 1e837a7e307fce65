"""Statically finds names that an agent's functions read but that are never defined. These are mostly typos.

It reads the agents' modules and the modules that they import from the same folder. It skips a module that may define names
dynamically (`import *`, `globals()`, `exec`), expects a missing name (`except NameError`), or does not compile.
"""

from __future__ import annotations

import ast
import builtins
import symtable
import warnings
from collections.abc import Iterable, Iterator
from importlib.util import decode_source
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from aip.errors import PlanInvalid
from aip.storage.settings import Home

from ..records.pool import is_sandboxed
from ..records.run_spec import RunSpec

# The maximum amount of source code to check, which takes about a second. The agents' modules are read before the modules that
# they import.
SOURCE_BYTES_MAX = 2**20
MODULES_MAX = 500
NAMED_MAX = 10  # The maximum number of names listed in an error.

_DYNAMIC = frozenset({"globals", "vars", "exec", "NameError", "builtins", "global_enum"})
# `_` and `ngettext` come from `gettext.install`.
_GIVEN = frozenset({*dir(builtins), "_", "ngettext", "WindowsError", "exit", "quit", "help"})


class Undefined(NamedTuple):
    file: str
    name: str
    line: int


def refuse_new_typos(home: Home, known: RunSpec, fresh: RunSpec) -> None:
    """Raise `PlanInvalid` if an update adds undefined names. Names that were already undefined are ignored."""
    if not (undefined := sorted(set(_of_service(home, fresh)))):
        return
    before = {use.name for use in _of_service(home, known)}
    if new := [f"{use.file}:{use.line}: {use.name!r}" for use in undefined if use.name not in before]:
        raise PlanInvalid(
            f"the new version uses names that are not defined, so nothing was changed: {'; '.join(new[:NAMED_MAX])}",
            hint="correct or import each name; a name that is set from outside its module needs an initial value in it",
        )


def _of_service(home: Home, spec: RunSpec) -> Iterator[Undefined]:
    modules: dict[str, set[str]] = {}  # The agents' module names, by bundle.
    for pool in (use.spec for use in spec.pools):
        for kind, entry in pool.types.items():
            inner = pool.configs.get(kind, {}) if is_sandboxed(entry) else {}
            if root := inner.get("code_root", pool.code_root):
                modules.setdefault(Path(root).name, set()).add(inner.get("entry", entry).partition(":")[0])
    for bundle, names in modules.items():
        yield from undefined_names(home.code / bundle, names)


def undefined_names(folder: Path, modules: Iterable[str]) -> Iterator[Undefined]:
    files = list(dict.fromkeys(file for name in sorted(modules) for file in _files(folder, name.split("."))))
    left_bytes = SOURCE_BYTES_MAX
    for file in islice(files, MODULES_MAX):  # The list grows as imports are found.
        try:
            if (size_bytes := file.stat().st_size) > left_bytes:
                continue
            left_bytes -= size_bytes
            source = decode_source(file.read_bytes())
            with warnings.catch_warnings(action="ignore"):  # The author saw these warnings on import.
                tree, table = ast.parse(source), symtable.symtable(source, file.name, "exec")
        except OSError, SyntaxError, ValueError, RecursionError, MemoryError:
            continue
        files += [path for path in dict.fromkeys(_imported(tree, file, folder)) if path not in files]
        if not any(map(_is_dynamic, ast.walk(tree))):
            yield from (
                Undefined(str(file.relative_to(folder)), *missing) for missing in _missing(tree, table)
            )


def _files(base: Path, parts: list[str]) -> Iterator[Path]:
    """Yield the files that importing this module would execute."""
    for part in filter(str.isidentifier, parts):
        yield from filter(Path.is_file, (base / f"{part}.py", base / part / "__init__.py"))
        base /= part


def _imported(tree: ast.Module, file: Path, folder: Path) -> Iterator[Path]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (path for alias in node.names for path in _files(folder, alias.name.split(".")))
        elif isinstance(node, ast.ImportFrom) and node.level <= len(file.relative_to(folder).parts):
            base, parts = (
                file.parents[node.level - 1] if node.level else folder,
                (node.module or "").split("."),
            )
            yield from (path for alias in node.names for path in _files(base, [*parts, alias.name]))


def _is_dynamic(node: ast.AST) -> bool:
    if isinstance(node, ast.alias):
        return node.name == "*" or node.name in _DYNAMIC
    if isinstance(node, ast.Attribute):
        return node.attr in ("modules", "global_enum")
    return isinstance(node, ast.Name) and node.id in _DYNAMIC


def _missing(tree: ast.Module, module: symtable.SymbolTable) -> Iterator[tuple[str, int]]:
    tables = [module]
    for table in tables:
        tables += table.get_children()
    defined = {
        symbol.get_name()
        for table in tables
        for symbol in table.get_symbols()
        if (table is module or symbol.is_declared_global()) and (symbol.is_assigned() or symbol.is_imported())
    }
    # The tables miss the `:=` of a comprehension at the top level.
    defined |= {node.target.id for node in ast.walk(tree) if isinstance(node, ast.NamedExpr)}
    lines: dict[str, int] = {}
    for table in tables:
        for symbol in table.get_symbols() if isinstance(table, symtable.Function) else ():
            name = symbol.get_name()
            is_read = symbol.is_global() and symbol.is_referenced() and not symbol.is_local()
            if is_read and name not in defined and name not in _GIVEN and not name.startswith("__"):
                lines.setdefault(name, table.get_lineno())
    reads = _reads(tree) if lines else []
    for name, first in lines.items():
        if numbers := [node.lineno for node in reads if node.id == name and node.lineno >= first]:
            yield name, min(numbers)


def _reads(tree: ast.Module) -> list[ast.Name]:
    """Return the nodes that read a name. Skip variable annotations, which never run, and `try` blocks that catch everything."""
    nodes = list(ast.walk(tree))
    harmless: list[ast.AST] = [node.annotation for node in nodes if isinstance(node, ast.AnnAssign)]
    for node in nodes:
        if isinstance(node, ast.Try) and any(map(_catches_all, node.handlers)):
            harmless += node.body
    skipped = {part for node in harmless for part in ast.walk(node)}
    return [node for node in nodes if isinstance(node, ast.Name) and node not in skipped]


def _catches_all(handler: ast.ExceptHandler) -> bool:
    return handler.type is None or ast.unparse(handler.type) in ("Exception", "BaseException")
