"""Replays a service's waiting work against the code of an update, before the update is submitted to the platform.

    replay with new code    replay with running code    outcome
    succeeds                not needed                  The update proceeds.
    fails                   succeeds                    The update is refused.
    fails                   fails too                   The update proceeds with a warning.

A replay succeeds if it reaches the point where the work waits. If both fail, the cause may be the replay itself, which has no
network and gets no answers from other agents. Each version runs in its own process (`cli/run/replay/waiting.py`).

If this release cannot run the service's code, the update is its only cure, so a failed replay is only a warning. Work that
was held at the upgrade of AIP is not replayed, since a person decides on it.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence

import msgspec

from aip.actors.records.run_spec import RunSpec
from aip.actors.records.unfinished import unfinished_runs

from ...compute.inspection import environment
from ...migrations.stored_code import has_v1_code
from ...orchestration.stored_runs.transcript_reader import LISTED_MAX
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...runtime.guard.restore_record import last_upgrade
from ...runtime.transcripts.transcript import StepsDiverged
from ...storage.settings import Home
from .update_warnings import check_business_keys, kind_warnings

PROGRAM = "aip.cli.run.replay.waiting"
# The time limit for replaying with one version. Work not replayed by then is reported in a warning.
PLAYBACK_S_MAX = 120.0
SEARCH_S_MAX = 30.0
LOOK_EVERY_S = 0.05
NAMED_MAX = 5


class Request(msgspec.Struct, frozen=True):
    home: str
    run: str
    version: RunSpec
    works: list[str]
    folder: str  # The folder of the new code.


class Verdict(msgspec.Struct, frozen=True):
    """The result of replaying one piece of work.

    If an error ended the replay, `code` and `message` describe that error. If only `message` is set, it explains why the work
    could not be checked. If both are empty, the replay succeeded.
    """

    work: str
    code: str = ""
    message: str = ""


def check_update(home: Home, update: RunSpec) -> list[str]:
    """Check an update and return warnings. Raises `StepsDiverged` if it would break waiting work."""
    running = service_of(home, update)
    _, warnings = replay_waiting(home, update, running, "the update is refused, since it")
    return [*warnings, *kind_warnings(running, update)] if running else []


def replay_waiting(
    home: Home, update: RunSpec, running: RunSpec | None, subject: str, stop: threading.Event | None = None
) -> tuple[int, list[str]]:
    """Replay the waiting work of the service `running`, until `stop` is set. Return how much work there is, and warnings.

    Raises `StepsDiverged`, whose message begins with `subject`.
    """
    if running is None:
        return 0, []
    check_business_keys(running, update, subject)
    works, is_complete = _waiting(home, running.run)
    warnings = (
        []
        if is_complete
        else [f"only the latest transcripts of {update.plan} were searched for work that waits"]
    )
    new = _played(Request(str(home.root), running.run, update, list(works), update.code_from), stop)
    failed = [verdict for verdict in new.values() if verdict.code]
    ids = [] if has_v1_code(running) else [verdict.work for verdict in failed]
    old = _played(Request(str(home.root), running.run, running, ids, update.code_from), stop)
    if stopped := [verdict for verdict in failed if verdict.work in old and not old[verdict.work].code]:
        raise StepsDiverged(
            f"{subject} would stop work that waits ({len(stopped)} of {len(works)}):"
            + _listed(stopped, works),
            hint='keep the old code for that work in the `else` of `if await ctx.patched("NAME")`; '
            "or let this work end first, or cancel it: `aip transcript list --state waiting`",
            works=[verdict.work for verdict in stopped[:1_000]],
            replayed=len(works),
        )
    verdicts = (new.get(id) or Verdict(id, message="it was not played") for id in works)
    if unknown := [verdict for verdict in verdicts if verdict.message]:
        count = f"{len(unknown)} of {len(works)}"
        warnings.append(f"work that waits could not be played back ({count}):{_listed(unknown, works)}")
    return len(works), warnings


def service_of(home: Home, update: RunSpec) -> RunSpec | None:
    """Return the running service that this update is for, if there is one."""
    runs = (run for run in unfinished_runs(home) if (run.project, run.plan) == (update.project, update.plan))
    return next((run for run in runs if run.serves), None)


def _waiting(home: Home, run: str) -> tuple[dict[str, str], bool]:
    """Return a map from transcript id to `AGENT.CAPABILITY` for the run's waiting work, and whether the search finished in
    time.
    """
    reader, until_s, works = transcript_reader(home), time.monotonic() + SEARCH_S_MAX, dict[str, str]()
    held = last_upgrade(home).held

    def is_held(id: str) -> bool:
        return bool(held and (log := reader.log(id)) and log.work.labels.get("message") in held)

    before: str | None = ""
    while before is not None and time.monotonic() < until_s:
        page = reader.transcripts(run=run, state="waiting", limit=LISTED_MAX, before=before)
        rows = (row for row in page["transcripts"] if not is_held(row["id"]))
        works |= {row["id"]: f"{row['agent']}.{row['capability']}" for row in rows}
        before = page["next"]
    return works, before is None


def _played(request: Request, stop: threading.Event | None) -> dict[str, Verdict]:
    if not request.works:
        return {}
    command, until_s = [sys.executable, "-P", "-m", PROGRAM], time.monotonic() + PLAYBACK_S_MAX
    with (
        tempfile.TemporaryFile() as given,
        tempfile.TemporaryFile() as output,
        tempfile.TemporaryDirectory() as scratch,
    ):
        given.write(msgspec.msgpack.encode(request))
        given.seek(0)
        with subprocess.Popen(  # noqa: S603 - the command is fixed
            command,
            stdin=given,
            stdout=output,
            stderr=subprocess.DEVNULL,
            env=environment() | {"TMPDIR": scratch},
        ) as replay:
            stop = stop or threading.Event()
            while replay.poll() is None and time.monotonic() < until_s and not stop.wait(LOOK_EVERY_S):
                pass
            replay.kill()
        output.seek(0)
        verdicts = [msgspec.json.decode(line, type=Verdict) for line in output.read().split(b"\n")[:-1]]
    return {verdict.work: verdict for verdict in verdicts}


def _listed(verdicts: Sequence[Verdict], works: dict[str, str]) -> str:
    lines = [
        f"\n  {works[verdict.work]}: {verdict.message}"
        + ("" if verdict.work in verdict.message else f" ({verdict.work})")
        for verdict in verdicts[:NAMED_MAX]
    ]
    return "".join(lines) + (f"\n  and {len(verdicts) - NAMED_MAX} more" if len(verdicts) > NAMED_MAX else "")
