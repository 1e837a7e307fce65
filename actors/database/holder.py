"""The role of the machine that has the lease: it commits its folder's changes, and serves the other machines.

Guarantees
  - `flush` returns once the database has all that was written before, and only while the lease lasts by this machine's clock.
    Once the lease is lost it never returns, so nothing more is acknowledged and no further effect begins.
  - A frame for another machine leaves only after a `flush`.

The replicator reads files on its event loop, so it has a thread and a connection of its own. The lease and the tunnels share
the machine's.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from dataclasses import asdict
from functools import partial
from typing import Any

from aip.base.system import forwarding
from aip.base.system.database_health import FAIL_AFTER_S, age_of
from aip.compute.imported_code import HeldCode
from aip.consensus.file_table import File
from aip.consensus.postgres import frames, inbox, lease, tables
from aip.consensus.postgres.database import AGAIN_S, Connection, DatabaseUnavailable
from aip.consensus.postgres.lease import LEASE_S, MARGIN_S, RENEW_EVERY_S, Lease, LeaseLost, lease_clock
from aip.consensus.postgres.target import DatabaseTarget
from aip.consensus.replicator import Replicator
from aip.errors import to_record
from aip.runtime.journal.replicated import Replicas
from aip.storage.settings import DATABASE_RECORD

from ..clients.consensus import ReplicationStatus, ReplicatorClient
from ..ipc.link import VISITOR_FILE, Endpoint
from ..ipc.peers import REPLICATOR
from ..records.platform import PlatformRecord
from ..records.running import DRAIN_ASKED, sockets_of
from .loop_thread import LoopThread, cancelled
from .machine import OLDEST, Machine
from .orders import Orders
from .sent_rows import SentRows
from .tunnel import END, Facts, Tunnel, decode
from .writes import Session, WriteServer

TIDY_EVERY_S = 30.0
SILENT_S_MAX = 30.0  # The tunnel of a machine that has sent no frame for this long is ended.
LAST_FRAMES_WITHIN_S = 1.0


class Holder:
    """Holds the term of `held`, which was asked for at `asked_at_s` by `lease_clock`. It lives on the machine's event loop.

    `check` gets each reading of the lease, and whether the inbox may have rows. It raises an error to end the term.
    """

    _replicator: Replicator
    _target: DatabaseTarget

    def __init__(
        self,
        machine: Machine,
        held: Lease,
        asked_at_s: float,
        check: Callable[[Lease, bool], Awaitable[None]],
    ) -> None:
        self.machine, self.lease = machine, held
        self.lost: Exception | None = None  # Why this process no longer holds the platform.
        self.on_lost: Callable[[], None] = lambda: None  # Any thread may call this, once.
        self._check, self._is_polling = check, False
        self.replicas: Replicas = _SharedReplicas(self.flush)
        self._loop = asyncio.get_running_loop()
        self._ends_at_s = asked_at_s + LEASE_S - MARGIN_S
        self._frames = frames.Frames(machine.connection, machine.tie.machine, held.token, is_holder=True)
        self._orders = Orders(machine.home)
        self._orders.hold_until(self._ends_at_s)
        self._inbox_has_rows, self._inbox_has_messages = asyncio.Event(), asyncio.Event()
        self._commits: LoopThread | None = None
        self._connection = Connection(machine.database)
        self._endpoint: Endpoint | None = None
        self._writes: WriteServer | None = None
        self._has_closed = False
        self._tunnels: dict[str, tuple[Tunnel, asyncio.Task[None]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.task(self._renew())
        self.task(self._watch_lease())

    def task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work for as long as this holder lasts. Its failure ends the term."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(self._lose_if_failed)
        return task

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Wait, in another thread, for a method of this holder."""
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _lose_if_failed(self, task: Any) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.lose(error)

    def lose(self, cause: Exception) -> None:
        if self.lost is None:
            self.lost = cause
            self.on_lost()

    # The lease

    def holds(self) -> bool:
        if lease_clock() >= self._ends_at_s:
            self.lose(
                LeaseLost(f"this worker has not reached {self.machine.database} for {LEASE_S - MARGIN_S:g} s")
            )
        return self.lost is None

    async def _watch_lease(self) -> None:
        while self.holds():  # noqa: ASYNC110 - the event loop's clock stands still while the machine sleeps
            await asyncio.sleep(min(RENEW_EVERY_S, self._ends_at_s - lease_clock()))

    async def _renew(self) -> None:
        machine, is_published = self.machine, False
        while self.holds():
            asked_at_s = lease_clock()
            try:
                await machine.renew(self.lease.token)
                self._ends_at_s = asked_at_s + LEASE_S - MARGIN_S
                self._orders.hold_until(self._ends_at_s)
                await machine.announce(at_once=True)
            except DatabaseUnavailable as problem:
                machine.health.report(problem)
                await asyncio.sleep(AGAIN_S)
                continue
            stall = self._connection.stall() or machine.connection.stall()
            machine.health.report(stall)
            if machine.gives_up and age_of(stall) >= FAIL_AFTER_S:
                raise LeaseLost(str(stall))
            with suppress(DatabaseUnavailable):
                if is_published := is_published or stall is not None:
                    await lease.publish(machine.connection, self.lease.token, stall)
                    is_published = stall is not None
            await asyncio.sleep(RENEW_EVERY_S)

    async def watch(self) -> None:
        """Check the database until the polls of `serve` do so."""
        while await asyncio.sleep(frames.POLL_S, True) and self.holds() and not self._is_polling:
            with suppress(DatabaseUnavailable):
                if (found := await lease.read(self.machine.connection)).token == self.lease.token:
                    await self._check(found, True)

    # Commits

    def replicate(self, files: dict[str, File]) -> None:
        """Begin to commit the folder's changes. `files` is what the database has."""
        from aip.consensus.watcher import HomeWatcher  # Only Linux has its inotify.

        async def commit() -> None:
            with closing(watcher):
                await self._replicator.run()

        async def tidy() -> None:
            ticks, is_migrated = 0, False
            while True:
                await asyncio.sleep(RENEW_EVERY_S)
                with suppress(DatabaseUnavailable):
                    is_due = (ticks := ticks + 1) % (TIDY_EVERY_S // RENEW_EVERY_S) == 0
                    await self._target.tidy(removals_too=is_due)
                    if is_due:
                        await frames.forget_old(connection)
                        is_migrated = is_migrated or await tables.migrate(connection)

        connection = self._connection
        watcher = HomeWatcher(self.machine.home.root, marks=(DATABASE_RECORD, OLDEST), with_keys=True)
        self._target = DatabaseTarget(
            connection, self.lease.token, self.lease.visible, files, self._orders.obey
        )
        self._replicator = Replicator(watcher, None, self._target, watcher.removal_pause_s)
        self._commits = LoopThread("aip-commits")
        for work in commit(), tidy():
            self._commits.begin(work).add_done_callback(self._lose_if_failed)
        forwarding.HELD[self.machine.home.root.resolve()] = self._session

    def _session(self) -> Session:
        def commit() -> None:
            if (commits := self._commits) is not None:
                with suppress(Exception):  # The lease is lost, or this holder has closed meanwhile.
                    return commits.begin(self.commit()).result(forwarding.ANSWER_WITHIN_S)
            raise forwarding.unconfirmed()

        return Session(self.machine.home, commit)

    async def flush(self) -> None:
        """Wait until the database has all that was written before this call. Any event loop may call this."""
        if self.lost is None and (commits := self._commits) is not None:
            await asyncio.wrap_future(commits.begin(self._replicator.flush()))
        if not self.holds() or self._has_closed:
            await asyncio.Future()  # The platform's processes are being stopped, and the caller with them.

    async def commit(self) -> None:
        """Do as `flush` does, but raise the cause if the lease is lost."""
        flushed = asyncio.ensure_future(self.flush())
        try:
            while not (await asyncio.wait([flushed], timeout=AGAIN_S))[0]:
                if self.lost is not None:
                    raise self.lost
        finally:
            flushed.cancel()

    async def open_endpoint(self, record: PlatformRecord) -> None:
        """Answer as the platform's replicator, for the processes and programs that wait for a commit."""

        async def progress() -> ReplicationStatus:
            problem = self.lost or self._connection.stall()
            replicator = self._replicator
            return ReplicationStatus(
                replicator.batches, replicator.sent_bytes, None if problem is None else to_record(problem)
            )

        self._endpoint = Endpoint(
            ReplicatorClient.flush.by(self.flush) | ReplicatorClient.progress.by(progress)
        )
        await self._endpoint.open(sockets_of(record) / f"{REPLICATOR}.s")
        self._writes = WriteServer(self.machine.home, sockets_of(record), self._session)

    # Other machines

    async def serve(self, record: PlatformRecord) -> None:
        """Commit the start of the platform, and let other machines reach it."""
        machine = self.machine
        await self._orders.obey(machine.connection)
        await self.commit()
        if machine.workers is not None:
            statement = f"UPDATE {{schema}}.lease SET deployed = %(deployed)b::text[] WHERE {lease.IN_TERM}"  # noqa: S608
            await machine.connection.execute(
                statement, {"deployed": machine.workers.deployed(), "token": self.lease.token}
            )
        self.task(self._frames.listen())
        self.task(self._receive(record))
        self.task(self._empty_inbox())
        self.task(SentRows(machine, self.lease.token, record).run(self._inbox_has_messages))

    async def _empty_inbox(self) -> None:
        while await self._inbox_has_rows.wait():
            self._inbox_has_rows.clear()
            with suppress(DatabaseUnavailable):
                if done := {*self._orders.obeyed}:
                    await self.flush()
                    await inbox.delete(self.machine.connection, done, self.lease.token)
                    self._orders.obeyed -= done

    async def _receive(self, record: PlatformRecord) -> None:
        sockets, code = sockets_of(record), HeldCode.of(self.machine.home, record.platform_id)
        texts = json.dumps(asdict(record)).encode(), json.dumps(code._asdict()).encode() if code else b""
        files = {VISITOR_FILE: (sockets / VISITOR_FILE).read_bytes()}

        def facts() -> Facts:
            return Facts(
                texts[0], files | ({DRAIN_ASKED: b""} if (sockets / DRAIN_ASKED).exists() else {}), texts[1]
            )

        self._is_polling, active_at_s = True, 0.0
        while self.holds():
            with suppress(DatabaseUnavailable):
                news = await self._frames.poll()
                if news.lease.token != self.lease.token:
                    raise lease.taken_over(self.machine.connection)
                await self._check(news.lease, news.has_inbox)
                for sender, content in news.frames:
                    frame = decode(content)
                    if sender not in self._tunnels and frame.number == 1:
                        await (tunnel := Tunnel(sockets, sender, facts)).open()
                        self._tunnels[sender] = tunnel, self.task(tunnel.run(partial(self._send, sender)))
                    if sender in self._tunnels:
                        await self._tunnels[sender][0].receive(frame)
                    elif frame.number:
                        await self._frames.send(sender, END)
                if news.has_inbox:
                    active_at_s = self._loop.time()
                    await self._orders.obey(self.machine.connection)
                    self._inbox_has_rows.set()
                    self._inbox_has_messages.set()
                await self.machine.exchange_workers(news.workers)
            for sender, (tunnel, _) in [*self._tunnels.items()]:
                active_at_s = max(active_at_s, tunnel.active_at_s)
                if tunnel.has_ended or self._loop.time() - tunnel.heard_at_s > SILENT_S_MAX:
                    self._tunnels.pop(sender)[0].end()
            await self._frames.pause(active_at_s)

    async def _send(self, recipient: str, frame: bytes) -> None:
        await self.flush()
        await self._frames.send(recipient, frame)

    async def close(self) -> None:
        """Commit the last changes and release the lease, as far as the database allows. The platform has stopped."""
        machine, commits = self.machine, self._commits
        forwarding.HELD.pop(machine.home.root.resolve(), None)
        if self._writes is not None:
            self._writes.close()
        with suppress(Exception):  # `lost` has the cause.
            if commits is not None:
                await self.commit()
        for tunnel, _ in self._tunnels.values():
            tunnel.end()
        if self._tunnels and self.lost is None:
            await asyncio.wait(
                [sending for _, sending in self._tunnels.values()], timeout=LAST_FRAMES_WITHIN_S
            )
        if self.lost is not None:
            machine.connection.sever()
        await cancelled(*self._tasks)
        if self._endpoint is not None:
            self._endpoint.abort()
        if commits is not None:
            self._has_closed, self._commits = True, None
            commits.loop.call_soon_threadsafe(self._connection.sever)
            commits.close(self._connection.close)
            is_cut_off = type(self.lost) is LeaseLost
            with suppress(OSError):
                if (machine.home.root / DATABASE_RECORD).exists():
                    machine.note(position=self._target.visible, is_ahead=is_cut_off)
            machine.mirror.files, machine.mirror.position = dict(self._replicator.sent), -1
            machine.save()
        if type(self.lost) is not LeaseLost:
            with suppress(DatabaseUnavailable):
                await lease.release(machine.connection, self.lease.token)


class _SharedReplicas(Replicas):
    """The `Replicas` of all the processes of an embedded platform, which run on several event loops."""

    def __init__(self, flush: Callable[[], Awaitable[None]]) -> None:
        super().__init__(flush)
        self._flush = flush

    def flushed(self) -> asyncio.Future[None]:
        return asyncio.ensure_future(self._flush())
