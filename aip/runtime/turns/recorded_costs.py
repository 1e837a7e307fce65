"""Lets a replay of durable work meet its budget as the earlier attempts did (semantics W30).

    in an earlier attempt                          a replay
    the capability's `cost` was paid               pays nothing, even if new code names another cost
    a `ctx.spend` was paid                         pays nothing
    a `ctx.spend` had other amounts                pays only the excess, unless unchanged code may have caused a new cost
    the same, in work that a person has redone     pays only the excess
    a `ctx.reserve` has ended without an error     reserves and pays nothing, even if new code names other amounts
    the work has waited inside a `ctx.reserve`     reserves and pays only what exceeds the charge of that time
    a `ctx.reserve` has ended with an error        pays again if a step runs in it
    the code has waited after a `BudgetExceeded`   gets the same error, even if the budget has room by now

These facts are entries in the work's log of acts (`acts.py`). A refusal is forgotten once it ends an attempt. The rows about
`ctx.spend` also hold for work that is not durable.

An entry is named by its amounts. A cost without an entry takes over what the entries of its scope have paid that the attempt
has not come to. So the work pays the total of its new code, however that code changes, adds or reorders its costs.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from ...base.ids import type_of
from ...errors import BudgetExceeded, ErrorRecord, from_record, to_record
from ..ports import Act
from ..waits import WAITS
from .acts import REFUSAL, Acts, acts_of
from .tool_calls import beyond_own_call

if TYPE_CHECKING:
    from .turn import CellTurn

REFUSED = ".refused"


def durable_acts_of(turn: CellTurn) -> Acts | None:
    acts = acts_of(turn) if turn.recording is not None else None
    return acts if acts and acts.is_durable else None


def has_paid_cost(acts: Acts) -> bool:
    """Return whether an earlier attempt has paid the capability's `cost`, whatever its amounts were then."""
    return any(id.startswith("aip.cost.") and not id.endswith(REFUSED) for id in acts.earlier.results)


@asynccontextmanager
async def refused_as_before(turn: CellTurn, id: str) -> AsyncIterator[None]:
    """Raise the logged refusal of the cost `id`, or else run the block and note its refusal for the log."""
    acts, id = durable_acts_of(turn), id + REFUSED
    if acts and id in acts.earlier.results:
        raise from_record(msgspec.msgpack.decode(acts.earlier.results[id], type=ErrorRecord))
    try:
        yield
    except BudgetExceeded as refusal:
        if acts:
            refusal.details[REFUSAL] = id
            acts.refusals.append(Act("result", id, msgspec.msgpack.encode(to_record(refusal))))
        raise


class _Cost(msgspec.Struct, array_like=True):
    """How a spend, or the block of a reservation, was last left, and what it has been charged since it last began anew."""

    how: Literal["", "ended", "waited", "failed"] = ""
    charged: dict[str, int] = {}
    version: str = ""  # The agent's type, with the digest of its code.


class _Entry:
    """The entry of one spend or reservation. It leaves `acts.earlier`, which so keeps the costs that lie ahead or are gone."""

    def __init__(self, turn: CellTurn, acts: Acts, kind: str, amounts: Mapping[str, int]) -> None:
        self.id = turn.keys.numbered(f"aip.{kind}.{sorted(amounts.items())}")
        self._acts, self._scope, self._version = acts, turn.keys.scope().name, type_of(turn.agent)
        is_redone = (divergence := getattr(turn.recording, "divergence", None)) and divergence.redos
        self._is_replay = acts.is_durable and (is_redone or not (self._scope or turn.keys.steps_run))
        self._moves: list[Act] = []
        self.before = self._read(self.id) if self.id in acts.earlier.results else _Cost()
        acts.earlier.results.pop(self.id, None)

    def _read(self, id: str) -> _Cost:
        if logged := self._acts.earlier.results[id]:
            return msgspec.msgpack.decode(logged, type=_Cost)
        # An earlier release has the amounts of a spend only in its id.
        return _Cost("ended", dict(ast.literal_eval(id[id.rindex(".[") + 1 : id.rindex("-")])))

    def _changed(self, *kinds: str) -> Iterator[tuple[str, _Cost]]:
        """Yield the entries of these kinds whose place this cost may have taken."""
        prefixes = tuple(f"{self._scope and self._scope + '/'}aip.{kind}." for kind in kinds)
        for id in [id for id in self._acts.earlier.results if id.startswith(prefixes)]:
            other = _Cost() if id.endswith(REFUSED) else self._read(id)
            if (
                other.charged
                and other.how != "failed"
                and (self._is_replay or other.version != self._version)
            ):
                yield id, other

    def unpaid(self, amounts: Mapping[str, int], *, takes_over: bool = True) -> dict[str, int]:
        """Return the part of `amounts` that no changed cost has paid. With `takes_over`, the rest moves to this entry."""
        due = +Counter(amounts)
        for id, other in self._changed("spend", "reserve") if due else ():
            if paid := Counter(other.charged) & due:
                due, other.charged = due - paid, _beyond(other.charged, paid)
                if takes_over:
                    left = self._acts.earlier.results[id] = msgspec.msgpack.encode(other)
                    self._moves.append(Act("result", id, left))
        return dict(due)

    def replays_ended(self, amounts: Mapping[str, int]) -> bool:
        """Take the place of a reservation of these units that has ended under other amounts. Return whether there is one."""
        for id, other in self._changed("reserve"):
            if other.how == "ended" and not other.charged.keys().isdisjoint(amounts):
                self._acts.earlier.results[id] = msgspec.msgpack.encode(_Cost("ended"))
                return True
        return False

    async def write(self, left: _Cost) -> None:
        left.version = self._version
        await self._acts.write(*self._moves, Act("result", self.id, msgspec.msgpack.encode(left)))


async def spend_once(turn: CellTurn, acts: Acts, amounts: Mapping[str, int], kind: str) -> Mapping[str, int]:
    """Charge what the earlier attempts have not paid of `amounts`, and return that."""
    entry = _Entry(turn, acts, kind, amounts)
    if not (due := _beyond(amounts, entry.before.charged)):
        return {}
    if due := dict(beyond_own_call(turn, entry.unpaid(due))):
        async with refused_as_before(turn, entry.id):
            # A crash may lose what is spent from a lease, and no further attempt would charge it again.
            await turn.cell.services.hold(turn.envelope, due)
            turn.cell.services.unhold(turn.envelope, due, due)
    await entry.write(_Cost("ended", dict(amounts)))
    return due


class RecordedHold:
    """A `ctx.reserve` of durable work. `actions` are the turn's `Actions`."""

    def __init__(self, actions: Any, acts: Acts, amounts: Mapping[str, int]) -> None:
        self._actions, self._acts, self._keys = actions, acts, actions.turn.keys
        self._entry = entry = _Entry(actions.turn, acts, "reserve", amounts)
        self._paid = entry.before.charged if entry.before.how == "waited" else {}
        self._is_changed = not entry.before.how and entry.replays_ended(amounts)
        is_over = self._is_changed or entry.before.how == "ended"
        self._held = {} if is_over else entry.unpaid(_beyond(amounts, self._paid), takes_over=False)
        self._steps_run = self._keys.steps_run

    async def begin(self) -> None:
        if self._held:
            async with refused_as_before(self._actions.turn, self._entry.id):
                await self._actions.hold(self._held)

    async def end(self, spent: Mapping[str, int], error: BaseException | None) -> None:
        turn, how = self._actions.turn, self._entry.before.how
        # An earlier release has logged only the amounts of a settlement.
        is_settled = self._keys.numbered(f"aip.settle.{sorted(spent.items())}") in self._acts.earlier.results
        is_replay = how == "ended" or (
            (how == "failed" or is_settled or self._is_changed) and self._steps_run == self._keys.steps_run
        )
        due = {} if is_replay else self._entry.unpaid(_beyond(spent, self._paid))
        if due and not self._held:  # A ledger takes a cost beyond its limit only as the end of a reservation.
            await self._actions.hold({})
        if due or self._held:
            await self._actions.unhold(self._held, due)
        if not (is_replay or turn.cell.tasks.ended):
            waits = isinstance(turn.stopped or error, WAITS)
            how = "ended" if error is None else "waited" if waits else "failed"
            await self._entry.write(_Cost(how, dict(Counter(spent) | Counter(self._paid))))


def _beyond(amounts: Mapping[str, int], paid: Mapping[str, int]) -> dict[str, int]:
    return {
        unit: amount - paid.get(unit, 0) for unit, amount in amounts.items() if amount > paid.get(unit, 0)
    }
