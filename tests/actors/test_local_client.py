"""The client on the platform's own machine, without a platform."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import CancelledError, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from aip.actors.records.platform import PlatformRecord
from aip.client import Platform, local_runs
from aip.errors import PlatformUnavailable
from aip.orchestration.stored_runs import VIEW_FILE, last_view
from aip.storage.settings import Home


def test_a_client_does_not_wait_for_a_run_of_a_platform_that_has_ended(tmp_path: Path) -> None:
    home = Home(tmp_path)
    (home.runs / "r-1").mkdir(parents=True)
    ended = PlatformRecord("p", "127.0.0.1:1", "", 0, 0.0, str(tmp_path / "gone"))
    with Platform(home, ended) as platform, pytest.raises(PlatformUnavailable, match="has ended") as raised:
        next(platform.watch("r-1"))
    assert "r-1 continues" in raised.value.hint


def test_watching_changes_continues_while_a_run_is_held_and_after_it_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home(tmp_path)
    (home.runs / "r-1").mkdir(parents=True)
    last = home.runs / "r-1" / VIEW_FILE
    # What the run's process says at each look; None: it has no process.
    said: list[tuple[str, int] | None] = [
        ("running", 1),
        ("running", 1),
        None,
        None,
        ("running", 1),
        None,
        None,
    ]
    monkeypatch.setattr(local_runs, "CHANGES_PAUSE_S", 0.0)
    monkeypatch.setattr(local_runs, "find", lambda home: "a platform")

    def live(run: str, after: int, wait_s: float) -> dict[str, Any] | None:
        now = said.pop(0)
        return None if now is None else {"state": now[0], "version": now[1]}

    with Platform(home, PlatformRecord("p", "", "", 0, 0.0, str(tmp_path))) as platform:
        monkeypatch.setattr(platform._runs, "_live", live)
        monkeypatch.setattr(platform._runs, "run", lambda run: last_view(home, run))
        views = platform.views("r-1")
        seen = [next(views), next(views)]
        last.write_text('{"state": "held"}')
        seen += [next(views), next(views), next(views)]  # A person's answer has started its process again.
        last.write_text('{"state": "succeeded"}')
        seen += [next(views), next(views)]
    states = [one and one["state"] for one in seen]
    assert states == ["running", None, "held", None, "running", "succeeded", None]


def test_closing_a_client_frees_threads_that_wait_for_answers(tmp_path: Path) -> None:
    platform = Platform(Home(tmp_path), PlatformRecord("p", "", "", 0, 0.0, str(tmp_path)))
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(platform.get, asyncio.sleep(3_600))
        while not asyncio.all_tasks(platform._loop):
            time.sleep(0.001)
        platform.close()
        with pytest.raises(CancelledError):
            waiting.result(60)
