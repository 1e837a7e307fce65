"""Identifies the release of an application's worker, and stores its code."""

from __future__ import annotations

import json
import logging
import os
import site
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from aip.actors.records.unfinished import unfinished_runs

from ...agent.base import IMPORTED_BY
from ...base.system.private_file import write_private
from ...compute.application_files import Selection, is_current, selection_of
from ...compute.bundle import digest_of, files_of, renewed, some_names
from ...compute.imported_code import ImportedCode
from ...errors import UsageError
from ...orchestration.plan import Plan
from ...storage.settings import VERSION, Home
from ..deployment import build
from ..deployment.code_selection import select
from ..worker_roster import short_hash

_log = logging.getLogger("aip.embedded")


class Release(NamedTuple):
    """A worker's code and plan. `id` is equal in all workers with the same code, plan, folder and installed packages."""

    id: str
    digest: str
    selection: Selection
    source: bytes
    is_inherited: bool = False  # Whether an earlier fork of this process's parent has identified the release.

    @classmethod
    def of(
        cls, home: Home, plan: Plan, source: bytes, file: str, code: ImportedCode, files: Sequence[str]
    ) -> Release:
        """Import the plan's agents with `code`, store the application's code, and return its release."""
        importers = (
            IMPORTED_BY.get(agent.use.partition(":")[0])
            for agent in plan.agents.values()
            if not build.is_own(agent.use)
        )
        parents = sorted({importer for importer in importers if importer and importer[0] != os.getpid()})
        # This suffix names a file beside a bundle, which ties all forks of one process to the release that the first has found.
        suffix = f".forks-{short_hash(parents, plan.name)}" if parents else ""
        for mark in home.code.glob(f"*{suffix}") if suffix else ():
            if renewed(bundle := mark.with_suffix("")) and (selection := selection_of(bundle)):
                if not is_current(bundle, code.folder):
                    _log.warning(
                        "the application's files have changed, but this worker has the older code of the process that it was "
                        "forked from, as with gunicorn's --preload; restart that process"
                    )
                id, folder, text = json.loads(mark.read_bytes())
                return cls(
                    id,
                    bundle.name,
                    selection._replace(folder=folder),
                    text.encode("latin-1"),
                    is_inherited=True,
                )
        selection, outside = select(plan, Path(file).name, code, files)
        whole = None if code.notebook else _unchanged_copy(home, plan.name, code.folder)
        digest, bundle = whole or selection.store(home.code, code.notebook_source)
        renewed(bundle)  # Mark the bundle as in use, or a failed submission would delete it.
        _warn_of_other_modules(selection, bundle)
        others = [other.digest() for other in outside]
        id = short_hash(digest, source, code.folder, VERSION, others, _installed_packages())
        if suffix:
            write_private(
                bundle.with_suffix(suffix),
                json.dumps([id, selection.folder, source.decode("latin-1")]),
                replace=True,
            )
        return cls(id, digest, selection, source)


def _unchanged_copy(home: Home, plan: str, folder: Path) -> tuple[str, Path] | None:
    """Return the whole copy of the folder that the plan's work uses, if the folder is still equal to it.

    Ray and earlier releases of AIP store such copies. Keeping that version keeps the addresses that waiting work has recorded.
    """
    digests = {run.bundle for run in unfinished_runs(home) if run.plan == plan and run.bundle}
    if whole := {digest for digest in digests if selection_of(home.code / digest) is None}:
        with suppress(OSError, UsageError):
            if (digest := digest_of(folder, files_of(folder))) in whole and (home.code / digest).is_dir():
                return digest, home.code / digest
    return None


def _installed_packages() -> list[str]:
    """Return the names of the environment's `.dist-info` folders, which hold each package's name and version."""
    return sorted(path.name for folder in site.getsitepackages() for path in Path(folder).glob("*.dist-info"))


def imported_files() -> list[str]:
    """Return the source files of this process's modules. Reading `__dict__` directly leaves lazy modules unloaded."""
    modules = (module for module in [*sys.modules.values()] if issubclass(type(module), type(sys)))
    files = (object.__getattribute__(module, "__dict__").get("__file__") for module in modules)
    return [file for file in files if isinstance(file, str) and file.endswith(".py")]


def _warn_of_other_modules(selection: Selection, bundle: Path) -> None:
    """Warn of the modules in the application's folder that this process has imported, and that the selection has missed."""
    real, folder = cache(os.path.realpath), selection.folder + os.sep
    paths = (os.path.join(real(os.path.dirname(file)), os.path.basename(file)) for file in imported_files())
    inside = {
        Path(path.removeprefix(folder))
        for path in paths
        if path.startswith(folder) and "-packages/" not in path
    }
    if missed := sorted(
        file for file in inside if not (bundle / file).exists() and not selection.ignores(file)
    ):
        _log.warning(
            "a change to these modules makes no new release, since they are in no package beside the plan: %s; "
            "name their folder in aip.embed(files=[…])",
            some_names(missed),
        )
