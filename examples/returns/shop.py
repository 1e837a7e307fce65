"""A shop's support agent. Its tools check nothing: rules.yaml has the whole returns policy."""

from datetime import UTC, datetime, timedelta
from typing import Any

import aip

# In place of the shop's database: the customer, the price, the kind of goods, and the days since the delivery.
ORDERS = {
    "A17": ("ada", 240.0, "lamp", 3),
    "A18": ("ada", 420.0, "chair", 12),
    "B04": ("bob", 80.0, "rug", 45),
    "C09": ("cy", 50.0, "gift card", 1),
}


class Support(aip.LLMAgent):
    """You are the support of a furniture shop. Look an order up before you refund it."""

    model = "writer"

    @aip.capability
    async def get_order(self, id: str) -> dict[str, Any]:
        """The customer, price, goods and time of delivery of an order."""
        customer, usd, goods, days = ORDERS[id]
        delivered = datetime.now(UTC) - timedelta(days=days)
        return {"customer": customer, "usd": usd, "goods": goods, "delivered": delivered.isoformat()}

    @aip.capability(effect=True)
    async def refund(self, order: str, customer: str, usd: float) -> str:
        """Pay money back for an order."""
        return f"refunded {usd:g} dollars for {order} to {customer}"
