"""A shop's assistant. Its tool checks nothing, and relies on `once_per` to pay each item of an order once."""

import os
from pathlib import Path

import aip


class Support(aip.LLMAgent):
    model = "writer"
    instructions = "You are the shop's support. Refund each item of an order by itself."

    @aip.capability(effect=True, once_per=("order", "item"))
    def refund(self, customer: str, order: str, item: str, usd: int) -> str:
        """Pay an item back."""
        with Path(os.environ["PAYMENTS"]).open("a") as payments:  # In place of a payment provider.
            print(f"{usd} USD to {customer} for the {item}, paid by process {os.getpid()}", file=payments)
        return f"refunded {usd} USD"
