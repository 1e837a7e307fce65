"""A program that has the URL and the key of a platform's database, but is no worker: a command, a script or a Celery task.

Its data directory is a cache (`actors/database`). Unless another process keeps that folder, this one fills it and becomes its
follower, so that all clients find a platform there. It never takes the lease, and needs no inotify. It lasts until the process
ends, since loading the folder and opening a tunnel cost far more than a request.

A command ends at any moment, and with a follower end the requests that pass through it. So commands leave that role to a
process of its own, this module's `main`, which ends with the last command in the folder.
"""

from __future__ import annotations

import asyncio
import atexit
import fcntl
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import astuple
from pathlib import Path
from typing import IO, TypeVar

from aip.actors.clients.consensus import ReplicatorClient
from aip.actors.database.attachment import Attachment
from aip.actors.database.machine import tie_of
from aip.actors.launch.embedded import drop_inherited
from aip.actors.launch.ray_head import temp_root
from aip.actors.records.platform import OutOfReach, PlatformRecord, read_record
from aip.actors.records.running import find, is_running

from ..base.system.database_health import (
    CACHES,
    DatabaseStalled,
    DatabaseUnavailable,
    age_of,
    lasting,
    problem_of,
)
from ..base.system.private_file import try_lock
from ..consensus.postgres import lease
from ..consensus.postgres.database import Connection, Database
from ..consensus.postgres.frames import POLL_S
from ..consensus.postgres.lease import EXPIRED, HELD, Lease
from ..consensus.postgres.mirror import Mirror
from ..consensus.postgres.tables import open_tables
from ..errors import PlatformUnavailable
from ..results.status import DatabaseStatus
from ..storage.settings import DATABASE_KEY, DATABASE_SCHEMA, DATABASE_URL, DatabaseSettings, Home
from .lifetime import survive_forks
from .local_connection import TAKEOVER_LOOK_S, TAKEOVER_S, LocalConnection, ProgramPeers
from .worker_roster import Roster

T = TypeVar("T")

COMMANDS_LOCK = "commands.lock"  # Each running command has a shared lock on this file in `platform/`.


def holds(home: Home) -> bool:
    """Return whether a process in this folder holds the platform, so that its files are no copies."""
    return home.has_database and bool(tie_of(home).held_in) and is_running(home)


class DatabaseClient:
    """The tie of this process and the folder `home` to a database. It connects with its first use."""

    def __init__(self, home: Home, settings: DatabaseSettings) -> None:
        self.home, self.settings = home, settings
        self.is_command = False
        self._attached: Attachment | None = None
        self._forget_connections()
        survive_forks(self)
        atexit.register(self.close)
        CACHES.add(home.root)

    @classmethod
    def of(cls, home: Home, settings: DatabaseSettings | None = None) -> DatabaseClient | None:
        """Return this process's client for a folder. Make one for `settings`, which are those of the environment if None."""
        known = LocalConnection._databases.get(home)
        if (
            settings
            and known is not None
            and settings.over(known.settings).completed() != known.settings.completed()
        ):
            known.close()
            known = None
        if known is None and (settings := settings or DatabaseSettings.of(None, None, None)).url:
            known = LocalConnection._databases.setdefault(home, cls(home, settings))
        return known if isinstance(known, cls) else None

    def _forget_connections(self) -> None:
        if self._attached is not None:
            drop_inherited(self.home, read_record(self.home) or PlatformRecord("", "", "", 0, 0.0, "\0"))
        self._attached = None
        self._opening, self._turn = threading.RLock(), threading.Lock()
        self._stopping, self._look_now = threading.Event(), threading.Event()
        self._thread: threading.Thread | None = None
        self._problem: Exception | None = None  # Why the last attempt to follow has failed.
        self._follower: subprocess.Popen[bytes] | None = None
        self._commands: IO[bytes] | None = None

    @property
    def attachment(self) -> Attachment:
        """Raises `UsageError` for a wrong URL or key, `NotFound` for an empty database, and `DatabaseUnavailable`."""
        with self._opening:
            if self._attached is None:
                database = Database.find(*astuple(self.settings))
                assert database is not None
                attachment = Attachment(
                    self.home, database, temp_root(), Roster(self.home), self._look_now.set
                )
                try:
                    attachment.thread.run(open_tables(attachment.machine.connection, may_create=False))
                except BaseException:
                    attachment.close()
                    raise
                self._attached, attachment.is_client = attachment, True
                attachment.machine.is_command = self.is_command
            return self._attached

    @property
    def database(self) -> Database:
        return self.attachment.machine.database

    @property
    def loaded_bytes(self) -> int:
        """The size of the files that `refresh` has loaded so far, or 0 if it is not loading."""
        mirror = getattr(self._attached and self._attached.machine, "mirror", None)
        return (
            sum(file.size_bytes for file in [*mirror.files.values()]) if mirror and self._turn.locked() else 0
        )

    def run(self, statements: Callable[[Connection], Awaitable[T]]) -> T:
        async def run() -> T:
            return await statements(attachment.machine.connection)

        return (attachment := self.attachment).thread.run(run())

    def lease(self) -> Lease:
        return self.run(lease.read)

    def status(self) -> DatabaseStatus:
        found = self.lease()
        status: DatabaseStatus = {
            "name": str(self.database),
            "holder": found.holder,
            "term": found.term,
            "lease": found.state,
        }
        if problem := self.problem(found):
            status["problem"] = {"code": problem.code, "message": problem.message, "hint": problem.hint}
        return status

    def problem(self, found: Lease) -> DatabaseUnavailable | None:
        """Return why the database does not commit. Without a living holder, only a write can show that."""
        try:
            if found.state == EXPIRED:
                self.run(lease.touch)
        except DatabaseUnavailable as problem:
            return problem_of(self.home.root) or problem
        if (published := found.problem) is not None:
            return lasting(published, age_of(published))
        return problem_of(self.home.root) if is_running(self.home) else None

    def refresh(self) -> None:
        """Return once the folder has all that the database had at the start of this call. No holder needs to live."""
        home, attachment, until_s = self.home, self.attachment, time.monotonic() + TAKEOVER_S
        if self.is_command and self._commands is None:
            home.make()
            home.platform.mkdir(mode=0o700, exist_ok=True)
            self._commands = (home.platform / COMMANDS_LOCK).open("ab")
            fcntl.flock(self._commands, fcntl.LOCK_SH)
        while is_running(home):
            found = attachment.thread.run(attachment.machine.check_running())
            if holds(home) and tie_of(home).token == found.token:
                return None
            if (
                found.problem is not None
            ):  # The holder sends no answer, and has committed nothing for seconds.
                return None
            with suppress(PlatformUnavailable, TimeoutError):
                if (record := find(home)) is not None:
                    return attachment.thread.run(self._pass_through(record))
            if time.monotonic() > until_s:
                raise self.problem(found) or PlatformUnavailable(
                    f"the process that keeps {home.root} does not answer, so its files may be behind {self.database}",
                    hint="continue or end that process, or set AIP_HOME to another folder",
                )
            time.sleep(TAKEOVER_LOOK_S)
        with self._turn:
            return attachment.load(may_create=False)

    async def _pass_through(self, record: PlatformRecord) -> None:
        """Get an answer of the holder. A follower passes that on only after it has copied all earlier commits."""
        with closing(ProgramPeers(self.home, record)) as peers:
            async with asyncio.timeout(2 * lease.LEASE_S):
                await ReplicatorClient(peers).flush.within(0.0)()

    @contextmanager
    def copy(self) -> Iterator[Home]:
        """Yield a temporary folder inside the cache, with the files as the database had them at one moment of this call."""
        with tempfile.TemporaryDirectory(prefix="copy-", dir=self.home.platform) as folder:
            self.run(lambda connection: Mirror(connection, Path(folder)).follow())
            yield Home(Path(folder))

    def follow(self) -> None:
        """Fill the folder, and keep it up to date from now on."""
        with self._opening:
            if self._thread is None:
                self.refresh()
                self._thread = threading.Thread(
                    target=self._keep_following, args=(self.attachment,), name="aip-follower", daemon=True
                )
                self._thread.start()

    def await_follower(self) -> None:
        """Wait until writes and requests can reach the holder, if one lives."""
        until_s = time.monotonic() + 2 * lease.LEASE_S
        with suppress(OutOfReach):  # The command reports that, if it needs the platform.
            while (
                find(self.home) is None
                and self._may_live()
                and not self.lease().problem
                and time.monotonic() < until_s
            ):
                time.sleep(TAKEOVER_LOOK_S)

    def _may_live(self) -> bool:
        """Return whether the lease lasts. A holder in this folder is known to have ended even before that."""
        found, tie = self.lease(), tie_of(self.home)
        return found.state == HELD and not (
            tie.held_in and tie.token == found.token and not is_running(self.home)
        )

    def _keep_following(self, attachment: Attachment) -> None:
        while not self._stopping.is_set():
            self._look_now.clear()
            try:
                self._look(attachment)
                self._problem = None
            except Exception as error:  # noqa: BLE001 - `require_holder` raises it
                self._problem = error
            self._look_now.wait(POLL_S)

    def _look(self, attachment: Attachment) -> None:
        if not self.is_command:
            with self._turn:
                attachment.look()
        elif (self._follower is None or self._follower.poll() is not None) and not is_running(self.home):
            database = attachment.machine.database
            named = {DATABASE_URL: database.url, DATABASE_KEY: database.key, DATABASE_SCHEMA: database.schema}
            self._follower = subprocess.Popen(  # noqa: S603 - this module, in this interpreter
                [sys.executable, "-P", "-m", __name__],
                env=os.environ | {"AIP_HOME": str(self.home.root), **named},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C is meant for one command only.
            )

    def require_holder(self) -> None:
        """Raise `PlatformUnavailable` unless a holder lives, or a worker on any machine may take its place."""
        if self._problem is not None:
            raise self._problem
        if self.is_command and isinstance(stall := self.problem(self.lease()), DatabaseStalled):
            raise stall
        if self._may_live():
            return
        try:
            Roster(self.home).require_successor()
        except PlatformUnavailable as problem:
            raise PlatformUnavailable(
                problem.message.replace(str(self.home.root), str(self.database)),
                hint=f"{problem.hint}; a platform on Ray starts with `aip up`",
            ) from None

    def close(self) -> None:
        self._stopping.set()
        self._look_now.set()
        if self._thread is not None:
            self._thread.join()
        for opened in self._attached, self._commands:
            if opened is not None:
                opened.close()
        self._attached = self._commands = None
        if LocalConnection._databases.get(self.home) is self:
            del LocalConnection._databases[self.home]
            CACHES.discard(self.home.root)


def main() -> None:
    """Keep the folder for as long as commands run in it. The next command waits until this process has let go of it."""
    home = Home.find()
    with (home.platform / COMMANDS_LOCK).open("ab") as commands:
        if not try_lock(commands) and (client := DatabaseClient.of(home)) is not None:
            client.attachment.machine.is_command = True
            client.follow()
            fcntl.flock(commands, fcntl.LOCK_EX)
            client.close()


if __name__ == "__main__":
    main()
