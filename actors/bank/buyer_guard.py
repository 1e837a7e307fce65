"""Checks a client's purchase on the buyer's side, where no agent receives it and so no cell's guard sees it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from aip.base.ids import new_id, sender_of, well_known
from aip.errors import ApprovalNeeded, Denied
from aip.runtime import codec
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Guard

from ..base.process import Process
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
        by: str,
        credential: str,
        timeout_s: float,
    ) -> None:
        """Raise the guard's refusal of a call of `buy` at `offer/PROJECT.NAME`, which the person `by` makes in `tenant`."""
        async with self._opening:
            guard = self._guard = self._guard or await self._open()
        bank, now = self._bank, self._bank.clock()
        envelope = Envelope(
            new_id("m", now, bank.rng),
            Kind.CALL,
            sender_of(by),
            f"{well_known('offer', tenant)}/{offer.replace('/', '.')}",
            "buy",
            codec.encode(arguments, bank.site.limits),
            deadline=now + timeout_s,
            credential=credential,
            tenant=tenant,
        )
        if isinstance(refusal := guard.arrives(envelope, now), ApprovalNeeded):
            refusal = Denied(
                "the policy wants an approval of this purchase, for which the request cannot wait",
                hint="buy in a plan, with an `aip.offers:Offer` agent",
            )
        if refusal is not None:
            detail = {
                "code": refusal.code,
                "id": envelope.id,
                "sender": envelope.sender,
                "person": by,
                "tenant": tenant,
            }
            bank.feed.note("message.refused", envelope.recipient, detail)
            raise refusal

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
        return Guard(
            kill_check, again=(PrincipalCheck(policy.credentials, kill_check.credential), policy.check)
        )
