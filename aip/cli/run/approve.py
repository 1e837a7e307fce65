"""`aip approve`: lists the approvals and questions that wait for a person, and decides them (docs/guides/approvals.md)."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from ...client.approvals import how_to_raise, how_to_retry, is_of_message, not_waiting
from ...errors import UsageError
from ...runtime.guard.totals import figure, in_millionths
from ...runtime.guard.transitions import check_decidable
from ...runtime.guard.waiting import KINDS, of_gate
from ...runtime.waits import DOUBT, how_to_resolve
from ..framework import text
from ..framework.arguments import KEY_VALUE, RUN_OR_TASK, RunAddress
from ..framework.command import Command
from ..framework.output import show_rows, show_value
from ..framework.session import Format, Json, Session, person
from ..framework.work_lists import without_key
from .view import check_task

if TYPE_CHECKING:
    from ...client.api.platform import PlatformAPI


ROWS_SHOWN = 100
IDS_SHOWN = 5  # The maximum number of ids printed for a group of failed messages.


@click.command(
    "approve",
    cls=Command,
    examples="""
    aip approve
    aip approve last/publish
    aip approve last/pay.approval-1 --set usd=40
    aip approve last/pay.approval-2 --total 1200
    aip approve last --deny --comment "not before Monday"
    aip approve last/order.question-1 --answer 12
    """,
)
@click.argument("address", metavar="[ID]", type=RUN_OR_TASK, required=False)
@click.option("--deny", is_flag=True, help="Deny it instead, or decline to answer.")
@click.option(
    "--answer",
    metavar="VALUE",
    help="The answer to an agent's question: text, or JSON. Without it the terminal asks.",
)
@click.option(
    "--comment",
    default="",
    metavar="TEXT",
    help="A comment, for the record. With --deny or --set, the agent reads it.",
)
@click.option(
    "--set",
    "changes",
    type=KEY_VALUE,
    multiple=True,
    metavar="NAME=VALUE",
    help="Approve the call with this argument corrected: text in place of a text, else JSON; repeatable.",
)
@click.option(
    "--total",
    "totals",
    type=click.FloatRange(min=0),
    multiple=True,
    metavar="SUM",
    help="The total that you saw, if it has grown since the call asked; once for each sum of the call.",
)
@click.option("--all", "of_all", is_flag=True, help="Also list other people's pending approvals.")
@click.option(
    "--kind", "kinds", type=click.Choice(KINDS), multiple=True, help="List only this kind; repeatable."
)
@click.option(
    "--agent", default="", metavar="NAME", callback=without_key, help="List only the waits of this agent."
)
@click.option(
    "--limit", type=click.IntRange(min=1), help="List only the first so many (default: 100, and all with -o)."
)
def approve(
    session: Session,
    address: RunAddress | None,
    deny: bool,
    answer: str | None,
    comment: str,
    of_all: bool,
    changes: Sequence[tuple[str, str]] = (),
    kinds: Sequence[str] = (),
    agent: str = "",
    limit: int | None = None,
    totals: Sequence[float] = (),
) -> None:
    """List your pending approvals, or approve or deny one.

    ID is an approval's id from the list, or the id of a run, service or message that awaits only one approval. Use --answer to
    answer an agent's question.
    """
    if address is None and (deny or comment or changes or totals or answer is not None):
        raise UsageError("a decision needs an ID", hint="`aip approve` lists your pending approvals")
    for flag, is_given in (("all", of_all), ("kind", kinds), ("agent", agent), ("limit", limit)):
        if address is not None and is_given:
            raise UsageError(
                f"--{flag} only applies to the list of approvals, and cannot be used with an ID",
                hint="decide each approval by its ID",
            )
    with session.platform() as platform:
        if address is None:
            # Limit the number of rows by default only in a table. A script that reads JSON may need every row.
            is_table = session.format is Format.TABLE
            most = limit or (ROWS_SHOWN if is_table else None)
            wanted: Any = {
                "all": of_all or "event" in kinds,
                "kinds": kinds,
                "agent": agent,
                "limit": most and most + 1,
            }
            rows = platform.approvals(
                failed=is_table and not kinds,
                **{name: value for name, value in wanted.items() if value or name == "all"},
            )
            _list(session, rows[:most])
            if is_table and most and len(rows) > most:
                session.say(
                    f"\nMore are waiting: these are the first {most}. Use --limit, --kind or --agent."
                )
        else:
            _decide(session, platform, address, deny, answer, comment, changes, totals)


def _list(session: Session, rows: Sequence[Json]) -> None:
    if session.format is not Format.TABLE or not rows:
        show_rows(session, rows, (), nothing="you have no pending approvals")
        return
    session.write("\n\n".join("\n".join(row_lines(row)) for row in rows))
    if any(row["kind"] in ("approval", "question") for row in rows):
        session.say("\nnext  aip approve ID   or   aip approve ID --deny --comment TEXT")


def row_lines(row: Json) -> Iterator[str]:
    call = f"{row['agent']}.{row['capability']}" if row["agent"] else ""
    can_continue = "times" in row and row["kind"] != "failing_update"  # That row's text names its commands.
    yield text.line(row["id"])
    fields = (
        ("asks", text.line(row["question"], text.BLOCK_CHARS_MAX)),
        ("call", text.line(call)),
        ("does", text.line(row.get("description", "").partition("\n")[0])),
        ("rule", text.line(row.get("rule", ""))),
        ("arguments", text.exact_json(row["arguments"]) if call and row["arguments"] is not None else ""),
        ("key", text.line(row.get("key", ""))),
        ("holds up", (row["message"] or (row["task"] and row["run"])) if row["kind"] == "doubt" else ""),
        ("plan", text.line(row["plan"])),
        ("from", text.line(row.get("requested_by", ""))),
        ("project", text.line(row.get("project", ""))),
        (
            "approvers",
            text.line(", ".join(row["approvers"]))
            + ("" if row.get("mine", True) or row["kind"] == "event" else " (not you)"),
        ),
        ("expires", text.moment(row["expires_at_s"])),
        ("renews", text.moment((row.get("status") or {}).get("renews_at_s"))),
        ("next", how_to_raise(row["run"], row.get("status")) if row["kind"] == "budget" else ""),
        ("latest", " ".join(row["failure"]["messages"][:IDS_SHOWN]) if "failure" in row else ""),
        ("next", text.line(how_to_retry(row["failure"])) if row["kind"] == "failed" else ""),
        ("next", text.line(f"aip event {shlex.quote(row['name'])}") if row["kind"] == "event" else ""),
        ("next", f"aip stranded continue {row['id']}   or   dismiss" if can_continue else ""),
        ("next", "aip restored --help" if row["kind"] == "restored" else ""),
        ("next", how_to_resolve(row["id"]) if row["kind"] == "doubt" else ""),
    )
    yield from (f"  {title:<9}  {value.strip()}" for title, value in fields if value)


def _decide(
    session: Session,
    platform: PlatformAPI,
    address: RunAddress,
    deny: bool,
    typed: str | None,
    comment: str,
    changes: Sequence[tuple[str, str]],
    totals: Sequence[float],
) -> None:
    from ..framework.question import corrected

    if address.run.startswith(DOUBT):
        check_decidable(address.run, "doubt")
    row = _find(session, platform, address)
    check_decidable(row["id"], row["kind"], row["name"])
    name, takes_answer = row["task"] or row["id"], row["kind"] == "question" and not deny
    if typed is not None and not takes_answer:
        raise UsageError(f"{name} asks for a decision, not for an answer", hint="leave out --answer")
    more: dict[str, Any] = {"arguments": corrected(row["arguments"], changes)} if changes else {}
    # A row from a run lacks the warnings, and has the running totals of rules as of its request, so refresh it.
    if row["kind"] == "approval" and not row["message"]:
        row = next(iter(platform.approvals(all=True, id=row["id"])), row)
    is_news = _has_grown(session, row, totals, deny)
    is_unnamed = address.task is None and row["kind"] == "approval" and (row["agent"] or row["message"])
    if is_news or is_unnamed or ((row.get("doubts") or row.get("equal_requests")) and not deny):
        _confirm(session, {**row, **more}, deny)
    answer = _answer(session, name, row, typed) if takes_answer else None
    done = f"{name} {'denied' if deny else 'answered' if takes_answer else 'approved'}"
    done += f" with {text.exact_json(more['arguments'])}" if more else ""
    result = {"id": row["id"], "run": row["run"], "done": done}
    if is_news or totals:
        more["totals"] = row["totals"]
    if row["message"] or more:
        platform.decide_approval(row["id"], not deny, comment=comment, answer=answer, **more)
        show_value(session, result, lambda: session.say(done))
        return
    platform.decide(row["run"], name, not deny, person(), comment, answer=answer)
    result["state"] = platform.run(row["run"]).get("state")
    show_value(session, result, lambda: session.say(f"{row['run']}: {done}"))


def _has_grown(session: Session, row: Json, seen: Sequence[float], deny: bool) -> bool:
    """Return whether the approver must confirm again, because a running total has grown.

    A policy rule can limit a running total, such as today's refunds. The approval `row` lists these totals. `seen` holds the
    values that the approver accepted with `--total`. If `seen` is empty, the values at the time of the request are used.

    Confirming needs a terminal. Without a terminal, a grown total raises `UsageError`. There is one exception: `seen` is empty,
    and no total is marked `is_binding`. Then print a warning and return False.
    """
    from ..framework.question import can_ask

    totals = () if deny else row.get("totals", ())
    if seen and len(seen) != len(totals):
        raise UsageError(
            f"--total is given {text.count(len(seen), 'time')}, but the request has {text.count(len(totals), 'sum')} to confirm",
            hint="when approving, give --total once for each entry of the approval's `totals`, in that order",
        )
    accepted = seen or [total["asked_total"] for total in totals]
    if all(total["total"] <= most for total, most in zip(totals, accepted, strict=True)):
        return False
    if can_ask(session):
        return True
    if not seen and not any(total["is_binding"] for total in totals):
        click.echo(
            f"warning: a total has grown: {text.line(row['question'], text.BLOCK_CHARS_MAX)}", err=True
        )
        return False
    options = "".join(
        f" --total {figure(in_millionths(total['total'])).replace(',', '')}" for total in totals
    )
    raise UsageError(
        f"the call was not approved, because a policy rule's running total has grown: {row['question']}",
        hint=f"to approve it all the same: aip approve {row['id']}{options}",
    )


def _find(session: Session, platform: PlatformAPI, address: RunAddress) -> Json:
    """Return the named approval or question, or the only pending one of a run or message.

    If there are several, list them and raise `UsageError`.
    """
    if is_of_message(address.run):
        id = f"{address.run}/{address.task}" if address.task else address.run
        held = [
            row for row in platform.approvals(all=True, id=address.run) if id in (row["id"], row["message"])
        ]
        if not held:
            raise not_waiting(id)
        return _only(session, f"message {id}", held)
    run = address.find(platform)
    view = platform.run(run)
    rows = [
        of_gate(run, {**gate, "mine": True})
        for gate in view.get("gates") or ()
        if address.task or "event" not in gate
    ]
    if address.task is not None:
        check_task(view, address.task)
        for row in rows:
            if row["task"] == address.task:
                return row
        names = ", ".join(row["task"] for row in rows)
        hint = f"these do: {names}" if rows else f"no task does; see aip run show {run}"
        raise UsageError(f"{address.task} is not waiting for an answer", hint=hint)
    if view.get("serves") or not rows:
        rows += [row for row in platform.approvals(all=True) if row["message"] and row["run"] == run]
    if not rows:
        raise UsageError(f"run {run} is not waiting for an answer", hint=f"see aip run show {run}")
    return _only(session, f"run {run}", rows)


def _only(session: Session, work: str, rows: Sequence[Json]) -> Json:
    if len(rows) > 1:
        if session.format is Format.TABLE:
            session.write("\n\n".join("\n".join(row_lines(row)) for row in rows[:ROWS_SHOWN]))
        raise UsageError(
            f"the id {work} is ambiguous: it has {len(rows)} pending approvals or questions",
            hint=f"name one: aip approve {rows[0]['id']}",
            ids=[row["id"] for row in rows[:ROWS_SHOWN]],
        )
    return rows[0]


def _confirm(session: Session, row: Json, deny: bool) -> None:
    """Show a pending call and ask for confirmation, since it may differ from the call that the user last saw."""
    from ..framework.question import can_ask

    if session.format is Format.TABLE:
        click.echo("\n".join(row_lines(row)), err=True)
    if can_ask(session):
        click.confirm("Deny this?" if deny else "Approve this?", abort=True, err=True)


def _answer(session: Session, name: str, row: Json, typed: str | None) -> Any:
    from ..framework.question import can_ask, fill_in, typed_answer

    if typed is not None:
        return typed_answer(typed, row["schema"])
    if not can_ask(session):
        raise UsageError(f"{name} asks for an answer: {row['question']}", hint="give it with --answer")
    session.say(row["question"])
    return fill_in(row["schema"])
