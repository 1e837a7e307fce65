"""Computes a service's turns, failures, latency and cost from its transcript files. These functions do blocking I/O.

Here a turn is a durable call from outside the service. Calls between the service's own agents count only towards the cost. The
result has only totals and error codes, and no personal data or message content.

The number of files read is bounded, however many turns there are. The reported period is divided into time intervals. A binary
search of the transcript index counts the transcripts in each interval. Files are then picked at random, cycling through the
intervals. If some files stay unread, each interval's sample is scaled up to the interval's count. The figures are then marked
`is_estimate`.
"""

from __future__ import annotations

import json
import os
import random
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

import msgspec

from ...base.ids import levels_below
from ...errors import Cancelled, Corrupt, InvalidPayload, UsageError
from ...runtime.transcripts import lifetime
from ...runtime.transcripts.files import TranscriptFiles
from ...runtime.transcripts.index import Row
from ...runtime.transcripts.transcript import Transcript, decode_entry
from ...storage.at_rest.lines import line_opener
from ...storage.settings import Home
from . import LOG_FILE
from .transcript_view import summary

Json = dict[str, Any]

# For each period, the length of an interval in seconds and the number of intervals.
PERIODS = {"1h": (120, 30), "24h": (3_600, 24), "7d": (6 * 3_600, 28), "30d": (86_400, 30)}
PERIOD = "24h"
READ_MAX = 1_200
READ_BYTES_MAX = 32 * 2**20
HEALTH_TURNS = 50
HEALTH_READ_MAX = 4 * HEALTH_TURNS
HEALTH_BYTES_MAX = 8 * 2**20
CALLS_WINDOW_S = 3_600
CALLS_BYTES_MAX = 256 * 2**10
_FAILED_CALL = re.compile(
    r"\S+ failed( \(.*\))?: .* \[[\w.]+\]", re.DOTALL
)  # Matches the log line that `actors/runs/run.py` writes for a failed call.
CODES_MAX = 5
CODE_CHARS_MAX = 80


@dataclass(frozen=True, slots=True)
class _WorkFigures:
    at_s: float
    # `succeeded`, `failed`, `cancelled` or `waiting`; "" if the work is not a turn or is still running.
    outcome: str
    code: str
    has_failed_tool: bool
    worked_s: float
    usd_micro: int
    tokens: int


class _FiguresReader:
    def __init__(self, home: Home, now: float) -> None:
        self._files, self._now = TranscriptFiles(home.state), now
        self.index = self._files.index
        self.size_bytes = self.damaged = 0

    def work(self, row: Row) -> _WorkFigures | None:
        try:
            return self._work(row)
        except Corrupt, InvalidPayload:
            self.damaged += 1
            return None

    def _work(self, row: Row) -> _WorkFigures | None:
        log = self._files.read(row.id)
        if log is None:
            return None
        self.size_bytes += sum(map(len, log.entries))
        if log.filed_us != row.filed_us or not lifetime.is_shown(log, self._now):
            return None
        entries = [self._files.entry(row.id, entry) for entry in log.entries]
        self.size_bytes += sum(map(len, entries)) - sum(map(len, log.entries))
        transcript = Transcript(map(decode_entry, entries))
        listed = summary(msgspec.structs.replace(log, entries=entries), transcript)
        code = listed["error_code"] or log.state
        outcome: str = log.state
        # Transcripts of earlier releases lack `is_nested`, so also recognise a sub-agent by its address.
        if log.work.is_nested or levels_below(log.work.agent) is not None or log.state == "running":
            outcome = ""
        elif log.state == "interrupted":
            outcome = "cancelled" if code == Cancelled.code else "failed"
        worked_s = sum(
            max(0.0, end.at_s - transcript.attempts[n].at_s)
            for n, end in transcript.outcomes.items()
            if n >= 0
        )
        usage = listed["usage"]
        return _WorkFigures(
            log.touched_s,
            outcome,
            code[:CODE_CHARS_MAX],
            bool(listed["failed_tools"]),
            worked_s,
            usage["usd_micro"],
            usage["tokens"],
        )


def health(home: Home, run: str, now: float) -> Json:
    """Summarise the recent failures of the service whose run id is `run`.

    In the result, `turns` is the number of recent finished turns that were examined. `failed` is the exact number of failures
    among them. `failed_calls` counts the last hour's failed calls from outside the service, and may be too low.
    """
    files, outcomes, last_at_s = _FiguresReader(home, now), Counter[str](), None
    for row in islice(files.index.newest(("run", run), 2**63), HEALTH_READ_MAX):
        if (work := files.work(row)) and work.outcome in ("succeeded", "failed"):
            outcomes[work.outcome] += 1
            last_at_s = last_at_s or work.at_s
        if outcomes.total() >= HEALTH_TURNS or files.size_bytes >= HEALTH_BYTES_MAX:
            break
    return {
        "turns": outcomes.total(),
        "failed": outcomes["failed"],
        "last_at_s": last_at_s,
        "damaged": files.damaged,
        "failed_calls": _failed_calls(home.runs / run / LOG_FILE, now - CALLS_WINDOW_S),
    }


def _failed_calls(path: Path, since_s: float) -> int:
    """Count the failed calls near the end of a service's log.

    The log also covers refused and non-durable calls, which have no transcripts.
    """
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - CALLS_BYTES_MAX))
            lines = file.read().splitlines(keepends=True)
    except FileNotFoundError:
        return 0
    opened, count = line_opener(path), 0
    for line in lines:
        with suppress(ValueError, Corrupt):  # Reading began mid-file, so the first line may be partial.
            record = json.loads(opened(line))
            count += (
                isinstance(record, dict)
                and record.get("level") == "ERROR"
                and record["at"] >= since_s
                and bool(_FAILED_CALL.match(record["text"]))
            )
    return count


def activity(home: Home, run: str, now: float, period: str = PERIOD) -> Json:
    """Return the figures for each interval of a period that ends now, and their `total`. Turns are dated by their last entry."""
    if period not in PERIODS:
        raise UsageError(f"unknown period {period[:40]!r}", hint=f"use {', '.join(PERIODS)}")
    step_s, count = PERIODS[period]
    since_s = (int(now // step_s) + 1 - count) * step_s
    files = _FiguresReader(home, now)
    spans = files.index.between(("run", run), [(since_s + n * step_s) * 10**6 for n in range(count + 1)])
    # The sample is seeded so that the figures do not flicker. Taking every n-th row would miss periodic events.
    drawn = [
        [
            (n, place)
            for place in random.Random(since_s + n * step_s).sample(
                range(len(span)), min(len(span), READ_MAX)
            )
        ]
        for n, span in enumerate(spans)
    ]
    read: list[list[_WorkFigures | None]] = [[] for _ in spans]
    for one_of_each in zip_longest(*drawn):
        places = [*filter(None, one_of_each)]
        if sum(map(len, read)) + len(places) > READ_MAX or files.size_bytes >= READ_BYTES_MAX:
            break
        for n, place in places:
            # The retention sweep may have removed these rows in the meantime.
            with suppress(FileNotFoundError):
                read[n].append(files.work(spans[n].row(place)))
    intervals: list[list[tuple[_WorkFigures, float]]] = [[] for _ in spans]
    for span, works in zip(spans, read, strict=True):
        for work in filter(None, works):
            if work.at_s >= since_s:  # A recently written file may hold work that ended before the period.
                intervals[min(int((work.at_s - since_s) // step_s), count - 1)].append(
                    (work, len(span) / len(works))
                )
    every = [pair for interval in intervals for pair in interval]
    codes: dict[str, float] = {}
    for work, weight in every:
        if work.outcome == "failed":
            codes[work.code] = codes.get(work.code, 0) + weight
    return {
        "period": period,
        "step_s": step_s,
        "is_estimate": sum(map(len, read)) < sum(map(len, spans)),
        "read": sum(map(len, read)),
        "records": sum(map(len, spans)),
        "damaged": files.damaged,
        "total": _figures(every),
        "intervals": [{"at_s": since_s + n * step_s, **_figures(works)} for n, works in enumerate(intervals)],
        "errors": [
            {"code": code, "turns": round(turns)}
            for code, turns in sorted(codes.items(), key=lambda pair: (-pair[1], pair[0]))[:CODES_MAX]
        ],
    }


def _figures(works: list[tuple[_WorkFigures, float]]) -> Json:
    def total(amounts: Iterable[float]) -> int:
        return round(sum(amounts))

    times = sorted(
        (work.worked_s, weight) for work, weight in works if work.outcome in ("succeeded", "failed")
    )
    return {
        "turns": total(weight for work, weight in works if work.outcome),
        **{
            outcome: total(weight for work, weight in works if work.outcome == outcome)
            for outcome in ("failed", "waiting", "cancelled")
        },
        "tool_failed": total(weight for work, weight in works if work.outcome and work.has_failed_tool),
        "p50_s": _quantile(times, 0.5),
        "p95_s": _quantile(times, 0.95),
        "usd_micro": total(work.usd_micro * weight for work, weight in works),
        "tokens": total(work.tokens * weight for work, weight in works),
    }


def _quantile(times: list[tuple[float, float]], share: float) -> float | None:
    """Return the weighted nearest-rank quantile of sorted (time, weight) pairs, or None if there are none."""
    left = share * sum(weight for _, weight in times)
    for took_s, weight in times:
        left -= weight
        if left <= 1e-9:
            return took_s
    return None
