"""Checks a client's purchase on the buyer's side, where no agent receives it and so no cell's guard sees it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any

from aip.base.ids import new_id, sender_of, well_known
from aip.errors import AIPError, ApprovalNeeded, Denied
from aip.runtime import codec
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Callee, Guard, Recall, admit_and_count, check_rules

from ..base.process import Process
from ..clients.rule_memory import RuleMemoryClient
from ..guard.principal import PrincipalCheck


class BuyerGuard:
    def __init__(self, bank: Process) -> None:
        self._bank = bank
        self._guard: Guard | None = None
        self._opening = asyncio.Lock()

    async def check(
        self,
        offer: str,
        tenant: str,
        arguments: Mapping[str, Any],
        key: str,
        by: str,
        credential: str,
        timeout_s: float,
    ) -> Recall | None:
        """Raise the guard's refusal of a call of `buy` at `offer/PROJECT.NAME`, which the person `by` makes in `tenant`.

        Return the purchase's part in the rules' running totals, if it has one.
        """
        async with self._opening:
            guard = self._guard = self._guard or await self._open()
        bank, now = self._bank, self._bank.clock()
        envelope = Envelope(
            new_id("m", now, bank.rng),
            Kind.CALL,
            sender_of(by),
            _address(offer, tenant),
            "buy",
            codec.encode(arguments, bank.site.limits),
            deadline=now + timeout_s,
            idempotency_key=key,
            credential=credential,
            tenant=tenant,
        )
        try:
            if (refusal := guard.arrives(envelope, now)) is not None:
                raise refusal
            if guard.judge is None or not guard.judge.applies(envelope):
                return None
            callee = Callee(lambda: arguments, is_call=True, acts_once=True)
            return await admit_and_count(partial(check_rules, guard.judge, envelope, callee), "buy")
        except AIPError as error:
            refusal = error
            if isinstance(error, ApprovalNeeded):
                refusal = Denied(
                    "the policy wants an approval of this purchase, for which the request cannot wait",
                    hint="buy in a plan, with an `aip.offers:Offer` agent",
                )
            self.note_refusal(offer, tenant, by, refusal, id=envelope.id, sender=envelope.sender)
            raise refusal from None

    def note_refusal(self, offer: str, tenant: str, by: str, refusal: AIPError, **more: str) -> None:
        detail = {"code": refusal.code, "person": by, "tenant": tenant, **more}
        self._bank.feed.note("message.refused", _address(offer, tenant), detail)

    async def _open(self) -> Guard:
        # The import is late, since only the purchases of clients need the policy engine.
        from ..guard.local_policy import LocalPolicy

        bank, kill_check = self._bank, self._bank.kill_check
        policy = LocalPolicy(
            bank.site.home,
            bank.feed.note,
            lambda _: "cell",
            level=kill_check.level,
            epoch=kill_check.epoch,
            clock=bank.clock,
        )
        await policy.open()
        bank.task(policy.follow())
        policy.rules.memory = RuleMemoryClient(bank.peers)
        checks = PrincipalCheck(policy.credentials, kill_check.credential), policy.check
        return Guard(kill_check, checks, again=checks)


def _address(offer: str, tenant: str) -> str:
    return f"{well_known('offer', tenant)}/{offer.replace('/', '.')}"
