import aip

ORDERS = {"A17": "a lamp for 80 USD", "B4": "a mug for 12 USD"}


class Support(aip.LLMAgent):
    model = "writer"
    instructions = "You are the shop's support."

    @aip.capability
    async def order(self, order_id: str) -> str:
        """Look up an order."""
        return ORDERS.get(order_id, "no such order")
