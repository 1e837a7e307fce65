import aip

PRICES = {"lamp": 80, "mug": 12}


class Clerk(aip.Agent):
    @aip.capability
    async def quote(self, item: str) -> int:
        return PRICES[item]

    @aip.capability
    async def invoice(self, prices: list[int]) -> str:
        return f"{len(prices)} items, {sum(prices)} USD"
