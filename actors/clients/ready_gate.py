"""Holds new work back while the platform is not ready for it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from aip.base.shield import shield
from aip.errors import AIPError, DeadlineExceeded, from_record, to_record
from aip.runtime.delivery.placement import Membership

from ..ipc.peers import Peers
from .orchestrator import OrchestratorClient

ASK_AGAIN_S = 1.0


class ReadyGate:
    """Blocks new work while the orchestrator's last update says that the platform is not ready (`root/readiness.py`).

    It sends requests to the orchestrator only while work is blocked.
    """

    def __init__(self, peers: Peers, membership: Callable[[], Membership]) -> None:
        self._orchestrator = OrchestratorClient(peers)
        self._membership = membership
        self._asking: asyncio.Future[AIPError | None] | None = None

    @property
    def is_closed(self) -> bool:
        """Return whether new work must wait.

        This is also true while older work is still waiting, so that new work cannot overtake it.
        """
        return self._membership().is_closed or self._asking is not None

    async def admit(self, timeout_s: float) -> float:
        """Wait until work may begin, and return the remaining timeout. Raise the reason if work may not begin."""
        if not self.is_closed:
            return timeout_s
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(timeout_s):
                refusal = await self.refusal()
        except TimeoutError:
            raise DeadlineExceeded(
                "the platform is not ready: the audit log did not start in time", hint="see `aip status`"
            ) from None
        if refusal is not None:
            raise from_record(to_record(refusal))
        return timeout_s - (time.monotonic() - began_s)

    async def until_open(self, *, is_known_closed: bool = False) -> None:
        """Wait without a time limit until work may begin.

        Set `is_known_closed` if the platform is known not to be ready although the orchestrator's last update says that it is.
        """
        if not (is_known_closed or self.is_closed):
            return
        while await self.refusal() is not None:  # noqa: ASYNC110 - a push may be missed
            await asyncio.sleep(ASK_AGAIN_S)

    async def refusal(self) -> AIPError | None:
        """Return the orchestrator's reason to refuse new work, or None. Concurrent callers share one request."""
        if self._asking is None:
            self._asking = asyncio.ensure_future(self._ask())
        return await shield(self._asking)

    async def is_disk_full(self) -> bool:
        """Ask the orchestrator whether the disk is full, after a write has failed for lack of space."""
        try:
            await self._orchestrator.ready()
        except AIPError as error:
            return error.code == "journal.disk_full"
        return False

    async def _ask(self) -> AIPError | None:
        try:
            await self._orchestrator.admit()
        except AIPError as error:
            return error
        finally:
            self._asking = None
        return None
