"""`aip plan publish | published | unpublish`: manages published plans, which clients can call like agents."""

from __future__ import annotations

from pathlib import Path

import click

from ..framework import text
from ..framework.command import Command
from ..framework.output import Column, show_rows, show_value
from ..framework.session import Session, person
from .check import PLAN, check_file

COLUMNS = (
    Column("PLAN", lambda row: row["plan"]),
    Column("TOOL", lambda row: row["tool"]),
    Column("INPUTS", lambda row: ", ".join(row["inputs"]["properties"])),
    Column("BY", lambda row: row["by"]),
    Column("AT", lambda row: text.moment(row["at_s"])),
    Column("DESCRIPTION", lambda row: text.line(row["description"])),
)


@click.command(
    "publish",
    cls=Command,
    examples="""
    aip plan publish plan.yaml
    aip plan publish examples/release-gate/plan.yaml -o json
    """,
)
@click.argument("path", metavar="PLAN", type=PLAN)
def publish(session: Session, path: Path) -> None:
    """Offer a plan to MCP clients as a tool, and to programs as an agent. Each call is a run.

    The plan's inputs are the tool's arguments, its outputs are the answer, and metadata.description describes the tool. The
    plan is checked and its code is packed at publication, so publish it again after a change. Relative paths in arguments are
    resolved against the current folder.
    """
    with session.started_local_platform(lambda: check_file(path, session.client)) as platform:
        entry = platform.publish_plan(path.absolute(), by=person())
    withdraw = f"withdraw it: aip plan unpublish {entry['plan']}"
    line = f"{entry['plan']} is the tool {entry['tool']} of `aip mcp`; {withdraw}"
    show_value(session, entry, lambda: session.say(line))


@click.command(
    "published",
    cls=Command,
    examples="""
    aip plan published
    aip plan published -o json
    """,
)
def published(session: Session) -> None:
    """List the published plans."""
    with session.local_platform() as platform:
        rows = platform.published_plans()
    show_rows(session, rows, COLUMNS, nothing="no published plans; publish one: aip plan publish plan.yaml")


@click.command(
    "unpublish",
    cls=Command,
    examples="""
    aip plan unpublish release-gate
    aip plan unpublish release-gate -o json
    """,
)
@click.argument("name")
def unpublish(session: Session, name: str) -> None:
    """Withdraw a published plan. Its runs continue."""
    with session.local_platform() as platform:
        gone = platform.unpublish_plan(name)
    show_value(session, gone, lambda: session.say(f"{name} is no longer published"))
