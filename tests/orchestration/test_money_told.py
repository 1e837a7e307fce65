"""Budgets are counted in micro-dollars; what people read is in dollars."""

from __future__ import annotations

import pytest

from aip.errors import BudgetExceeded, UsageError
from aip.orchestration.budget import Ledger

MICRO = "usd_micro"


def test_budget_errors_show_dollars_and_store_micro_dollars() -> None:
    ledger = Ledger()
    ledger.open("r-1", {MICRO: 1_500_000})
    refusal = ledger.reserve("r-1", {MICRO: 2_000_000})
    assert isinstance(refusal, BudgetExceeded)
    assert "1.50 of 1.50 usd left, and 2.00 are needed" in refusal.message
    assert refusal.details["limit"] == 1_500_000
    ledger.reserve("r-1", {MICRO: 1_000_000})
    with pytest.raises(UsageError, match=r"has used 1\.00 usd; its limit cannot become 0\.50"):
        ledger.limit("r-1", MICRO, 500_000)
