"""F1 to F5 with real platforms: on a disk that is really full, and with an audit log that cannot start."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from ray_kit import CommandLine, kill9, pids, until
from small_disk import on_tmpfs

from aip.actors.launch import launcher
from aip.client import connect
from aip.errors import PlatformUnavailable
from aip.governance.audit.segments import log_path
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_work_waits_on_a_full_disk_and_continues_after_space_is_freed(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    (plans := tmp_path / "plans").mkdir()
    script = Path(__file__).with_name("full_disk.py")
    command = on_tmpfs(disk, "size=48m", sys.executable, str(script), str(disk), str(plans))
    path = os.pathsep.join(str(folder) for folder in script.parents[1:3])
    done = subprocess.run(
        command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_no_call_is_answered_and_no_start_succeeds_without_the_audit_log(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    aip, log = CommandLine(home), log_path(home.audit)
    try:
        with connect(home, start=True) as platform:
            counter = platform.deploy(Path(__file__).with_name("agents_one"), "agents:Counter/a")
            platform.call(counter, "add", {"amount": 1})
            platform.ask("audit", "checkpoint")
            log.rename(log.with_name("taken"))
            kill9(pids(platform)["audit"])
            until(lambda: platform.status()["not_ready"])
            with pytest.raises(PlatformUnavailable, match="the audit log cannot start"):
                platform.call(counter, "add", {"amount": 1})
        aip("up", code=7)
        aip("down")
        with pytest.raises(PlatformUnavailable, match="the tail was cut"):
            connect(home, start=True)
        assert launcher.find(home) is None
        log.with_name("taken").replace(log)
        with connect(home, start=True) as platform:
            platform.call(counter, "add", {"amount": 1})
    finally:
        launcher.stop(home)
