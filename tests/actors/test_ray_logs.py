"""Ray's logs of ended processes are bounded, and those of living ones and of other programs stay."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from aip.actors.nodes import agent


def test_only_the_oldest_ended_processes_of_the_platform_lose_their_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent, "ENDED_KEPT_MAX", 1)
    (tmp_path / "events").mkdir()
    (tmp_path / "raylet.out").touch()
    files = {}
    for pid, name in enumerate(("aip:cell-1-0#1", "Trainer", "aip:run-r-1#2", "aip:run-r-2#3"), 1):
        worker = f"{pid:056x}"
        names = (f"worker-{worker}-ffffffff-{pid}.out", f"worker-{worker}-ffffffff-{pid}.err")
        names += (f"python-core-worker-{worker}_{pid}.log", f"events/event_CORE_WORKER_{pid}.log")
        files[pid] = {tmp_path / one for one in names}
        for path in files[pid]:
            path.write_text(f":job_id:01000000\n:actor_name:{name}\n")
            os.utime(path, (pid, pid))
    before = set(tmp_path.rglob("*"))
    seen = agent.trim(tmp_path, set(), lambda pid: pid == 1)
    assert set(tmp_path.rglob("*")) == before
    agent.trim(tmp_path, seen, lambda pid: pid == 1)
    assert set(tmp_path.rglob("*")) == before - files[3]
