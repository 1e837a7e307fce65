"""The agents of `scripts/cluster/kubernetes`: keepers that also perform effects and write to the audit log."""

from keepers import Keeper

import aip
from aip.errors import EffectInDoubt


class Clerk(Keeper):
    @aip.capability
    async def book(self, entry: str, url: str, ctx: aip.Context) -> str:
        try:
            await ctx.effect("books", {"method": "POST", "url": url, "body": entry})
        except EffectInDoubt:
            return "in doubt"
        return "booked"

    @aip.capability
    async def note(self, entry: str, ctx: aip.Context) -> None:
        await ctx.note("entry", {"entry": entry})
