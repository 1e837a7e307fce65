"""A shop's assistant. Its tool checks nothing, and would pay as often as it is called."""

import os
from pathlib import Path

import aip


class Support(aip.LLMAgent):
    model = "writer"
    instructions = "You are the shop's support. Refund each item of an order by itself."

    @aip.capability(effect=True)
    def refund(self, customer: str, item: str, usd: int) -> str:
        """Pay an item back."""
        with Path(os.environ["PAYMENTS"]).open("a") as payments:  # In place of a payment provider.
            print(f"{usd} USD to {customer} for the {item}, paid by process {os.getpid()}", file=payments)
        return f"refunded {usd} USD"
