from pydantic import BaseModel

import aip


class Items(BaseModel):
    names: list[str] = []

    def add(self, name: str) -> str:
        self.names.append(name)
        return ", ".join(self.names)


class Cart(aip.Agent):
    State = Items

    @aip.capability
    async def add(self, item: str, ctx: aip.Context) -> str:
        return await ctx.update(Items.add, item)
