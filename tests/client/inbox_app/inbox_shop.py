"""The agents of `test_inbox.py`. They share this module's ledger with the test."""

import aip
from aip.errors import Denied, EffectInDoubt, PlatformUnavailable

ledger: list[str] = []
broken: set[str] = set()


def reserve(order: str) -> None:
    ledger.append(f"reserve {order}")


class Till(aip.Agent):
    @aip.capability(effect=True, once_per="order")
    async def refund(self, order: str, usd: int) -> str:
        ledger.append(f"refund {order}")
        return order

    @aip.capability(effect=True, approval=aip.Approval("role:approver", "role:operator"))
    async def voucher(self, order: str) -> None:
        ledger.append(f"voucher {order}")

    @aip.capability(durable=True)
    async def buy(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("reserve", reserve, order)
        await ctx.call(f"till/{order}-desk", "voucher", {"order": order})

    @aip.capability(durable=True)
    async def ship(self, order: str, ctx: aip.Context) -> str:
        await ctx.effect("reserve", reserve, order)
        if order in broken:
            raise Denied(f"the carrier refuses {order}")
        ledger.append(f"ship {order}")
        return f"shipped {order}"

    @aip.capability
    async def cut(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("reserve", reserve, order)
        if order in broken:
            raise PlatformUnavailable("the carrier is down")
        ledger.append(f"ship {order}")

    @aip.capability(effect=True)
    async def wire(self, order: str) -> None:
        if order in broken:
            raise EffectInDoubt("the bank has not answered")
        ledger.append(f"wire {order}")

    @aip.capability(effect=True)
    async def charge(self, order: str) -> str:
        raise EffectInDoubt("the bank has not answered")
