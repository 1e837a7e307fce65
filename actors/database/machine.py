"""This machine as the database knows it: the record that ties its folder to the database, its mirror, and its workers."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import socket
import time
import uuid
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Protocol

import msgspec

from aip.base.system import boot_id
from aip.base.system.database_health import HEALTH_FILE, DatabaseUnavailable, age_of, problem_of
from aip.base.system.private_file import write_private
from aip.consensus.file_table import File
from aip.consensus.postgres import frames
from aip.consensus.postgres.database import Connection, Database
from aip.consensus.postgres.deployment import Site, read_site
from aip.consensus.postgres.lease import EXPIRED, LEASE_S, Lease, read, renew, touch
from aip.consensus.postgres.mirror import Mirror, stored_paths
from aip.errors import Corrupt, UsageError, to_record
from aip.governance.kill import Fence
from aip.governance.session_labels import SessionLabels
from aip.runtime.guard.restore_record import last_restore
from aip.storage import stores
from aip.storage.at_rest import database_keys
from aip.storage.environment_name import set_name
from aip.storage.settings import DATABASE_RECORD, DATABASE_SCHEMA, DATABASE_URL, Home

from ..records.restored import SET_ASIDE
from . import notices

ANNOUNCE_EVERY_S = LEASE_S / 4
# The last term and chunk that a living process has seen, in `platform/`. A holder must not rewrite the folder's record, since
# the absence of that record is what keeps a folder that is being deleted from emptying the database.
SEEN = "seen.json"
SEEN_EVERY_S = 1.0
FILES = "mirror.msgpack"  # The mirror's list of files, in `platform/`, for the next process that keeps the folder.
# By each of its times, this file is older than all others. So a cleaner of old files deletes it in the same sweep as any of them,
# and the holder then stops instead of committing their removal.
OLDEST = "platform/oldest"

log = logging.getLogger("aip.database")


class Workers(Protocol):
    """The workers of an application, by the names that `aip/client/worker_roster.py` gives them."""

    def here(self) -> list[str]: ...

    def deployed(self) -> list[str]: ...

    def learn(self, elsewhere: list[str]) -> None: ...

    def is_asked(self) -> bool: ...


class Tie(msgspec.Struct, frozen=True):
    """The record that makes a folder the cache of a database."""

    home: str  # The id of the state, from the lease.
    machine: str
    # The settings files that the folder had before. The mirror leaves them alone, and they count while this machine holds.
    own: tuple[str, ...] = ()
    # The last term and chunk that this folder has seen.
    term: int = 0
    token: str = ""
    position: int = 0
    # If the folder's own process has held that term, this identifies the folder and the machine's boot.
    held_in: str = ""
    # Whether that holder has closed without the database, so that the folder may have records which are not committed yet.
    is_ahead: bool = False
    # Whether an import of this folder has not ended. The folder is then still the only whole copy of its state.
    is_moving: bool = False
    # The place and the token of a takeover that has not ended. The database may have committed it without an answer.
    asked: tuple[str, str] | None = None
    # Whether only commands have used this folder. It then has no evidence that a worker could need.
    is_of_commands: bool = False
    site: Site | None = None  # The database from which the folder was last filled.


def tie_of(home: Home) -> Tie:
    """Read a folder's record. Raises `FileNotFoundError` if the folder is no cache of a database."""
    path = home.root / DATABASE_RECORD
    try:
        return msgspec.json.decode(path.read_bytes(), type=Tie)
    except msgspec.DecodeError:
        raise Corrupt(f"{path} is damaged", hint=f"remove {home.root}, which is only a cache") from None


def _with_seen(home: Home, tie: Tie) -> Tie:
    """Return a folder's record with the last position that a process has seen."""
    with suppress(OSError, msgspec.DecodeError):
        token, position = msgspec.json.decode((home.platform / SEEN).read_bytes(), type=tuple[str, int])
        if token == tie.token and position > tie.position:
            return msgspec.structs.replace(tie, position=position)
    return tie


class Health:
    """Tells the programs that use the cache `root` of the database's health, and logs each change."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._logged: set[str] = set()  # The causes that were logged since the database has last worked.

    def report(self, problem: DatabaseUnavailable | None) -> None:
        """Record the present problem, or that there is none. One problem after another counts as one that lasts."""
        with suppress(OSError):
            if problem is None:
                (self._root / HEALTH_FILE).unlink()
            else:
                age_s = max(age_of(problem), age_of(problem_of(self._root)))
                content = msgspec.json.encode((time.time(), age_s, to_record(problem)))
                write_private(self._root / HEALTH_FILE, content, replace=True, sync=False)
        if problem is None and self._logged:
            self._logged.clear()
            log.warning("the database commits again")
        elif problem is not None and problem.message not in self._logged:
            self._logged.add(problem.message)
            log.warning("%s; work waits meanwhile", problem)


class Machine:
    """Only the process that has the folder's lock, or its launch lock while no process has the former, may call `attach`."""

    tie: Tie
    mirror: Mirror

    def __init__(self, home: Home, database: Database, workers: Workers | None) -> None:
        self.home, self.database, self.workers = home, database, workers
        self.health = Health(home.root)
        self.connection = Connection(
            database, lambda problem: None if self.is_command else self.health.report(problem)
        )
        self._announced: tuple[list[str], float] = [], 0.0
        self._learned: list[str] | None = None
        self._saved: tuple[int, int] | None = (
            None  # The inode and time of the list of files that this process has saved.
        )
        self.back_at_s = 0.0  # The event loop's time at which the database has last recovered.
        # Whether a holder ends its term during a stall, since its process is about to end.
        self.gives_up = False
        self.is_command = False
        self._seen = 0, 0.0  # The last position in `SEEN`, and when it was written.

    def attach(self, lease: Lease, *, takes_files: bool = False) -> None:
        """Read the folder's record and the mirror's list of files, or tie a new folder to the database.

        Raises `UsageError` if the folder has another state, unless `takes_files`.
        """
        home, root = self.home, self.home.root
        if hasattr(self, "tie") and self.tie.home == lease.home and not home.has_database:
            self.note()  # Another program has deleted the folder, or a part of it, while this process has kept it.
        tie = tie_of(home) if home.has_database else None
        if tie is None or (takes_files and tie.is_moving and tie.home != lease.home):
            self.tie = self._first_tie(lease, takes_files)
            self.note(sync=takes_files)
        else:
            self.tie = tie
        if self.tie.is_moving and not takes_files:
            raise UsageError(
                f"{root} is not usable yet: its import into a database has not ended",
                hint="wait for `aip database import`, or repeat it if it was interrupted",
            )
        if self.tie.home != lease.home:
            raise UsageError(
                f"{root} is the cache of another database than {self.database}, or that schema was dropped and made again",
                hint=f"check {DATABASE_URL} and {DATABASE_SCHEMA}; to go on with this database, remove the folder",
            )
        database_keys[root] = self.database.key
        if self.tie.is_of_commands and not self.is_command:
            self.note(is_of_commands=False)
        if not (root / OLDEST).exists():
            self._mark_age()
        self.tie = _with_seen(home, self.tie)
        with suppress(OSError):
            if self._saved == _identity(home.platform / FILES):
                return
        self.mirror, self._learned = Mirror(self.connection, root, self.tie.own), None
        with suppress(OSError, msgspec.DecodeError):
            place, files = msgspec.msgpack.decode(
                (home.platform / FILES).read_bytes(), type=tuple[str, dict[str, File]]
            )
            if place == self.place:  # After a power cut, a file may have its stamp without its bytes.
                self.mirror.files = files

    def _mark_age(self) -> None:
        """Make `OLDEST`. A cleaner may have been here, so all that the folder lacks must come from the database."""
        root = self.home.root
        self.note(is_ahead=False, own=tuple(path for path in self.tie.own if (root / path).exists()))
        self._saved = None
        write_private(root / OLDEST, b"", sync=False)
        os.utime(root / OLDEST, (0, 0))
        for path in stored_paths(f"{root}/"):
            with suppress(OSError):
                (root / path).chmod((root / path).stat().st_mode)  # This renews the file's ctime.

    def _first_tie(self, lease: Lease, takes_files: bool) -> Tie:
        paths = [
            path for path in stored_paths(f"{self.home.root}/") if not path.startswith(f"{stores.CODE.path}/")
        ]
        own = tuple(path for path in paths if "/" not in path)
        if (others := sorted({*paths} - {*own})) and not takes_files:
            raise UsageError(
                f"{self.home.root} has a state of its own, such as {others[0]}, which {self.database} would replace",
                hint="move that state into an empty database with `aip database import`, or set AIP_HOME to a new folder; "
                "if it is the rest of a cache whose files were deleted, remove it",
            )
        if takes_files and lease.visible:
            raise notices.has_state(self.database)
        return Tie(
            lease.home,
            uuid.uuid4().hex,
            () if takes_files else own,
            is_moving=takes_files,
            is_of_commands=self.is_command,
        )

    def notice(self, event: str) -> notices.Notice:
        by = f"{self.home.root} on {socket.gethostname()}"
        return notices.Notice(
            event, by, self.tie.machine, last_restore(self.home).restored_at_s, is_unsettled=True
        )

    @property
    def place(self) -> str:
        """A name of this folder that neither a copy of it has, nor the folder itself after the machine has restarted."""
        status = self.home.root.stat()
        return f"{boot_id()} {status.st_dev} {status.st_ino}"

    def has_held(self, lease: Lease) -> bool:
        """Return whether the lease's holder ran in this folder. It has ended then, since the caller has the folder's lock."""
        return self.tie.token == lease.token and self.tie.held_in == self.place

    def note(self, *, sync: bool = False, **changes: Any) -> None:
        """Change the folder's record."""
        self.tie = msgspec.structs.replace(self.tie, **changes)
        write_private(
            self.home.root / DATABASE_RECORD, msgspec.json.encode(self.tie), replace=True, sync=sync
        )

    def saw(self, position: int) -> None:
        """Remember a visible chunk of the folder's term, so that the folder can tell of its loss even after kill -9."""
        self.tie = msgspec.structs.replace(self.tie, position=max(position, self.tie.position))
        if self.tie.position != self._seen[0] and time.monotonic() - self._seen[1] > SEEN_EVERY_S:
            self._seen = self.tie.position, time.monotonic()
            with suppress(OSError):
                seen = msgspec.json.encode((self.tie.token, self.tie.position))
                write_private(self.home.platform / SEEN, seen, replace=True, sync=False)

    def copy_name(self, lease: Lease) -> None:
        """Show the state's name to the programs that know only this folder."""
        with suppress(OSError):
            if self.home.has_database:  # A folder that is being deleted must not come back.
                set_name(self.home, lease.deployment.environment)

    async def _has_seen_more(self, tie: Tie, lease: Lease) -> bool:
        """Return whether the database lacks what the folder has seen in it."""

        def lacks(lease: Lease) -> bool:
            if lease.token == tie.token:
                return lease.visible < tie.position
            if lease.previous == tie.token:
                return lease.began < tie.position
            return lease.term <= tie.term + 1 or lease.visible < tie.position

        # The caller's lease may be older than the folder, so only a new reading is evidence.
        return lacks(lease) and lacks(await read(self.connection))

    async def check_running(self) -> Lease:
        """Return the lease. Raises `UsageError` unless the process that keeps the folder has this database's state."""
        home, lease = self.home, await read(self.connection)
        tie = _with_seen(home, tie_of(home)) if home.has_database else None
        site = await read_site(self.connection)
        is_copy = site.is_copy_of(lease.deployment.site) and site.is_copy_of(tie.site if tie else None)
        if tie is None or is_copy or tie.home != lease.home or await self._has_seen_more(tie, lease):
            raise UsageError(
                f"a platform runs in {home.root} whose state is not in {self.database}",
                hint=f"check {DATABASE_URL} and {DATABASE_SCHEMA}, or set AIP_HOME to another folder",
            )
        database_keys[home.root] = self.database.key
        return lease

    async def check(self, lease: Lease) -> None:
        """If the database lacks what this folder has seen in it, report that there, and forget what was seen.

        A command reports nothing, since it may have been given a copy of the database. It raises `UsageError` instead of erasing
        a worker's evidence.
        """
        tie = msgspec.structs.replace(self.tie, position=max(self.tie.position, self.mirror.position))
        if not await self._has_seen_more(tie, lease):
            return
        if not self.is_command:
            await notices.put(self.connection, self.notice(notices.RESTORE))
        elif not tie.is_of_commands:
            raise UsageError(
                f"{self.database} lacks commits that {self.home.root} has seen: it is a copy, or it was restored",
                hint="set AIP_HOME to another folder; after a restore, run `aip database restored` and start the workers",
            )
        aside = self.home.root / SET_ASIDE / time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()) / "audit"
        log.warning("%s lacks commits that %s has seen in it", self.database, self.home.root)
        with suppress(OSError):  # A folder without a log, or without room, must still follow the database.
            await asyncio.to_thread(shutil.copytree, self.home.audit, aside)
            log.warning("the audit log that this folder had is kept for `aip database settle %s`", aside)
            await asyncio.to_thread(
                shutil.copytree, policy := stores.POLICY.at(self.home), aside.parent / policy.name
            )
        (self.home.platform / SEEN).unlink(missing_ok=True)
        self.mirror.position = -1
        held_in = self.tie.held_in if lease.token == self.tie.token else ""
        self.note(term=lease.term, token=lease.token, position=0, held_in=held_in, is_ahead=False)

    def adopt(self, lease: Lease) -> None:
        """Take a term as this folder's if its takeover has broken off. It has no commit, so records that are ahead still fit."""
        if self.tie.asked == (self.place, lease.token):
            self.mirror.position, is_ahead = -1, self.tie.is_ahead and lease.previous == self.tie.token
            self.note(term=lease.term, token=lease.token, held_in=self.place, is_ahead=is_ahead, asked=None)

    async def follow(self, lease: Lease, *, repairs: bool = False) -> None:
        """Bring the folder to the state of `lease`, or to a later one. With `repairs`, also look for changes made here."""
        await self.check(lease)
        self.copy_name(lease)
        self.saw(self.mirror.position)
        if lease.token != self.tie.token or self.tie.is_ahead:
            if lease.previous != self.tie.token:
                self.mirror.position = -1
            held_in = self.tie.held_in if lease.token == self.tie.token else ""
            self.note(term=lease.term, token=lease.token, held_in=held_in, is_ahead=False)
        if repairs:
            await self.mirror.repair()
        elif self.mirror.position < lease.visible:
            await self.mirror.follow()
        else:
            return
        if self.mirror.token != self.tie.token:  # Another term has begun meanwhile.
            self.note(term=self.mirror.term, token=self.mirror.token, held_in="")
        if any(path.startswith(f"{stores.KILL.path}/") for path in self.mirror.changed):
            Fence(stores.KILL.at(self.home)).announce()

    def recount(self) -> None:
        """Set the counters in shared memory from the files, before a platform starts on them."""
        with closing(SessionLabels(stores.LABELS.at(self.home))) as labels:
            labels.recount()

    def save(self) -> None:
        """Leave the mirror's list of files to the next process that keeps the folder, so that it need not read them all."""
        path = self.home.platform / FILES
        with suppress(OSError):
            if (self.home.root / DATABASE_RECORD).exists():
                self.note(position=max(self.tie.position, self.mirror.position))
                write_private(
                    path, msgspec.msgpack.encode((self.place, self.mirror.files)), replace=True, sync=False
                )
                self._saved = _identity(path)

    async def exchange_workers(self, elsewhere: list[str]) -> None:
        """Pass on the workers of the other machines, and name those of this one if they have changed or that is due."""
        if self.workers is not None and elsewhere != self._learned:
            self.workers.learn(elsewhere)
            self._learned = elsewhere
        await self.announce()

    async def is_asked(self) -> bool:
        """Return whether a worker of a newer release has asked for the platform before this call."""
        if self.workers is None:
            return False
        news = await frames.Frames(self.connection, self.tie.machine, "", is_holder=False).poll()
        await self.exchange_workers(news.workers)
        return self.workers.is_asked()

    async def announce(self, *, at_once: bool = False) -> None:
        now_s, (announced, at_s) = asyncio.get_running_loop().time(), self._announced
        if self.workers is not None and (at_once or now_s - at_s > frames.POLL_S / 2):
            here = self.workers.here()
            if here != announced or now_s - at_s > ANNOUNCE_EVERY_S:
                await frames.announce(self.connection, self.tie.machine, here, is_news=here != announced)
                self._announced = here, now_s

    async def renew(self, token: str) -> None:
        """Extend the lease, and with it this machine's last announcement."""
        await renew(self.connection, token, "" if self.workers is None else self.tie.machine)
        self._announced = self._announced[0], asyncio.get_running_loop().time()

    async def probe(self, lease: Lease) -> None:
        """Raise `DatabaseUnavailable` if there is cause to doubt that the database commits, and a write confirms that."""
        if (problem := problem_of(self.home.root)) or lease.state == EXPIRED:
            await touch(self.connection)
            self.back_at_s = asyncio.get_running_loop().time() if problem else self.back_at_s


def _identity(path: Path) -> tuple[int, int]:
    return (status := path.stat()).st_ino, status.st_mtime_ns
