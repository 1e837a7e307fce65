"""The connection of a local client, which reconnects when the platform in its data directory is restarted.

At each start, the platform creates new sockets and writes a new file that describes it (`PlatformRecord`). The client checks
that file before a request. After a restart, it recomputes all `per_start` properties. While no platform runs, a request fails
at once, and the client never repeats a request across a restart. The exception is the takeover of an embedded platform.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

from aip.actors.ipc.peers import Peers
from aip.actors.records.platform import PlatformRecord, check_client_version, holder_lock_path, record_path
from aip.actors.records.running import FRESH_UNTIL, find, head_is_alive, sockets_of

from ..base.system import database_health
from ..base.system.ownership import OWNER
from ..errors import PlatformUnavailable
from ..storage.environment_name import admit_to
from ..storage.settings import DatabaseSettings, Home
from .lifetime import refuse_repeated_script, remaining_s, survive_forks, timed_out

if TYPE_CHECKING:
    from ..results.status import DatabaseStatus

T = TypeVar("T")

# The timeout of a request to a platform actor. Calls to agents are messages, which have their own deadlines.
ANSWER_TIMEOUT_S = 120.0
# A client sends its last audit entries when it closes. It gives up after this time if the platform does not respond.
LEAVE_TIMEOUT_S = 15.0
# The time for an application worker that hosts the platform to stop, and for the next one to take over.
TAKEOVER_S = 60.0
TAKEOVER_LOOK_S = 0.05
RESTART = "restart this program with the platform's version of AIP"

_record_path = lru_cache(record_path)


class DatabaseTie(Protocol):
    """The methods of `database.DatabaseClient` that connections use."""

    settings: DatabaseSettings

    def follow(self) -> None: ...

    def require_holder(self) -> None: ...

    def status(self) -> DatabaseStatus: ...

    def close(self) -> None: ...


class ProgramPeers(Peers):
    """A program's connections to the platform, which fail instead of waiting for a hung process or a stopped platform."""

    def __init__(self, home: Home, record: PlatformRecord) -> None:
        admit_to(home, runs=False)
        super().__init__(sockets_of(record))
        self._home = home
        self._record = record

    async def request(self, name: str, method: str, payload: bytes = b"") -> bytes:
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return await super().request(name, method, payload)
        except TimeoutError:
            raise PlatformUnavailable(f"{name} received {method} and did not answer in time") from None

    def has_platform_ended(self) -> bool:
        return not head_is_alive(self._record)

    def _give_up(self, name: str, timeout_s: float, is_late: bool) -> PlatformUnavailable | None:
        if self.has_platform_ended():
            return has_ended(self._home)
        if is_late:
            text = f"{name} of the platform in {self._home.root} does not answer"
            return PlatformUnavailable(text, peer=name)
        return None


def _own_is_alive(record: PlatformRecord) -> bool:
    """Answer like `head_is_alive` for this process's own record, but without probing a lock that this process holds."""
    from aip.actors.base.host import EMBEDDED

    if record.platform_id not in EMBEDDED:
        return head_is_alive(record)
    return os.path.isdir(record.temp_dir) and os.path.exists(_record_path(record.home))


def has_ended(home: Home) -> PlatformUnavailable:
    return PlatformUnavailable(f"the platform in {home.root} has ended, and does not answer")


@dataclass(slots=True)
class Start:
    """A client's state that lasts until the platform restarts. `parts` caches the values of the `per_start` properties."""

    record: PlatformRecord
    peers: Peers
    parts: dict[str, Any] = field(default_factory=dict)
    leaving: contextlib.AsyncExitStack = field(default_factory=contextlib.AsyncExitStack)

    async def leave(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await self.leaving.aclose()


if TYPE_CHECKING:
    from functools import cached_property as per_start
else:

    class per_start(cached_property):
        """A property of a `LocalConnection` that is computed once for each start of the platform."""

        def __get__(self, client: LocalConnection | None, owner: type | None = None) -> Any:
            if client is None:
                return self
            client._await_takeover()
            parts = client._current().parts
            # If two threads compute the property at once, `setdefault` makes both return the value that was stored first.
            if self.attrname not in parts:
                parts.setdefault(self.attrname, self.func(client))
            return parts[self.attrname]


__all__ = ["LocalConnection", "ProgramPeers", "close_parts", "has_ended", "next_part", "per_start"]


class _ClientLoop(asyncio.SelectorEventLoop):
    def time(self) -> float:
        """Read the clock in AIP's own code, for which a test does not freeze it (`adapters/frozen_clock.py`)."""
        return time.monotonic()


class LocalConnection:
    """Sends requests to the local platform from an event loop in a separate thread.

    `record` describes the running platform. If it is None, the first request looks up the platform in `home`.
    """

    _start: Start | None

    # `aip.testing.application` sets this to redirect all clients to its platform.
    test_home: ClassVar[Home | None] = None
    _test_database: ClassVar[DatabaseSettings] = DatabaseSettings()
    # The pytest plugin's empty folder, which is the `test_home` outside of `aip.testing.application`.
    _idle_home: ClassVar[Home | None] = None
    # A worker of an embedding application sets this. It tells whether a platform may take this process's requests yet.
    _is_served: ClassVar[Callable[[PlatformRecord | None], bool] | None] = None
    # Such a worker also sets this, for a send in a transaction. It keeps an older release from taking the message.
    _ask: ClassVar[Callable[[], None] | None] = None
    # The databases of the folders that are caches, for all clients of this process.
    _databases: ClassVar[dict[Home, DatabaseTie]] = {}
    _is_of_default_home = False
    _is_tunnelled = False  # Whether the platform runs on another machine.
    _named = DatabaseSettings()  # The arguments of `connect` that name a database.

    def __init__(self, home: Home, record: PlatformRecord | None) -> None:
        self._home = home
        self._is_closed = False
        self._is_lazy = record is None
        self._forget_connections()
        self._start = None if record is None else Start(record, ProgramPeers(home, record))
        survive_forks(self)

    @property
    def home(self) -> Home:
        """The data directory.

        A lazy client may have been created without a data directory. It then uses the directory of the embedded platform, even
        if `aip.embed` is called later. The cache of a database is filled at the first access.
        """
        home = self._unloaded_home
        if self._databases and home != Home.embedded and (database := self._databases.get(home)):
            database.follow()
        return home

    @home.setter
    def home(self, home: Home) -> None:
        self._home = home

    @property
    def _unloaded_home(self) -> Home:
        embedded = Home.embedded_with(self._named.schema) if self._is_of_default_home else None
        return self.test_home or embedded or self._home

    @classmethod
    def _is_between_tests(cls) -> bool:
        return cls.test_home is not None and cls.test_home == cls._idle_home

    @property
    def _sends_at_once(self) -> bool:
        return bool(self.test_home and not self._test_database.url and not self._is_between_tests())

    @property
    def _database_settings(self) -> DatabaseSettings:
        if self.test_home:
            return self._test_database
        if (home := self._unloaded_home) == Home.embedded:
            return self._named.over(Home.embedded_database)
        return self._named.over(tie.settings) if (tie := self._databases.get(home)) else self._named

    def _forget_connections(self) -> None:
        # An ordinary request makes no system call under this lock. Such a call gives up the interpreter, and in a busy process
        # all other threads would then wait for milliseconds.
        self._changing = threading.RLock()
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._start = None
        # The inode and modification time of the record file when it was last read.
        self._record_stamp = (0, 0)

    def _current(self) -> Start:
        """Return this client's state, which is renewed if the platform has restarted.

        Raises `PlatformUnavailable` if this client has not yet found a running platform.
        """
        with contextlib.suppress(FileNotFoundError):
            status = _record_path(self.home).stat()
            if (stamp := (status.st_ino, status.st_mtime_ns)) != self._record_stamp:
                with self._changing:
                    if stamp != self._record_stamp and (record := find(self.home)):
                        self._follow(record)
                        self._record_stamp = stamp
        if (start := self._start) is None:
            raise PlatformUnavailable(f"no platform runs in {self.home.root}")
        return start

    @property
    def _follows_takeovers(self) -> bool:
        """Whether this client waits for the next holder. Those of an embedding process do, and lazy clients of its platform."""
        if self.home == Home.embedded or self.home in self._databases:
            return True
        if (start := self._start) is not None:
            return self._is_lazy and start.record.is_embedded
        return os.path.exists(holder_lock_path(self.home))

    def _await_takeover(self, *, of_draining: bool = False) -> None:
        """Wait while an embedded platform is handed over to another worker. Fail at once if no worker will take it."""
        if self._is_between_tests():
            raise PlatformUnavailable(
                "no platform runs in this test, since aip.testing.plugin keeps `aip.embed` from starting one",
                hint="put the request inside `with aip.testing.application(plan=…)`, or use a fixture that does",
            )
        if not self._follows_takeovers:
            return
        limit_s = remaining_s()
        until_s = time.monotonic() + (TAKEOVER_S if limit_s is None else limit_s)
        while not self._is_closed and not self._is_ready(of_draining) and asyncio._get_running_loop() is None:
            if time.monotonic() > until_s:
                raise database_health.problem_of(self.home.root) or PlatformUnavailable(
                    f"no worker has taken over the platform in {self.home.root} in time",
                    hint="see the application's log, under the logger aip.embedded",
                )
            time.sleep(TAKEOVER_LOOK_S)

    def _is_ready(self, of_draining: bool) -> bool:
        """Return whether the embedded platform takes requests. Raises `PlatformUnavailable` if waiting would not help."""
        from aip.actors.launch.drain import was_asked

        is_served = LocalConnection._is_served if self.home == Home.embedded else None
        record = None
        with contextlib.suppress(PlatformUnavailable, OSError):
            known = self._current().record
            is_alive = _own_is_alive if is_served and known.pid == os.getpid() else head_is_alive
            record = known if is_alive(known) else None
        # The holder's own machine can still read, so only its new work is refused.
        if record is None or self._is_tunnelled or (of_draining and self._databases):
            database_health.refuse_if_stalled(self.home.root)
        is_draining = record is not None and of_draining and record.is_embedded and was_asked(record)
        if is_served is not None:
            return is_served(record) and not is_draining
        if record is not None:
            return not is_draining
        if (record := find(self.home)) is not None:
            check_client_version(record, hint=RESTART)
        elif database := self._databases.get(self.home):
            database.require_holder()
        else:
            from .worker_roster import Roster

            Roster(self.home).require_successor()
        return False

    def _across_takeover(self, repeatable: Callable[[], T]) -> T:
        """Make a request that is safe to repeat.

        With an embedded platform, repeat it if the worker that hosts the platform exits.
        """
        self._await_takeover()
        try:
            return repeatable()
        except PlatformUnavailable as problem:
            if not self._follows_takeovers or isinstance(problem, database_health.DatabaseStalled):
                raise
        with database_health.after_sending():
            self._await_takeover()
            return repeatable()

    def _follow(self, record: PlatformRecord) -> None:
        earlier = self._start
        if earlier is None or earlier.record.platform_id != record.platform_id:
            check_client_version(record, hint=RESTART)
            self._start = Start(record, ProgramPeers(self.home, record))
            self._is_tunnelled = (sockets_of(record) / FRESH_UNTIL).exists()
            if earlier is not None:
                self._begin(earlier.leave())

    @per_start
    def record(self) -> PlatformRecord:
        return self._current().record

    @per_start
    def peers(self) -> Peers:
        return self._current().peers

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        with self._changing:
            if self._running is None:
                refuse_repeated_script()
                if "greenlet" in sys.modules:
                    from .green_threads import check_client

                    check_client()
                loop = _ClientLoop()
                thread = threading.Thread(target=loop.run_forever, name="aip-client", daemon=True)
                thread.start()
                self._running = loop, thread
            return self._running[0]

    def close(self) -> None:
        """Close this client's connections. The platform keeps running."""
        with self._changing:
            was_closed, self._is_closed = self._is_closed, True
        if not was_closed and self._running is not None:
            loop, thread = self._running
            asyncio.run_coroutine_threadsafe(self._leave(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join(5.0)
            loop.close()

    async def _leave(self) -> None:
        if self._start is not None:
            await self._start.leave()
        # Cancel pending requests, or the threads that wait for them would hang once the loop has stopped.
        waiting = asyncio.all_tasks() - {asyncio.current_task()}
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        if self._start is not None:
            self._start.peers.close()

    def get(self, request: Coroutine[Any, Any, T]) -> T:
        """Run a request of an internal client and return its result, as in `platform.get(platform.broker.cancel(id))`."""
        future = self._begin(request)
        try:
            return future.result(remaining_s())
        except TimeoutError:
            if not future.cancel():
                return future.result()
            raise timed_out() from None
        except BaseException:
            future.cancel()
            raise

    def _begin(self, request: Coroutine[Any, Any, T]) -> Future[T]:
        with self._changing:
            loop = None if self._is_closed else self._loop
        context = copy_context()
        # An embedded cell closes the sockets that it owns when it ends. This client may outlive the calling agent's cell, so
        # give the request's sockets no owner.
        context.run(OWNER.set, None)
        if loop is not None:
            watched = (
                database_health.unless_stalled(request, self._unloaded_home.root)
                if self._databases
                else request
            )
            with contextlib.suppress(
                RuntimeError
            ):  # Another thread has just closed this client, and its loop.
                future = context.run(asyncio.run_coroutine_threadsafe, watched, loop)
                if self._is_closed:  # `_leave` may have missed this request.
                    future.cancel()
                return future
            watched.close()
        request.close()
        raise PlatformUnavailable(
            "this client is closed", hint="open another with `aip.connect()`", is_closed=True
        )

    def _each(self, parts: AsyncGenerator[T]) -> Generator[T]:
        """Wait for each part of a stream, as `get` does for one answer."""
        try:
            while taken := self.get(next_part(parts)):
                yield taken[0]
        finally:
            if not self._is_closed:
                self.get(close_parts(parts))


async def next_part(parts: AsyncGenerator[T]) -> list[T]:
    async for part in parts:
        return [part]
    return []


async def close_parts(parts: AsyncGenerator[Any]) -> None:
    # `aclose` raises `RuntimeError` if the generator is still running, as it is just after its reader was cancelled.
    with contextlib.suppress(RuntimeError):
        await parts.aclose()
