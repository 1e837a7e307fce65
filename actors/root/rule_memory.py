"""Keeps the state that policy rules remember (`aip/governance/policy/rule_memory.py`), in the orchestrator's process.

Rules can limit a total, such as the amount refunded. All additions to such totals go through this one process, so the totals
are consistent across cells and nodes. A change is durable before it is acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from aip.base.ids import pool_of, project_of_pool
from aip.governance.policy.rule_memory import (
    CHANGE,
    FORM,
    Change,
    Query,
    Recalled,
    Remember,
    RuleMemory,
    Wait,
    encode,
    parts_of,
)
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER, VISITOR
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.stores import formats

from ..base.process import only_clients
from ..clients.bank import BankClient
from ..clients.effects import EffectsClient
from ..clients.rule_memory import RuleMemoryClient
from ..guard.plan_rules import stored_rules
from ..ipc.request import handles


class RuleMemoryKeeper:
    """Serves requests to read and change the state that policy rules remember. The journal is opened on first use."""

    def __init__(
        self,
        home: Home,
        clock: Callable[[], float],
        note: Callable[[str, str, dict[str, Any]], None] = lambda *_: None,
    ) -> None:
        self._note = note
        self._folder, self._clock = stores.RULE_MEMORY.at(home), clock
        self._home = home
        self._is_stale = False  # Whether the journal still contains data that was removed from the state.

    @cached_property
    def _state(self) -> RuleMemory:
        state, storage = RuleMemory(), DiskStorage(self._folder, holder=RuleMemoryClient.process)
        try:
            self._journal = StateJournal(storage, state, form=FORM)
        except BaseException:
            storage.close()
            raise
        return state

    async def close(self) -> None:
        if "_state" in vars(self):
            await self._journal.close()

    @handles(RuleMemoryClient.recall)
    async def _recall(self, query: Query, /) -> Recalled:
        _check_peer(parts_of(query.conversation).tenant)
        return self._state.recall(query, self._clock())

    @handles(RuleMemoryClient.plan_rules)
    async def _plan_rules(self, run: str) -> bytes:
        project, rules = await asyncio.to_thread(stored_rules, self._home, run)
        if (peer := PEER.get()) and project_of_pool(
            pool_of(peer.name)
        ):  # Cells of the default project skip this check, since their agents serve all projects.
            _check_peer(project)
        return rules

    @handles(RuleMemoryClient.change_memory)
    async def _change(self, tenant: str, changes: Sequence[Change]) -> dict[str, int]:
        state, now = self._state, self._clock()
        for change in changes:
            _check_peer(parts_of(change.conversation).tenant if isinstance(change, Remember) else tenant)
            state.check(change, now)
        self._journal.append(*((CHANGE, encode((now, change))) for change in changes))
        before = {place: total for change in changes for place, total in state.sums_of(change, now).items()}
        totals = {key: total for change in changes for key, total in state.change(change, now).items()}
        # A restored platform recovers the totals from the audit log. A row has a total's place, its value and its growth.
        rows = [
            (*place, after, after - old)
            for place, old in before.items()
            if (after := state.total(*place)) != old
        ]
        if rows:
            self._note(
                "rule.sums", "rules", {"sums": rows}
            )  # The log encrypts this field, since a key is a digest.
        await self._journal.durable()
        return totals

    @handles(RuleMemoryClient.raise_sums)
    async def raise_sums(self, sums: list[tuple[int, str, int]]) -> None:
        only_clients("raise the sums of rules")
        state = self._state
        for ends_s, key, total in sums:
            state.raise_to(ends_s, key, total)
        await self._keep_snapshot()

    async def name_sums(self) -> None:
        """Store to which rules the sums of version 1 belong, and close. Call this before the formats are recorded."""
        if self._folder.exists() and formats.recorded(self._home).get(stores.RULE_MEMORY.name, 1) == 1:
            from aip.migrations.rule_sums import stored_series

            self._state.name_sums(stored_series(self._home), self._clock())
            await self._keep_snapshot()
            await self.close()

    async def _keep_snapshot(self) -> None:
        # This record changes nothing, but a snapshot needs a record that is newer than the last one.
        self._journal.append((CHANGE, encode((self._clock(), Wait("", "")))))
        await self._journal.compact()

    @handles(RuleMemoryClient.forget_conversations)
    async def _forget(
        self, runs: Sequence[str] = (), chats: Sequence[str] = (), idle_since_s: float = 0.0
    ) -> None:
        def is_over(name: str, at_s: float) -> bool:
            owners = {*parts_of(name)[1:3]} - {""}
            return not owners.isdisjoint(over) if owners else at_s < idle_since_s

        if not _is_client() and (peer := PEER.get()) and peer.name != RuleMemoryClient.process:
            raise SenderNotAllowed(f"{peer} may not remove data from the state that policy rules remember")
        over = {*runs, *chats}
        await self._remove(lambda: self._state.forget(is_over))

    async def erase(self, person: str, tenant: str | None) -> None:
        await self._remove(lambda: self._state.erase(person, tenant))

    async def _remove(self, remove: Callable[[], int]) -> None:
        if self._folder.exists():
            self._is_stale |= bool(remove())
            if self._is_stale:
                await self._journal.compact()
                self._is_stale = False


def _is_client() -> bool:
    return PEER.get() in (None, VISITOR)


def _check_peer(tenant: str) -> None:
    """Raise `SenderNotAllowed` if the calling cell belongs to a project other than `tenant`."""
    # The bank and the effect gateway judge the purchases and effects of all projects.
    if (
        _is_client()
        or (peer := PEER.get()) is None
        or peer.name in (BankClient.process, EffectsClient.process)
    ):
        return
    if tenant != project_of_pool(pool_of(peer.name)):
        raise SenderNotAllowed(f"{peer} may not use the state that another project's policy rules remember")
