"""Gives worker nodes the platform time, which is the control node's wall clock.

Each node agent synchronises with the control node (`aip/runtime/delivery/platform_time.py`). The result is written to a memory
page that all processes of the node share.

No process ever reads an unsynchronised time. A process cannot start without the platform's key, and the node gets that key only
after the page is written.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import time
from collections.abc import Awaitable, Callable, Mapping, MutableSequence
from typing import Any

from aip.base.system import allocate
from aip.errors import AIPError
from aip.governance.kill.lease import boot_ns
from aip.runtime.delivery.platform_time import OFF_S_TOLD, PlatformTime, verified_time
from aip.runtime.ports import CellLost, Clock, NotSent
from aip.storage.settings import Home

from ..ipc.paths import CONTROL, NodePaths
from ..ipc.peers import by_name

# The number of time requests at startup. Only the fastest reply is used, and the first is slow because it opens the connection.
QUESTIONS_FIRST = 4
# The interval between synchronisations. Clocks drift apart by less than a millisecond in this time. If someone changes the
# control node's clock, the node agent's next lease renewal is refused. The node agent then synchronises at once.
ASK_EVERY_S = 5.0
ASK_TIMEOUT_S = 5.0
QUESTION_BYTES = 16

Ask = Callable[[bytes], Awaitable[bytes]]


def clock_of(site: NodePaths) -> Clock:
    """Return a clock for platform time. On the control node this is the wall clock."""
    return time.time if site.is_control else PlatformTime(_words(site.home), boot_ns)


class ClockSync:
    """Synchronises the time of one node."""

    def __init__(self, site: NodePaths, key: bytes, ask: Ask | None = None) -> None:
        self._node = site.node
        self._key = key
        self._ask = ask or ask_control
        self._time = PlatformTime(_words(site.home), boot_ns)
        self._is_off = False

    async def begin(self) -> None:
        """Synchronise until the platform time is known. Errors of the time requests propagate."""
        for _ in range(QUESTIONS_FIRST):
            await self.sync()

    async def sync(self) -> None:
        question, asked_ns = os.urandom(QUESTION_BYTES), boot_ns()
        async with asyncio.timeout(ASK_TIMEOUT_S):
            answer = await self._ask(question)
        heard_ns = boot_ns()
        self._time.learn(asked_ns, verified_time(self._key, question, answer), heard_ns)

    async def run(self, note: Callable[[str, str, Mapping[str, Any]], None]) -> None:
        while True:
            self.compare(note)
            await asyncio.sleep(ASK_EVERY_S)
            try:
                await self.sync()
            except TimeoutError, AIPError, NotSent, CellLost:
                # Keep the last known offset. An unreachable control node is reported elsewhere, by the node's lease renewal and
                # file sync.
                continue

    def ahead_s(self) -> float:
        """Return how far this node's wall clock is ahead of platform time."""
        return time.time() - self._time()

    def compare(self, note: Callable[[str, str, Mapping[str, Any]], None]) -> None:
        """Write one audit entry when the wall clock deviates from platform time, and one when it recovers.

        Other programs on the node depend on the wall clock.
        """
        ahead_s = self.ahead_s()
        if (abs(ahead_s) > OFF_S_TOLD) != self._is_off:
            self._is_off = not self._is_off
            note("clock.off" if self._is_off else "clock.right", self._node, {"ahead_s": round(ahead_s, 3)})


async def ask_control(question: bytes) -> bytes:
    answer: bytes = await by_name(CONTROL, lambda agent: agent.tell_time.remote(question))
    return answer


def _words(home: Home) -> MutableSequence[int]:
    path = home.platform / "time"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        allocate(fd, mmap.PAGESIZE)
        page = mmap.mmap(fd, mmap.PAGESIZE)
    finally:
        os.close(fd)
    return memoryview(page).cast("q")  # type: ignore[return-value]  # A memoryview is not registered as mutable.
