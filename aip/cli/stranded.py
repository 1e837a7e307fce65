"""`aip stranded`: lists the work that has stopped unfinished, and continues or dismisses it (docs/guides/messages.md)."""

from __future__ import annotations

from collections.abc import Sequence

import click

from ..errors import AIPError, UsageError
from ..runtime.stranded import KINDS
from .framework import text
from .framework.command import CommandGroup
from .framework.output import show_rows, show_value
from .framework.session import Format, Session
from .run.approve import row_lines

_KIND = click.option(
    "--kind", "kinds", type=click.Choice(KINDS), multiple=True, help="Only this kind; repeatable."
)


@click.group(
    "stranded",
    cls=CommandGroup,
    examples="""
    aip stranded list
    aip stranded continue c-5f1d0c9a7be24630a8d1
    aip stranded dismiss --all --kind dropped
    """,
)
def stranded() -> None:
    """Handle failed runs, abandoned calls, dropped times and failing updates."""


@stranded.command(
    "list",
    examples="""
    aip stranded list
    aip stranded list --kind abandoned -o json
    """,
)
@_KIND
def list_stranded(session: Session, kinds: Sequence[str]) -> None:
    """List failed runs, calls that have acted and were cut off, planned times that did not run, and failing updates."""
    with session.platform() as platform:
        rows = platform.stranded_work(kinds=kinds)
    if session.format is not Format.TABLE or not rows:
        show_rows(session, rows, (), nothing="no work is stranded")
    else:
        session.write("\n\n".join("\n".join(row_lines(row)) for row in rows))


def _decision(action: str, done: str, summary: str) -> None:
    """Register the subcommand `aip stranded ACTION`."""

    @stranded.command(
        action,
        help=f"{summary}\n\nIDs are from `aip stranded list`. The audit log records the decision.",
        examples=f"""
        aip stranded {action} t-0c6e1b7d94a2f358
        aip stranded {action} --all --kind dropped
        """,
    )
    @click.argument("ids", metavar="[ID]...", nargs=-1)
    @click.option("--all", "is_all", is_flag=True, help="All stranded work that you may decide.")
    @_KIND
    def decide(session: Session, ids: Sequence[str], is_all: bool, kinds: Sequence[str]) -> None:
        if bool(ids) == is_all or (ids and kinds):
            raise UsageError(
                "name the work either by its IDs, or by --all and --kind", hint="see `aip stranded list`"
            )
        results, failures = [], list[AIPError]()
        with session.platform() as platform:
            kinds = kinds or [kind for kind in KINDS if action == "dismiss" or kind != "failing_update"]
            for id in ids or [row["id"] for row in platform.stranded_work(kinds=kinds) if row["mine"]]:
                try:
                    results.append(
                        platform.continue_work(id) if action == "continue" else platform.dismiss_work(id)
                    )
                except AIPError as error:
                    failures.append(error)

        def render() -> None:
            for result in results:
                session.say(
                    f"{result['id']} {done}"
                    + f" as {' '.join(result['continues'])}" * bool(result["continues"])
                )
            if not (results or failures):
                session.say("no work is stranded")

        show_value(session, results, render)
        for failure in failures[:-1]:
            click.echo(f"error: {text.line(failure.message, text.BLOCK_CHARS_MAX)}", err=True)
        if failures:
            raise failures[-1]


_decision(
    "continue",
    "continues",
    "Continue stranded work, without repeating what it has done.\n\nA run goes on from its failed tasks, and a call goes on "
    "as a message under its idempotency key and for its person. Each dropped time runs with its own `ctx.scheduled_at`.",
)
_decision("dismiss", "is dismissed", "Give stranded work up. Nothing runs, and nothing is undone.")


@stranded.command("rollback", examples="aip stranded rollback u-7d41c09be25a63f8")
@click.argument("id")
def rollback(session: Session, id: str) -> None:
    """Give a service the plan, rules and code from before its failing update. ID is from `aip stranded list`.

    Agents keep their state. Messages that have failed stay in `aip messages failed`, since a retry would use the old code.
    """
    with session.platform() as platform:
        result = platform.roll_back_update(id)
    show_value(session, result, lambda: session.say(f"{id} is rolled back"))
