"""Lets a replay of durable work meet its budget as the earlier attempts did (`aip/v2`, semantics W30).

    in an earlier attempt                          a replay
    a `ctx.reserve` has ended without an error     reserves nothing, so that a nearly spent budget does not stall it
    the code has caught a `BudgetExceeded`         gets the same error, even if the budget has room by now

Both facts are entries in the work's log of acts (`acts.py`), which forgets a refusal that has ended its attempt.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import msgspec

from ...errors import BudgetExceeded, ErrorRecord, from_record, to_record
from .acts import REFUSAL, Acts, acts_of

if TYPE_CHECKING:
    from .actions import Actions
    from .turn import CellTurn


def durable_acts_of(turn: CellTurn) -> Acts | None:
    acts = acts_of(turn) if turn.recording is not None else None
    return acts if acts and acts.is_durable else None


@asynccontextmanager
async def refused_as_before(turn: CellTurn, id: str) -> AsyncIterator[None]:
    """Raise the logged refusal of the cost `id`, or else run the block and log its refusal."""
    acts, id = durable_acts_of(turn), f"{id}.refused"
    if acts and id in acts.earlier.results:
        raise from_record(msgspec.msgpack.decode(acts.earlier.results[id], type=ErrorRecord))
    try:
        yield
    except BudgetExceeded as refusal:
        if acts:
            refusal.details[REFUSAL] = id
            await acts.keep(id, msgspec.msgpack.encode(to_record(refusal)))
        raise


class RecordedHold:
    """A `ctx.reserve` of durable work."""

    def __init__(self, actions: Actions, acts: Acts, amounts: Mapping[str, int]) -> None:
        self._actions, self._acts = actions, acts
        self._id = actions.turn.keys.numbered(f"aip.reserve.{sorted(amounts.items())}")
        self._has_ended = self._id in acts.earlier.results
        self._held = {} if self._has_ended else amounts

    async def begin(self) -> None:
        if not self._has_ended:
            async with refused_as_before(self._actions.turn, self._id):
                await self._actions.hold(self._held)

    async def end(self, spent: Mapping[str, int], has_failed: bool) -> None:
        await self._actions.unhold(self._held, spent)
        if not (has_failed or self._has_ended or self._actions.turn.cell.tasks.ended):
            await self._acts.keep(self._id, b"")
