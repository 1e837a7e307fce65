import os
import signal

from pydantic import BaseModel

import aip


class Support(aip.LLMAgent):
    model = "writer"
    instructions = "You are the shop's support."
    tools = ("mailer.receipt",)

    @aip.capability(effect=True)
    async def refund(self, order_id: str, usd: int, ctx: aip.Context) -> str:
        """Pay money back."""
        ctx.log.info("paid %s USD for %s", usd, order_id)
        return f"refunded {usd} USD"


class Calls(BaseModel):
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count


class Mailer(aip.Agent):
    State = Calls

    @aip.capability
    async def receipt(self, order_id: str, ctx: aip.Context) -> str:
        """Send a receipt."""
        if await ctx.update(Calls.add) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return f"sent the receipt for {order_id}"
