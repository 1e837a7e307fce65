"""`aip restored`: lists the unfinished work that is on hold after a restore from backup, and resumes or ends it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..errors import UsageError
from ..runtime.guard.restore_record import SETTLE_CURE, UPGRADED, last_restore
from ..runtime.waits import RESTORED
from .framework import text
from .framework.command import CommandGroup
from .framework.exit_code import ExitCode
from .framework.output import show_rows, show_value
from .framework.session import Format, Json, Session, person

if TYPE_CHECKING:
    from ..operations.backup.settle import Settlement

PAST = {"release": "released", "resolve": "resolved", "cancel": "cancelled"}
HELD_SHOWN_MAX = 20


@click.group(
    "restored",
    cls=CommandGroup,
    examples="""
    aip restored list
    aip restored settle ../old-aip
    aip restored release --all
    """,
)
def restored() -> None:
    """Handle the work that a restore from backup or an upgrade of AIP has put on hold."""


@restored.command(
    "list",
    examples="""
    aip restored list
    aip restored list -o json
    """,
)
def list_held(session: Session) -> None:
    """List the runs, messages, timers and schedule firings that are on hold after a restore, with what each would do."""
    with session.platform() as platform:
        rows = platform.approvals(all=True, kinds=[RESTORED])
    if session.format is not Format.TABLE or not rows:
        show_rows(session, rows, (), nothing="no restored work is held")
        return
    session.write("\n\n".join("\n".join(_lines(row)) for row in rows))
    settle = "" if all(UPGRADED in row["question"] for row in rows) else "aip restored settle OLD_LOG   or   "
    session.say(f"\nnext  {settle}aip restored release|resolve|cancel ID…")


@restored.command(
    "preview",
    examples="""
    aip restored preview
    aip restored preview -o json
    """,
)
def preview(session: Session) -> None:
    """List the work of an earlier release that this one would hold at its first start. Nothing is changed.

    Run it before you start this release, and let that work finish first if you can. Exit code 4 if there is any.
    """
    from ..migrations.waiting_work import preview as held_in

    rows = held_in(session.home)
    show_value(
        session,
        rows,
        lambda: session.write(
            "\n".join(text.line(f"{row['id']}: {row['why']}", text.BLOCK_CHARS_MAX) for row in rows)
            or "nothing would be held"
        ),
    )
    if rows:
        click.get_current_context().exit(ExitCode.DENIED_OR_HELD)


def _lines(row: Json) -> Iterator[str]:
    yield text.line(row["id"].removesuffix(f"/{RESTORED}"))
    fields = (
        ("is", text.line(row["question"].rpartition(" It is ")[2], text.BLOCK_CHARS_MAX)),
        (
            "why",
            text.line(row["question"].rpartition(" It is ")[0], text.BLOCK_CHARS_MAX)
            * (UPGRADED in row["question"]),
        ),
        ("call", text.line(".".join(filter(None, (row["agent"], row["capability"]))))),
        ("arguments", "" if row["arguments"] is None else text.exact_json(row["arguments"])),
        ("from", text.line(row["requested_by"] or row["sender"])),
        ("project", text.line(row["project"])),
    )
    yield from (f"  {title:<9}  {value.strip()}" for title, value in fields if value)


def _decision(action: str, summary: str) -> None:
    """Register the subcommand `aip restored ACTION`."""

    @restored.command(
        action,
        help=f"{summary}\n\nIDs are from `aip restored list`. The audit log records the decision.",
        examples=f"""
        aip restored {action} m-01mb1b0jxqb8p96gq2 --comment "checked with the bank"
        aip restored {action} --all
        """,
    )
    @click.argument("ids", metavar="[ID]...", nargs=-1)
    @click.option("--all", "is_all", is_flag=True, help="All restored work that is held.")
    @click.option("--comment", default="", metavar="TEXT", help="A comment, for the audit log.")
    def decide(session: Session, ids: Sequence[str], is_all: bool, comment: str) -> None:
        with session.platform() as platform:
            result = platform.decide_restored(action, ids, all=is_all, comment=comment)

        def render() -> None:
            session.say(f"{PAST[action]}: {len(result['ended'])}")
            for work, error in result["failed"].items():
                session.say(text.line(f"still held: {work}: {error}"))

        show_value(session, result, render)
        if result["failed"]:
            click.get_current_context().exit(ExitCode.DENIED_OR_HELD)


_decision("release", "Let restored work go on from its backup, since the original has not done it.")
_decision("resolve", "End restored work that the original has done. No clean-up or compensation runs.")
_decision("cancel", "Cancel restored work. Its clean-ups and compensations run, as after any cancellation.")


def newer_log[Callback: Callable[..., None]](command: Callback) -> Callback:
    """Add the argument and the option by which a command gets the newer audit log, or learns that there is none."""
    without_log = click.option(
        "--without-log",
        is_flag=True,
        help="No newer log exists, so the restored keys, data and sums count as they are.",
    )
    log = click.argument("log", type=click.Path(path_type=Path, readable=False), required=False)
    return log(without_log(command))


def check_newer_log(log: Path | None, without_log: bool, cure: str, *of_log: bool) -> None:
    """Raise `UsageError` unless a command has got a log, or else --without-log and none of the flags `of_log`."""
    if (log is None) != without_log or (without_log and any(of_log)):
        raise UsageError("give either the newer audit log, or --without-log alone", hint=cure)


@restored.command(
    "settle",
    examples="""
    aip restored settle ../old-aip
    aip restored settle mirror/audit --complete --dry-run
    aip restored settle since-monday.jsonl
    aip restored settle --without-log
    """,
)
@newer_log
@click.option(
    "--complete",
    is_flag=True,
    help="This copy or export reaches the original's end, so work that it does not mention may be released.",
)
@click.option("--dry-run", is_flag=True, help="Only print what would become of the held work.")
def settle(session: Session, log: Path | None, without_log: bool, complete: bool, dry_run: bool) -> None:
    """Bring a restored data directory up to date with the original platform's audit log, and resolve its held work.

    LOG is the old data directory, a copy of its folder audit/, or an export. The log is verified first. It shows what happened
    after the backup was taken. Kill orders, revocations, erasures, the policy and the sums of rules and budgets from that
    period are applied again. Effects from that period are not repeated.

    No platform starts on a restored data directory until this command or `aip restore` has applied the log. That first run starts
    nothing, so start the platform and repeat the command for the held work. Exit code 4 if some work may still be on hold.
    """
    from aip.actors.records.running import is_running

    from ..operations.backup.settle import Settler, settle_without_log
    from .audit.log import recorder

    check_newer_log(log, without_log, SETTLE_CURE, complete, dry_run)
    if log is None:
        settle_without_log(session.home, recorder(session))
        line = "The platform may start, with the keys, data and sums of its backup."
        show_value(session, {"without_log": True}, lambda: session.write(line))
        return
    settler = Settler(session.home, log, person(), is_complete=complete)
    if last_restore(session.home).is_unsettled:
        # The operator starts the platform, since a backup does not say whether an application embeds it.
        result = settler.result() if dry_run else settler.before_start(recorder(session))
        show_value(session, {**asdict(result), "dry_run": dry_run}, lambda: _show(session, result, dry_run))
        if not dry_run and last_restore(session.home).held_before_s:
            session.say("next  start the platform, and repeat this command to decide the held work")
            click.get_current_context().exit(ExitCode.DENIED_OR_HELD)
        return
    if not dry_run:
        is_at_rest = not (session.home.has_database or is_running(session.home))
        (settler.before_start if is_at_rest else settler.restrict)(recorder(session))
    with session.started_local_platform() as platform:
        result = settler.judged(platform) if dry_run else settler.settle(platform)
    show_value(session, {**asdict(result), "dry_run": dry_run}, lambda: _show(session, result, dry_run))
    if result.held:
        click.get_current_context().exit(ExitCode.DENIED_OR_HELD)


def _show(session: Session, result: Settlement, dry_run: bool) -> None:
    def counted(counts: dict[str, int]) -> str:
        return ", ".join(f"{name} ({count})" for name, count in sorted(counts.items()))

    until = f", until {text.moment(result.ends_at_s)}" if result.entries else ""
    lines = [("log", f"{result.entries:,} entries after the backup{until}")]
    if any(counts := [len(getattr(result, action)) for action in (*PAST, "held")]):
        lines += zip((*PAST.values(), "held"), map(str, counts), strict=True)
    for title, value in (
        *lines,
        ("repeated", counted(result.repeated)),
        ("not repeated", counted(result.not_repeated)),
    ):
        if value:
            session.write(f"{title:<13}{value}")
    for work, why in list(result.held.items())[:HELD_SHOWN_MAX]:
        session.write(text.line(f"{work}: {why}", text.BLOCK_CHARS_MAX))
    if len(result.held) > HELD_SHOWN_MAX:
        session.write(f"and {len(result.held) - HELD_SHOWN_MAX} more (-o json)")
    if dry_run:
        session.say("This is a dry run, so nothing was changed.")
    elif result.held:
        more = "" if result.is_complete else "; add --complete if the log reaches the original's end"
        session.say(f"next  aip restored list{more}")
