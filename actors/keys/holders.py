"""A node's holder of key shares, which are stored in `shares` in the node's persistent folder."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

import msgspec

from aip.errors import Unavailable
from aip.identity.threshold.holder import Holder, HolderFolder

from ..ipc.paths import SHARES, lasting_folder

# The timeout for one step of dealing shares, which takes seconds with BLS and many holders.
STEP_WITHIN_S = 60.0
REASONS_MAX = 10  # The maximum number of reasons listed in one error.


class NodeHolder:
    def __init__(
        self, control_home: str, clock: Callable[[], float] = time.time, unseals: bool = False
    ) -> None:
        self._control_home = control_home
        self._clock = clock
        self._unseals = unseals
        self._holder: tuple[str, Holder] | None = None
        # One thread serialises requests, even cancelled ones.
        self._thread = ThreadPoolExecutor(1, "aip-holder")

    async def answer(self, payload: bytes) -> bytes:
        """Handle the key keeper's encoded request (`HolderClient.holder`) in a thread, and return the encoded reply."""
        return await asyncio.wrap_future(self._thread.submit(self._answer, payload))

    def _answer(self, payload: bytes) -> bytes:
        folder, request = msgspec.msgpack.decode(payload, type=tuple[str, msgspec.Raw])
        path = lasting_folder(self._control_home, folder) / SHARES
        try:
            # If `holder.key` was deleted, create a new identity at once, since the cached one would not survive a restart.
            if self._holder is None or self._holder[0] != folder or not (path / "holder.key").exists():
                holder = Holder(HolderFolder(path), self._clock, os.urandom, unseals=self._unseals)
                self._holder = folder, holder
            return self._holder[1].answer(bytes(request))
        except OSError as error:
            raise Unavailable(f"{path} cannot be used: {error.strerror}") from None


def too_few_nodes(wanted: int, found: int, reasons: Iterable[str]) -> Unavailable:
    return Unavailable(
        "; ".join([f"{wanted} holders need as many nodes, and {found} can be used", *reasons][:REASONS_MAX]),
        hint=f"add nodes, each with its own `consensus.folder` to write in; on one machine: aip up --nodes {wanted}",
    )
