"""The facts that tie a state to its deployment: its environment, the database in which it belongs, and an operator's pin.

They are one column of `lease`. An AIP that knows only format 1 would ignore them, so a name or a pin raises the format.

A *site* is a database as its own ids show it. An ordinary role can read these:

    event                        system identifier        oid of the database    oids of the tables
    dump, logical replication    new on another server    usually new            new
    TEMPLATE                     same                     new                    same
    pg_upgrade                   new                      same from version 15   same
    failover, pooler, snapshot   same                     same                   same

The first two are copies, and so is a branch of Neon, which has a timeline of its own. PostgreSQL's own timeline and the URL prove
nothing, since a failover changes them too.
"""

from __future__ import annotations

import msgspec

from ...storage import environment_name
from .database import Connection, Database

PLAIN_FORMAT, GUARDED_FORMAT = 1, 2
COLUMN = "(to_jsonb(lease) -> 'deployment')::text"  # The tables may still wait for their migration.

_SITE = """
SELECT oid::bigint, coalesce(current_setting('neon.timeline_id', true), ''),
  ARRAY(SELECT ('{schema}.' || name)::regclass::oid::bigint FROM unnest('{lease,chunks,inbox,frames,machines}'::text[]) name),
  has_function_privilege('pg_control_system()', 'EXECUTE')
FROM pg_database WHERE datname = current_database()"""


class Site(msgspec.Struct, frozen=True):
    """The ids of a database. `system` is empty if the role may not read it."""

    system: str = ""
    database: int = 0
    branch: str = ""
    tables: tuple[int, ...] = ()

    def is_copy_of(self, original: Site | None) -> bool:
        if original is None:
            return False
        is_upgraded = all((self.system, original.system)) and self.system != original.system
        is_other_database = self.database != original.database and not is_upgraded
        return is_other_database or (self.tables, self.branch) != (original.tables, original.branch)


NOWHERE = Site()  # Every database is a copy of this site.


class Deployment(msgspec.Struct, frozen=True):
    environment: str = ""
    site: Site | None = None  # Where the state belongs.
    held_at: Site | None = None  # The copy whose work has been put on hold.
    pins: tuple[str, ...] = ()  # Names of entries (`aip/client/worker_roster.py`).

    def admit(self, database: Database, *, runs: bool) -> None:
        """Raise `UsageError` unless this process may open the state. Only a process that `runs` it needs to declare its name."""
        environment_name.admit(database, self.environment, database.environment, runs=runs)


def decode(column: str | None) -> Deployment:
    return msgspec.json.decode(column or "{}", type=Deployment)


async def read_site(connection: Connection) -> Site:
    [(database, branch, tables, may_identify)] = await connection.execute(_SITE)
    statement = "SELECT system_identifier::text FROM pg_control_system()"
    [(system,)] = await connection.execute(statement) if may_identify else [("",)]
    return Site(system, database, branch, tuple(tables))
