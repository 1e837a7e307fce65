"""Lets a replay of durable work meet its budget as the earlier attempts did (semantics W30).

    in an earlier attempt                          a replay
    the capability's `cost` was paid               pays nothing, even if new code names another cost
    a `ctx.reserve` has ended without an error     reserves and pays nothing
    the work has waited inside a `ctx.reserve`     reserves and pays only what exceeds the charge of that time
    a `ctx.reserve` has ended with an error        pays again if a step runs in it
    the code has waited after a `BudgetExceeded`   gets the same error, even if the budget has room by now

These facts are entries in the work's log of acts (`acts.py`). A refusal is forgotten once it ends an attempt.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from ...errors import BudgetExceeded, ErrorRecord, from_record, to_record
from ..ports import Act
from ..waits import WAITS
from .acts import REFUSAL, Acts, acts_of

if TYPE_CHECKING:
    from .turn import CellTurn


def durable_acts_of(turn: CellTurn) -> Acts | None:
    acts = acts_of(turn) if turn.recording is not None else None
    return acts if acts and acts.is_durable else None


def has_paid_cost(acts: Acts) -> bool:
    """Return whether an earlier attempt has paid the capability's `cost`, whatever its amounts were then."""
    return any(id.startswith("aip.cost.") and not id.endswith(".refused") for id in acts.earlier.results)


@asynccontextmanager
async def refused_as_before(turn: CellTurn, id: str) -> AsyncIterator[None]:
    """Raise the logged refusal of the cost `id`, or else run the block and note its refusal for the log."""
    acts, id = durable_acts_of(turn), f"{id}.refused"
    if acts and id in acts.earlier.results:
        raise from_record(msgspec.msgpack.decode(acts.earlier.results[id], type=ErrorRecord))
    try:
        yield
    except BudgetExceeded as refusal:
        if acts:
            refusal.details[REFUSAL] = id
            acts.refusals.append(Act("result", id, msgspec.msgpack.encode(to_record(refusal))))
        raise


class _Exit(msgspec.Struct, array_like=True):
    """How the block of a reservation was last left, and what it has been charged since it last began anew."""

    how: Literal["", "ended", "waited", "failed"] = ""
    charged: dict[str, int] = {}


class RecordedHold:
    """A `ctx.reserve` of durable work. `actions` are the turn's `Actions`."""

    def __init__(self, actions: Any, acts: Acts, amounts: Mapping[str, int]) -> None:
        self._actions, self._acts, self._keys = actions, acts, actions.turn.keys
        self._id = self._keys.numbered(f"aip.reserve.{sorted(amounts.items())}")
        logged = acts.earlier.results.get(self._id)
        self._before = msgspec.msgpack.decode(logged, type=_Exit) if logged else _Exit()
        self._paid = self._before.charged if self._before.how == "waited" else {}
        self._held = {} if self._before.how == "ended" else _beyond(amounts, self._paid)
        self._steps_run = self._keys.steps_run

    async def begin(self) -> None:
        if self._held:
            async with refused_as_before(self._actions.turn, self._id):
                await self._actions.hold(self._held)

    async def end(self, spent: Mapping[str, int], error: BaseException | None) -> None:
        turn, how = self._actions.turn, self._before.how
        # An earlier release has logged only the amounts of a settlement.
        is_settled = self._keys.numbered(f"aip.settle.{sorted(spent.items())}") in self._acts.earlier.results
        is_replay = how == "ended" or (
            (how == "failed" or is_settled) and self._steps_run == self._keys.steps_run
        )
        due = {} if is_replay else _beyond(spent, self._paid)
        if due and not self._held:  # A ledger takes a cost beyond its limit only as the end of a reservation.
            await self._actions.hold({})
        if due or self._held:
            await self._actions.unhold(self._held, due)
        if not (is_replay or turn.cell.tasks.ended):
            waits = isinstance(turn.stopped or error, WAITS)
            left = _Exit("ended" if error is None else "waited" if waits else "failed")
            left.charged = dict(Counter(spent) | Counter(self._paid))
            await self._acts.keep(self._id, msgspec.msgpack.encode(left))


def _beyond(amounts: Mapping[str, int], paid: Mapping[str, int]) -> dict[str, int]:
    return {
        unit: amount - paid.get(unit, 0) for unit, amount in amounts.items() if amount > paid.get(unit, 0)
    }
