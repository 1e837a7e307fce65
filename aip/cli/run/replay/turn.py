"""`aip transcript replay`: runs a recorded call or chat turn again in this process, as `attempt.py` runs a task."""

from __future__ import annotations

import contextlib
import sys
from functools import partial

import click

from ....errors import UsageError
from ...framework import text
from ...framework.arguments import side_effects_option
from ...framework.command import Command
from ...framework.exit_code import ExitCode
from ...framework.output import show_value
from ...framework.session import Json, Session
from .command import say_blocked


@click.command(
    "replay",
    cls=Command,
    examples="""
    aip transcript replay last
    aip transcript replay last --pdb
    """,
)
@click.argument("id", metavar="ID")
@click.option(
    "--pdb", "debug", is_flag=True, help="Start the debugger: at the exception, or at your first line."
)
@side_effects_option
def replay_turn(session: Session, id: str, debug: bool, allow_side_effects: bool) -> None:
    """Run a recorded call or chat turn again in this process, with the newest submitted code.

    Models, other agents and effects return their recorded results. Tools without effects run again, on a copy of the agent's
    data folder. The code cannot use the network, start programs or change files outside that copy. If a tool tries to, the
    tool's recorded result is used instead. The exit code is 1 if the agent behaves differently than in the transcript.
    """
    from ...framework.transcripts import find_transcript, transcripts_of
    from .attempt import (
        agent_of_transcript,
        confined,
        importable,
        plan_environment,
        replay_reader,
        replay_transcript,
    )
    from .debugger import Debugger
    from .journal import StoredRun

    as_test = "save it as a test with `aip transcript test ID`, and debug that"
    if debug and session.machine:
        raise UsageError("--pdb is interactive and cannot print JSON", hint="leave out -o")
    if session.place[1] is not None:
        raise UsageError("a replay runs on the platform's machine, where the code is", hint=as_test)
    with transcripts_of(session) as source:
        saved = source.transcript(find_transcript(source, id), whole=True)
    if not saved["run"]:
        raise UsageError(
            f"{saved['agent']} is not an agent of a plan, and only those can be replayed", hint=as_test
        )
    saved = replay_reader(session.home).transcript(saved["id"], whole=True)
    stored = StoredRun.read(session.home, saved["run"])
    address, code = agent_of_transcript(stored, saved, as_test)
    debugger = Debugger(at_entry=not any(map(_has_raised, (saved, *saved["steps"])))) if debug else None
    with (
        contextlib.nullcontext() if debug else contextlib.redirect_stdout(sys.stderr),
        importable(code),
        plan_environment(stored),
    ):
        again = confined(partial(replay_transcript, stored, saved, address, debugger), allow_side_effects)
    say_blocked(session, again.blocked)
    if debugger is not None and debugger.left:
        raise click.Abort
    if debugger is not None and not debugger.stopped:
        session.say("the debugger did not stop: nothing raised this time, and effects are not run")
    result = {
        "transcript": saved["id"],
        "same": not again.parted,
        "replayed": again.outcome,
        "parted": again.parted,
        "blocked": again.blocked,
    }

    def show() -> None:
        for line in again.parted or ["the same steps and outcome as on record"]:
            session.write(text.line(line))

    show_value(session, result, show)
    if again.parted:
        click.get_current_context().exit(ExitCode.FAILED)


def _has_raised(record: Json) -> bool:
    return bool(record["error"] and "traceback" in record["error"]["details"])
