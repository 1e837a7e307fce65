"""An agent that buys calls from another project (docs/advanced.md). A plan declares it like any other agent:

    agents:
      translator: {use: "aip.offers:Offer", config: {offer: acme/translate, price_max: 0.005}}

The price counts against the calling task's budget, and the buying project pays it. The agent runs on the control node, beside
the bank that keeps the projects' balances. If a task is auctioned for dollars (`assign: {mode: market, max_price: {usd:
0.01}}`), the agent bids the seller's price, and never pays more than its bid.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field

from aip.actors.bank.sales import DEPTH, PriceTooHigh
from aip.actors.clients.bank import BankClient, Order
from aip.actors.clients.shard import ShardClient
from aip.actors.ipc.peers import Peers
from aip.actors.records.running import find, sockets_of

from .agent import Agent, Context
from .base.formats.amounts import dollars
from .base.ids import as_written, escaped, project_of, unversioned
from .economy.bank import USD_MICRO_MAX
from .errors import InvalidPayload
from .governance.projects import DEFAULT
from .orchestration.plan import BID, USD_MICRO
from .runtime import codec
from .runtime.state.shared_keys import KEYS_OF_PLANS, shared_address
from .runtime.terms import Terms
from .runtime.turns.actions import cell_turn
from .runtime.turns.effect_doubts import for_one_requester
from .runtime.turns.effect_ledger import check_rivals, sharing
from .storage.settings import Home

BIDS_MAX = 10_000  # The number of bids that each agent remembers. The oldest are dropped first.


class OfferConfig(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    offer: str = Field(pattern=r"^[a-z][a-z0-9-]{0,23}/[a-z][a-z0-9-]{0,23}$", description="PROJECT/NAME")
    price_max: Decimal = Field(
        ge=0, decimal_places=6, max_digits=15, description="The most for a call, in USD"
    )


class Offer(Agent):
    """Calls what another project sells."""

    Config = OfferConfig
    config: OfferConfig
    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    _predecessors: Sequence[str] = ()  # The earlier addresses of this agent.

    async def on_start(self, ctx: Context) -> None:
        record = find(Home.find())
        assert record is not None  # The platform is running, since this agent runs in it.
        self._bank = BankClient(Peers(sockets_of(record)))
        self._predecessors = await ShardClient(self._bank.peers).predecessors(escaped(ctx.agent))
        self._bids: dict[bytes, int] = {}  # Bid prices, by the digest of capability and arguments.

    async def on_stop(self, ctx: Context) -> None:
        self._bank.peers.close()

    def terms_of(self, capability: str) -> Terms:
        """Declare that a purchase acts once for its key, so that a rule's running total counts it once.

        Args:
            capability: Any name but `bid` is a purchase.
        """
        return Terms(acts_once=capability != BID)

    async def _has_acted(self, ctx: Context) -> bool:
        """Return whether the bank's books answer this call, as the ledger does for an effect."""
        return await self._has_paid(ctx, ctx.idempotency_key)

    async def _has_paid(self, ctx: Context, key: str) -> bool:
        return await self._bank.has_paid(self.config.offer, _buyer(ctx), await self._key_at_bank(ctx, key))

    async def _key_at_bank(self, ctx: Context, key: str) -> str:
        """Return the bank's key for an idempotency key. It belongs to this agent, or to all that share such a key's record.

        It names no version of the code. A sale that is stored under the address of a version or of an earlier run keeps that key.
        """
        turn = cell_turn(ctx)
        mark, versions = await sharing(turn, key), turn.cell.locator.versions(ctx.agent)
        versions += map(as_written, self._predecessors)
        owners = [shared_address(version, mark) for version in versions] if mark else versions
        owner = owners[0] if owners[0].startswith(KEYS_OF_PLANS) else unversioned(owners[0])
        keys = [
            f"{address} {key}"
            for address in dict.fromkeys((owner, *versions, *owners, *map(unversioned, owners)))
        ]
        return await self._bank.used_key(self.config.offer, _buyer(ctx), keys) or keys[0]

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        """Buy one call of the offered agent. Every capability name except `bid` maps to the offer's single capability."""
        if capability == BID:
            return await self._bid(arguments, ctx)
        turn = cell_turn(ctx)
        most = min(
            int(self.config.price_max.scaleb(6)), self._bids.get(_work(capability, arguments), USD_MICRO_MAX)
        )
        await check_rivals(turn, capability, ctx.idempotency_key, functools.partial(self._has_paid, ctx))
        async with ctx.reserve(usd_micro=most) as held:
            held.settle(usd_micro=0)  # A call that fails costs nothing.
            order = Order(
                offer=self.config.offer,
                buyer=_buyer(ctx),
                key=await self._key_at_bank(ctx, ctx.idempotency_key),
                timeout_s=ctx.remaining_s,
                arguments=arguments,
                by=ctx.principal.id,
                # A repeat has passed the rules without their approvals and sums, and so must never buy anew.
                price_max=-1 if turn.review and turn.review.answer else most,
                depth=int(ctx.labels.get(DEPTH, "0")),
            )
            async with for_one_requester(turn, functools.partial(self._has_acted, ctx)):
                turn.keys.effects_begun += 1  # A purchase whose answer is lost stays in the totals.
                sold = await self._bank.purchase(order)
                held.settle(usd_micro=sold["usd_micro"])
        return sold["answer"]

    async def _bid(self, asked: dict[str, Any], ctx: Context) -> Any:
        """Bid the seller's current price in the auction `asked`, and remember the bid as the most to pay if this agent wins."""
        most = asked.get("max_price")
        if not isinstance(most, dict) or USD_MICRO not in most:
            raise InvalidPayload(
                "the auction's `max_price` is not in dollars, but an `Offer` agent can bid only a price in dollars",
                hint="write max_price: {usd: 0.01}",
            )
        price = await self._bank.quote(self.config.offer, _buyer(ctx))
        limit = int(self.config.price_max.scaleb(6))
        if price > limit:
            raise PriceTooHigh(f"{self.config.offer} costs {dollars(price)}, more than {dollars(limit)}")
        if len(self._bids) >= BIDS_MAX:
            del self._bids[next(iter(self._bids))]
        self._bids[_work(asked.get("capability"), asked.get("arguments"))] = price
        return {"price": {USD_MICRO: price}}


def _buyer(ctx: Context) -> str:
    return project_of(ctx.agent) or DEFAULT


def _work(capability: Any, arguments: Any) -> bytes:
    return hashlib.sha256(codec.encode([capability, arguments])).digest()
