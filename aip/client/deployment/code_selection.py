"""Selects the code of a plan whose classes this process has imported, as an application or a notebook has."""

from __future__ import annotations

import os
import site
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from ...agent.folders import folders_of
from ...base.ids import SERVED_BY
from ...compute.application_files import Selection
from ...compute.imported_code import ImportedCode
from ...errors import UsageError, UserError
from ...orchestration.parse import parse
from ...orchestration.plan import Plan
from . import build
from .plan_extras import missing_extras
from .plan_rules import BESIDE, inner_files


def plans_of(plan: Plan, name: Path, folder: Path, seen: set[str]) -> Iterator[tuple[Path, Plan]]:
    """Yield a plan and those that its tasks and schedules run, each with its relative path."""
    yield name, plan
    for inner in (os.path.normpath(name.parent / file) for file in inner_files(plan)):
        if inner not in seen:
            seen.add(inner)
            with suppress(UserError):  # The check of the plan reports this mistake with its place.
                yield from plans_of(parse(build.read_plan(folder / inner), inner), Path(inner), folder, seen)


def select(
    plan: Plan, name: str, code: ImportedCode, files: Sequence[str]
) -> tuple[Selection, list[Selection]]:
    """Return the selection of the plan's folder, and that of each package or module of agents that lies elsewhere."""
    folder = code.folder
    for file in files:
        if not Path(os.path.normpath(folder / file)).is_relative_to(folder) or not (folder / file).exists():
            raise UsageError(
                f"files: there is no {file} in {folder}", hint="name a file or folder in the plan's folder"
            )
    imports = [*code.notebook.imports] if code.notebook else []
    chosen, outside = Selection(str(folder), [".", "src"], imports, [*files], []), list[Selection]()
    for path, each in plans_of(plan, Path(name), folder, set()):
        if lacking := missing_extras(each, {}):
            raise build.invalid(str(path), lacking)
        names = [path.name, *BESIDE, *([each.rules.file] if each.rules and each.rules.file else [])]
        for agent in each.agents.values():
            module, served = agent.use.partition(":")[0], [agent.config.get(key) for key in SERVED_BY]
            if not build.is_contained(agent):
                served = [*folders_of(code.load(agent.use), agent.config).values()]
            folders = [text for text in served if text and isinstance(text, str) and not os.path.isabs(text)]
            chosen.documents.extend(str(path.parent / text) for text in folders)
            if build.is_own(agent.use):
                names += [word for word in agent.config.get("command") or () if str(word).endswith(".py")]
                continue
            chosen.modules.append(module)
            if (root := import_root(module)) is None:
                continue
            if root.is_relative_to(folder) and not root.is_relative_to(Path(sys.prefix).resolve() / "lib"):
                chosen.roots.append(str(root.relative_to(folder)))
            else:
                outside.append(_selection_outside(root, module))
        chosen.named.extend(str(path.parent / file) for file in names)
    return Selection(chosen.folder, *(sorted({*paths}) for paths in chosen[1:])), outside


def _selection_outside(root: Path, module: str) -> Selection:
    """Select the code of an agent whose module is imported from `root`, outside the plan's folder.

    If that is the application's own folder, the same rule applies as beside the plan. Otherwise only the agent's package counts.
    """
    if root not in (
        Path(folder).resolve() for folder in (*site.getsitepackages(), site.getusersitepackages())
    ):
        with suppress(UsageError):  # The folder has more code than a bundle can hold.
            (whole := Selection(str(root), ["."], [module], [], [])).files()
            return whole
    if (package := root / module.partition(".")[0]).is_dir():
        return Selection(str(package), ["."], [module.partition(".")[2]], [], [])
    return Selection(str(root), [], [], [f"{module}.py"], [])


def import_root(module: str) -> Path | None:
    """Return the folder on the import path from which a module was imported, or None if the module has no file."""
    if (file := getattr(sys.modules.get(module), "__file__", None)) is None:
        return None
    path = Path(file).parent.resolve() / Path(file).name
    return next(iter(path.parents[module.count(".") + (path.stem == "__init__") :]), None)
