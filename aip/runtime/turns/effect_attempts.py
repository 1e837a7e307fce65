"""Counts how often an effect has raised an exception, so that the guard checks each retry as a new call (semantics E12).

An exception does not prove that nothing happened. So a failed try uses up its approvals. It also still counts towards any
running total that a rule limits, such as refunds per day. The next try needs a new approval and a new reservation in that
total. To force this, the count of failed tries is part of the approval digests and of the reservation's key.

The agent's effect ledger stores the counts. Only calls that depend on an approval or a running total are counted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec

from .. import codec
from ..envelope import Envelope
from ..guard import approval
from .effect_ledger import count
from .turn import CellTurn

PREFIX = "aip.raised:"


class Tries:
    """Counts how often one action within one call has raised an exception.

    Approvals that the policy demands need a second count. Such an approval covers all equal calls of a piece of work, whatever
    their idempotency keys. So its failed tries are counted across those calls, under the approval's digest.
    """

    def __init__(self, turn: CellTurn, call: Envelope, action: str, policy_digests: Iterable[str]) -> None:
        self._turn = turn
        self._key = _key(
            call.tenant,
            call.capability,
            call.idempotency_key or call.id,
            codec.identity(call.payload),
            action,
        )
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
        """An id that distinguishes the action's next try from its failed tries, or "" if no try has failed."""
        return self._name(self._key)

    def policy_repeats(self) -> dict[str, str]:
        """Map the digest of each used-up policy approval to an id for the next try.

        An approval is used up once a try under it has raised.
        """
        return {digest: self._name(key) for digest, key in self._policy_keys.items() if self._counts[key]}

    def _name(self, key: str) -> str:
        return f"{key}#{self._counts[key]}" if self._counts[key] else ""

    async def read(self) -> None:
        for key in self._counts:
            self._counts[key] = await count(self._turn, key, 0)

    async def add(self) -> None:
        """Record that the current try has raised. The effect's outcome follows, and makes that durable."""
        for key, raised in self._counts.items():
            await count(self._turn, key, raised + 1, syncs=False)


def _key(*parts: object) -> str:
    return PREFIX + hashlib.sha256(msgspec.msgpack.encode(parts)).hexdigest()[:32]
