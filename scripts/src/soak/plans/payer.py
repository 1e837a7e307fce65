"""The agent that pays invoices, into a ledger that takes the same payment as often as it comes."""

from __future__ import annotations

import time
from pathlib import Path

import aip

APPROVAL_ABOVE_USD = 1_000
CONFIRMATION_S = 0.2  # Between a payment and its answer. A fault within it leaves the payment in doubt.


@aip.capability(effect=True, approval=aip.Approval("role:admin", when=f"usd > {APPROVAL_ABOVE_USD}"))
def transfer(ledger: str, invoice: str, usd: int) -> str:
    """Transfer the amount of an invoice."""
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{invoice} {time.time()}\n")
    time.sleep(CONFIRMATION_S)
    return "transferred"


class Payer(aip.LLMAgent):
    """Pays invoices."""

    model = "writer"
    instructions = "Transfer the amount of each invoice once."
    tools = (transfer,)
    max_output_tokens = 100
