import aip

PRICES = {"lamp": 80, "mug": 12}


class Clerk(aip.Agent):
    @aip.capability
    async def quote(self, item: str, count: int = 1) -> int:
        """The price in USD."""
        return PRICES[item] * count
