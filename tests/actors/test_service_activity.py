"""The activity of a service: exact for few turns, an estimate at the same cost for many, and never silent about damage."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from step_kit import OTHER_RUN, RUN, T0, work

from aip.errors import Cancelled, ErrorRecord, UsageError
from aip.orchestration.stored_runs import service_activity
from aip.orchestration.stored_runs.service_activity import activity, health
from aip.runtime import codec
from aip.runtime.transcripts import index
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.step_log import Log
from aip.runtime.transcripts.transcript import (
    Attempt,
    Entry,
    Outcome,
    State,
    StepBegun,
    StepEnded,
    encode_entry,
)
from aip.storage.settings import Home

HOUR_S = 3_600


@pytest.fixture(autouse=True)
def _unsynced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)


def turn(
    name: str, at_s: float, state: State = "succeeded", code: str = "", took_s: float = 1, **fields: Any
) -> Log:
    """Work that ends at this time, with one call of a model for 10 micro-dollars."""
    one = work(name, **{"run": RUN, **fields})
    entries: list[Entry] = [
        Attempt(at_s - took_s, one.agent, "m-1"),
        StepBegun(1, at_s, "model", "chat", b""),
        StepEnded(1, at_s, codec.encode({"usage": {"usd_micro": 10, "tokens": 2}})),
        Outcome(at_s, state, error=ErrorRecord(code, "private words") if code else None),
    ]
    return Log(one, 1, 0, [*map(encode_entry, entries)], state, at_s - took_s, at_s)


def test_each_turn_counts_once_in_the_interval_of_its_end(tmp_path: Path) -> None:
    home, before = Home(tmp_path), T0 - 2 * HOUR_S
    files = TranscriptFiles(home.state)
    files.write([turn("old", T0 - 30 * HOUR_S, "failed", "agent.failed")], T0 - 30 * HOUR_S)
    files.write([turn("a", before, took_s=3), turn("retried", before, "failed", "agent.failed")], before)
    latest = [
        turn("retried", T0),
        turn("b", T0, "failed", "model.refused", took_s=9),
        turn("late", T0, "interrupted", "undelivered.deadline"),
        turn("stopped", T0, "interrupted", Cancelled.code),
        turn("asks", T0, "waiting"),
        turn("inner", T0, "failed", "agent.failed", is_nested=True),
        turn("other", T0, "failed", "agent.failed", run=OTHER_RUN),
        turn("off", T0, "failed", "agent.failed", keep="off"),
    ]
    files.write(latest, T0)
    found = activity(home, RUN, T0)
    assert found["total"] == {
        "turns": 6,
        "failed": 2,
        "waiting": 1,
        "cancelled": 1,
        "tool_failed": 0,
        "p50_s": 1,
        "p95_s": 9,
        "usd_micro": 70,
        "tokens": 14,
    }
    assert [(one["turns"], one["failed"]) for one in found["intervals"][-3:]] == [(1, 0), (0, 0), (5, 2)]
    assert [one["code"] for one in found["errors"]] == ["model.refused", "undelivered.deadline"]
    assert not found["is_estimate"]
    assert not any(word in str(found) for word in ("private", "ada"))
    assert activity(home, RUN, T0, "7d")["total"]["failed"] == 3
    assert health(home, RUN, T0) == {
        "turns": 5,
        "failed": 3,
        "last_at_s": T0,
        "damaged": 0,
        "failed_calls": 0,
    }

    files.path(latest[1].work.id).write_bytes(b"torn")
    assert activity(home, RUN, T0)["damaged"] == health(home, RUN, T0)["damaged"] == 1
    with pytest.raises(UsageError, match="unknown period"):
        activity(home, RUN, T0, "1y")


def test_reads_do_not_grow_with_the_number_of_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_activity, "READ_MAX", 150)
    monkeypatch.setattr(index, "ROWS_AT_ONCE", 64)
    reads, read, rows = Counter[str](), TranscriptFiles.read, index._rows
    monkeypatch.setattr(TranscriptFiles, "read", lambda *given: reads.update(files=1) or read(*given))
    monkeypatch.setattr(index, "_rows", lambda *given: reads.update(rows=len(found := rows(*given))) or found)
    costs = []
    for turns in (200, 2_000):
        home = Home(tmp_path / str(turns))
        files = TranscriptFiles(home.state)
        files.write([turn("quiet", T0 - HOUR_S, "failed", "agent.failed")], T0 - HOUR_S)
        files.write([turn(str(n), T0, "succeeded" if n % 4 else "failed") for n in range(turns)], T0)
        reads.clear()
        found, latest = activity(home, RUN, T0), health(home, RUN, T0)
        costs.append(dict(reads))
        quiet, busy = found["intervals"][-2:]
        assert found["is_estimate"]
        assert (quiet["failed"], busy["turns"], busy["usd_micro"]) == (1, turns, turns * 10)
        assert 0.15 < busy["failed"] / turns < 0.35
        assert (latest["turns"], latest["failed"]) == (50, 12)
    assert costs[0] == costs[1] == {"files": 150 + 50, "rows": 150 + 64}
