"""`aip gc`: applies the retention settings in aip.yaml immediately, or shows what they would remove."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click
import msgspec

from ..errors import UsageError
from .framework import text
from .framework.arguments import DURATION
from .framework.command import Command
from .framework.exit_code import ExitCode
from .framework.output import show_value
from .framework.question import can_ask
from .framework.session import Session, person

if TYPE_CHECKING:
    from aip.actors.clients.orchestrator import Amount, SweepReport

RUNS_SHOWN_MAX = 10


@click.command(
    "gc",
    cls=Command,
    examples="""
    aip gc --dry-run
    aip gc
    aip gc --older-than 30d --dry-run
    """,
)
@click.option("--dry-run", is_flag=True, help="Only print what would be removed.")
@click.option(
    "--older-than",
    "older_than_s",
    type=DURATION,
    help="Use this time for runs, conversations and code, in place of those in aip.yaml.",
)
@click.option("--yes", is_flag=True, help="With --older-than: do not ask for confirmation.")
def gc(session: Session, dry_run: bool, older_than_s: float | None, yes: bool) -> None:
    """Remove old runs, conversations and code, and archive the audit log, as `retention` in aip.yaml says.

    A running platform also does this automatically, once an hour. Work that waits for a decision or a time is kept,
    with all that it needs. Starts the platform if none is running. Exit code 1 if some kind of data could not be removed.
    """
    from ..storage.settings.retention import load

    load(session.home)  # Validate the settings first, so that an invalid file does not start a platform.
    if older_than_s is not None and not (dry_run or yes):
        if not can_ask(session):
            raise UsageError(
                "--older-than needs confirmation, because a removal cannot be undone",
                hint="check it with --dry-run, then add --yes",
            )
        if not click.confirm(f"Remove all that is older than {text.duration(older_than_s)}?", err=True):
            raise UsageError("nothing was removed", hint="answer y to confirm, or add --yes")
    with session.started_local_platform() as platform:
        report = platform.get(platform.orchestrator.gc(person(), dry_run, older_than_s))

    def render() -> None:
        for line in _lines(report):
            session.write(line)
        if not any(days is not None for days in report.retention.values()):
            session.say("aip.yaml has no `retention`. Next: aip gc --older-than 30d --dry-run")

    show_value(session, msgspec.to_builtins(report), render)
    if report.problems:
        click.get_current_context().exit(ExitCode.FAILED)


def _lines(report: SweepReport) -> Iterator[str]:
    removed, archived = (
        ("would be removed", "would be archived") if report.dry_run else ("removed", "archived")
    )
    amounts = {
        "runs": f"{_amount(report.runs, 'run')} {removed}",
        "conversations": f"{text.count(report.conversations, 'conversation')} {removed}",
        "code": f"{_amount(report.code, 'bundle')} {removed}",
        "artifacts": f"{_amount(report.artifacts, 'artifact')} {removed}",
        "audit": f"{_amount(report.audit, 'segment')} {archived}",
    }
    if report.files.count or "files" in report.problems:
        amounts["files"] = f"{_amount(report.files, 'file')} {removed}"
    if "journals" in report.problems:
        amounts["journals"] = "still have removed data"
    for kind, amount in amounts.items():
        is_kept = report.retention.get(f"{kind}_days", 0) is None
        problem = report.problems.get(kind)
        yield f"{kind:<15}{'kept for good' if is_kept else amount}{f'; failed: {text.line(problem)}' if problem else ''}"
    if problem := report.problems.get("undecided"):
        yield f"{'overdue':<15}not known: {text.line(problem)}"
    yield from (f"{'overdue':<15}{line}" for line in report.overdue)
    for run in report.run_ids[:RUNS_SHOWN_MAX]:
        yield f"{run}  {removed}"
    for run, why in list(report.kept.items())[:RUNS_SHOWN_MAX]:
        yield f"{run}  stays: {text.line(why)}"
    if max(len(report.run_ids), len(report.kept)) > RUNS_SHOWN_MAX:
        yield "-o json names more runs"


def _amount(amount: Amount, noun: str) -> str:
    return text.count(amount.count, noun) + (f" ({text.size(amount.size_bytes)})" if amount.count else "")
