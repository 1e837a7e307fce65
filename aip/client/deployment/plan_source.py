"""Reads a plan that a client submits, from a file or from a mapping whose `agents` may hold classes.

A mapping's folder is the one from which its first class was imported, or else the working folder. It is shipped like the folder
of a plan file. With classes of a notebook (`compute/notebook.py`), only the code in it is shipped, as for an application. The
notebook's own file would make a new release with each save, and has the secrets of all cells.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ...base.ids import NOTEBOOK
from ...errors import UsageError
from ...migrations.versions import API_VERSION
from ...orchestration.parse import parse
from ..http_values import carried
from ..interface import whoami
from . import build, plan_code

if TYPE_CHECKING:
    from aip.actors.records.run_spec import RunSpec

    from ...agent import Agent
    from ..connection import Connection

FILE = "plan.json"  # The name of a mapping in errors, and in an upload.
# `Worker.take` of the worker that this process has, by data directory.
TAKERS: dict[Path, Callable[[Mapping[str, type[Agent]], bytes, bool, bool], None]] = {}
_taking = threading.RLock()


class PlanMap(NamedTuple):
    """A plan that was given as a mapping."""

    source: bytes
    folder: Path
    classes: dict[str, type[Agent]]  # By `module:Class`.

    @classmethod
    def of(cls, plan: Mapping[str, Any], *, is_embedded: bool) -> PlanMap:
        from ...agent import Agent

        agents, classes, folders = plan.get("agents", {}), dict[str, type[Agent]](), list[Path]()
        if not isinstance(agents, Mapping):
            raise UsageError("the plan has no map of agents", hint='write {"agents": {"support": Support}}')
        named = {
            name: dict(agent) if isinstance(agent, Mapping) else {"use": agent}
            for name, agent in agents.items()
        }
        for agent in named.values():
            if isinstance(kind := agent.get("use"), type) and issubclass(kind, Agent):
                agent["use"], folder = entry_of(kind, agent.get("isolation"), is_embedded=is_embedded)
                if classes.setdefault(agent["use"], kind) is not kind:
                    raise UsageError(
                        f"two classes of the plan are named {agent['use']}", hint="rename one of them"
                    )
                folders += [] if build.is_own(agent["use"]) else [folder]
        whole = {"apiVersion": API_VERSION, "kind": "Plan", **plan, "agents": named}
        try:
            text = json.dumps(whole, indent=1, ensure_ascii=False)
        except (TypeError, ValueError) as error:
            raise UsageError(
                f"the plan has a value that is not plain data: {error}",
                hint='name an agent by its class, or as "module:name"',
            ) from None
        return cls(text.encode(), folders[0] if folders and not of_notebook(classes) else Path.cwd(), classes)


def of_notebook(classes: Mapping[str, type[Agent]]) -> dict[str, type[Agent]]:
    """Return the classes of a notebook among `classes`, by their plain names."""
    return {kind.__name__: kind for entry, kind in classes.items() if entry.startswith(f"{NOTEBOOK}:")}


def entry_of(kind: type[Agent], isolation: object = None, *, is_embedded: bool) -> tuple[str, Path]:
    """Return a class's `module:Class`, and the folder on the import path that contains its module.

    A script's classes are treated like a notebook's, unless it embeds the platform. A cell that imported it would run it again.
    """
    if kind.__module__ == "__main__":
        from ...compute.notebook import is_interactive

        if is_interactive() or not is_embedded:
            if isolation == "container":
                raise UsageError(
                    f"{kind.__name__} cannot run in a sandbox, since it is defined in the notebook or script itself",
                    hint=_to_module(kind),
                )
            return f"{NOTEBOOK}:{kind.__name__}", Path.cwd()
    module = sys.modules.get(kind.__module__)
    file = getattr(module, "__file__", None)
    is_made_by_aip = build.is_own(f"{kind.__module__}:") and getattr(module, kind.__name__, None) is not kind
    if module is None or file is None or is_made_by_aip:
        raise UsageError(
            f"the class {kind.__name__} is not defined in a file of the application",
            hint='assign the class to a name in a module, and write "module:name" in the plan',
        )
    path = Path(file).resolve()
    module_name = module.__spec__.name if module.__spec__ else path.stem
    return f"{module_name}:{kind.__name__}", path.parents[module_name.count(".") + (path.stem == "__init__")]


def _to_module(kind: type) -> str:
    return f'move it to a module, as with `%%writefile agents.py`, and name it as "agents:{kind.__name__}"'


def spec_of(
    platform: Connection,
    plan: Path | Mapping[str, Any],
    inputs: Mapping[str, Any] | None,
    by: str,
    *,
    is_update: bool = False,
    force: bool = False,
    **more: Any,
) -> RunSpec:
    """Check a plan, store its code, and return the spec of a run. `more` is passed to `build.prepare`."""
    from aip.actors.launch.forked_inspection import forked_inspections

    home, inputs = platform.home, carried(inputs)
    if isinstance(plan, Path):
        source, file, folder = build.read_plan(plan), str(plan), plan.resolve().parent
    else:
        given = PlanMap.of(plan, is_embedded=home.root in plan_code.IMPORTED)
        source, file, folder = given.source, FILE, given.folder
        if home.root in plan_code.IMPORTED:
            folder = take_classes(home.root, given.classes, given.source, is_update=is_update, force=force)
        elif of_notebook(given.classes):
            more["bundled"] = lambda: store_notebook(given, home.code)
    more |= {"by": by or whoami(), "density": platform.record.in_force.density}
    with forked_inspections(platform.record.temp_dir):
        return build.prepare(home, source, file, folder, inputs, **more)


def take_classes(
    root: Path,
    classes: Mapping[str, type[Agent]],
    source: bytes = b"",
    *,
    is_update: bool = False,
    force: bool = False,
) -> Path:
    """Let the platform that this process embeds in `root` run these classes, and return the folder of its code."""
    with _taking:
        if take := TAKERS.get(root):
            take(classes, source, is_update, force)
        return plan_code.IMPORTED[root].folder


def store_notebook(given: PlanMap, store: Path) -> tuple[str, Path]:
    """Store a notebook's classes with the code in its folder as a bundle in `store`, and return its digest and path."""
    from ...compute.bundle import copies_of, store_files
    from ...compute.imported_code import ImportedCode
    from ...compute.notebook import save
    from .code_selection import select

    code = ImportedCode(given.folder, "", given.folder, given.classes, save(of_notebook(given.classes)))
    selection, _ = select(parse(given.source, FILE), FILE, code, ())
    return store_files(
        given.folder, selection.files(sent_to=copies_of(store)), store, notebook=code.notebook_source
    )


def for_upload(plan: Mapping[str, Any]) -> tuple[bytes, Path]:
    """Return the source of a mapping for a gateway, and the path that it would have as a file."""
    given = PlanMap.of(plan, is_embedded=False)
    for kind in of_notebook(given.classes).values():
        raise UsageError(
            f"{kind.__name__} cannot be sent to a gateway, since it is defined in the notebook or script itself",
            hint=f"{_to_module(kind)}; or use aip.connect() on the platform's own machine",
        )
    return given.source, given.folder / FILE
