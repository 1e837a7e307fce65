"""The guard for calls that no cell sees: a client's purchase, and a repeat that the bank answers itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from aip.errors import ApprovalNeeded
from aip.runtime import codec
from aip.runtime.delivery.placement import AgentFacts
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Callee, Guard, Recall, admit_and_count, check_rules

from ..base.process import Process
from ..clients.rule_memory import RuleMemoryClient
from ..guard.principal import PrincipalCheck


class BuyerGuard:
    def __init__(self, bank: Process, known: Callable[[str], AgentFacts]) -> None:
        """`known` returns the names by which rules know an agent."""
        self._bank, self._known = bank, known
        self._guard: Guard | None = None
        self._opening = asyncio.Lock()

    async def check(
        self,
        sender: str,
        recipient: str,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float,
        *,
        id: str,
        is_repeat: bool,
        **fields: Any,
    ) -> Recall | None:
        """Raise the guard's refusal of a call. Otherwise return its part in the rules' running totals, if it has one.

        `fields` are further fields of its envelope. The repeat of a paid call needs no approval and counts in no total, so
        only kill orders, its credential and the denials that read no earlier calls can refuse it.
        """
        async with self._opening:
            guard = self._guard = self._guard or await self._open()
        payload, now = codec.encode(arguments, self._bank.site.limits), self._bank.clock()
        call = Envelope(
            id, Kind.CALL, sender, recipient, capability, payload, deadline=now + timeout_s, **fields
        )
        if (refusal := guard.arrives(call, now)) and not (is_repeat and isinstance(refusal, ApprovalNeeded)):
            raise refusal
        if guard.judge is None or not guard.judge.applies(call):
            return None
        callee = Callee(lambda: arguments, is_call=True, acts_once=True)
        if not is_repeat:
            return await admit_and_count(partial(check_rules, guard.judge, call, callee), capability)
        with suppress(ApprovalNeeded):
            guard.judge.judge(call, callee._replace(has_passed_rules=True, is_part_of_call=True))
        return None

    async def _open(self) -> Guard:
        # The import is late, since the purchases of plans need no policy engine.
        from ..guard.local_policy import LocalPolicy

        bank, kill_check = self._bank, self._bank.kill_check
        policy = LocalPolicy(
            bank.site.home,
            bank.feed.note,
            lambda _: "cell",
            known=self._known,
            level=kill_check.level,
            epoch=kill_check.epoch,
            clock=bank.clock,
        )
        await policy.open()
        bank.task(policy.follow())
        policy.rules.memory = RuleMemoryClient(bank.peers)
        checks = PrincipalCheck(policy.credentials, kill_check.credential), policy.check
        return Guard(kill_check, checks, again=checks)
