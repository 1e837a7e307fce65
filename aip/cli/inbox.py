"""`aip inbox`: lists all work that needs a person, and decides a selection of it (docs/guides/inbox.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from ..errors import UsageError
from ..runtime.failure_selection import new_code_notice
from ..runtime.guard.totals import figure, in_millionths
from ..runtime.guard.waiting import KINDS
from .framework import text
from .framework.arguments import TIME, option_set
from .framework.command import CommandGroup
from .framework.exit_code import of_error
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Format, Session

if TYPE_CHECKING:
    from ..results.approvals import SelectionDecided

ROWS_SHOWN = 100


def _call(row: Row) -> str:
    name = ".".join(filter(None, (row["agent"] or row["worker"] or row["plan"], row["capability"])))
    return name if row["arguments"] is None else f"{name} {text.exact_json(row['arguments'])}"


def _acts(row: Row) -> str:
    """Return a summary such as `2 reserve, pay?`. A question mark stands for what is not known."""
    names = Counter(
        act["effect"] + "?" * (act["state"] in ("unknown", "raised")) for act in row["acts"] or ()
    )
    summary = ", ".join(name if count == 1 else f"{count} {name}" for name, count in names.items())
    return "?" if row["acts"] is None else summary or "none"


COLUMNS = (
    Column("ID", lambda row: row["id"]),
    Column("KIND", lambda row: row["kind"]),
    Column("AGE", lambda row: text.duration(round(row["age_s"])), right=True),
    Column("PERSON", lambda row: row["person"]),
    Column("WORK", _call),
    Column("ACTS", _acts),
    Column("VERBS", lambda row: ",".join(row["verbs"])),
    Column("CAUSE", lambda row: row["cause"]),
    Column("REASON", lambda row: row["reason"]),
)
selecting = option_set(
    click.argument("ids", metavar="[ID]...", nargs=-1),
    click.option(
        "--kind",
        "kinds",
        type=click.Choice([kind for kind in KINDS if kind != "event"]),
        multiple=True,
        help="Only this kind; repeatable.",
    ),
    click.option(
        "--agent", default="", metavar="NAME[/KEY]", help="Only those of SERVICE.AGENT, AGENT or SERVICE."
    ),
    click.option(
        "--cause", default="", metavar="CODE", help="Only this cause, or its beginning, such as model."
    ),
    click.option("--person", default="", metavar="NAME", help="Only the work for this person."),
    click.option(
        "--since",
        "since_s",
        type=TIME,
        default=0.0,
        metavar="TIME",
        help="Only those that are younger: 2h, or a date.",
    ),
    click.option(
        "--until",
        "until_s",
        type=TIME,
        default=0.0,
        metavar="TIME",
        help="Only those that are older: 2h, or a date.",
    ),
    click.option(
        "--new-code", is_flag=True, help="Only the failed messages that new code of their service may finish."
    ),
)


class _ListsByDefault(CommandGroup):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_list = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        return super().parse_args(ctx, ["list", *args] if is_list and not ctx.resilient_parsing else args)


@click.group(
    "inbox",
    cls=_ListsByDefault,
    examples="""
    aip inbox
    aip inbox list --kind doubt --agent shop -o json
    aip inbox approve --agent shop.till --dry-run
    aip inbox continue --cause model --yes
    """,
)
def inbox() -> None:
    """List all work that needs a person, and decide many rows at once. Without a command, this is `aip inbox list`."""


@inbox.command(
    "list",
    examples="""
    aip inbox list --person ada --until 2h
    aip inbox list m-01jd3q8k2m5n7p9r0s -o json
    """,
)
@selecting
@click.option(
    "--limit", type=click.IntRange(min=1), help="List only the first so many (default: 100, and all with -o)."
)
def list_inbox(session: Session, limit: int | None, **chosen: Any) -> None:
    """List approvals, questions, effects in doubt, spent budgets, failed and stalled messages, and restored and stranded work.

    ACTS has the effects that the work has begun; a question mark stands for what is not known. VERBS has what you may do.
    """
    most = limit or (ROWS_SHOWN if session.format is Format.TABLE else None)
    with session.platform() as platform:
        rows = platform.inbox(**chosen, limit=most and most + 1)
    nothing = "nothing matches" if any(chosen.values()) else "nothing needs a person"
    show_rows(session, rows[:most], COLUMNS, nothing=nothing, truncates=False)
    if most and len(rows) > most:
        session.say(f"More are waiting: these are the first {most}. Use --limit, or a filter.")
    name_fixable(session, rows)


def name_fixable(session: Session, rows: Sequence[Row]) -> None:
    """Name the command that continues those of these rows which new code may finish."""
    for service, count in Counter(
        row["worker"].partition(".")[0] for row in rows if row["has_new_code"]
    ).items():
        session.say(new_code_notice(count, service))


def _verb(verb: Any, done: str, summary: str, example: str, *options: Any) -> None:
    """Register the subcommand `aip inbox VERB`."""

    @inbox.command(
        verb,
        help=f"{summary}\n\nName the rows by their IDs from `aip inbox`, or by filters. The command shows them, asks, and "
        "acts on exactly those. It reports each row, and fails if one has failed.",
        examples=f"aip inbox {verb} {example} --dry-run\naip inbox {verb} {example} --yes",
    )
    @selecting
    @click.option("--all", "is_all", is_flag=True, help="All rows that take this verb.")
    @click.option("--dry-run", is_flag=True, help="Only show what is selected.")
    @click.option(
        "--yes",
        is_flag=True,
        help="Do not ask. A call whose sum has grown since it asked is then not approved.",
    )
    @click.option("--comment", default="", metavar="TEXT", help="A comment, for the audit log.")
    @option_set(*options)
    def decide(session: Session, is_all: bool, dry_run: bool, yes: bool, comment: str, **chosen: Any) -> None:
        said: dict[str, Any] = {"comment": comment} | (_outcome(chosen) if verb == "resolve" else {})
        with session.platform() as platform:
            result = shown = platform.decide_inbox(verb, **chosen, **said, all=is_all, dry_run=True)
            ids = [item["id"] for item in shown["items"] if item["done"]]
            if session.format is Format.TABLE:
                _announce(session, shown)
            if ids and not dry_run:
                confirm(session, yes, f"{verb} {text.count(len(ids), 'row')}")
                result = platform.decide_inbox(verb, ids, **said, totals=None if yes else shown["totals"])
                result["items"] += (item for item in shown["items"] if not item["done"])
        result["dry_run"], result["more"] = dry_run, shown["more"]
        show_value(session, result, lambda: _report(session, result, done))
        for item in (item for item in result["items"] if not item["done"]):
            click.get_current_context().exit(of_error(item["code"]))


def confirm(session: Session, yes: bool, what: str) -> None:
    """Ask whether to do `what`, unless `yes` is set. Raises `UsageError` if there is no terminal."""
    from .framework.question import can_ask

    if not (yes or can_ask(session)):
        raise UsageError(f"nobody can confirm to {what}", hint="add --yes")
    if not yes:
        click.confirm("Go on?", abort=True, err=True)


def _outcome(options: dict[str, Any]) -> dict[str, Any]:
    """Take the options of `resolve` out of `options`, and return them as arguments."""
    from .effects import read_result

    happened, typed = options.pop("happened"), options.pop("result")
    if happened == options.pop("not_happened"):
        raise UsageError(
            "the outcome is missing or ambiguous", hint="give either --happened or --not-happened"
        )
    return {"happened": happened, "result": None if typed is None else read_result(typed, None)}


def _announce(session: Session, shown: SelectionDecided) -> None:
    rows: Sequence[Row] = [item["row"] for item in shown["items"] if item["done"] and item["row"]]
    for row in rows:
        session.write(text.line(f"{row['id']}  {_call(row)}", text.BLOCK_CHARS_MAX))
        session.write(f"  {text.line(row['reason'], text.BLOCK_CHARS_MAX)}")
    kinds = Counter(row["kind"] for row in rows)
    parts = ", ".join(f"{kind} ({number:,})" for kind, number in kinds.items())
    session.write(f"{text.count(len(rows), 'row')} to {shown['verb']}" + f": {parts}" * (len(kinds) > 1))
    for total in shown["totals"]:
        amount, before, after = (
            figure(in_millionths(value)) for value in (total["amount"], total["before"], total["total"])
        )
        line = f"{total['rule']}: {amount} in {text.count(total['calls'], 'call')}; the sum goes from {before} to {after}"
        session.write(text.line(line))
    if shown["more"]:
        session.write(f"{shown['more']:,} more match: repeat the command for them")


def _report(session: Session, result: SelectionDecided, done: str) -> None:
    for item in result["items"]:
        if not item["done"]:
            session.write(text.line(f"{item['id']}  not {done}: {item['error']}", text.BLOCK_CHARS_MAX))
        elif not result["dry_run"]:
            others = [id for id in item["continues"] if not item["id"].startswith(id)]
            session.write(
                text.line(f"{item['id']}  {done}" + f"; goes on as {' '.join(others)}" * bool(others))
            )
    if result["dry_run"]:
        session.say("This is a dry run, so nothing was changed.")


_verb(
    "approve",
    "approved",
    "Approve calls. Under a rule with a sum, this approves their total.",
    "--agent shop.till",
)
_verb("deny", "denied", "Deny calls, and decline to answer questions.", "--until 3d")
_verb(
    "resolve",
    "resolved",
    "Say whether effects in doubt have happened, or that the original platform has done restored work. This cannot be undone.",
    "--agent shop.till --not-happened",
    click.option("--happened", is_flag=True, help="All of them took place, and are not done again."),
    click.option(
        "--not-happened", is_flag=True, help="None took place. Work that waits for them does them now."
    ),
    click.option(
        "--result",
        metavar="TEXT|JSON",
        help="What each would have returned. One that needs a result fails without.",
    ),
)
_verb(
    "continue",
    "continued",
    "Continue failed, stalled and stranded work. Its effects are not repeated. With --kind restored, release restored work.",
    "--cause model",
)
_verb(
    "dismiss",
    "dismissed",
    "Give up failed and stranded work. With --kind restored, cancel restored work, which runs its compensations.",
    "--kind dropped",
)
_verb(
    "rollback",
    "rolled back",
    "Give services the plan, rules and code from before their failing updates.",
    "--agent shop",
)
