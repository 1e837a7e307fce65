"""Moves a data directory into PostgreSQL, and out of it.

At every moment at most one of the two places can run, so no work is done twice. A move that was killed is finished by repeating
it. Each step is durable before the next, and `Attachment` takes those of an import as it takes the lease:

    import                                          export
    the folder is tied to the database, as moving   the folder becomes a cache of the database
    the database gets a notice, which blocks it     the database gets a notice, and its inbox is closed
    the files are committed                         the files are decrypted and synced
    the folder becomes an ordinary cache            the folder loses its tie
    the notice is deleted
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import PurePath
from typing import Any

from aip.actors.database import notices
from aip.actors.database.attachment import Attachment
from aip.actors.database.orders import Orders
from aip.actors.launch import keys
from aip.actors.launch.ray_head import temp_root
from aip.actors.records.platform import refuse_half_restored

from ..base.system.forwarding import directly
from ..client.worker_roster import PINNED, Roster
from ..compute.knowledge import restore_documents
from ..consensus.postgres import inbox
from ..consensus.postgres.database import Database
from ..consensus.postgres.mirror import stored_paths
from ..consensus.postgres.tables import open_tables
from ..errors import NotFound, UsageError
from ..runtime.guard.restore_record import refuse_unsettled
from ..runtime.journal.disk import convert_journals
from ..storage import stores
from ..storage.at_rest import seal_of, sealing_of
from ..storage.at_rest.conversion import open_files
from ..storage.at_rest.settings import key_name, uses_database_key
from ..storage.environment_name import admit_to, name_of
from ..storage.settings import DATABASE_KEY, DATABASE_RECORD, DATABASE_URL, Home
from .backup.restore import sync_all

# An application's transaction that sends work to an exported database fails with this name, where its row would wait for ever.
_OPEN_INBOX = "ALTER TABLE {schema}.inbox DROP CONSTRAINT IF EXISTS aip_state_was_exported"


@contextmanager
def attached(
    home: Home, *, may_create: bool = False, of_any_environment: bool = False
) -> Iterator[Attachment]:
    """Open the database that the environment names. This does not change the folder."""
    if (database := Database.find()) is None:
        raise UsageError("no database is named", hint=f"set {DATABASE_URL} and {DATABASE_KEY}")
    with closing(Attachment(home, database, temp_root())) as attachment:
        attachment.thread.run(
            open_tables(
                attachment.machine.connection, may_create=may_create, of_any_environment=of_any_environment
            )
        )
        yield attachment


def move_in(home: Home, say: Callable[[str], None]) -> dict[str, Any]:
    """Move a stopped data directory into an empty database. The folder is a cache afterwards."""
    refuse_half_restored(home)
    refuse_unsettled(home)
    admit_to(home, runs=bool(name_of(home)))  # The new tables take this process's name.
    if not any("/" in path for path in stored_paths(f"{home.root}/")):
        raise NotFound(
            f"{home.root} has no state to import", hint="name the data directory of a stopped platform"
        )
    keys.refuse_on_nodes(home)
    if (sealing := sealing_of(home)) is not None and sealing.key == DATABASE_KEY:
        seal_of(home, sealing)  # The backup of a database may have another key than this one.
    if any(entry.state == PINNED for entry in Roster(home).entries()):
        raise UsageError(
            f"a release is pinned in {home.root}, and the database's other machines would not know that",
            hint=f"run `aip deployment unpin` on that folder, without {DATABASE_URL}; pin again after the import",
        )
    if own := next(stores.DATA.at(home).glob("*/*/*"), None):
        raise UsageError(
            f"{own.parent} has an agent's own files, which a database does not keep",
            hint="move them away first, and keep such files in a service that all machines reach",
        )
    with attached(home, may_create=True) as attachment, attachment.claimed(notices.IMPORT, say) as holder:
        holder.run(holder.commit())  # This raises if the term has ended before the notice was deleted.
    return _summary(attachment)


def move_out(home: Home, say: Callable[[str], None]) -> dict[str, Any]:
    """Move a database's state into a new folder, or into its cache. The database refuses all programs afterwards."""
    with attached(home) as attachment:
        machine, run, connection = attachment.machine, attachment.thread.run, attachment.machine.connection
        if not home.has_database and any(path != home.platform for path in home.root.glob("*")):
            run(attachment.read_notices())  # An export that has ended already says so.
            raise UsageError(
                f"{home.root} is not empty", hint="an export replaces nothing: name a new folder"
            )
        home.make()
        with attachment.claimed(notices.EXPORT, say) as holder:
            if not run(attachment.read_notices()):
                machine.note(sync=True)
                run(notices.put(connection, machine.notice(notices.EXPORT), holder.lease.token))
            run(
                connection.execute(
                    f"{_OPEN_INBOX}, ADD CONSTRAINT aip_state_was_exported CHECK (false) NOT VALID"
                )
            )
            run(Orders(home).obey(connection))
            run(holder.commit())
            if run(inbox.read(connection, inbox.MESSAGE)):
                run(connection.execute(_OPEN_INBOX))
                own = [
                    id
                    for id, notice in run(attachment.read_notices()).items()
                    if notice.event == notices.EXPORT
                ]
                run(inbox.delete(connection, own, holder.lease.token))
                raise UsageError(
                    f"messages that were sent in transactions wait in {machine.database}, and an export would lose them",
                    hint="stop their senders, run the platform until the table `inbox` is empty, and export again",
                )
    shutil.rmtree(home.platform / "workers", ignore_errors=True)  # It lists the workers of other machines.
    if uses_database_key(home) and not key_name(home):
        with directly():
            open_files(home, convert_journals, is_exported=True)
            restore_documents(home)
    paths = {part for path in map(PurePath, stored_paths(f"{home.root}/")) for part in (path, *path.parents)}
    sync_all([str(home.root / path) for path in paths])
    (home.root / DATABASE_RECORD).unlink()
    sync_all([str(home.platform)])
    return _summary(attachment)


def _summary(attachment: Attachment) -> dict[str, Any]:
    files = attachment.machine.mirror.files.values()
    return {
        "home": str(attachment.home.root),
        "database": str(attachment.machine.database),
        "files": len(files),
        "size_bytes": sum(file.size_bytes for file in files),
    }
