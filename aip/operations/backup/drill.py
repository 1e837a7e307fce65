"""Tests a backup: starts an isolated copy of it, reports its contents, and removes the copy (guarantee H8).

The copy is isolated from the outside world as follows:

- It calls no effects, models, tools or triggers. Restored messages and runs are on hold, and a kill order refuses new ones.
- It has only the settings in `KEPT_SETTINGS`. So it contacts no outside service, OPA server or replica, and makes no backup.
- Its broker sends no webhooks.
- It opens no gateway, so nobody can call it.
"""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import yaml

from aip.actors.launch.launcher import stop

from ...base.system.private_file import write_private
from ...client.local import connect
from ...client.restored import FIRING
from ...governance.kill import Level
from ...governance.kill.operations import raise_order
from ...governance.kill.orders import PLATFORM
from ...orchestration.machine.run_lifecycle import ENDED
from ...runtime.waits import RESTORED
from ...storage import stores
from ...storage.settings import Home, file as settings_file
from .report import BackupResult
from .restore import restore

KEPT_SETTINGS = ("limits", "at_rest")


@dataclass(frozen=True, slots=True)
class Drill:
    """The contents of a backup, as read by a running platform. `runs` counts the runs by state."""

    report: BackupResult
    runs: dict[str, int]
    held: dict[str, int]
    schedules: int
    start_s: float


def drill(path: Path, by: str, on_progress: Callable[[str], None]) -> Drill:
    """Restore a backup into a temporary folder, start a platform on it, and report its contents. `by` names the operator."""
    with tempfile.TemporaryDirectory(prefix="aip-drill-") as folder:
        home = Home(Path(folder) / "home")
        report = restore(home, path, by, hold=True, is_drill=True)
        _isolate(home, by)
        began_s = time.monotonic()
        try:
            with closing(connect(home, start=True, on_progress=on_progress)) as platform:
                rows, runs = platform.approvals(all=True, kinds=[RESTORED]), platform.runs()
                # This call returns only after the agents' state store has loaded its journal, which is part of the start time.
                platform.get(platform.shard.standing())
                schedules = len(platform.schedules())
            start_s = time.monotonic() - began_s
        finally:
            stop(home, on_progress=on_progress)
    kinds = (
        "messages" if row["message"] else "firings" if row["id"].startswith(FIRING) else "runs"
        for row in rows
    )
    states = Counter(run["state"] if run["state"] in (*ENDED, "unreadable") else "unfinished" for run in runs)
    return Drill(replace(report, warnings=()), dict(states), dict(Counter(kinds)), schedules, start_s)


def _isolate(home: Home, by: str) -> None:
    sections = settings_file.read(home).values
    kept = {name: sections[name] for name in KEPT_SETTINGS if name in sections}
    for file in home.root.glob("*.yaml"):
        file.unlink()
    write_private(home.root / settings_file.FILE, yaml.safe_dump(kept))
    stores.GATEWAY.at(home).unlink(missing_ok=True)
    raise_order(home, PLATFORM, "a restore drill", by, time.time(), Level.QUARANTINE)
