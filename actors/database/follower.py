"""The role of a machine whose platform runs elsewhere: it mirrors the files, and stands in for the holder's sockets.

The holder sends a frame only after it has committed all earlier changes, and the follower copies those before it passes the
frame on. So a program that gets an answer finds the files that the answer refers to. Without requests, the folder is at most
one poll behind (`frames.POLL_S`).

Programs authorize callers by the mirror's files. So they find the platform only while the follower polls, and while the holder
renews its lease (`FRESH_UNTIL`).
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shutil
import tempfile
import time
import uuid
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from aip.base.system import birth_of
from aip.base.system.forwarding import LINK
from aip.base.system.private_file import write_private
from aip.compute.imported_code import HeldCode
from aip.consensus.postgres.database import AGAIN_S, DatabaseUnavailable
from aip.consensus.postgres.frames import POLL_S, Frames
from aip.consensus.postgres.lease import EXPIRED, HELD, LEASE_S, RELEASED, THE_ROW, Lease
from aip.consensus.postgres.mirror import Mirror
from aip.storage import stores
from aip.storage.settings import DEFAULT_LIMITS, Home

from ..records.platform import EMBEDDED, HOLDER_RECORD, PlatformRecord, record_path, write_record
from ..records.running import FRESH_UNTIL, sockets_of
from .loop_thread import cancelled
from .machine import Machine
from .tunnel import Facts, Tunnel, decode
from .writes import link

LAST_FRAME_WITHIN_S = 1.0
# After an outage of the database, its last holder gets this long to come back first, since it may have records to commit.
HOLDER_FIRST_S = LEASE_S / 4
# A worker's requests wait for a takeover once the last renewal that it knows of is this old. A command allows the whole lease.
STALE_AFTER_S = 2.5
# The pause between two searches for files that programs have changed without forwarding, and the share of time that they take.
SEARCH_EVERY_S, SEARCH_SHARE = 5.0, 0.01
_TIME_LEFT = f"""
SELECT coalesce(extract(epoch FROM expires - clock_timestamp()), 0)::float8 FROM {{schema}}.lease WHERE {THE_ROW}"""  # noqa: S608

log = logging.getLogger("aip.database")


def is_vacant(machine: Machine, lease: Lease) -> bool:
    """Return whether the lease may be taken."""
    connected_s = asyncio.get_running_loop().time() - max(machine.connection.opened_at_s, machine.back_at_s)
    return lease.state == RELEASED or (lease.state == EXPIRED and connected_s > HOLDER_FIRST_S)


def drop_old_code(home: Home, mirror: Mirror) -> None:
    """Delete the code that the database lacks, with its documents, once no worker or command here has needed it for a while."""
    paths = [path.split("/") for path in [*mirror.files] if path.startswith(f"{stores.CODE.path}/")]
    stored = {parts[1] for parts in paths}
    if mirror.position >= 0 and {*os.listdir(home.code)} - stored:
        from ..records.old_code import (  # Imported late: most folders have no such code.
            delete_code,
            old_files,
        )

        before_s = time.time() - DEFAULT_LIMITS.code_grace_s
        unused = [
            path
            for path in old_files(home, before_s, lambda name: name not in stored)
            if path.name not in stored
        ]
        delete_code(home, unused, before_s)


class Follower:
    """Follows the term of `lease`. The caller has the folder's lock, and `temp_root` has room for sockets."""

    def __init__(self, machine: Machine, lease: Lease, temp_root: str) -> None:
        self._machine, self._lease = machine, lease
        self._frames = Frames(machine.connection, machine.tie.machine, uuid.uuid4().hex, is_holder=False)
        # The id is this follower's own, so that programs reconnect when another process on this machine takes its place.
        self.record = PlatformRecord(
            uuid.uuid4().hex,
            "",
            str(machine.home.platform / "token"),
            0,
            0.0,
            tempfile.mkdtemp(prefix="aip-", dir=temp_root),
        )
        self.facts: Facts | None = None
        self._renewed_at_s = self._asked_at_s = 0.0
        self._suspects: list[str] = []

    async def run(self) -> None:
        """Return when the term has ended, or when the tunnel has broken."""
        machine, frames, sockets = self._machine, self._frames, sockets_of(self.record)
        tunnel, tasks = Tunnel(sockets, frames.own), list[asyncio.Task[None]]()
        try:
            # A record without an address lets the next process clean up if this one is killed.
            write_record(machine.home, self.record)
            sockets.mkdir(mode=0o700)
            link(machine.home, sockets)
            (sockets / FRESH_UNTIL).touch()
            await tunnel.open()
            send = partial(frames.send, self._lease.token)
            tasks = [asyncio.create_task(frames.listen()), asyncio.create_task(tunnel.run(send))]
            tasks.append(asyncio.create_task(self._search()))
            while not tunnel.has_ended and not tasks[1].done() and await self._poll(tunnel):
                await frames.pause(tunnel.active_at_s)
        finally:
            record_path(machine.home).unlink(missing_ok=True)
            if machine.workers is None:  # No later writer on this machine should wait for a takeover.
                (machine.home.root / LINK).unlink(missing_ok=True)
            tunnel.end()
            if tasks:
                await asyncio.wait(tasks[1:2], timeout=LAST_FRAME_WITHIN_S)
            await cancelled(*tasks)
            shutil.rmtree(self.record.temp_dir, ignore_errors=True)

    async def _poll(self, tunnel: Tunnel) -> bool:
        machine, arrived = self._machine, list[tuple[str, bytes]]()
        while True:
            try:
                await self._ask_for_renewal()
                news = await self._frames.poll()
                arrived += news.frames
                await machine.follow(news.lease, repairs=self._reports_changes())
                await machine.exchange_workers(news.workers)
                break
            except DatabaseUnavailable as problem:
                machine.health.report(problem)
                await asyncio.sleep(AGAIN_S)
        is_in_term = news.lease.token == self._lease.token
        has_holder = is_in_term and news.lease.state == HELD
        machine.health.report((news.lease.problem or machine.connection.stall()) if has_holder else None)
        until_s = self._renewed_at_s + (LEASE_S if machine.workers is None else STALE_AFTER_S)
        os.utime(sockets_of(self.record) / FRESH_UNTIL, (until_s, until_s))
        # The last answers of a holder that has stopped are true, since their changes were committed before them.
        for frame in (decode(content) for sender, content in arrived if sender == self._lease.token):
            if await tunnel.receive(frame) and frame.facts is not None:
                self._publish(frame.facts)
        return is_in_term and not is_vacant(machine, news.lease)

    async def _ask_for_renewal(self) -> None:
        """Learn when the holder has last renewed its lease, by this machine's clock."""
        if abs((now_s := time.time()) - self._asked_at_s) > POLL_S / 2:
            [(left_s,)] = await self._machine.connection.execute(_TIME_LEFT)
            self._asked_at_s, self._renewed_at_s = now_s, now_s + left_s - LEASE_S

    async def _search(self) -> None:
        pause_s = SEARCH_EVERY_S
        while True:
            await asyncio.sleep(pause_s)
            began_s = time.monotonic()
            self._suspects = await asyncio.to_thread(self._machine.mirror.altered)
            with suppress(OSError):
                await asyncio.to_thread(drop_old_code, self._machine.home, self._machine.mirror)
            pause_s = max(SEARCH_EVERY_S, (time.monotonic() - began_s) / SEARCH_SHARE)

    def _reports_changes(self) -> bool:
        """Log the files that were changed here, and return whether there are any. The search also finds the mirror's own work."""
        mirror, suspects, self._suspects = self._machine.mirror, self._suspects, []
        altered = (
            mirror.altered(suspects) if mirror.position >= 0 else []
        )  # Otherwise a copy was interrupted.
        if altered:
            log.error(
                "%s was changed on this machine, which has only a copy of the database's files, so the change is undone "
                "(%d in all); use an `aip` command, or change the file on the holder's machine",
                self._machine.home.root / altered[0],
                len(altered),
            )
        return bool(altered)

    def _publish(self, facts: Facts) -> None:
        """Let the programs on this machine find the platform."""
        home, sockets, is_first = self._machine.home, sockets_of(self.record), self.facts is None
        self.facts = facts
        for name, content in {**facts.files, HOLDER_RECORD: facts.record}.items():
            write_private(sockets / Path(name).name, content, replace=True, sync=False)
        if is_first:
            if facts.code:
                HeldCode(**json.loads(facts.code))._replace(platform_id=self.record.platform_id).write(home)
            held, pid = json.loads(facts.record), os.getpid()
            self.record = replace(
                self.record,
                address=f"{EMBEDDED}{pid}:{birth_of(pid)}",
                pid=pid,
                **{name: held[name] for name in ("started_at_s", "versions", "limits")},
            )
            write_record(home, self.record)
