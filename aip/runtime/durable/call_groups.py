"""Orders an agent framework's tools, nodes and callbacks if they share a context object.

The record of each call stores the changes to that object. Concurrent calls would mix their changes, so they run one at a time.
In a replay, a call that runs must also wait until the recorded changes of the others have been made again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Mapping

from .lanes import Lanes, is_in_framework
from .replay import Records
from .sequencer import Sequencer, Slot
from .step_request import StepRequest


class CallGroups:
    """Makes an attempt's calls with the same group number (`Origin.group`) run one at a time, with one lock per group."""

    def __init__(
        self, sequencer: Sequencer, lanes: Lanes, records: Mapping[str, Records], *, has_records: bool
    ) -> None:
        self._sequencer, self._lanes, self._records = sequencer, lanes, records
        self._has_records, self._catching_up = has_records, asyncio.Lock()
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._held: dict[Slot, asyncio.Lock] = {}

    async def enter(self, slot: Slot) -> None:
        """Wait until no other call with the same `Origin.group` is running, before this call is recorded as begun.

        Calls that an earlier attempt left unfinished go first.
        """
        self._sequencer.move(slot, "paused")
        if self._has_records and slot.record is None:
            await self.catch_up(slot)
        lock = self._locks[slot.asked.origin.group]
        await lock.acquire()
        self._held[slot] = lock
        if slot.record is None:
            # Ask the sequencer again whether the step may start, since the attempt may have begun to end during the wait.
            await self._sequencer.hold(slot)

    def leave(self, slot: Slot) -> None:
        """Release the group's lock, because this call has ended or must wait before it can start."""
        if (lock := self._held.pop(slot, None)) is not None:
            lock.release()

    async def let_others_replay(self, slot: Slot, asked: StepRequest) -> None:
        """Delay a step that is about to run until the changes that it must see have been replayed."""
        was_cut_off = slot.record is not None and not slot.place
        if asked.is_of_framework or (was_cut_off and is_in_framework(slot)):
            await self.catch_up(slot)

    async def catch_up(self, slot: Slot) -> None:
        """Delay the step in `slot` until other step functions have replayed their records.

        These functions share an agent framework's context object with the step, which must see their changes to that object.
        """

        def is_behind(other: Slot) -> bool:
            if not other.has_code or other.begun is None or other.state in ("replayed", "parked", "ready"):
                return False
            records = self._records.get(self._lanes.inner_name(other))
            return records is not None and records.is_behind

        def is_awaited() -> bool:
            # A new step also waits for interrupted steps whose nested steps are not replayed yet. Another thread may be about
            # to request those steps again.
            return not slot.place and self._records[""].is_behind_below

        # Do not delay this step if its own function has records to replay. The step would wait for itself.
        if not is_behind(slot):
            # The lock makes the waiting steps resume in order. A step with a recorded outcome skips the lock. The lock's holder
            # may be waiting for that step, which would cause a deadlock.
            async with contextlib.nullcontext() if slot.place else self._catching_up:
                await self._sequencer.outlast_replays(is_behind, is_awaited)
