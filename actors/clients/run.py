"""Requests to the process of a run, which has none while it rests."""

from __future__ import annotations

from typing import Protocol

import msgspec

from aip.errors import PlatformUnavailable

ROOT = "orchestrator"
AWAKE_S = 0.5  # A process that is there answers within it, unless it is being restarted.


class Requests(Protocol):
    """How other processes are reached: `Peers`, or a ledger in the same process."""

    async def request_with_retry(
        self, name: str, method: str, payload: bytes = b"", timeout_s: float = 30.0
    ) -> bytes: ...


async def ask_run(peers: Requests, run: str, method: str, payload: bytes = b"") -> bytes:
    """Send an idempotent request to a run. The orchestrator brings one back that rests. Raises `NotFound` if it has ended."""
    try:
        return await peers.request_with_retry(f"run-{run}", method, payload, AWAKE_S)
    except PlatformUnavailable:
        await peers.request_with_retry(ROOT, "bring_back", msgspec.msgpack.encode({"run": run}))
        return await peers.request_with_retry(f"run-{run}", method, payload)
