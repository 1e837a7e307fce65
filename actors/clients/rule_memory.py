"""Requests to the orchestrator for the state that policy rules keep across calls (`root/rule_memory.py`)."""

from __future__ import annotations

from collections.abc import Sequence

from aip.governance.policy.rule_memory import Change, Query, Recalled

from ..ipc.request import Client, idempotent
from .orchestrator import OrchestratorClient


class RuleMemoryClient(Client):
    process = OrchestratorClient.process

    @idempotent
    async def recall(self, query: Query, /) -> Recalled: ...

    @idempotent
    async def plan_rules(self, run: str) -> bytes:
        """Return the current rules of a run's plan, encoded."""

    @idempotent
    async def change_memory(self, tenant: str, changes: Sequence[Change]) -> dict[str, int]:
        """Durably apply changes to the state of policy rules.

        After a `Reserve`, return the rules' running totals by their keys.
        """

    @idempotent
    async def raise_sums(self, sums: list[tuple[int, str, int]]) -> None:
        """After a restore, raise running totals to those of a newer audit log. Each is (end of its period, key, total)."""

    @idempotent
    async def forget_conversations(
        self, runs: Sequence[str] = (), chats: Sequence[str] = (), idle_since_s: float = 0.0
    ) -> None:
        """Forget what policy rules remember about the given `runs` and `chats`.

        `chats` holds the hashes that identify the chats. Some conversations belong to neither a run nor a chat. These are
        forgotten if they have been idle since `idle_since_s`.
        """
