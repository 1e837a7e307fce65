"""Replays a service's waiting work against the code of an update, before the update is submitted to the platform.

    replay with new code    replay with running code    outcome
    succeeds                not needed                  The update proceeds.
    fails                   succeeds                    The update is refused.
    fails                   fails too                   The update proceeds with a warning.

A replay succeeds if it reaches the point where the work waits. If both fail, the cause may be the replay itself, which has no
network and gets no answers from other agents. Each version runs in its own process (`cli/run/replay/waiting.py`).
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Sequence

import msgspec

from aip.actors.records.run_spec import RunSpec, read_spec

from ...compute.inspection import environment
from ...orchestration.parse import parse
from ...orchestration.stored_runs.index import RunIndex
from ...orchestration.stored_runs.transcript_reader import LISTED_MAX
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...runtime.transcripts.transcript import StepsDiverged
from ...storage.settings import Home
from .update_warnings import kind_warnings

PROGRAM = "aip.cli.run.replay.waiting"
# The time limit for replaying with one version. Work not replayed by then is reported in a warning.
PLAYBACK_S_MAX = 120.0
SEARCH_S_MAX = 30.0
NAMED_MAX = 5


class Request(msgspec.Struct, frozen=True):
    home: str
    run: str
    version: RunSpec
    works: list[str]


class Verdict(msgspec.Struct, frozen=True):
    """The result of replaying one piece of work.

    If an error ended the replay, `code` and `message` describe that error. If only `message` is set, it explains why the work
    could not be checked. If both are empty, the replay succeeded.
    """

    work: str
    code: str = ""
    message: str = ""


def check_update(home: Home, update: RunSpec) -> list[str]:
    """Check an update and return warnings. Raises `StepsDiverged` if an update with `checks_updates` would break waiting work."""
    if not parse(update.plan_source, update.plan_file).behaviours.checks_updates or not (
        run := _service(home, update)
    ):
        return []
    works, is_complete = _waiting(home, run)
    warnings = (
        []
        if is_complete
        else [f"only the latest transcripts of {update.plan} were searched for work that waits"]
    )
    new = _played(home, run, update, list(works)) if works else {}
    failed = [verdict for verdict in new.values() if verdict.code]
    old = _played(home, run, read_spec(home, run), [verdict.work for verdict in failed]) if failed else {}
    if stopped := [verdict for verdict in failed if verdict.work in old and not old[verdict.work].code]:
        raise StepsDiverged(
            f"the update is refused, since it would stop work that waits ({len(stopped)} of {len(works)}):"
            + _listed(stopped, works),
            hint='keep the old code for that work in the `else` of `if await ctx.patched("NAME")`; '
            "or let this work end first, or cancel it: `aip transcript list --state waiting`",
            works=[verdict.work for verdict in stopped[:1_000]],
        )
    verdicts = (new.get(id) or Verdict(id, message="it was not played") for id in works)
    if unknown := [verdict for verdict in verdicts if verdict.message]:
        count = f"{len(unknown)} of {len(works)}"
        warnings.append(f"work that waits could not be played back ({count}):{_listed(unknown, works)}")
    return [*warnings, *kind_warnings(read_spec(home, run), update)]


def _service(home: Home, update: RunSpec) -> str:
    """Return the id of the running service that this update is for, or "" if there is none."""
    rows = (row for row in RunIndex(home).rows() if row["finished_at_s"] is None)
    runs = (row["run"] for row in rows if (row["project"], row["plan"]) == (update.project, update.plan))
    return next((run for run in runs if read_spec(home, run).serves), "")


def _waiting(home: Home, run: str) -> tuple[dict[str, str], bool]:
    """Return a map from transcript id to `AGENT.CAPABILITY` for the run's waiting work, and whether the search finished in
    time.
    """
    reader, until_s, works = transcript_reader(home), time.monotonic() + SEARCH_S_MAX, dict[str, str]()
    before: str | None = ""
    while before is not None and time.monotonic() < until_s:
        page = reader.transcripts(run=run, state="waiting", limit=LISTED_MAX, before=before)
        works |= {row["id"]: f"{row['agent']}.{row['capability']}" for row in page["transcripts"]}
        before = page["next"]
    return works, before is None


def _played(home: Home, run: str, version: RunSpec, works: list[str]) -> dict[str, Verdict]:
    command, request = [sys.executable, "-P", "-m", PROGRAM], Request(str(home.root), run, version, works)
    try:
        output = subprocess.run(  # noqa: S603 - the command is fixed
            command,
            input=msgspec.msgpack.encode(request),
            capture_output=True,
            env=environment(),
            timeout=PLAYBACK_S_MAX,
            check=False,
        ).stdout
    except subprocess.TimeoutExpired as expired:
        output = expired.stdout or b""
    verdicts = (msgspec.json.decode(line, type=Verdict) for line in output.split(b"\n")[:-1])
    return {verdict.work: verdict for verdict in verdicts}


def _listed(verdicts: Sequence[Verdict], works: dict[str, str]) -> str:
    lines = [
        f"\n  {works[verdict.work]}: {verdict.message}"
        + ("" if verdict.work in verdict.message else f" ({verdict.work})")
        for verdict in verdicts[:NAMED_MAX]
    ]
    return "".join(lines) + (f"\n  and {len(verdicts) - NAMED_MAX} more" if len(verdicts) > NAMED_MAX else "")
