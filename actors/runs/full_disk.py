"""Lets an attempt survive a full disk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from aip.errors import AIPError
from aip.runtime.journal.disk_space import is_no_room, typed

from ..clients.ready_gate import ReadyGate

T = TypeVar("T")


async def across_full_disk(gate: ReadyGate, work: Callable[[], Awaitable[T]]) -> T:
    """Run `work`. If a full disk makes it fail, wait on `gate` until there is free space, and run `work` again.

    If the disk is not full and the write is merely too large, raise the error, since a retry would cost money and fail again.
    """
    while True:
        try:
            return await work()
        except (AIPError, OSError) as error:
            if not is_no_room(error):
                raise
            if not await gate.is_disk_full():
                raise typed(error) from None
        await gate.until_open(is_known_closed=True)
