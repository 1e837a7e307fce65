"""Runs mypy once over the files that setup.cfg lists and over the examples: `python scripts/src check_types [OPTION…]`.

The command `mypy` cannot check the examples together, because many have a module of the same name, and `agents` is also the
package of the OpenAI Agents SDK. So a module outside a package is checked under a name made of its path:
examples/refund/run.py is `examples.refund.run`. Packages keep their names, which must differ between examples.
"""

import re
import sys
import time
from pathlib import Path

from mypy.defaults import RECURSION_LIMIT
from mypy.fscache import FileSystemCache
from mypy.main import process_options, run_build
from mypy.modulefinder import BuildSource
from mypy.util import count_stats, hard_exit

# The release gate's fixtures are faulty on purpose.
PLANTED = Path("examples/release-gate/planted/lib")
IMPORT = re.compile(r"^(?P<indent> *)(?P<keyword>from|import) (?P<name>\w+)(?= |$)", re.MULTILINE)


def example_files() -> list[Path]:
    """Finds the Python files of the examples, except in hidden folders and virtual environments."""
    files: list[Path] = []
    for folder, subfolders, names in Path("examples").walk():
        if folder == PLANTED or folder.name.startswith(".") or "pyvenv.cfg" in names:
            subfolders.clear()
        else:
            files += [folder / name for name in names if name.endswith(".py")]
    return sorted(files)


def module_name(file: Path) -> str:
    """Names a module by its package, or else by its whole path."""
    base = file.parent
    while (base / "__init__.py").exists():
        base = base.parent
    path = (file if base == file.parent else file.relative_to(base)).with_suffix("")
    return ".".join(re.sub(r"\W|^(?=\d)", "_", part) for part in path.parts if part != "__init__")


def example_source(file: Path) -> BuildSource:
    """Describes a file to mypy, with its imports of modules in the same folder redirected to their new names."""

    def redirect(statement: re.Match[str]) -> str:
        indent, keyword, name = statement.groups()
        sibling = file.with_name(f"{name}.py")
        if not sibling.exists() or file.with_name("__init__.py").exists():
            return statement[0]
        module = module_name(sibling)
        if keyword == "from":
            return f"{indent}from {module}"
        return f"{indent}from {module.rpartition('.')[0]} import {name}"

    text = file.read_text(encoding="utf-8")
    redirected = IMPORT.sub(redirect, text)
    # mypy does not use its cache for a source that is given as text.
    return BuildSource(str(file), module_name(file), None if redirected == text else redirected)


def main() -> None:
    sys.setrecursionlimit(RECURSION_LIMIT)
    file_cache = FileSystemCache()
    sources, options = process_options(sys.argv[1:], fscache=file_cache)
    sources += [example_source(file) for file in example_files()]
    _, messages, _ = run_build(sources, options, file_cache, time.time(), sys.stdout, sys.stderr)
    errors, _, _ = count_stats(messages)
    # Freeing mypy's objects would take seconds, so the command `mypy` ends this way too.
    hard_exit(1 if errors else 0)


if __name__ == "__main__":
    main()
