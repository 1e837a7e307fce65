import asyncio
from datetime import date
from decimal import Decimal
from pathlib import Path

from payables.books import Books, Invoice

import aip.testing
from aip.testing import ScriptedModel, tool_call

PLAN = Path(__file__).parents[1] / "plan.yaml"


def test_a_large_payment_needs_an_approval(tmp_path):
    books = Books(tmp_path)
    books.add(Invoice(number="A17", vendor="Lamps Ltd", usd=Decimal(800), issued=date(2026, 1, 15)))
    model = ScriptedModel("writer", tool_call("pay", number="A17", usd="800.00"), "It is paid.")

    async def ask():
        async with aip.testing.platform(model, plan=PLAN, data_dir=tmp_path, approver=lambda _: True) as p:
            await p.call("clerk/ada", "ask", prompt="Pay A17.")
            return p.approvals

    assert len(asyncio.run(ask())) == 1
    assert books.unpaid() == []
