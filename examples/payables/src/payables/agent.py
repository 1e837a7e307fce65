from datetime import date
from decimal import Decimal

import aip

from .books import Books, Invoice, due_date


def add_invoice(invoice: Invoice, ctx: aip.Context) -> Invoice:
    """Enter an invoice, unless its number is in the books already."""
    return Books(ctx.data_dir).add(invoice)


def unpaid(ctx: aip.Context) -> list[Invoice]:
    """List the invoices that are not paid yet."""
    return Books(ctx.data_dir).unpaid()


@aip.capability(
    effect=True, once_per="number", approval=aip.Approval("role:approver", "role:admin", when="usd > 500")
)
def pay(number: str, usd: Decimal, ctx: aip.Context, document: aip.File | None = None) -> str:
    """Pay an invoice in full."""
    if not Books(ctx.data_dir).pay(number, usd):
        # A result would use up the invoice's business key.
        raise aip.EffectFailed("no unpaid invoice has this number and amount")
    return "paid"


class Clerk(aip.LLMAgent):
    """Enters and pays invoices."""

    model = "writer"
    tools = (add_invoice, unpaid, due_date, pay)
    knowledge = "./handbook"
    skills = "./skills"

    def instructions(self, ctx: aip.Context) -> str:
        return (
            f"You keep the accounts payable for {ctx.principal.id}. Today is {date.today()}. "
            "Give `pay` the file of the invoice as its `document`, so that the approver can read it."
        )
