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
    """Remove a run that has ended, with the runs that it has started.

    Its journal, logs, results, transcripts and agents' states are deleted, and its idempotency key is free again. Its entries
    in the audit log stay. Starts the platform if none is running.
    """
    with session.runs() as known:  # Before a start, after which a schedule's run may be the last.
        run = address.find(known)
    asked = f"Remove {run}, with its results and the runs that it has started?"
    if not yes and can_ask(session) and not click.confirm(asked, err=True):
        raise UsageError("nothing was removed", hint="answer y to confirm, or add --yes")
    with session.started_local_platform() as platform:
        removed = platform.get(platform.orchestrator.remove_run(run, person()))
    also = f", with {text.count(len(removed) - 1, 'run')} that it had started" if len(removed) > 1 else ""
    show_value(session, {"run": run, "removed": removed}, lambda: session.say(f"{run} is removed{also}"))
