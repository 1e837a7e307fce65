"""One worker process of an application that embeds the platform.

One worker, the *holder*, has the data directory's lock and runs the platform. The other workers are its clients.

Each worker has a thread that watches the holder. When the holder exits, the first worker to get the lock takes over. That
worker starts the platform from the journals, and deploys its own imported code. A forked child of a worker is only a client.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: F401 - see the last line
from contextlib import ExitStack
from functools import partial
from typing import ClassVar

from aip.actors.launch.embedded import HostType, drop_inherited, holding
from aip.actors.launch.embedded_host import EmbeddedHost
from aip.actors.records.platform import read_record
from aip.actors.records.running import find

from ...compute.bundle import renewed
from ...errors import Unavailable, UsageError
from ...storage.settings import Home
from .application import PlanSource, imported

LOOK_EVERY_S = 0.1
START_AGAIN_S = 5.0  # The pause before a failed takeover is retried.
# How often a worker marks its packed code as in use. A standby worker's code may not be deployed yet, so garbage collection
# would otherwise delete that code.
RENEW_EVERY_S = 60.0

_log = logging.getLogger("aip.embedded")


class Worker:
    """A worker of an embedding application. The constructor returns once the platform responds.

    A process can have only one worker, because agents find their data directory through `Home.find`.
    """

    current: ClassVar[Worker | None] = None
    # Keeps the parent's worker alive after a fork, so that the child never finalizes it.
    _inherited: ClassVar[list[Worker]] = []
    _opening = threading.Lock()

    def __init__(self, home: Home, plan: PlanSource, host_type: HostType = EmbeddedHost) -> None:
        self._host_type = host_type
        self.home = home
        self._stopping = threading.Event()
        self._ready: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="aip-worker", daemon=True)
        self._opened = ExitStack()
        self._holding = ExitStack()
        with Worker._opening:
            if Worker.current is not None:
                raise UsageError(
                    f"this process embeds the platform of {Worker.current.home.root} already",
                    hint="call aip.embed once, and reach it elsewhere with aip.connect()",
                )
            Worker.current, Home.embedded = self, home
        try:
            self._application = self._opened.enter_context(imported(home, plan))
            self._thread.start()
            self._ready.result()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        if Worker.current is self:
            self._stopping.set()
            if self._thread.ident is not None:
                self._thread.join()
            self._opened.close()
            Worker.current = Home.embedded = None

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._hold_or_stand_by()
            except Exception as error:  # noqa: BLE001 - it is raised by the constructor, or logged
                if not self._ready.done():
                    self._ready.set_exception(error)
                    return
                _log.exception("this worker cannot take over the platform in %s", self.home.root)
                self._stopping.wait(START_AGAIN_S)

    def _hold_or_stand_by(self) -> None:
        application = self._application
        with self._holding:
            host = self._holding.enter_context(
                holding(
                    self.home,
                    application.code,
                    application.deploy,
                    partial(application.host, self._host_type),
                )
            )
            if host is not None:
                _log.info("this worker holds the platform in %s", self.home.root)
            elif not self._can_join():
                return
            if not self._ready.done():
                self._ready.set_result(None)
            renewed_at_s = time.monotonic()
            while not self._stopping.wait(LOOK_EVERY_S):
                if find(self.home) is None if host is None else host.has_failed:
                    return
                if time.monotonic() - renewed_at_s > RENEW_EVERY_S:
                    renewed(application.code.bundle)
                    renewed_at_s = time.monotonic()

    def _can_join(self) -> bool:
        """Return whether a platform is running in the data directory. Raises `Unavailable` if that platform uses Ray."""
        if (record := find(self.home)) is not None and not record.is_embedded:
            raise Unavailable(
                f"the platform of {self.home.root} runs on Ray",
                hint="end it with `aip down`, or use it with aip.connect() in place of aip.embed",
            )
        return record is not None


def _after_fork() -> None:
    worker, Worker.current, Worker._opening = Worker.current, None, threading.Lock()
    if worker is not None:
        Worker._inherited.append(worker)
        if (record := read_record(worker.home)) is not None:
            drop_inherited(worker.home, record)


def _at_exit() -> None:
    if Worker.current is not None:
        Worker.current.close()


os.register_at_fork(after_in_child=_after_fork)
# `_at_exit` needs thread pools, which refuse work by the time `atexit` runs. `threading`'s exit hooks run earlier, newest first.
threading._register_atexit(_at_exit)  # type: ignore[attr-defined]
