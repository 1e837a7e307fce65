"""Defines the command `aip run replay` and formats its output."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from ....errors import Corrupt, UsageError
from ...framework import text
from ...framework.arguments import RUN_OR_TASK, RunAddress, side_effects_option
from ...framework.command import Command
from ...framework.exit_code import ExitCode
from ...framework.output import show_value
from ...framework.session import Format, Session
from ..diff import DIFFERENCES_MAX, difference_lines, differences, digest
from ..view import check_task

if TYPE_CHECKING:
    from .attempt import Attempt, Replayed
    from .journal import JournalReplay


@click.command(
    "replay",
    cls=Command,
    examples="""
    aip run replay last
    aip run replay last/read/3 --pdb
    aip run replay last/read --attempt 2 -o json
    """,
)
@click.argument("address", metavar="RUN[/TASK[/UNIT]]", type=RUN_OR_TASK)
@click.option(
    "--pdb", "debug", is_flag=True, help="Start the debugger: at the exception, or at the first line."
)
@click.option("--attempt", "number", type=click.IntRange(1), help="Which attempt (default: the last).")
@side_effects_option
def replay(
    session: Session, address: RunAddress, debug: bool, number: int | None, allow_side_effects: bool
) -> None:
    """Replay a run from its journal, or one attempt of a task in this process.

    For a run: print every event with its changes, and verify the stored state (exit code 8 if it differs). For a task: call its
    agent again with the original code and arguments (exit code 1 if the outcome differs). No `ctx.effect` is performed, and the
    code cannot use the network, start programs or change files.
    """
    with session.runs() as runs:
        run_id = address.find(runs)
        if address.task is None:
            if debug or number is not None:
                raise UsageError(
                    "--pdb and --attempt need a task", hint=f"name it: aip run replay {run_id}/TASK"
                )
            _replay_run(session, run_id)
            return
        task, _, unit = address.task.partition("/")
        check_task(runs.run(run_id), task)
    if debug and session.machine:
        raise UsageError("--pdb is interactive and cannot print JSON", hint="leave out -o")
    if unit and not unit.isdecimal():
        raise UsageError(
            f"{unit!r} is not a unit number (the index of a `for_each` item or vote)",
            hint=f"units are numbered from 0: {run_id}/{task}/0",
        )
    from .attempt import confined, find_attempt, importable, plan_environment, replay_attempt
    from .debugger import Debugger
    from .journal import StoredRun

    stored = StoredRun.read(session.home, run_id)
    attempt = find_attempt(stored, task, int(unit) if unit else None, number)
    debugger = None
    if debug:
        where = "at its first line" if attempt.error is None else "where it raises"
        session.say(f"{attempt.address} {attempt.capability}, attempt {attempt.number}: pdb stops {where}")
        debugger = Debugger(at_entry=attempt.error is None)
    # Redirect the agent's prints to stderr, to keep stdout for the result. The debugger needs the real stdout.
    output = contextlib.nullcontext() if debug else contextlib.redirect_stdout(sys.stderr)
    with output, importable(attempt.code), plan_environment(stored):
        replayed = confined(partial(replay_attempt, stored, attempt, debugger), allow_side_effects)
    say_blocked(session, replayed.blocked)
    if debugger is not None and debugger.left:
        raise click.Abort
    if debugger is not None and not debugger.stopped:
        session.say("no exception was raised this time")
    same = digest(attempt.outcome) == digest(replayed.outcome)
    result = _as_json(run_id, attempt, replayed, same)
    show_value(session, result, lambda: _show_attempt(session, result))
    if not same:
        click.get_current_context().exit(ExitCode.FAILED)


def say_blocked(session: Session, attempts: list[str]) -> None:
    from ....runtime.durable.blocked_io import BLOCKED_HINT

    if attempts:
        session.say(
            "\n".join(
                [*(f"blocked: {text.line(attempt)}" for attempt in attempts), f"  next  {BLOCKED_HINT}"]
            )
        )


def _replay_run(session: Session, run_id: str) -> None:
    from .journal import JournalReplay, StoredRun, replay_run

    replayed = replay_run(StoredRun.read(session.home, run_id))
    if session.format is Format.NDJSON:
        for step in replayed.steps:
            session.write(text.compact_json(step))
    else:
        fields = {slot: getattr(replayed, slot) for slot in JournalReplay.__slots__}
        result = {"run": run_id, "verified": not replayed.problems, **fields}
        show_value(session, result, lambda: _show_run(session, replayed))
    if replayed.problems:
        raise Corrupt(
            f"replaying the journal of {run_id} does not give the stored state",
            hint="compare the run's folder with a backup; `aip audit verify` checks the audit log",
            problems=replayed.problems[:DIFFERENCES_MAX],
        )


def _show_run(session: Session, found: JournalReplay) -> None:
    for step in found.steps:
        subject = " ".join(
            f"{key}={step[key]}" for key in ("task", "unit", "attempt", "lease", "item") if key in step
        )
        event = f"{step['index']:>5} {text.moment(step['at_s'])} {step['event']:<17} {subject}".rstrip()
        parts = (event, ", ".join(step["changes"]), step["then"])
        session.write(text.line("  ".join(part for part in parts if part)))
    gone = f", {found.arguments_gone} are gone" if found.arguments_gone else ""
    session.say(
        f"{text.count(len(found.steps), 'event')}; verified the arguments of {found.arguments_checked} attempts{gone}"
    )
    if not found.problems:
        session.say(
            "the journal gives the stored view" if found.view_compared else "the run has no stored view yet"
        )
    for line in found.would_do:
        session.say(f"if it is resumed now, it starts with {line}")


def _as_json(run: str, attempt: Attempt, replayed: Replayed, same: bool) -> dict[str, Any]:
    diffs = [] if same else list(differences(attempt.outcome, replayed.outcome))[:DIFFERENCES_MAX]
    details = {"details": replayed.error.details} if replayed.error is not None else {}
    return {
        "run": run,
        "task": attempt.task,
        "unit": attempt.unit,
        "attempt": attempt.number,
        "agent": attempt.address,
        "capability": attempt.capability,
        "arguments": attempt.arguments,
        "idempotency_key": attempt.idempotency_key,
        "same": same,
        "recorded": attempt.outcome,
        "replayed": {**replayed.outcome, **details},
        "differences": diffs,
        "effects_answered": replayed.effects_answered,
        "effects_refused": replayed.effects_refused,
        "transcript": replayed.transcript or None,
        "parted": replayed.parted,
        "blocked": replayed.blocked,
    }


def _show_attempt(session: Session, result: Mapping[str, Any]) -> None:
    unit = f" unit {result['unit']}" if result["unit"] else ""
    attempt = f"{result['task']}{unit} attempt {result['attempt']}"
    session.write(text.line(f"{attempt}  {result['agent']} {result['capability']}"))
    session.write(text.line(f"arguments {text.compact_json(result['arguments'])}"))
    for name in ("recorded", "replayed"):
        outcome = result[name]
        value = (
            f"[{outcome['code']}] {outcome['message']}"
            if "code" in outcome
            else text.compact_json(outcome.get("value"))
        )
        session.write(text.line(f"{name:<9} {outcome['state']}  {value}"))
    location = (result["replayed"].get("details") or {}).get("location")
    if location:
        session.write(text.line(f"at        {location}"))
    for line in difference_lines(result["differences"]):
        session.write(line)
    if result["transcript"]:
        session.say(f"models and tools were answered from the transcript {result['transcript']}")
    for line in result["parted"]:
        session.say(line)
    for key in result["effects_answered"]:
        session.say(f"effect {key}: answered from its record, not performed")
    for key in result["effects_refused"]:
        session.say(f"effect {key}: refused, since it is not on record")
    session.say(
        "the same outcome as in the run" if result["same"] else "the outcome differs from that in the run"
    )
