import aip


class Cart(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.items: list[str] = ctx.restored or []

    @aip.capability
    async def add(self, item: str, ctx: aip.Context) -> str:
        self.items.append(item)
        await ctx.checkpoint(self.items)
        return ", ".join(self.items)
