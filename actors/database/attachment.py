"""A process's tie to the database of its data directory. It makes the process the folder's follower, or its holder.

    load      copies the database's files into the folder, unless another process keeps it
    look      becomes the follower if a holder lives elsewhere, and tells whether the lease is free instead
    holding   takes the lease, and commits the folder's changes until the end of the block
    claimed   does so for a command, which waits for a dead holder's lease and refuses a living one

A follower gives up the folder's lock when its holder's term ends. So the worker that takes the lease need not be the one that
has followed.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import cache

from aip.base.system.record_locks import exclusive
from aip.consensus.postgres import chunks, inbox, lease
from aip.consensus.postgres.database import AGAIN_S, Database, DatabaseUnavailable
from aip.consensus.postgres.deployment import Deployment, read_site
from aip.consensus.postgres.frames import Frames
from aip.consensus.postgres.lease import HELD, LEASE_S, RELEASED, Lease, LeaseLost, lease_clock
from aip.consensus.postgres.tables import open_tables
from aip.consensus.postgres.target import WentBack
from aip.errors import Unavailable, UsageError
from aip.storage.at_rest import memory
from aip.storage.at_rest.conversion import share_database_key
from aip.storage.settings import Home

from ..records.earlier_holders import note_earlier_holder
from ..records.platform import holder_lock_path, is_held, lease_lock_path, locked, read_record
from ..records.processes import end
from ..records.running import is_running
from . import notices
from .copies import Copies
from .follower import Follower, is_vacant
from .holder import Holder
from .loop_thread import LoopThread
from .machine import Machine, Workers, log, tie_of
from .notices import EXPORT, IMPORT, RESTORE, Notice

# The database's tickets lie this far apart, so that a machine can give further ones by itself (`worker_roster.py`).
TICKETS_APART = 1_000
RAY_HEAD = "Ray head"
TELL_EVERY_S = 2.0
STOP_FIRST = "stop it first, with `aip down` on its machine or by stopping the application's workers"
_LAST_WRITE = "SELECT extract(epoch FROM coalesce(max(written_at), now()))::float8 FROM {schema}.chunks"


class Attachment:
    """One thread at a time may call this. `on_change` is called from another thread when a role has ended."""

    is_client = False  # Whether the process only passes on the workers of its machine, and is none itself.

    def __init__(
        self,
        home: Home,
        database: Database,
        temp_root: str,
        workers: Workers | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.home, self.machine = home, Machine(home, database, workers)
        self._temp_root, self._on_change = temp_root, on_change
        self.thread, self._copies = LoopThread("aip-database"), Copies(self.machine)
        self._following: Future[None] | None = None
        self._holder: Holder | None = None  # The last one.
        self._role = ""  # A command's reason to hold: `RAY_HEAD`, `IMPORT` or `EXPORT`.

    def load(self, *, may_create: bool) -> None:
        """Check the database and its key, and fill the folder. Raises `DatabaseUnavailable` or `UsageError`."""
        self.thread.run(open_tables(self.machine.connection, may_create=may_create))
        self.home.make()
        with locked(self.home):
            self.thread.run(self.machine.check_running() if is_running(self.home) else self._catch_up())
        if may_create:
            self.thread.run(self._copies.look(found := self.thread.run(lease.read(self.machine.connection))))
            self.machine.copy_name(found)

    def deployment(self) -> Deployment:
        return self.thread.run(lease.read(self.machine.connection)).deployment

    def ticket(self) -> int:
        """Return a number that is higher than those of all workers which have started before."""
        [(number,)] = self.thread.run(self.machine.connection.execute("SELECT nextval('{schema}.tickets')"))
        return int(number) * TICKETS_APART

    def look(self) -> bool:
        """Follow the holder, unless a process on this machine does. Return whether there is none to follow, nor to wait for."""
        if (following := self._following) is not None:
            if not following.done():
                return False
            self._following = None
            following.result()
        if is_running(self.home):
            return False
        with locked(self.home), ExitStack() as lock:
            if is_running(self.home):
                return False
            try:
                found, is_free = self.thread.run(self._catch_up(probes=True))
            except DatabaseUnavailable as problem:
                self.machine.health.report(problem)
                return False
            self.machine.health.report(found.problem)
            self._refuse_ray(found)
            if not is_free:
                lock.enter_context(exclusive(holder_lock_path(self.home)))
                self._following = self.thread.begin(self._follow(found, lock.pop_all()))
                self._following.add_done_callback(lambda _: self._on_change())
            return is_free

    async def _catch_up(self, *, probes: bool = False) -> tuple[Lease, bool]:
        """Bring the folder up to date. Return the lease, and whether this machine may take it."""
        machine = self.machine
        if (stale := read_record(self.home)) is not None:
            end(self.home, stale, grace_s=1.0)
        await self.read_notices()
        machine.attach(found := await lease.read(machine.connection))
        if probes:
            await machine.probe(found)
        news = await Frames(machine.connection, machine.tie.machine, "", is_holder=False).poll()
        await machine.exchange_workers(news.workers)
        await machine.check(news.lease)
        machine.adopt(news.lease)
        has_held = machine.has_held(news.lease)
        is_stale = machine.mirror.position != news.lease.visible or machine.tie.token != news.lease.token
        if is_stale and not (has_held and machine.tie.is_ahead):
            await machine.follow(news.lease)
            machine.note(site=await read_site(machine.connection))
            machine.save()
        return news.lease, has_held or is_vacant(machine, news.lease)

    async def _follow(self, found: Lease, lock: ExitStack) -> None:
        with lock:
            lock.callback(memory.forget, self.home)
            share_database_key(self.home)
            try:
                await Follower(self.machine, found, self._temp_root).run()
            finally:
                self.machine.save()

    def _refuse_ray(self, found: Lease) -> None:
        """Keep an application's worker from a platform on Ray, also while its head is lost and not replaced yet."""
        is_worker = self.machine.workers is not None and not self.is_client
        if is_worker and found.holder.startswith(RAY_HEAD) and found.state != RELEASED:
            first = "" if found.state == HELD else "its head is lost: replace it with `aip up`, and then "
            raise Unavailable(
                f"the platform of {self.machine.database} runs on Ray",
                hint=f"{first}end it with `aip down`, or use it with aip.connect() in place of aip.embed",
            )

    async def read_notices(self) -> dict[int, Notice]:
        """Return the database's notices. Raises `UsageError` if another command moves the state, or has moved it."""
        found = await notices.read(self.machine.connection)
        own = self._role, self.home.has_database and tie_of(self.home).machine
        for notice in found.values():
            if notice.event != RESTORE and (notice.event, notice.machine) != own:
                raise notice.refusal(self.machine.database)
        return found

    @contextmanager
    def claimed(self, role: str, say: Callable[[str], None], *, stands_by: bool = False) -> Iterator[Holder]:
        """Hold the lease during the block, for a command. Raises `UsageError` if its holder lives.

        With `stands_by`, wait for the end of a living Ray head instead.
        """
        home, machine, self._role, say = self.home, self.machine, role, cache(say)
        expiry, machine.gives_up = None, role != RAY_HEAD
        with ExitStack() as held:
            while True:
                with locked(home), ExitStack() as taking:
                    if not is_running(home):
                        if (stale := read_record(home)) is not None:
                            end(home, stale, grace_s=0.0)
                        taking.enter_context(exclusive(lease_lock_path(home)))
                        held.callback((telling := self.thread.begin(self._tell(say))).cancel)
                        holder = taking.enter_context(self.holding())
                        telling.cancel()
                        if holder is not None:
                            held.push(taking.pop_all())
                            break
                    elif not (home.has_database and is_held(home)):  # A follower ends with its holder's term.
                        raise UsageError(f"a platform is running in {home.root}", hint=STOP_FIRST)
                [(name, expires)] = self.thread.run(
                    machine.connection.execute("SELECT holder, expires FROM {schema}.lease")
                )
                if None in (expiry, expires) or expiry == expires:
                    say(f"waiting up to {LEASE_S:g} s for the lease of {name}")
                elif stands_by and name.startswith(RAY_HEAD):
                    say(f"standing by for {name}")
                    while not self.look():
                        time.sleep(AGAIN_S)
                    expires = None
                else:
                    raise UsageError(
                        f"{machine.database} is held by {name}, which is running", hint=STOP_FIRST
                    )
                expiry = expires
                time.sleep(AGAIN_S)
            held.callback(setattr, machine, "gives_up", True)
            yield holder

    async def _tell(self, say: Callable[[str], None]) -> None:
        """Report how far the loading or the import of a large state has come."""
        while await asyncio.sleep(TELL_EVERY_S, True):
            with suppress(DatabaseUnavailable, AttributeError):  # The machine may have no mirror yet.
                [(stored,)] = await self.machine.connection.execute(
                    "SELECT pg_total_relation_size('{schema}.chunks')"
                )
                loaded = sum(file.size_bytes for file in [*self.machine.mirror.files.values()])
                say(
                    f"the database has {stored >> 20} MiB"
                    + f", and the folder {loaded >> 20} MiB" * bool(loaded)
                )

    @contextmanager
    def holding(self) -> Iterator[Holder | None]:
        """Hold the lease during the block, or yield None if another machine has it. The caller has the launch lock at first."""
        if sys.platform != "linux":
            raise Unavailable(
                "only Linux can hold a platform whose state is in a database, since that takes inotify",
                hint="run the application in a container, or without a database; commands such as `aip status` work from here",
            )
        self._holder = None
        try:
            holder = self._holder = self.thread.run(self._take())
        except DatabaseUnavailable as problem:
            self.machine.health.report(problem)
            raise
        try:
            yield holder
        finally:
            if holder is not None:
                # The next holder may have no evidence of its own. A loss that was reported has its notice already.
                if isinstance(holder.lost, WentBack) and not holder.lost.details.get("is_reported"):
                    with suppress(DatabaseUnavailable):
                        self.thread.run(notices.put(self.machine.connection, self.machine.notice(RESTORE)))
                self.thread.run(holder.close())

    def explains(self, error: Exception) -> bool:
        """Return whether the last takeover has failed because the database was away, and so through no fault of the release."""
        lost = None if self._holder is None else self._holder.lost
        return isinstance(error, DatabaseUnavailable) or isinstance(lost, LeaseLost)

    async def _take(self) -> Holder | None:
        machine, connection = self.machine, self.machine.connection
        await self.read_notices()
        found = await lease.read(connection)
        found.deployment.admit(machine.database, runs=self._role != EXPORT)
        machine.attach(found, takes_files=self._role == IMPORT)
        self._refuse_ray(found)
        await machine.check(found)
        machine.adopt(found)
        has_held, asked_at_s = machine.has_held(found), lease_clock()
        name = f"{self._role and f'{self._role}, '}process {os.getpid()} on {socket.gethostname()}"
        machine.note(asked=(machine.place, token := uuid.uuid4().hex))
        taken = await lease.take(connection, token, name, found.token if has_held else "")
        if taken is None:
            return None
        holder = Holder(machine, taken, asked_at_s, self._check)
        try:
            waiting = await self.read_notices()
            if machine.tie.is_moving and not any(notice.event == IMPORT for notice in waiting.values()):
                if taken.visible:
                    raise notices.has_state(machine.database)
                await notices.put(connection, machine.notice(IMPORT), taken.token)
                waiting = await self.read_notices()
            if machine.tie.is_moving or (has_held and machine.tie.is_ahead and taken.previous == found.token):
                _, files = await chunks.read_files(connection)
            else:
                await machine.follow(taken, repairs=True)
                if machine.tie.token != taken.token:  # This process was frozen, and has seen a later term.
                    raise lease.taken_over(connection)
                files = dict(machine.mirror.files)
            machine.note(
                term=taken.term,
                token=taken.token,
                held_in=machine.place,
                is_ahead=False,
                asked=None,
                site=await read_site(connection),
            )
            await asyncio.to_thread(machine.recount)
            news = await Frames(connection, machine.tie.machine, "", is_holder=False).poll()
            await machine.exchange_workers(news.workers)
            if losses := [notice for notice in waiting.values() if notice.is_new_loss(self.home)]:
                log.warning(
                    "%s has gone back in time, so work is held: see `aip restored list`", machine.database
                )
            machine.copy_name(taken)
            if is_new_copy := await self._copies.take(taken):
                losses.append(Notice(RESTORE, "a copy of the database"))
            if losses:
                [(written_at_s,)] = await connection.execute(_LAST_WRITE)
                await asyncio.to_thread(notices.hold_work, self.home, losses, written_at_s)
            for earlier in taken.unsettled:
                if earlier.partition(",")[0] not in (IMPORT, EXPORT):  # These two run no agents.
                    note_earlier_holder(self.home, earlier)
            holder.replicate(files)
            if is_new_copy:
                await holder.commit()
                await lease.change(connection, taken.token, held_at=self._copies.site)
            if taken.unsettled:
                await holder.commit()
                await lease.settle(connection, taken.token)
            if done := [id for id, notice in waiting.items() if notice.event != EXPORT]:
                await holder.commit()
                machine.note(sync=True, is_moving=False)
                await inbox.delete(connection, done, taken.token)
            holder.task(holder.watch())
        except BaseException:
            await holder.close()
            raise
        return holder

    async def _check(self, found: Lease, has_inbox: bool) -> None:
        """End the holder's term if the database has gone back in time, even while nothing is committed."""
        machine = self.machine
        if found.visible < machine.tie.position:
            raise WentBack(f"{machine.database} has lost commits that it had acknowledged")
        machine.saw(found.visible)
        machine.copy_name(found)
        await self._copies.watch(found)
        for id, notice in (await self.read_notices() if has_inbox else {}).items():
            if notice.is_new_loss(self.home):
                raise WentBack(
                    f"{machine.database} has gone back in time, as {notice.by} reports", is_reported=True
                )
            if notice.event == RESTORE:
                await inbox.delete(machine.connection, [id], found.token)

    def close(self) -> None:
        async def leave() -> None:
            with suppress(DatabaseUnavailable):
                if hasattr(self.machine, "tie"):
                    await self.machine.announce(at_once=True)

        self.thread.run(leave())
        self.thread.close(self.machine.connection.close)
