"""Lets an old release of a service's agent take turns with the new one (`records/old_releases.py`, semantics R14).

An agent has one record, with its state and effects, and one holder. To finish a message, the old release borrows the record as
a successor would inherit it. So the state never forks, either release finds the effects of both, and no two turns overlap.

    when the old release starts the agent, and      then
    another release holds it                        that one stops after its turn, and does not start again meanwhile
    code with another `State` has saved its state   it is refused, since it could drop fields or undo `on_upgrade`
    otherwise                                       it gets the record, and is stopped as soon as it is idle

The new release gets the record back by inheriting it (`aip/runtime/state/upgrades.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable

from aip.base.ids import pool_of, served_parts, type_of
from aip.errors import AIPError, to_record
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import Activated, CellLost, NotSent
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import Record
from aip.runtime.transcripts.transcript import StepsDiverged

RESERVED_S = 2.0  # A waiting cell asks again ten times as often.
MEMBERS_S = 2.0


class OldWork:
    """Decides the activations of one table. Only `membership` does I/O."""

    def __init__(self, table: CheckpointTable) -> None:
        self._table = table
        # The old address, its cell and the end of its reservation, by the agent's newest address.
        self._reserved: dict[str, tuple[str, str, float]] = {}

    async def membership(
        self, agents: Iterable[str], members: Callable[[], Awaitable[Membership]]
    ) -> Membership | None:
        """Fetch the list of old work, if one of `agents` is a replaced agent of a service. Without it, none of them starts."""
        if any(self._table.succession.successor(agent) and served_parts(agent)[0] for agent in agents):
            with contextlib.suppress(AIPError, NotSent, CellLost, TimeoutError):
                return await asyncio.wait_for(members(), MEMBERS_S)
        return None

    def decide(
        self, agent: str, cell: str, epoch: int, force: bool, members: Membership | None, now: float
    ) -> tuple[Activated, Record | None] | None:
        """Return the answer to an activation that concerns old work and the record for it, or else None."""
        if self._reserved:
            self._reserved = {new: wish for new, wish in self._reserved.items() if wish[2] > now}
        if (wish := self._reserved.get(agent)) and wish[1] != cell:
            return Activated(held_by=wish[1], predecessor=wish[0]), None
        if members is None or members.types.get(kind := type_of(agent)) != pool_of(cell):
            return None
        run, name, _ = served_parts(agent)
        service = next((service for service in members.services if service.run == run), None)
        successor = self._table.succession.successor(agent)
        if not (service and successor and service.finishes_on(agent)):
            return None
        # The cell may not know yet which of its messages are old work, and the list may not know the latest update.
        if epoch < members.epoch or service.types.get(name) != type_of(successor):
            return Activated(held_by=cell, epoch=members.epoch, predecessor=agent), None
        answer, record = self._table.decide_activate(agent, cell, epoch, force, is_finishing=True)
        if answer.predecessor:
            self._reserved[successor] = agent, cell, now + RESERVED_S
            return answer, record
        self._reserved.pop(successor, None)
        if answer.state is not None and answer.written_by in service.unlike[kind]:
            return Activated(refusal=to_record(_unlike_state(name))), None
        return answer, record


def _unlike_state(name: str) -> StepsDiverged:
    return StepsDiverged(
        f"the work cannot finish on its old release: newer code has saved the state of this {name}, and the two share no "
        "unchanged `State` without `on_upgrade`",
        hint='deploy code that fits it, with `ctx.patched("NAME")`, which retries it',
    )
