"""Rows of the inbox that concern the whole state: it is being imported, it was exported, or it has gone back in time.

Every taker of the lease reads these rows after the takeover, and a holder finds them with its next poll.

    notice    written by                                      effect
    import    `aip database import`, until it has finished    only that command, from that folder, may use the database
    export    `aip database export`, for good                 the same
    restore   an operator, or a folder that has seen more     a holder stops; the next one holds the work as after
              than the database has                           `aip restore`, and then deletes the row

A folder's notice of a restore names the last restore that the folder knows. If the state has a later one, the folder has not
followed the database since, so it has only seen the loss for which work was held already. Such a notice changes nothing.
"""

from __future__ import annotations

import time
from contextlib import closing

import msgspec

from aip.consensus.postgres import inbox, lease
from aip.consensus.postgres.database import Connection, Database
from aip.consensus.postgres.tables import drop_statement
from aip.errors import UsageError
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.segments import is_log, log_path
from aip.runtime.guard.restore_record import AFTER_S, last_restore
from aip.storage.settings import DATABASE_SCHEMA, Home

from ..records.restored import audit_signer, write_restore

KIND = "notice"
IMPORT, EXPORT, RESTORE = "import", "export", "restore"


class Notice(msgspec.Struct, frozen=True):
    event: str
    by: str  # A person, or a folder with its host.
    machine: str = ""  # The id of that folder.
    known_s: float | None = (
        None  # The time of the last restore that the folder knows. An operator gives none.
    )
    is_unsettled: bool = False  # Whether no platform may start before `aip database settle`.

    def is_new_loss(self, home: Home) -> bool:
        return self.event == RESTORE and (
            self.known_s is None or self.known_s >= last_restore(home).restored_at_s
        )

    def refusal(self, database: Database) -> UsageError:
        drop = f"drop AIP's tables: {drop_statement(database.schema)}"
        if self.event == IMPORT:
            return UsageError(
                f"{database} is not usable yet: the import of {self.by} has not ended",
                hint=f"wait for `aip database import`, or repeat it if it was interrupted; to give it up, {drop}",
            )
        return UsageError(
            f"{database} was exported to {self.by}, and running it too would do work twice",
            hint=f"use that folder, and repeat `aip database export` if it was interrupted; to use the database anew, {drop}",
        )


def has_state(database: Database) -> UsageError:
    return UsageError(
        f"{database} has a state already, and an import replaces nothing",
        hint=f"use another {DATABASE_SCHEMA}",
    )


async def read(connection: Connection) -> dict[int, Notice]:
    """Return the notices by the ids of their rows."""
    return {
        row.id: msgspec.json.decode(inbox.opened(connection.database, KIND, row), type=Notice)
        for row in await inbox.read(connection, KIND)
    }


async def put(connection: Connection, notice: Notice, token: str | None = None) -> None:
    """Store a notice durably. With `token`, raise `LeaseLost` instead if that term has ended."""
    if not await connection.execute(
        f"""WITH held AS (SELECT FROM {{schema}}.lease WHERE {lease.THE_ROW} AND token = coalesce(%(token)s, token) FOR UPDATE)
            INSERT INTO {{schema}}.inbox (kind, data) SELECT %(kind)s, %(data)s FROM held RETURNING {lease.DURABLY}""",  # noqa: S608
        inbox.sealed(connection.database, KIND, msgspec.json.encode(notice)) | {"token": token},
    ):
        raise lease.taken_over(connection)


def hold_work(home: Home, losses: list[Notice], written_at_s: float) -> None:
    """Write the hold and its audit entry, for a state whose last commit was at `written_at_s`. No platform runs yet."""
    known_s = max(last_restore(home).restored_at_s, *(loss.known_s or 0.0 for loss in losses))
    is_unsettled = last_restore(home).is_unsettled or any(loss.is_unsettled for loss in losses)
    write_restore(home, written_at_s, is_held=True, is_unsettled=is_unsettled, after_s=known_s + AFTER_S)
    if is_log(log_path(home.audit)):
        with closing(LogWriter(home.audit, audit_signer(home))) as log:
            detail = {"by": ", ".join(sorted({loss.by for loss in losses})), "taken_at": written_at_s}
            log.enter(time.time(), "home.restored", "database", detail)
            log.sync()
