"""Waits for a majority of the replicas, from a program outside of the platform."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import msgspec

from aip.errors import AIPError, ErrorRecord, NoMajority, from_record
from aip.runtime.ports import CellLost, NotSent
from aip.settings import Home

from ..ipc.peers import REPLICATOR, Peers
from ..records.platform import PlatformRecord
from ..records.running import find, sockets_of

MAJORITY_WITHIN_S = 60.0  # Without any progress.
LOOK_EVERY_S = 2.0
END_WITHIN_S = 5.0


def await_majority(
    home: Home, patience_s: float = MAJORITY_WITHIN_S, on_progress: Callable[[str], None] = lambda _: None
) -> None:
    """Wait until a majority has all files, if a platform with replicas runs. Raises `NoMajority`, or the replicator's error."""
    platform = find(home) if home.is_replicated else None
    if platform is not None:
        with ThreadPoolExecutor(1) as thread:  # The caller's thread may have an event loop.
            thread.submit(asyncio.run, _flush(platform, patience_s, on_progress)).result()


async def _flush(platform: PlatformRecord, patience_s: float, on_progress: Callable[[str], None]) -> None:
    peers = Peers(sockets_of(platform))
    flushed = asyncio.ensure_future(peers.flush_replicas())
    deadline, sent_mib = time.monotonic() + patience_s, 0
    try:
        while not (await asyncio.wait([flushed], timeout=LOOK_EVERY_S))[0]:
            with suppress(NotSent, CellLost, TimeoutError):
                answer = await asyncio.wait_for(peers.request(REPLICATOR, "progress"), LOOK_EVERY_S)
                progress = msgspec.msgpack.decode(answer)
                if progress["error"] is not None:
                    raise from_record(msgspec.convert(progress["error"], ErrorRecord))
                if progress["sent_bytes"] >> 20 > sent_mib:
                    deadline, sent_mib = time.monotonic() + patience_s, progress["sent_bytes"] >> 20
                    on_progress(f"the replicas have received {sent_mib} MiB")
            if time.monotonic() > deadline:
                raise NoMajority(f"no majority of the replicas has answered within {patience_s:g} s")
    finally:
        flushed.cancel()
        peers.close()


def is_confirmed(home: Home, within_s: float) -> bool:
    """Whether a majority has all files after at most this long. False while no platform runs."""

    async def flush(platform: PlatformRecord) -> None:
        with closing(Peers(sockets_of(platform))) as peers:
            await asyncio.wait_for(peers.request(REPLICATOR, "flush"), within_s)

    if (platform := find(home)) is None:
        return False
    try:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, flush(platform)).result()
    except (AIPError, NotSent, CellLost, OSError):
        return False
    return True


def send_rest(platform: PlatformRecord, on_progress: Callable[[str], None]) -> None:
    """Have the audit log signed and the last changes replicated, before a platform ends."""

    async def send() -> None:
        with closing(Peers(sockets_of(platform))) as peers:
            async with asyncio.timeout(END_WITHIN_S):
                await peers.request("audit", "checkpoint")
                await peers.request(REPLICATOR, "flush")

    try:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, send()).result()
    except (AIPError, NotSent, CellLost, TimeoutError):
        on_progress("the replicas may lack the last changes: they get them at the next start")
