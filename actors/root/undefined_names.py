"""Finds names that the functions of an agent's code read and nothing defines, without running it. Mostly these are typos.

It reads the modules of the agents and those that they import from the same folder. A module that may get its names in another way
(`import *`, `globals()`, `exec`) or expects to miss one (`except NameError`) is left out, and so is one that does not compile.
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
from aip.runtime.durable.introspection import parse
from aip.storage.settings import Home

from ..records.pool import is_sandboxed
from ..records.run_spec import RunSpec

SOURCE_BYTES_MAX = (
    2**20
)  # Of all modules, nearest to the agents first: about a second of the orchestrator's time.
MODULES_MAX = 500
NAMED_MAX = 10  # In an error.

_DYNAMIC = frozenset({"globals", "vars", "exec", "NameError", "builtins", "global_enum"})
# `_` and `ngettext` come from `gettext.install`.
_GIVEN = frozenset({*dir(builtins), "_", "ngettext", "WindowsError", "exit", "quit", "help"})


class Undefined(NamedTuple):
    file: str
    name: str
    line: int


def refuse_new_typos(home: Home, known: RunSpec, fresh: RunSpec) -> None:
    """Raise `PlanInvalid` for undefined names that an update adds. Those that the service has run with are its own affair."""
    if not (found := sorted(set(_of_service(home, fresh)))):
        return
    before = {one.name for one in _of_service(home, known)}
    if new := [f"{one.file}:{one.line}: {one.name!r}" for one in found if one.name not in before]:
        raise PlanInvalid(
            f"the new version uses names that are not defined, so nothing was changed: {'; '.join(new[:NAMED_MAX])}",
            hint="correct or import each; one that is set from outside its module needs a first value there",
        )


def _of_service(home: Home, spec: RunSpec) -> Iterator[Undefined]:
    modules: dict[str, set[str]] = {}  # By bundle.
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
    for file in islice(files, MODULES_MAX):  # The list grows.
        try:
            if (size_bytes := file.stat().st_size) > left_bytes:
                continue
            left_bytes -= size_bytes
            source = decode_source(file.read_bytes())
            with warnings.catch_warnings(action="ignore"):  # The author has seen them at the import.
                tree, table = parse(source), symtable.symtable(source, file.name, "exec")
        except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):
            continue
        files += [one for one in dict.fromkeys(_imported(tree, file, folder)) if one not in files]
        if not any(map(_is_dynamic, ast.walk(tree))):
            yield from (Undefined(str(file.relative_to(folder)), *one) for one in _missing(tree, table))


def _files(base: Path, parts: list[str]) -> Iterator[Path]:
    """The files that an import of this module runs."""
    for part in filter(str.isidentifier, parts):
        yield from filter(Path.is_file, (base / f"{part}.py", base / part / "__init__.py"))
        base /= part


def _imported(tree: ast.Module, file: Path, folder: Path) -> Iterator[Path]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (one for alias in node.names for one in _files(folder, alias.name.split(".")))
        elif isinstance(node, ast.ImportFrom) and node.level <= len(file.relative_to(folder).parts):
            base, parts = (
                file.parents[node.level - 1] if node.level else folder,
                (node.module or "").split("."),
            )
            yield from (one for alias in node.names for one in _files(base, [*parts, alias.name]))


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
    lines: dict[str, int] = {}
    for table in tables:
        for symbol in table.get_symbols() if isinstance(table, symtable.Function) else ():
            name = symbol.get_name()
            is_read = symbol.is_global() and symbol.is_referenced() and not symbol.is_local()
            if is_read and name not in defined and name not in _GIVEN and not name.startswith("__"):
                lines.setdefault(name, table.get_lineno())
    reads = _reads(tree) if lines else []
    for name, first in lines.items():
        if found := [node.lineno for node in reads if node.id == name and node.lineno >= first]:
            yield name, min(found)


def _reads(tree: ast.Module) -> list[ast.Name]:
    """The names that are read, but not in a variable's annotation, which never runs, or in a `try` that catches all."""
    nodes = list(ast.walk(tree))
    harmless: list[ast.AST] = [one.annotation for one in nodes if isinstance(one, ast.AnnAssign)]
    for one in nodes:
        if isinstance(one, ast.Try) and any(map(_catches_all, one.handlers)):
            harmless += one.body
    skipped = {part for one in harmless for part in ast.walk(one)}
    return [one for one in nodes if isinstance(one, ast.Name) and one not in skipped]


def _catches_all(handler: ast.ExceptHandler) -> bool:
    return handler.type is None or ast.unparse(handler.type) in ("Exception", "BaseException")
