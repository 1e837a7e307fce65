"""The commands `aip kill TARGET | --lift | --list`, `aip kill status` and `aip kill drill`.

Locally these commands use only files, so they work even if no platform process responds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

import click

from ...base.ids import GUARDED, LAST
from ...base.system.database_health import DatabaseUnavailable
from ...errors import UsageError
from ...storage import stores
from ..framework import text
from ..framework.command import Command
from ..framework.output import Column, show_rows, show_value
from ..framework.session import Json, Session, person
from ..platform import show_nodes
from . import COMMANDS

LEVELS = ("throttle", "pause", "quarantine", "drain", "terminate", "revoke", "lockdown")
GENTLE_LEVELS = LEVELS[: LEVELS.index("terminate")]  # These levels let running turns finish.
LISTED_MAX = 20

ORDER_COLUMNS = (
    Column("TARGET", lambda row: row.get("target", "")),
    Column("LEVEL", lambda row: _level_of(dict(row))),
    Column("SINCE", lambda row: text.moment(row.get("at"))),
    Column("BY", lambda row: row.get("by", "")),
    Column("REASON", lambda row: row.get("reason", "")),
)


def operator() -> str:
    """Return the current user's operator name, under which resets are signed."""
    return person().removeprefix("user:")


def target_of(typed: str | None, everything: bool) -> str:
    """Convert a command-line target to the kill switch's form. The prefix `run/` is optional for a run id or `last`."""
    if everything == (typed is not None):
        raise UsageError(
            "a target and --all exclude each other" if everything else "a target is missing",
            hint="either name a target, such as reviewer, run/last or plan:NAME, or pass --all",
        )
    if typed is None:
        return "platform"
    if typed in COMMANDS:
        raise UsageError(
            f"{typed!r} is a command, not a target",
            hint=f"for the agent type of that name, write type:{typed}",
        )
    is_run = "/" not in typed and (typed == LAST or typed.startswith("r-"))
    return f"run/{typed}" if is_run else typed


@click.command(
    "raise", cls=Command, hidden=True, examples="aip kill raise greeter/ada --level throttle --rate 2"
)
@click.argument("target", metavar="[TARGET]", required=False)
@click.option("--all", "everything", is_flag=True, help="The whole platform.")
@click.option(
    "--level", type=click.Choice(LEVELS), default="terminate", help="How strict it is (default: terminate)."
)
@click.option("--rate", type=float, default=0.0, metavar="N", help="For --level throttle: turns a second.")
@click.option("--reason", default="", metavar="TEXT", help="The reason, for the record.")
@click.option(
    "--local", is_flag=True, help="Also end processes of the target with SIGKILL, if nothing responds."
)
@click.option("--lift", is_flag=True, help="Revoke the kill order, if one signature is enough.")
@click.option("--list", "listing", is_flag=True, help="List the kill orders in force.")
def raise_order(
    session: Session,
    target: str | None,
    everything: bool,
    level: str,
    rate: float,
    reason: str,
    local: bool,
    lift: bool,
    listing: bool,
) -> None:
    """Issue a kill order, as `aip kill TARGET` does."""
    if listing:
        with session.kill_switch() as switch:
            show_rows(session, switch.orders(), ORDER_COLUMNS, nothing="no kill order is in force")
        return
    full_target = target_of(target, everything)
    if lift:
        with session.kill_switch() as switch:
            lifted = switch.lift(full_target, reason or "lifted", operator())
        revoked = text.line(f"{lifted['target']}: the kill order is revoked")
        show_value(session, lifted, lambda: session.say(revoked))
        return
    if local and level in GENTLE_LEVELS:
        raise UsageError(
            f"--local ends processes, but {level} lets them continue",
            hint="use --level terminate, or leave out --local",
        )
    try:
        with session.kill_switch() as switch:
            order = switch.kill(full_target, reason, level, rate, local=local)
    except DatabaseUnavailable as error:
        error.hint = "the order is NOT confirmed: repeat this command until the database answers"
        raise
    target = order["target"]
    state = "killed" if level == "terminate" else f"under {_level_of(order)}"
    if order["near"] is not None and target.startswith("capability:"):
        # The target matches no known capability. It may still be an MCP server's tool, because AIP does not store tool names.
        state = f"{state}, if a `ctx.effect`, a connector or an MCP tool has this name; no deployed agent declares it"
    elif order["near"] is not None and target.startswith((GUARDED, "models.openai", "models.anthropic")):
        # The target matches no known name. It may still be a program under `aip guard`, or an API key of the model proxy. AIP
        # does not store the names of either.
        state = f"{state}, for each guarded program or key that has this name"
    elif order["near"] is not None:
        state = "nothing has this name now; the order applies if it appears"
    show_value(session, order, lambda: session.say(text.line(f"{target}: {state}")))
    if order["near"]:
        session.say(text.line(f"similar names  {', '.join(order['near'])}"))
    is_waiting = order.get("obeyed") is False
    if is_waiting:
        session.say(
            "no holder has obeyed it yet: it waits in the database, and no new effect is recorded against it"
        )
    for name in order["unsettled"]:
        may = "has not answered, and may still begin an effect that it has recorded"
        session.say(
            text.line(f"{name} {may if is_waiting else 'is stuck in an effect, and may still commit it'}")
        )
    if order.get("replicated") is False:
        who = "the database has" if session.has_cache else "the replicas have"
        session.say(f"{who} not confirmed it: raise it again if this machine's disk is lost")
    for name in order.get("killed", []):
        session.say(text.line(f"ended  {name}"))
    for name in order.get("left", []):
        session.say(text.line(f"STILL ALIVE  {name}: SIGKILL did not end it"))
    for line in _problem_lines(order):
        session.say(line)
    session.say(text.line(f"next  aip kill --lift {'--all' if target == 'platform' else target}"))


@click.command(
    "status",
    cls=Command,
    examples="""
    aip kill status
    aip kill status -o json
    """,
)
def status(session: Session) -> None:
    """Show kill orders in force, nodes that do not respond, and effects whose outcome is unknown.

    This reads only files, so it works even if no process responds. A node counts as unreachable once its lease has expired, and
    by then it has stopped performing effects. The ORDERS column shows the number of the last kill order that a node has
    received.
    """
    with session.kill_switch() as switch:
        report = switch.kill_status()

    def render() -> None:
        signers, operators = report["reset_signers"], len(report["operators"])
        by = f"{signers} signatures of {operators} operators" if operators or signers > 1 else "one person"
        session.write(f"epoch {report['epoch']}; lowering an order takes {by}")
        show_rows(session, report["orders"], ORDER_COLUMNS, nothing="no kill order is in force")
        for order in report.get("waiting", ()):
            session.write(
                text.line(f"WAITING FOR A HOLDER  {order['target']}  {order['level']}  by {order['by']}")
            )
        show_nodes(session, report["nodes"])
        for line in _problem_lines(report):
            session.write(line)

    show_value(session, report, render)


def _problem_lines(found: Json) -> Iterator[str]:
    yield from _limited("UNREACHABLE", found["unreachable"])
    yield from _limited("OUTCOME UNKNOWN", [_effect_line(row) for row in found["in_doubt"]])
    if "unread" in found:
        yield text.line(f"OUTCOME UNKNOWN  the audit log cannot be read: {found['unread']}")
    if "names_unread" in found:
        yield text.line(f"cannot check whether this name exists: {found['names_unread']}")


def _limited(title: str, lines: Sequence[str]) -> Iterator[str]:
    for line in lines[:LISTED_MAX]:
        yield text.line(f"{title}  {line}")
    if len(lines) > LISTED_MAX:
        yield f"{title}  and {len(lines) - LISTED_MAX} more (aip kill status -o json)"


def _effect_line(row: Any) -> str:
    return f"{row['agent']}  {row['effect']}  since {text.moment(row['at'])}  key {row['key']}"


def _level_of(row: Json) -> str:
    return f"throttle {row['rate']:g}/s" if row.get("level") == "throttle" else str(row.get("level", ""))


@click.command(
    "drill",
    cls=Command,
    examples="""
    aip kill drill
    aip kill drill --live --rounds 5
    """,
)
@click.option(
    "--live",
    is_flag=True,
    help="Use this platform's own kill switch: the orders are recorded and sent to receivers.",
)
@click.option("--rounds", type=click.IntRange(1, 10_000), default=20, help="How many orders (default: 20).")
@click.option(
    "--workers", type=click.IntRange(1, 16), default=2, help="How many processes with effects (default: 2)."
)
@click.option(
    "--rate", type=click.FloatRange(1, 10_000), default=500.0, help="Effects a second of each (default: 500)."
)
def drill(session: Session, live: bool, rounds: int, workers: int, rate: float) -> None:
    """Measure how fast the kill switch stops test processes. Real work is not affected."""
    from ...governance.kill import DRILL, drill as drills, operations

    if live:
        report = drills.run(
            stores.KILL.at(session.home),
            lambda: operations.raise_order(session.home, DRILL, "drill", person(), session.clock()),
            lambda: operations.end_drill(session.home, person(), session.clock()),
            rounds=rounds,
            workers=workers,
            rate_per_s=rate,
        )
    else:
        report = drills.rehearse(rounds, workers, rate)
    show_value(session, asdict(report), lambda: _show_drill(session, report))


def _show_drill(session: Session, report: Any) -> None:
    session.write(f"{report.effects:,} effects of {report.workers} processes, {report.rounds} orders")
    for title, (median, p99, longest) in (
        ("time until an order is in force", report.raise_ms),
        ("time until the last effect after it", report.stop_ms),
    ):
        session.write(f"{title}  median {median:.2f} ms  p99 {p99:.2f} ms  longest {longest:.2f} ms")
    session.write(f"effects after an order was in force  {report.late}")
