"""An operator's decisions on a state: its name, and the database in which it belongs (`aip/consensus/postgres/deployment.py`)."""

from __future__ import annotations

from aip.actors.database import notices
from aip.actors.records.running import is_running

from ..client.worker_roster import VISITS, Roster
from ..consensus.postgres import lease
from ..consensus.postgres.database import Connection
from ..consensus.postgres.deployment import NOWHERE, read_site
from ..consensus.postgres.frames import Frames
from ..consensus.postgres.lease import HELD, Lease
from ..consensus.postgres.tables import migrate
from ..errors import NotFound, Unavailable, UsageError
from ..storage.environment_name import (
    ENVIRONMENT,
    TEST_ENVIRONMENT,
    admit,
    checked,
    declared,
    name_of,
    set_name,
)
from ..storage.settings import DATABASE_URL, Home


async def read_roster(home: Home, connection: Connection) -> tuple[Lease, Roster]:
    """Return the lease and the workers of all machines, without loading the state."""
    news = await Frames(connection, "", "", is_holder=False).poll()
    return news.lease, Roster(home, news.workers)


async def change(connection: Connection, **facts: object) -> None:
    """Store these fields of `Deployment`."""
    if not await migrate(connection):
        raise Unavailable(
            f"the tables of {connection.database} lack a column, which cannot be added now",
            hint="use the role that owns them, and wait for the end of a dump or of another session that has locked them",
        )
    await lease.change(connection, None, **facts)


async def declare_move(connection: Connection, by: str) -> bool:
    """Make this database the state's own. Return whether its work is held, as that of a copy."""
    deployment = (await lease.read(connection)).deployment
    # A state that has got another name is another environment's, whose work stays there.
    if is_renamed := deployment.site == NOWHERE and deployment.held_at is None:
        await notices.put(connection, notices.Notice(notices.RESTORE, by))
    await change(connection, site=await read_site(connection), held_at=None)
    return is_renamed or deployment.held_at is not None


def _check_name(state: object, name: str, former: str, roster: Roster, holder: str) -> None:
    """Raise `UsageError` if a new name would lock out a living worker, or the process `holder`."""
    checked(name, "the environment")
    if declared() == TEST_ENVIRONMENT:
        admit(state, former, TEST_ENVIRONMENT, runs=False)
    workers = roster.workers()
    others = [
        about.name for entry, about in workers.items() if about.environment != name and entry.state != VISITS
    ]
    if living := others or [holder] * bool(holder and (former or not workers)):
        raise UsageError(
            f"{living[0]} uses {state}, and may not have {ENVIRONMENT}={name}",
            hint=f"this state is {former}: check that it is the copy, where the original's workers count for {lease.LEASE_S:g} s"
            if former
            else "deploy the variable first, or stop that process; see `aip deployment list`",
        )


async def name_database(home: Home, connection: Connection, name: str) -> None:
    found, roster = await read_roster(home, connection)
    if name != (former := found.deployment.environment):
        _check_name(connection.database, name, former, roster, found.holder * (found.state == HELD))
        # A physical snapshot has the ids of its original, so only its new name shows that it is a copy.
        await change(
            connection, environment=name, **({"site": NOWHERE, "held_at": None, "pins": []} if former else {})
        )


def name_folder(home: Home, name: str) -> None:
    if home.has_database:
        raise UsageError(f"{home.root} is only the cache of a database", hint=f"set {DATABASE_URL}")
    if not home.audit.exists():
        raise NotFound(
            f"no platform has run in {home.root}, so there is no state to name",
            hint=f"check --home or {DATABASE_URL}; a new state takes the {ENVIRONMENT} of its first worker",
        )
    if (former := name_of(home)) not in ("", name):
        raise UsageError(
            f"{home.root} belongs to the environment {former}, and a copy of it would do its unfinished work again",
            hint="restore a backup into a new data directory, which holds that work, and name that one",
        )
    if name != former:
        _check_name(home.root, name, former, Roster(home), "a platform" * is_running(home))
        set_name(home, name)
