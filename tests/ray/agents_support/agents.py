import aip

ORDERS = {"A17": {"item": "a lamp", "usd": 80.0}, "B4": {"item": "a mug", "usd": 12.0}}


class Support(aip.LLMAgent):
    instructions = "You are the shop's support. Look an order up before you refund it."
    model = "writer"
    tools = ("tools.time",)

    @aip.capability
    async def order(self, order_id: str) -> dict | None:
        """Look up an order."""
        return ORDERS.get(order_id)

    @aip.capability(effect=True, approval=aip.Approval("role:editor", when="usd > 50"))
    async def refund(self, order_id: str, usd: float) -> str:
        """Pay money back."""
        print(f"paid {usd} USD for {order_id}")  # Call your payment provider here.
        return "refunded"
