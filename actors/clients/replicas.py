"""Waits for a majority of the replicas, from a program outside of the platform."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import TypeVar

from aip.errors import AIPError, NoMajority, from_record
from aip.runtime.ports import CellLost, NotSent
from aip.storage.settings import Home

from ..ipc.peers import Peers
from ..records.platform import PlatformRecord
from ..records.running import find, sockets_of
from .audit import AuditClient
from .consensus import ReplicatorClient

MAJORITY_WITHIN_S = 60.0  # The timeout, counted from the last progress.
LOOK_EVERY_S = 2.0
END_WITHIN_S = 5.0

T = TypeVar("T")


def blocking(
    platform: PlatformRecord, send: Callable[[Peers], Awaitable[T]], within_s: float | None = None
) -> T:
    """Run requests to a platform and block until they finish. They run in a new thread, since the caller may have a loop."""

    async def run() -> T:
        with closing(Peers(sockets_of(platform))) as peers:
            return await asyncio.wait_for(send(peers), within_s)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, run()).result()


def await_majority(
    home: Home, patience_s: float = MAJORITY_WITHIN_S, on_progress: Callable[[str], None] = lambda _: None
) -> None:
    """Wait until a majority of replicas has all files.

    Do nothing unless a platform with replicas is running. Raises `NoMajority`, or the replicator's error.
    """
    platform = find(home) if home.is_replicated else None
    if platform is not None:
        blocking(platform, lambda peers: _flush(peers, patience_s, on_progress))


async def _flush(peers: Peers, patience_s: float, on_progress: Callable[[str], None]) -> None:
    flushed = asyncio.ensure_future(peers.flush_replicas())
    deadline, sent_mib = time.monotonic() + patience_s, 0
    try:
        while not (await asyncio.wait([flushed], timeout=LOOK_EVERY_S))[0]:
            with suppress(NotSent, CellLost, TimeoutError):
                progress = await asyncio.wait_for(ReplicatorClient(peers).progress.once(), LOOK_EVERY_S)
                if progress.error is not None:
                    raise from_record(progress.error)
                if progress.sent_bytes >> 20 > sent_mib:
                    deadline, sent_mib = time.monotonic() + patience_s, progress.sent_bytes >> 20
                    on_progress(f"the replicas have received {sent_mib} MiB")
            if time.monotonic() > deadline:
                raise NoMajority(f"no majority of the replicas has answered within {patience_s:g} s")
    finally:
        flushed.cancel()


def is_confirmed(home: Home, within_s: float) -> bool:
    """Return whether a majority of replicas has all files within this time. Return False if no platform is running."""
    try:
        if (platform := find(home)) is None:
            return False
        blocking(platform, lambda peers: ReplicatorClient(peers).flush.once(), within_s)
    except AIPError, NotSent, CellLost, OSError:
        return False
    return True


def send_rest(platform: PlatformRecord, on_progress: Callable[[str], None]) -> None:
    """Sign an audit checkpoint and send the remaining changes to the replicas, before `platform` shuts down."""

    async def send(peers: Peers) -> None:
        await AuditClient(peers).checkpoint.once()
        await ReplicatorClient(peers).flush.once()

    try:
        blocking(platform, send, END_WITHIN_S)
    except AIPError, NotSent, CellLost, TimeoutError:
        on_progress("the replicas may lack the last changes: they get them at the next start")
