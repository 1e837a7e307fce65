"""Counts a client's purchase against the daily quota of its project and in the spending report, like a plan's purchase."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from aip.actors.clients.bank import BankClient, Order
from aip.actors.clients.proxy_ledger import ProxyLedger, SharedBudget

from ..base.ids import CALLS, project_account
from ..errors import AIPError, BudgetExceeded, Refused
from ..governance.projects.project import Project
from ..orchestration.platform_ledger import USD, Account
from ..results.bank import Sold
from ..runtime.spending import Charge


async def accounted_purchase(
    bank: BankClient, ledger: ProxyLedger, buyer: Project, spender: str, order: Order, price: int
) -> Sold:
    """Reserve the `price`, buy, and settle what was paid. The spending report lists that under the person `spender`."""
    # A purchase counts even while the project has no quota, since one may be set later in the day.
    account = Account("", payer=f"{project_account(buyer.tenant)}/{CALLS}", tenant=buyer.tenant)
    budget = SharedBudget(ledger, account, "raise the project's quota")
    try:
        hold = await budget.hold({USD: price})
    except BudgetExceeded:
        # The answer of a call that was paid before is still handed over.
        with suppress(Refused):
            return await bank.purchase(Order(**order, price_max=0))
        raise
    paid = price
    try:
        sold = await bank.purchase(
            order if buyer.quota.usd_a_day is None else Order(**order, price_max=price)
        )
        paid = sold["usd_micro"]
        return sold
    except AIPError:
        paid = 0
        raise
    except asyncio.CancelledError:
        # The sale may have been paid just before its cancellation. If not, the bank refuses to repeat it for nothing.
        try:
            if price:
                await bank.purchase(Order(**order, price_max=0))
        except AIPError as refusal:
            paid = 0 if isinstance(refusal, Refused) else price
        raise
    finally:
        budget.settle(hold, {USD: paid})
        if paid:
            ledger.count(buyer.tenant, spender, Charge("", 0, 0, paid))
