"""`aip erase`: erases a person's data in all projects, and reports what remains (docs/operate/backup.md)."""

from __future__ import annotations

import click

from .audit.retention import confirm
from .framework import text
from .framework.command import Command
from .framework.exit_code import ExitCode
from .framework.output import show_value
from .framework.session import Session, person


@click.command(
    "erase",
    cls=Command,
    examples="""
    aip erase user:ada --dry-run
    aip erase ada@example.org --reason "request 4711" --yes
    aip erase ada@example.org --mentions
    """,
)
@click.argument("name", metavar="PERSON")
@click.option(
    "--reason",
    default="",
    metavar="TEXT",
    help="The reason, which stays in the audit log: do not name the person.",
)
@click.option(
    "--mentions",
    is_flag=True,
    help="Also erase the ended events, messages, conversations, transcripts and log lines of others that name the person.",
)
@click.option(
    "--namesakes",
    is_flag=True,
    help="Go on although people whose ids differ only in capitals lose their transcripts, memories and audit content too.",
)
@click.option(
    "--state",
    "states",
    multiple=True,
    metavar="ADDRESS",
    help="Also erase the state and the results of this agent, which an earlier erasure has listed. May be repeated.",
)
@click.option(
    "--dry-run", is_flag=True, help="Only print the runs and states that would go, and what would stay."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def erase(
    session: Session,
    name: str,
    reason: str,
    mentions: bool,
    namesakes: bool,
    states: tuple[str, ...],
    dry_run: bool,
    yes: bool,
) -> None:
    """Erase a person's data in all projects, and list what remains.

    This removes the person's conversations, messages, transcripts, memories, log lines and ended runs, the results of
    their effects, and the states that they alone have written. It also destroys the key that encrypts their values in the audit
    log. Erasing cannot be undone, and is safe to repeat. The command starts the
    platform if none is running.

    The exit code is 4 if some of the person's data remains, such as an unfinished run. It is also 4 if someone else's record,
    such as a webhook event, names the person.
    """
    from ..client.erasure import NOT_REACHED, Erasure
    from ..client.namesakes import refusal
    from ..governance.projects.project import check_member

    whom = check_member(f"user:{name.removeprefix('user:')}")
    with session.started_local_platform() as platform:
        erasure = Erasure(platform, whom, person(), states)
        scope = text.line(
            f"the data of {whom} in all projects, with {text.count(len(erasure.runs), 'ended run')}"
        )
        if states:
            scope += f", and the states of {text.line(', '.join(states))}"
        if mentions:
            scope += ", and the records of others that name them"
        if erasure.namesakes:
            scope += f", and {text.line(erasure.shared)}"
            if not (namesakes or dry_run):
                raise refusal(erasure.shared, whom)
        if not dry_run:
            confirm(session, yes, f"Erase {scope}?")
        report = erasure.report(reason, with_mentions=mentions, dry_run=dry_run)
    erased = report["erased"]

    def render() -> None:
        counts = ", ".join(text.count(count, kind[:-1].replace("_", " ")) for kind, count in erased.items())
        if dry_run:
            session.write("\n  ".join((f"would erase  {scope}", *erasure.runs, *erasure.states)))
        else:
            nothing = "nothing" if erasure.kept else "nothing: no data was found under this name"
            session.write(f"erased       {counts or nothing}")
        for item in erasure.kept:
            session.write(f"kept         {text.line(item['what'])}\n  next       {text.line(item['remedy'])}")
        session.write("not reached  " + "\n             ".join(NOT_REACHED))

    show_value(session, report, render)
    if erasure.kept and not dry_run:
        click.get_current_context().exit(ExitCode.DENIED_OR_HELD)
