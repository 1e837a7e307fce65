"""No modules import each other in a circle, also not in a function, for types only, or by a name in a string.

The contracts of setup.cfg see neither a circle between a package and its own modules, nor an import by name. `PLUG_INS` lists
the exceptions.
"""

import ast
from collections.abc import Iterator
from contextlib import suppress
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[1]
IMPORTERS = {"import_module", "resolve_name", "__import__"}
# Each of these modules loads plug-ins from a table, and the plug-ins are built on it. The value is the start of their names.
PLUG_INS = {
    "aip.documents.formats": "aip.documents.formats.",  # A parser calls the package for each attachment.
    "aip.runtime.turns.frameworks": "aip.adapters.",  # The hooks in agent frameworks, which act on turns.
    "aip.storage.settings.file": "aip.",  # The model of each section of aip.yaml.
}


def imported_by_name(source: str, module: str, package: str) -> Iterator[str]:
    """Yield the names that a module may pass to an import function. Not all of them are names of modules.

    A computed name may end in any string of the module, such as an entry of a table.
    """
    if not any(importer in source for importer in IMPORTERS):
        return
    nodes = list(ast.walk(ast.parse(source)))
    strings = [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in IMPORTERS:
            start, is_whole = known_start(node.args[0], module)
            for name in [start] if is_whole else (start + string for string in strings):
                with suppress(ImportError):  # The string has too many leading dots to be a name.
                    yield resolve_name(name.partition(":")[0], package)


def known_start(name: ast.expr, module: str) -> tuple[str, bool]:
    """Return the start of a name up to its first computed part, and whether that is the whole name."""
    start = ""
    for part in name.values if isinstance(name, ast.JoinedStr) else [name]:
        if isinstance(part, ast.Constant):
            start += part.value
        elif ast.unparse(part) == "{__name__}":
            start += module
        else:
            return start, False
    return start, True


def test_the_modules_have_an_order_of_imports() -> None:
    graph = grimp.build_graph("aip", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    for module, imported in imports.items():
        path = ROOT.joinpath(*module.split("."))
        package = module if (path / "__init__.py").exists() else module.rpartition(".")[0]
        file = path / "__init__.py" if package == module else path.with_suffix(".py")
        named = imports.keys() & imported_by_name(file.read_text(encoding="utf-8"), module, package)
        named -= {module, "aip"}  # Python has imported both already.
        imported |= {name for name in named if not name.startswith(PLUG_INS.get(module, ()))}

    order = list(TopologicalSorter(imports).static_order())  # A `CycleError` names the circle.

    assert order.index("aip.errors") < order.index("aip.actors.cell.process")


@pytest.mark.parametrize(
    "source",
    [
        'def load(): return import_module("shop.cart")',
        'importlib.import_module(".cart", __package__)',
        'pkgutil.resolve_name("shop.cart:Cart")',
        'TABLE = {"Cart": "cart"}\ndef __getattr__(name): return import_module(f".{TABLE[name]}", __name__)',
        'TABLE = {"Cart": "cart"}\nimport_module(f"{__name__}.{TABLE[name]}")',
        'TABLE = {"Cart": "shop.cart:Cart"}\nresolve_name(TABLE[name])',
    ],
)
def test_an_import_by_name_is_seen(source: str) -> None:
    assert "shop.cart" in imported_by_name(source, "shop", "shop")
