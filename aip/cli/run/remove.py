"""`aip run rm`: removes a run that has ended."""

from __future__ import annotations

import click

from ...errors import UsageError
from ..framework import text
from ..framework.arguments import RUN, RunAddress
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.question import can_ask
from ..framework.session import Session, person


@click.command(
    "rm",
    cls=Command,
    examples="""
    aip run rm last
    aip run rm r-01jd --yes
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation on a terminal.")
def rm(session: Session, address: RunAddress, yes: bool) -> None:
    """Remove a finished run, together with the runs that it started.

    The run's journal, logs, results, transcripts and agent states are deleted, and its idempotency key can be reused. Its audit
    log entries are kept. Starts the platform if none is running.
    """
    # Resolve `last` before starting a platform, whose schedules could add a newer run.
    with session.runs() as runs:
        run = address.find(runs)
    question = f"Remove {run}, with its results and the runs that it has started?"
    if not yes and can_ask(session) and not click.confirm(question, err=True):
        raise UsageError("nothing was removed", hint="answer y to confirm, or add --yes")
    with session.started_local_platform() as platform:
        removed = platform.get(platform.orchestrator.remove_run(run, person()))
    also = f", with {text.count(len(removed) - 1, 'run')} that it had started" if len(removed) > 1 else ""
    show_value(session, {"run": run, "removed": removed}, lambda: session.say(f"{run} is removed{also}"))
