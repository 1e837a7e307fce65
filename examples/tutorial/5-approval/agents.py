import aip

ORDERS = {"A17": "a lamp for 80 USD", "B4": "a mug for 12 USD"}


class Support(aip.LLMAgent):
    model = "writer"
    instructions = "You are the shop's support."

    @aip.capability
    async def order(self, order_id: str) -> str:
        """Look up an order."""
        return ORDERS.get(order_id, "no such order")

    @aip.capability(effect=True, approval=aip.Approval("role:operator", when="usd > 50"))
    async def refund(self, order_id: str, usd: int, ctx: aip.Context) -> str:
        """Pay money back."""
        ctx.log.info("paid %s USD for %s", usd, order_id)  # Call your payment provider here.
        return f"refunded {usd} USD"
