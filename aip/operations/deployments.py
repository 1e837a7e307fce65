"""An operator's decisions on a state in a database: its name, and its home (`aip/consensus/postgres/deployment.py`)."""

from __future__ import annotations

from ..client.worker_roster import VISITS, Roster
from ..consensus.postgres import lease
from ..consensus.postgres.database import Connection
from ..consensus.postgres.deployment import NOWHERE, read_site
from ..consensus.postgres.frames import Frames
from ..consensus.postgres.lease import HELD, Lease
from ..consensus.postgres.tables import migrate
from ..errors import Unavailable, UsageError
from ..storage.environment_name import ENVIRONMENT, TEST_ENVIRONMENT, checked
from ..storage.settings import Home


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


async def declare_move(connection: Connection) -> bool:
    """Make this database the state's own. Return whether its work has been put on hold as that of a copy."""
    was_held = (await lease.read(connection)).deployment.held_at is not None
    await change(connection, site=await read_site(connection), held_at=None)
    return was_held


async def name_environment(home: Home, connection: Connection, name: str) -> None:
    """Name the state. Raises `UsageError` if that would lock out a living worker or holder."""
    found, roster = await read_roster(home, connection)
    former, database = found.deployment.environment, connection.database
    if checked(name, "the environment") == former:
        return
    if former and database.environment == TEST_ENVIRONMENT:
        found.deployment.admit(database, runs=False)
    workers = roster.workers()
    others = [
        about for entry, about in workers.items() if about.environment != name and entry.state != VISITS
    ]
    who = [
        f"process {about.pid} on {about.host}" if about.pid else "a worker of an earlier AIP"
        for about in others
    ]
    if living := who or [found.holder] * (found.state == HELD and bool(former or not workers)):
        raise UsageError(
            f"{living[0]} uses {database}, and may not have {ENVIRONMENT}={name}",
            hint=f"this state is {former}: check the URL; in a copy, the original's workers count for {lease.LEASE_S:g} s"
            if former
            else "deploy the variable first, or stop that process; see `aip deployment list`",
        )
    # A physical snapshot has the ids of its original, so only its new name shows that it is a copy.
    await change(
        connection, environment=name, **({"site": NOWHERE, "held_at": None, "pins": []} if former else {})
    )
