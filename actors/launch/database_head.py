"""The holder of a platform on Ray: the process of `aip up`, which has the lease from before Ray starts until after it has ended.

Guarantees
  - The head's processes wait for this process to commit. So without it nothing is acknowledged, and no effect begins.
  - If the lease is lost, the platform's processes are killed at once. `watchdog.py` does that if this process cannot.
  - No other process gets the database's URL or key, and other nodes never connect to the database.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict
from typing import IO

from aip.base.system.record_locks import is_locked
from aip.consensus.postgres import lease
from aip.consensus.postgres.database import Database
from aip.consensus.postgres.tables import open_tables
from aip.errors import PlatformUnavailable
from aip.storage.settings import DATABASE_KEY, DATABASE_SCHEMA, DATABASE_URL, Home

from ..database.attachment import RAY_HEAD, Attachment
from ..database.holder import Holder
from ..database.orders import Orders
from ..records.platform import POLL_S, PlatformRecord, lease_lock_path, read_record
from . import keys, launcher, watchdog
from .ray_head import LaunchOptions, Progress, temp_root

RELEASED_WITHIN_S = 60.0


def hide_url() -> None:
    """Start this command again without `--database URL`, which `ps` shows to all users. The environment has the URL."""
    words = sys.orig_argv
    kept = [
        word
        for before, word in zip(["", *words], words, strict=False)
        if "--database" not in (before, word.partition("=")[0])
    ]
    if kept != words:
        os.execv(sys.executable, kept)  # noqa: S606 - this very command


class Head:
    """Takes the database out of the environment. Within its block, call `take`, `start_ray`, and `serve` once the actors run."""

    _holder: Holder
    _record: PlatformRecord

    def __init__(self, home: Home, *, stands_by: bool) -> None:
        database = Database.find()
        assert database is not None
        self.home, self._database, self._stands_by = home, database, stands_by
        self._held = ExitStack()
        for name in (DATABASE_URL, DATABASE_KEY, DATABASE_SCHEMA):
            os.environ.pop(name, None)

    def is_running(self) -> bool:
        """Return whether a head runs in the folder already. Raises `UsageError` if it holds another database."""
        if not is_locked(lease_lock_path(self.home)):
            return False
        with closing(Attachment(self.home, self._database, temp_root())) as attachment:
            connection, run = attachment.machine.connection, attachment.thread.run
            run(open_tables(connection, may_create=False))
            attachment.machine.attach(run(lease.read(connection)))
        return True

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self._held.close()
        if hasattr(self, "_holder") and self._holder.lost is not None:
            raise self._holder.lost

    def take(self, say: Progress) -> None:
        """Take the lease, and fill the folder."""
        home = self.home
        keys.refuse_on_nodes(home)
        left = read_record(home) if home.has_database and not is_locked(lease_lock_path(home)) else None
        if left is not None and not left.is_embedded:
            say("cleaning up after a platform whose holder has died")
            launcher.stop(home, 0.0, drain_s=None)
        with ExitStack() as held:
            attachment = held.enter_context(closing(Attachment(home, self._database, temp_root())))
            attachment.thread.run(open_tables(attachment.machine.connection, may_create=True))
            self._holder = held.enter_context(attachment.claimed(RAY_HEAD, say, stands_by=self._stands_by))
            say(f"holding {self._database}, with its cache in {home.root}")
            keys.refuse_on_nodes(home)
            self._holder.run(Orders(home).obey(attachment.machine.connection))
            self._held.push(held.pop_all())

    def start_ray(self, options: LaunchOptions, say: Progress) -> None:
        record = self._record = launcher.start(self.home, options, say, is_attached=True)
        guard = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-P", "-m", watchdog.__name__, str(lease.LEASE_S - lease.MARGIN_S)],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert guard.stdin is not None
        self._held.callback(self._end, self._held.enter_context(guard), guard.stdin)
        guard.stdin.write(json.dumps(asdict(record)).encode() + b"\n")
        self._holder.on_lost = lambda: watchdog.kill(record)
        self._holder.run(self._open(guard.stdin))

    async def _open(self, beats: IO[bytes]) -> None:
        async def beat() -> None:
            while holder.holds() and not beats.closed:
                try:
                    beats.write(b" ")
                except OSError:
                    raise PlatformUnavailable(
                        "the head's watchdog has ended", hint="start it again"
                    ) from None
                await asyncio.sleep(lease.RENEW_EVERY_S)

        holder = self._holder
        await holder.commit()
        holder.task(beat())
        await holder.open_endpoint(self._record)

    def serve(self) -> None:
        self._holder.run(self._holder.serve(self._record))

    def _end(self, guard: subprocess.Popen[bytes], beats: IO[bytes]) -> None:
        """End what is left of the platform, before the lease is released."""
        watchdog.kill(self._record)
        self._holder.on_lost = lambda: None
        if read_record(self.home) is not None:
            launcher.stop(self.home, 0.0, drain_s=None)
        with suppress(OSError):
            beats.write(watchdog.ENDED)


def await_release(home: Home) -> None:
    """Wait until the head of a stopped platform has committed its last changes, and released the lease."""
    until_s = time.monotonic() + RELEASED_WITHIN_S
    while is_locked(lease_lock_path(home)):
        if time.monotonic() > until_s:
            raise PlatformUnavailable(
                f"the platform has ended, but the process of its `aip up` has not within {RELEASED_WITHIN_S:g} s",
                hint=f"see {home.platform / 'holder.log'}, or the output of `aip up --foreground`",
            )
        time.sleep(POLL_S)
