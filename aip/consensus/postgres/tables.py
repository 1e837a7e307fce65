"""The tables of AIP's schema. An ordinary role can make them, and they need no extension."""

from __future__ import annotations

import uuid
from contextlib import suppress

from ...errors import FromLater, NotFound, UsageError
from ...storage.environment_name import TEST_ENVIRONMENT
from ...storage.settings import DATABASE_KEY, DATABASE_SCHEMA, DATABASE_URL
from .database import Connection, DatabaseUnavailable
from .deployment import COLUMN, GUARDED_FORMAT, PLAIN_FORMAT, decode

FORMAT = (
    GUARDED_FORMAT  # The latest. A state gets a later one only once an earlier AIP would misread its tables.
)

_CREATE = """
SELECT pg_advisory_xact_lock(hashtext('{schema}'));
DO $$ BEGIN
  -- CREATE SCHEMA IF NOT EXISTS would need a privilege on the database, even if an administrator has made the schema.
  IF to_regnamespace('{schema}') IS NULL THEN CREATE SCHEMA {schema}; END IF;
  IF to_regclass('{schema}.lease') IS NOT NULL THEN RETURN; END IF;
  CREATE TABLE {schema}.lease (
    format int NOT NULL,
    home text NOT NULL,                     -- The random id of this state.
    key_id text NOT NULL,
    term bigint NOT NULL DEFAULT 0,
    token text NOT NULL DEFAULT '',         -- The random id of the term. A restored database may repeat a term's number.
    previous text NOT NULL DEFAULT '',      -- The token of the term before.
    holder text NOT NULL DEFAULT '',
    unsettled text[] NOT NULL DEFAULT '{}', -- Earlier holders that may still run, until the files name them.
    expires timestamptz,                    -- NULL after a clean stop.
    began bigint NOT NULL DEFAULT 0,        -- The last visible chunk when the term began.
    stored bigint NOT NULL DEFAULT 0,       -- The last chunk.
    visible bigint NOT NULL DEFAULT 0,      -- The last chunk of a whole round.
    horizon bigint NOT NULL DEFAULT 0,      -- The removals of files up to this chunk are forgotten.
    deployed text[] NOT NULL DEFAULT '{}',  -- The releases that have run last.
    deployment jsonb NOT NULL DEFAULT '{}'  -- See `deployment.py`.
  ) WITH (fillfactor = 10, autovacuum_vacuum_scale_factor = 0);
  CREATE TABLE {schema}.chunks (
    number bigint PRIMARY KEY,
    path text COLLATE "C" NOT NULL,
    blob bigint NOT NULL,                   -- The number of the first chunk of this version of the file.
    start bigint NOT NULL,                  -- The offset in the file, or -1 for its removal.
    written_at timestamptz NOT NULL DEFAULT now(),
    summary bytea NOT NULL,
    data bytea NOT NULL
  ) WITH (autovacuum_vacuum_scale_factor = 0.05, toast.autovacuum_vacuum_scale_factor = 0.05);
  ALTER TABLE {schema}.chunks ALTER data SET STORAGE EXTERNAL;  -- Encrypted bytes cannot be compressed.
  CREATE INDEX ON {schema}.chunks (path, number);
  CREATE INDEX ON {schema}.chunks (written_at) WHERE start < 0;
  CREATE TABLE {schema}.inbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    kind text NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    due_at timestamptz NOT NULL DEFAULT '-infinity',
    refusal text,                           -- The code of the error with which the platform has refused the row.
    data bytea NOT NULL
  ) WITH (autovacuum_vacuum_scale_factor = 0);
  CREATE INDEX ON {schema}.inbox (kind, id);
  -- Losing a frame is like losing a connection, so its commit need not wait for a disk.
  CREATE UNLOGGED TABLE {schema}.frames (
    id bigint GENERATED ALWAYS AS IDENTITY,
    recipient text NOT NULL,
    sender text NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now(),
    data bytea NOT NULL,
    PRIMARY KEY (recipient, id)
  ) WITH (autovacuum_vacuum_scale_factor = 0);
  ALTER TABLE {schema}.frames ALTER data SET STORAGE EXTERNAL;
  CREATE TABLE {schema}.machines (id text PRIMARY KEY, workers text[] NOT NULL, expires timestamptz NOT NULL);
  CREATE SEQUENCE {schema}.tickets;
  INSERT INTO {schema}.lease (format, home, key_id, deployment)
  VALUES (%d, '%s', '%s', jsonb_build_object('environment', '%s'));
END $$
"""
_IS_MIGRATED = """(
  SELECT count(*) = 2 FROM pg_attribute WHERE attrelid = '{schema}.lease'::regclass AND attname IN ('stall', 'deployment')
)"""
# An earlier AIP works on with the migrated tables, and this one without the migration. While ALTER TABLE waits for its lock, as
# behind pg_dump, no renewal passes. So it gives up soon.
_MIGRATE = f"""
DO $$ BEGIN
  SET LOCAL lock_timeout = '300 ms';
  LOCK {{schema}}.lease;
  IF {_IS_MIGRATED} THEN RETURN; END IF;
  ALTER TABLE {{schema}}.lease ADD IF NOT EXISTS stall jsonb;  -- Why the holder cannot commit, under its token.
  ALTER TABLE {{schema}}.lease ADD IF NOT EXISTS deployment jsonb NOT NULL DEFAULT '{{}}';
  -- An administrator may have added a key for logical replication.
  IF NOT EXISTS (SELECT FROM pg_index WHERE indrelid = '{{schema}}.lease'::regclass AND indisprimary) THEN
    ALTER TABLE {{schema}}.lease ADD PRIMARY KEY (home);
  END IF;
END $$"""


def drop_statement(schema: str) -> str:
    """Return the statements that remove AIP's tables. The schema may have others, and may be the application's own."""
    tables = ", ".join(f'"{schema}".{name}' for name in ("lease", "chunks", "inbox", "frames", "machines"))
    return f'DROP TABLE {tables}; DROP SEQUENCE "{schema}".tickets'


async def is_migrated(connection: Connection) -> bool:
    return await connection.execute(f"SELECT {_IS_MIGRATED}") == [(True,)]


async def migrate(connection: Connection) -> bool:
    """Bring the tables of an earlier AIP up to date. Return False if that is not possible now."""
    with suppress(DatabaseUnavailable):
        if not await is_migrated(connection):
            await connection.execute(_MIGRATE)
        return True
    return False


async def open_tables(connection: Connection, *, may_create: bool, of_any_environment: bool = False) -> None:
    """Check that the database has AIP's tables, in a known format, under this key and for this process's environment.

    `may_create` is for a process that runs the state. It makes or migrates the tables.
    """
    database = connection.database
    key_id = database.seal.key_id.hex()
    if await connection.execute("SELECT to_regclass('{schema}.lease') IS NULL") == [(True,)]:
        if not may_create:
            raise NotFound(
                f"{database} has no state of AIP",
                hint=f"check {DATABASE_URL} and {DATABASE_SCHEMA}, or start the application first",
            )
        name = "" if database.environment == TEST_ENVIRONMENT else database.environment
        await connection.execute(
            _CREATE % (GUARDED_FORMAT if name else PLAIN_FORMAT, uuid.uuid4().hex, key_id, name)
        )
    [(version, stored_key_id, facts)] = await connection.execute(
        f"SELECT format, key_id, {COLUMN} FROM {{schema}}.lease"  # noqa: S608 - only constants
    )
    if version > FORMAT:
        raise FromLater(
            f"a later version of AIP has used {database}: its tables have format {version}, and this AIP knows {FORMAT}",
            hint="install the version of AIP that wrote it, or a later one",
        )
    if stored_key_id != key_id:
        raise UsageError(
            f"{database} is encrypted under another key than the present value of {DATABASE_KEY}",
            hint=f"provide the key with which it was made; another application needs its own {DATABASE_SCHEMA}",
        )
    if not of_any_environment:
        decode(facts).admit(database, runs=may_create)
    if may_create:
        await migrate(connection)
