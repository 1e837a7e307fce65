"""Counts the tries of an effect that have raised an exception, so that each further try is admitted anew (semantics E10).

An exception does not prove that nothing happened. So a try that raises still counts in the totals of rules, and uses up its
approvals. The count is part of the next try's reservation key and approval digests, so the old ones no longer match.

The counts are stored in the agent's effect ledger, and only for calls that depend on an approval or a rule's total.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec

from ...errors import Fenced
from ..envelope import Envelope
from ..guard import approval
from .turn import CellTurn

PREFIX = "aip.raised:"


class Tries:
    """Counts how often one action within one call has raised an exception.

    An approval that the policy demands covers all equal calls of a piece of work, whatever their idempotency keys are. So the
    tries under such an approval are also counted separately, by the approval's digest.
    """

    def __init__(self, turn: CellTurn, call: Envelope, action: str, policy_digests: Iterable[str]) -> None:
        self._turn = turn
        self._key = _key(call.tenant, call.capability, call.idempotency_key or call.id, call.payload, action)
        work = approval.work_of(call.labels)
        self._policy_keys = {
            digest: _key(call.run, work, digest, action.partition(":")[0]) for digest in policy_digests
        }
        self._counts = dict.fromkeys((self._key, *self._policy_keys.values()), 0)

    @property
    def any_raised(self) -> bool:
        return any(self._counts.values())

    @property
    def repeat(self) -> str:
        """An identifier for the next try within its call, or "" for the first try."""
        return self._name(self._key)

    def policy_repeats(self) -> dict[str, str]:
        """Return {approval digest: id of the next try} for the approvals that the policy required and a failed try used up."""
        return {digest: self._name(key) for digest, key in self._policy_keys.items() if self._counts[key]}

    def _name(self, key: str) -> str:
        return f"{key}#{self._counts[key]}" if self._counts[key] else ""

    async def read(self) -> None:
        for key in self._counts:
            self._counts[key] = await count(self._turn, key, 0)

    async def add(self) -> None:
        """Record durably that the current try has raised."""
        for key, raised in self._counts.items():
            await count(self._turn, key, raised + 1)


async def count(turn: CellTurn, key: str, at_least: int) -> int:
    """Increase a counter in the agent's effect ledger to `at_least`, and return it. Pass 0 to only read it."""
    try:
        return await turn.cell.checkpoints.count_tries(turn.agent, turn.activation.incarnation, key, at_least)
    except Fenced as error:
        turn.cell.fence_out(turn.activation, error)
        raise


def _key(*parts: object) -> str:
    return PREFIX + hashlib.sha256(msgspec.msgpack.encode(parts)).hexdigest()[:32]
