"""Completes the stored code of an application's waiting work, before a platform on Ray runs that work from the copy."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from pathlib import Path

from aip.actors.records.run_spec import RunSpec, read_spec
from aip.actors.records.unfinished import unfinished_runs

from ...base.system.listing import run_ids
from ...compute.application_files import PARTIAL_FILE, complete, selection_of
from ...compute.bundle import IGNORE_FILE
from ...errors import UsageError
from ...migrations.plans import stored_plan
from ...storage import stores
from ...storage.settings import Home


def templates(home: Home) -> list[RunSpec]:
    """Return the specifications from which schedules and published plans start their runs."""
    places = (Home(store.at(home)) for store in (stores.SCHEDULES, stores.PUBLISHED))
    return [read_spec(place, run) for place in places for run in run_ids(place.runs)]


def complete_code(home: Home, on_progress: Callable[[str], None]) -> None:
    """Add the application's other files to each partial bundle that is in use. Raises `UsageError`, which names the cure."""
    marks = sorted(home.code.glob(f"*/{PARTIAL_FILE}"), key=lambda mark: -mark.parent.stat().st_mtime)
    folders = {mark.parent: Path(chosen.folder) for mark in marks if (chosen := selection_of(mark.parent))}
    runs = [*unfinished_runs(home), *templates(home)] if folders else []
    for bundle, own in folders.items():
        if plans := [
            stored_plan(run.plan_source, run.plan_file) for run in runs if run.bundle == bundle.name
        ]:
            # The folder of an earlier release may be gone. The latest release's folder then stands in for it.
            if (folder := next(filter(Path.is_dir, (own, *folders.values())), None)) is None:
                raise UsageError(
                    f"cannot move the application's work to Ray: its folder {own} is gone, and only its code is stored",
                    hint="put the application back there, or start it once from its new place; "
                    "an empty folder will do if its agents read no other files",
                )
            _check_importable(bundle, own)
            on_progress(f"copying the application's files from {folder}")
            secret = [
                Path(name) for plan in plans if plan.environment for name in plan.environment.files or ()
            ]
            try:
                complete(bundle, folder, secret)
            except (OSError, UsageError) as error:
                raise UsageError(
                    f"cannot move the application's work to Ray, where agents run from a copy of {folder}: {error}",
                    hint=f"list uploads, logs and databases in {folder / IGNORE_FILE}, and repeat the command",
                ) from error
        (bundle / PARTIAL_FILE).unlink()


def _check_importable(bundle: Path, folder: Path) -> None:
    """Raise `UsageError` if an agent's module is neither in the bundle nor on the import path, which Ray's processes inherit."""
    selection, path = selection_of(bundle), [str(bundle), str(bundle / "src")]
    for module in selection.modules if selection else ():
        package = module.partition(".")[0]
        finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec"))
        if not (
            PathFinder.find_spec(package, path) or any(finder.find_spec(package, None) for finder in finders)
        ):
            raise UsageError(
                f"cannot move the application's work to Ray: its agents' module {module} cannot be imported from the "
                f"plan's folder {folder}, which is all that Ray gets",
                hint="install the application as a package, or set PYTHONPATH to its folder, and repeat the command",
            )
