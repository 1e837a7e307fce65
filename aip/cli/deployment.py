"""`aip deployment`: names a state's environment, and shows and chooses the release of an application that runs the agents."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import click

from aip.actors.records.old_work import in_force
from aip.actors.records.running import find
from aip.actors.records.unfinished import unfinished_runs

from ..client.database import DatabaseClient
from ..client.local import connect
from ..client.worker_roster import (
    ASKS,
    DEPLOYED,
    FAILED,
    PINNED,
    VISITS,
    About,
    Entry,
    Roster,
    mark_of,
    newer_than,
)
from ..consensus.postgres.lease import HELD
from ..errors import AIPError, NotFound, PlatformUnavailable, UsageError
from ..governance.audit.entry import batch_by
from ..operations.database_moves import attached
from ..operations.deployments import change, name_database, name_folder, read_roster
from ..storage.environment_name import name_of
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session, person

TAKEN_WITHIN_S = 60.0
LOOK_EVERY_S = 0.2
ID_CHARS = 8  # So much of a release's id is shown in a table.
_STATES = {ASKS: "taking over", FAILED: "failed to start", VISITS: "test"}
_COLUMNS = (
    Column("RELEASE", lambda row: row["release"][:ID_CHARS]),
    Column("STATE", lambda row: row["state"] + ", pinned" * row["is_pinned"]),
    Column("WORKER", lambda row: row["worker"] + " (holder)" * row["is_holder"]),
    Column("STARTED", lambda row: text.moment(row["started_at_s"]) if row["started_at_s"] else ""),
    Column("FOLDER", lambda row: row["folder"]),
)
MESSAGES_SHOWN = 3
_OLD_COLUMNS = (
    *_COLUMNS[:2],
    Column("PLAN", lambda row: row["plan"]),
    Column("REPLACED", lambda row: text.moment(row["replaced_at_s"])),
    Column("KEPT BY", lambda row: _named(row["messages"])),
)


class _Seen(NamedTuple):
    """The workers and marks at one moment. `holder` describes the process that holds the platform, if one does."""

    workers: dict[Entry, About]
    entries: list[Entry]
    holder: str

    @classmethod
    def now(cls, session: Session) -> _Seen:
        if (client := DatabaseClient.of(home := session.home)) is not None:
            lease, roster = client.run(lambda connection: read_roster(home, connection))
            return cls(roster.workers(), roster.entries(), lease.holder * (lease.state == HELD))
        workers, record = (roster := Roster(home)).workers(), find(home)
        holders = (about.name for about in workers.values() if record and about.pid == record.pid)
        return cls(workers, roster.entries(), next(holders, ""))

    @property
    def pins(self) -> list[Entry]:
        return [entry for entry in self.entries if entry.state == PINNED]

    def rows(self) -> list[Json]:
        """Return a row for each worker, and for a deployed or pinned release without any. The newest release comes first."""
        releases = {entry.release for entry in self.workers}
        marks = {entry.release: entry for entry in sorted(self.entries) if entry.release not in releases}
        listed = self.workers | dict.fromkeys(marks.values(), About())
        return [
            self._row(entry, listed[entry])
            for entry in sorted(listed, key=lambda entry: (-entry.rank, entry.ticket))
        ]

    def _row(self, entry: Entry, about: About) -> Json:
        deployed, pin = (mark_of(entry, self.entries, state) for state in (DEPLOYED, PINNED))
        if entry not in self.workers:
            state = "no worker"
        elif deployed and deployed.release == entry.release:
            state = "deployed"
        else:
            state = "client" if newer_than(entry, [entry, *self.entries]) else "waiting"
        worker = about.name if entry in self.workers else ""
        return {
            "release": entry.release,
            "plan": about.plan,
            "state": _STATES.get(entry.state, state),
            "is_pinned": bool(pin and pin.release == entry.release),
            "worker": worker,
            "is_holder": bool(worker) and worker == self.holder,
            "started_at_s": about.started_at_s or None,
            "folder": about.folder,
            "environment": about.environment,
        }


def _old_releases(session: Session) -> list[Json]:
    """Return a row for each release on which a service's old work finishes."""
    return [
        {
            "release": old.bundle,
            "plan": spec.plan,
            "project": spec.project,
            "run": spec.run,
            "state": "finishing",
            "is_pinned": False,
            "replaced_at_s": old.replaced_s,
            "messages": sorted(old.work),
        }
        for spec in unfinished_runs(session.home)
        for old in reversed(in_force(spec))
    ]


def _named(messages: Sequence[str]) -> str:
    more = f" and {len(messages) - MESSAGES_SHOWN:,} more" * (len(messages) > MESSAGES_SHOWN)
    return ", ".join(messages[:MESSAGES_SHOWN]) + more or "turns from before the update"


def _set_pins(session: Session, pins: Sequence[Entry]) -> None:
    names = [pin.name for pin in pins]
    if (client := DatabaseClient.of(session.home)) is not None:
        client.run(lambda connection: change(connection, pins=names))
    Roster(session.home).set_pins([] if client else names)


def _audit(session: Session, kind: str, releases: Sequence[Entry]) -> None:
    """Enter the decision into the audit log. It is in force also if no holder can be reached."""
    try:
        with connect(session.home, lazy=True) as platform:
            changes = [(kind, entry.release, dict[str, object]()) for entry in releases]
            platform.get(platform.audit.enter(batch_by(person(), changes, time.time())))
    except AIPError as error:
        session.say(f"warning: the audit log lacks this decision: {error}")


@click.group(
    "deployment",
    cls=CommandGroup,
    examples="""
    aip deployment environment production
    aip deployment list
    aip deployment pin 3f9a1c07
    aip deployment unpin
    """,
)
def deployment() -> None:
    """Name the environment, and choose which release of an application runs: environment, list, pin, unpin."""


@deployment.command(
    "environment",
    examples="""
    aip deployment environment
    aip deployment environment production
    """,
)
@click.argument("name", required=False)
def environment(session: Session, name: str | None) -> None:
    """Show the name of the state's environment, or set it. Only processes whose AIP_ENVIRONMENT is NAME can then run the state.

    Deploy that variable first, since the command refuses while a living worker lacks it. A database that gets another name than
    it had counts as a copy: its work is held, and its schedules and triggers are paused until `aip database moved`.
    """
    if DatabaseClient.of(home := session.home) is None:
        if name is not None:
            name_folder(home, name)
        name = name_of(home)
    else:
        with attached(home, of_any_environment=True) as attachment:
            if name is not None:
                attachment.thread.run(name_database(home, attachment.machine.connection, name))
            name = attachment.deployment().environment
    line = f"the environment is {name}" if name else "the state has no name"
    show_value(session, {"environment": name}, lambda: session.write(line))


@deployment.command(
    "list",
    examples="""
    aip deployment list
    aip deployment list -o json
    """,
)
def list_releases(session: Session) -> None:
    """List the releases of the application that embeds the platform, with their workers and the holder.

    On Ray, list the old releases that `aip submit --update --finish-old` has kept, with the messages that still need each.
    """
    if DatabaseClient.of(session.home) is None and (old := _old_releases(session)):
        show_rows(session, old, _OLD_COLUMNS, nothing="")
        session.say("a release goes when its messages have ended: see `aip messages show ID`")
        return
    nothing = "no application has embedded this platform, and no work finishes on an old release"
    show_rows(session, _Seen.now(session).rows(), _COLUMNS, nothing=nothing)


@deployment.command("pin", examples="aip deployment pin 3f9a1c07")
@click.argument("release")
def pin(session: Session, release: str) -> None:
    """Let only RELEASE run the agents, until `aip deployment unpin`. RELEASE is the beginning of an id in `aip deployment list`.

    The release needs a living worker. The holder of another release starts no more work, and gives running work 20 s. The command
    returns when RELEASE runs. While it is pinned, no deployment takes over, and nothing runs if its last worker ends.
    """
    seen = _Seen.now(session)
    able = {entry: about for entry, about in seen.workers.items() if entry.state != VISITS}
    chosen = {
        entry.release: entry
        for entry, about in able.items()
        if release and entry.release.startswith(release) and about.pid
    }
    if not chosen:
        raise NotFound(
            f"no living worker of this version of AIP has the release {release!r:.80}",
            hint="see `aip deployment list`; a release runs only in its own workers, so start one first",
        )
    if len(chosen) > 1:
        raise UsageError(f"several releases begin with {release!r:.80}", hint="give more of the id")
    [entry] = chosen.values()
    entry = Entry(0, 0, entry.plan, entry.release, "0", PINNED)
    _set_pins(session, [*(other for other in seen.pins if other.plan != entry.plan), entry])
    session.say(f"pinned {entry.release[:ID_CHARS]}; waiting until it runs")
    until_s = time.monotonic() + TAKEN_WITHIN_S
    while not (
        rows := [
            row
            for row in _rows(session)
            if row["is_holder"] and row["is_pinned"] and row["state"] == "deployed"
        ]
    ):
        if time.monotonic() > until_s:
            _audit(session, "deployment.pinned", [entry])
            raise PlatformUnavailable(
                f"the release is pinned, but does not run after {TAKEN_WITHIN_S:g} s",
                hint="see `aip deployment list` and its workers' log; `aip kill --all` stops all work",
            )
        time.sleep(LOOK_EVERY_S)
    _audit(session, "deployment.pinned", [entry])
    line = f"{entry.release[:ID_CHARS]} runs the agents in {rows[0]['worker']}, until `aip deployment unpin`"
    show_value(session, rows[0], lambda: session.write(text.line(line)))


def _rows(session: Session) -> list[Json]:
    with suppress(PlatformUnavailable):
        return _Seen.now(session).rows()
    return []


@deployment.command("unpin", examples="aip deployment unpin")
def unpin(session: Session) -> None:
    """End the pin. The pinned release stays while it has workers, unless another one has arrived since it took over.

    Without its workers, the newest release that has some takes over, even one that you have pinned away. Stop those first.
    """
    if pins := (seen := _Seen.now(session)).pins:
        if (others := {entry.release for entry in seen.workers}) and others.isdisjoint(
            pin.release for pin in pins
        ):
            session.say(
                "the pinned release has no worker, so another one takes over: see `aip deployment list`"
            )
        _set_pins(session, [])
        _audit(session, "deployment.unpinned", pins)
    line = "no release is pinned any more" if pins else "no release was pinned"
    show_value(session, {"unpinned": [entry.release for entry in pins]}, lambda: session.write(line))
