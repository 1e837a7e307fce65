"""A checkpoint shard that lives in memory, with the interface that cells use for a real one."""

from __future__ import annotations

import time
from collections.abc import Callable

from ..ports import (
    ANY_REQUEST,
    Act,
    Activated,
    Attempted,
    Claim,
    ClaimChange,
    EffectGrant,
    EffectRequest,
    Logged,
)
from .checkpoint import CheckpointTable
from .checkpoint_records import DoubtRecord, Record
from .doubt import Doubt, Verdict, is_running


class MemoryCheckpoints:
    """An in-memory checkpoint shard without a journal, for tests and the simulator."""

    def __init__(self, test_id: str = "", clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self.table = CheckpointTable()
        # The application's database outlasts this ledger, so each test needs receipts of its own (`agent/transactions.py`).
        self.test_id = test_id

    def _apply(self, record: Record | None) -> None:
        if record is not None:
            self.table.apply(record)

    async def activate(self, agent: str, cell: str, epoch: int, force: bool) -> Activated:
        answer, record = self.table.decide_activate(agent, cell, epoch, force)
        self._apply(record)
        return answer

    async def save(self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None) -> None:
        self._apply(self.table.decide_save(agent, incarnation, state, logged))

    async def release(self, agent: str, incarnation: int) -> None:
        self._apply(self.table.decide_release(agent, incarnation))

    async def begin_effect(
        self,
        agent: str,
        incarnation: int,
        key: str,
        name: str,
        idempotent: bool,
        request: EffectRequest = ANY_REQUEST,
    ) -> EffectGrant:
        grant, record = self.table.decide_begin(agent, incarnation, key, idempotent, "", request)
        self._apply(record)
        return grant

    async def find_effect(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", syncs: bool = True
    ) -> EffectGrant:
        grant, record = self.table.decide_find(agent, incarnation, key, default)
        self._apply(record)
        return grant

    async def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        self._apply(self.table.decide_end(agent, key, result))

    async def count_tries(
        self, agent: str, incarnation: int, key: str, at_least: int, syncs: bool = True
    ) -> int:
        count, record = self.table.decide_count(agent, incarnation, key, at_least)
        self._apply(record)
        return count

    async def claim(self, agent: str, incarnation: int, change: ClaimChange) -> Claim:
        claim, record = self.table.decide_claim(agent, incarnation, change)
        self._apply(record)
        return claim

    async def read_acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        return self.table.acts(agent, incarnation, key, attempt)

    async def add_acts(
        self, agent: str, incarnation: int, to: Attempted, acts: list[Act], syncs: bool
    ) -> None:
        for record in self.table.decide_acts(agent, incarnation, to, acts):
            self._apply(record)

    async def stand_for_twin(self, agent: str, incarnation: int, heir: str) -> None:
        """Do nothing, since nothing in memory outlasts a service."""

    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        if doubt.has_raised:  # It would only warn in a platform's list of approvals.
            return doubt.id
        id, record = self.table.decide_doubt(doubt)
        self._apply(record)
        return id

    async def follow_doubt(self, id: str, has_ended: bool = False, asks_because: str = "") -> Doubt | None:
        return self.followed(id, asks_because)

    def followed(self, id: str, asks_because: str = "") -> Doubt | None:
        """Implement `follow_doubt`. All tries are made by this process."""
        if (doubt := self.table.doubts.get(id)) is not None:
            ended_at = 0.0 if is_running(doubt.key) else self._clock()
            self._apply(DoubtRecord(doubt := doubt.followed(ended_at, asks_because)))
        return doubt

    async def settle(self, id: str, verdict: Verdict) -> None:
        self._apply(self.table.decide_resolve(id, verdict.result is not None, verdict))
