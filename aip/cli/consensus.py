"""`aip consensus`: manages the Raft group that replicates the data directory (docs/advanced.md)."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from ..errors import NoMajority, UsageError
from .framework import text
from .framework.command import CommandGroup
from .framework.exit_code import ExitCode
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Json, Session

if TYPE_CHECKING:
    from ..client import Platform
    from ..results.platform import ConsensusStatus

LOOK_EVERY_S = 0.5
# The command fails after this many polls without a majority. A leader change lasts one or two polls.
NO_MAJORITY_LOOKS = 20
ONE_REPLICA = "this data directory has one replica, on the disk of its control node"
MORE_REPLICAS = "for three: aip down; aip up --replicas 3"


def _role(row: Row) -> str:
    return row["role"] if row["lost_s"] is None else f"lost {row['lost_s']:.0f} s"


MEMBERS = (
    Column("MEMBER", lambda row: row["member"]),
    Column("NODE", lambda row: row["node"]),
    Column("ROLE", _role),
    Column("BEHIND", lambda row: "" if row["behind"] is None else row["behind"], right=True),
    Column("DISK", lambda row: f"{row['disk_s'] * 1000:.1f} ms" if row["disk_s"] else ""),
)


@click.group(
    "consensus",
    cls=CommandGroup,
    examples="""
    aip consensus status
    aip consensus members --replace m-2
    aip consensus transfer m-3
    """,
)
def consensus() -> None:
    """Inspect and change the replicas of the data directory: status, members, transfer.

    `aip up --replicas 3` starts a replicated platform. Lost members are replaced automatically.
    """


@consensus.command("status", examples="aip consensus status -o json")
def status(session: Session) -> None:
    """Show whether a majority of the mirrors responds, the state of each member, and the next planned change.

    BEHIND is the member's lag in log entries; DISK is the duration of its last fsync. Exit code 7 if durable work has to wait.
    """
    if not session.home.is_replicated:
        alone = {
            "replicas": 1,
            "holds": True,
            "needed": 1,
            "term": 0,
            "members": [],
            "next": "",
            "problem": "",
        }
        show_value(session, alone, lambda: session.write(f"{ONE_REPLICA}; {MORE_REPLICAS}"))
        return
    with session.local_platform() as platform:
        group = platform.get(platform.orchestrator.consensus())

    def render() -> None:
        session.write(headline(group))
        show_rows(session, group["members"], MEMBERS, nothing="no member answers")
        for name in ("problem", "next"):
            if group[name]:
                session.write(text.line(f"{name:<7} {group[name]}"))

    show_value(session, group, render)
    if not group["holds"]:
        click.get_current_context().exit(ExitCode.NO_PLATFORM)


def headline(group: Json) -> str:
    members = text.count(len(group["members"]), "member")
    verdict = "holds" if group["holds"] else "does not hold"
    return f"{verdict}: {members}, {group['needed']} needed, term {group['term']}"


@consensus.command(
    "members",
    examples="""
    aip consensus members
    aip consensus members --replace m-2
    """,
)
@click.option("--replace", "going", metavar="MEMBER", help="First replace this member with a new one.")
def members(session: Session, going: str | None) -> None:
    """List the members, or replace one.

    The old member stays until the new one has caught up. The replacement continues if you interrupt this command.
    """
    with _replicated(session) as platform:
        if going is None:
            group = platform.get(platform.orchestrator.consensus())
        else:
            group = _replace(session, platform, going)
    show_rows(session, group["members"], MEMBERS, nothing="no member answers")


def _replace(session: Session, platform: Platform, member: str) -> ConsensusStatus:
    platform.get(platform.orchestrator.replace_member(member))
    last_status, without_majority = "", 0
    while True:
        group = platform.get(platform.orchestrator.consensus())
        without_majority = 0 if group["holds"] else without_majority + 1
        if without_majority > NO_MAJORITY_LOOKS:
            raise NoMajority(f"the Raft group has lost its majority before {member} could be replaced")
        if group["holds"]:
            if all(row["member"] != member for row in group["members"]):
                return group
            if not group["next"]:  # No change is planned: a restarted orchestrator has lost the request.
                platform.get(platform.orchestrator.replace_member(member))
            elif last_status != (last_status := group["problem"] or group["next"]):
                session.say(last_status)
        time.sleep(LOOK_EVERY_S)


@consensus.command("transfer", examples="aip consensus transfer m-3")
@click.argument("member", default="")
def transfer(session: Session, member: str) -> None:
    """Transfer leadership to a member, for example before the leader's machine is restarted.

    Without a name, the follower with the smallest lag becomes the leader.
    """
    with _replicated(session) as platform:
        leader = platform.get(platform.orchestrator.transfer_lead(member))
    show_value(session, {"leader": leader}, lambda: session.write(f"{leader} leads"))


@contextmanager
def _replicated(session: Session) -> Iterator[Platform]:
    if not session.home.is_replicated:
        raise UsageError(ONE_REPLICA, hint=MORE_REPLICAS)
    with session.local_platform() as platform:
        yield platform
