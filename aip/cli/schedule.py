"""`aip schedule`: submits plans on a schedule. The rules are explained in docs/reference/plans.md."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from .framework import text
from .framework.arguments import DURATION, collect_inputs, input_option
from .framework.command import CommandGroup
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Json, Session, person
from .plan.check import check_file, parse_file
from .submit import show_run_id


def _next(row: Row) -> str:
    return next((str(firing["at"]) for firing in row["next"]), "")


COLUMNS = (
    Column("NAME", lambda row: row["name"]),
    Column("STATE", lambda row: row["state"]),
    Column("CRON", lambda row: row["cron"]),
    Column("TIMEZONE", lambda row: row["timezone"]),
    Column("NEXT", _next),
    Column("LAST RUN", lambda row: row["last_run"]),
    Column("STARTED", lambda row: row["started"], right=True),
    Column("MISSED", lambda row: row["missed"], right=True),
    Column("SKIPPED", lambda row: row["skipped"], right=True),
)


@click.group(
    "schedule",
    cls=CommandGroup,
    examples="""
    aip schedule create plan.yaml --cron "0 9 * * 1-5" --timezone Europe/Zurich
    aip schedule list
    """,
)
def schedule() -> None:
    """Submit plans on a schedule: create, list, show, pause, resume, run, rm.

    The platform stays up while a schedule is active. --catch-up determines what happens to times missed while it was down.
    """


@schedule.command(
    "create",
    examples="""
    aip schedule create plan.yaml --cron "0 9 * * 1-5" --timezone Europe/Zurich
    aip schedule create plan.yaml --cron "*/15 * * * *" --name poll -i topic=bees --overlap queue --catch-up none
    aip schedule create plan.yaml --cron "0 3 1 * *" --starts 2027-01-01 --ends 2027-12-31 --jitter 10m
    """,
)
@click.argument("plan", type=click.Path(path_type=Path))
@click.option("--cron", required=True, help="The times: minute hour day month weekday.")
@click.option("--timezone", default="UTC", show_default=True, help="The time zone, such as Europe/Zurich.")
@click.option("--name", default="", help="The schedule's name (default: the plan's name).")
@input_option("An input of the plan; repeatable.")
@click.option(
    "--overlap",
    type=click.Choice(["skip", "queue", "allow"]),
    help="What to do if an earlier run has not ended (default: skip, and list the time for a person).",
)
@click.option(
    "--catch-up",
    type=click.Choice(["none", "one", "all"]),
    help="How many missed times to run after the platform was down; all means up to ten (default: one, and list the others).",
)
@click.option("--starts", metavar="TIME", help="Start no run before this date, or date and time.")
@click.option("--ends", metavar="TIME", help="Start no run after this date, or date and time.")
@click.option("--jitter", type=DURATION, help="Start each run up to this much later, such as 30s.")
def create(
    session: Session,
    plan: Path,
    cron: str,
    timezone: str,
    name: str,
    inputs: tuple[tuple[str, str], ...],
    overlap: str | None,
    catch_up: str | None,
    starts: str | None,
    ends: str | None,
    jitter: float | None,
) -> None:
    """Check a plan, pack its current code, and submit it on a schedule.

    If the plan has a string input `scheduled_at`, it receives the scheduled time. Later changes to the plan or its code need a
    new schedule.
    """
    from ..base.formats.cron import EITHER_DAY_HINT, either_day_warning
    from ..orchestration import schedules

    parsed = parse_file(plan)
    declared = schedules.checked(
        schedules.Schedule(
            name or parsed.name.lower(),
            " ".join(cron.split()),
            session.clock(),
            timezone=timezone,
            overlap=schedules.Overlap(overlap or "skip"),
            catch_up=schedules.CatchUp(catch_up or "one"),
            chosen=("overlap",) * bool(overlap) + ("catch_up",) * bool(catch_up),
            starts_at=None if starts is None else schedules.moment(starts, timezone, "starts"),
            ends_at=None if ends is None else schedules.moment(ends, timezone, "ends"),
            jitter_s=jitter or 0.0,
        )
    )
    if fault := either_day_warning(declared.cron):
        session.say(f"warning: --cron {fault}; {EITHER_DAY_HINT}")
    with session.started_local_platform(lambda: check_file(plan, session.client)) as platform:
        created = platform.create_schedule(plan.absolute(), collect_inputs(inputs), declared, by=person())
    _show(session, created)


@schedule.command(
    "list",
    examples="""
    aip schedule list
    aip schedule list -o json
    """,
)
def list_schedules(session: Session) -> None:
    """List schedules, each with its next run time and the number of its past runs."""
    with session.local_platform() as platform:
        rows = platform.schedules()
    nothing = 'no schedules; create one: aip schedule create plan.yaml --cron "0 9 * * *"'
    show_rows(session, rows, COLUMNS, nothing=nothing)


@schedule.command(
    "show",
    examples="""
    aip schedule show report
    aip schedule show report -o json
    """,
)
@click.argument("name")
def show(session: Session, name: str) -> None:
    """Show a schedule and its next five run times."""
    with session.local_platform() as platform:
        _show(session, platform.schedule(name))


@schedule.command("pause", examples="aip schedule pause report")
@click.argument("name")
def pause(session: Session, name: str) -> None:
    """Pause a schedule, so that it starts no new runs until `resume`. Runs in progress continue."""
    with session.local_platform() as platform:
        row = platform.pause_schedule(name)
    show_value(session, row, lambda: session.say(f"{name} is paused; next  aip schedule resume {name}"))


@schedule.command("resume", examples="aip schedule resume report")
@click.argument("name")
def resume(session: Session, name: str) -> None:
    """Resume a schedule at its next run time. Runs missed during the pause are skipped."""
    with session.local_platform() as platform:
        row = platform.resume_schedule(name)
    show_value(
        session, row, lambda: session.say(f"{name} is resumed; its next run is {_next(row) or 'never'}")
    )


@schedule.command("rm", examples="aip schedule rm report")
@click.argument("name")
def remove(session: Session, name: str) -> None:
    """Remove a schedule. Its past runs are kept, and runs in progress continue."""
    with session.local_platform() as platform:
        row = platform.remove_schedule(name)
    show_value(session, row, lambda: session.say(f"{name} is removed"))


@schedule.command(
    "run",
    examples="""
    aip schedule run report
    aip schedule run report -o json
    """,
)
@click.argument("name")
def run(session: Session, name: str) -> None:
    """Start an extra run of a schedule immediately, and print the run's id. For a trigger, print the message's id."""
    with session.local_platform() as platform:
        show_run_id(session, platform.run_schedule(name))


def _show(session: Session, made: Json) -> None:
    show_value(session, made, lambda: session.write("\n".join(lines(made))))


def lines(made: Json) -> Iterator[str]:
    """Yield lines that describe a schedule: its rules, its next run times and its past runs."""
    rules = [f"overlap {made['overlap']}", f"catch-up {made['catch_up']}"]
    rules += [f"jitter {text.duration(made['jitter_s'])}"] if made["jitter_s"] else []
    fields: list[tuple[str, Any]] = [
        (made["name"], f"{made['state']}, plan {made['plan']}, by {made['created_by']}"),
        ("cron", f"{made['cron']}   {made['timezone']}"),
        ("rules", ", ".join(rules)),
        ("starts", text.moment(made["starts_at_s"])),
        ("ends", text.moment(made["ends_at_s"])),
        *(("next" if number == 0 else "", firing["at"]) for number, firing in enumerate(made["next"])),
        ("waiting", ", ".join(made["waiting"])),
        ("running", ", ".join(made["running"])),
        ("last run", made["last_run"]),
        ("runs", f"{made['started']} started, {made['missed']} missed, {made['skipped']} skipped"),
        ("error", made["trouble"]),
    ]
    width = max(len(title) for title, _ in fields)
    yield from (f"{title:<{width}}  {text.line(value)}" for title, value in fields if value)
