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

    A write can also fail for lack of space although the disk is not full, because the data is too large. That error is raised.
    Running `work` again could cost money, and would fail in the same way.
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
