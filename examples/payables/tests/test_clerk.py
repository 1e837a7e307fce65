import asyncio
from pathlib import Path

from payables.books import Books, Invoice

import aip.testing
from aip.testing import ScriptedModel, tool_call

PLAN = Path(__file__).parents[1] / "plan.yaml"


def test_a_large_payment_needs_an_approval(tmp_path):
    books = Books(tmp_path)
    books.add(Invoice(number="A17", vendor="Lamps Ltd", usd="800", issued="2026-01-15"))
    model = ScriptedModel("writer", tool_call("pay", number="A17", usd="800.00"), "It is paid.")

    async def ask():
        async with aip.testing.platform(model, plan=PLAN, data_dir=tmp_path, approver=lambda _: True) as p:
            await p.call("clerk/ada", "ask", prompt="Pay A17.")
            return p.approvals

    assert len(asyncio.run(ask())) == 1
    assert books.unpaid() == []
