"""Health pages: whole, readable by anyone, whatever their writer is doing."""

from __future__ import annotations

import itertools
import multiprocessing
import os
from pathlib import Path

import pytest

from aip.actors.records.health import HealthPage, MappedPages, read_all


def test_a_health_page_round_trips(tmp_path):
    page = HealthPage(tmp_path, "cell-1")
    assert page.read() is None
    page.write(3, 10, 2, 5, 1)
    page.blocked("greeter/ada blocks its cell's loop at agents.py:3")
    (health,) = read_all(tmp_path)
    assert (health.name, health.pid, health.generation) == ("cell-1", os.getpid(), 3)
    assert (health.agents, health.turns, health.waiting, health.calls) == (10, 2, 5, 1)
    assert health.blocked_by.startswith("greeter/ada")
    assert health.ok
    assert read_all(tmp_path / "nothing") == []


def _write(folder):
    page = HealthPage(folder, "busy")
    for count in itertools.count(1):
        page.write(count, count, count, count, count)


def test_a_reader_never_sees_half_a_page(tmp_path):
    writer = multiprocessing.get_context("spawn").Process(target=_write, args=(tmp_path,), daemon=True)
    writer.start()
    page, seen = HealthPage(tmp_path, "busy"), set()
    try:
        while len(seen) < 1_000:
            health = page.read()
            if health is not None:
                assert health.generation == health.agents == health.turns == health.waiting == health.calls
                seen.add(health.generation)
    finally:
        writer.kill()
        writer.join()


def test_reading_does_not_recreate_the_health_page_of_an_ended_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", lambda folder: iter([folder / "run-r-1"]))
        assert read_all(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


def test_mapped_pages_follow_processes_that_start_restart_and_end(tmp_path):
    folder = tmp_path / "health"
    pages = MappedPages(folder)

    def generations():
        return [(page.name, page.generation) for page in pages.read(HealthPage.read)]

    assert generations() == []
    first, second = HealthPage(folder, "b"), HealthPage(folder, "a")
    HealthPage(folder, ".a.swp").write(9, 0, 0, 0, 0)
    (folder / "folder").mkdir()
    first.write(1, 0, 0, 0, 0)
    assert generations() == [("b", 1)]
    second.write(1, 0, 0, 0, 0)
    first.path.unlink()
    HealthPage(folder, "b").write(2, 0, 0, 0, 0)
    assert generations() == [("a", 1), ("b", 2)]
    second.path.unlink()
    assert generations() == [("b", 2)]
