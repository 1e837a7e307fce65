import os
import signal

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


class Mailer(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.has_crashed = bool(ctx.restored)

    @aip.capability
    async def receipt(self, order_id: str, ctx: aip.Context) -> str:
        """Send a receipt."""
        if not self.has_crashed:
            await ctx.checkpoint(True)
            os.kill(os.getpid(), signal.SIGKILL)
        return f"sent the receipt for {order_id}"
