"""Queues runs for slots on special kinds of node, and charges the runs for those slots.

Runs can bid money for these slots (`aip/governance/projects/slot_market.py` has the rules). A run first gets its slots on
ordinary nodes (`admission.py`), and then arrives here. It starts at once if no run is bidding for its kind of node. Otherwise
it waits. Once a second, this module starts the waiting runs that fit.

Before a bidding run starts, AIP's bank reserves the money for its slots. If that fails, the run keeps waiting. A run queues
here only once. After passivation or a restart, it resumes at the current price.

The queues and bids are in memory only. After a restart of the orchestrator the bank still has the reserved payments, and runs
keep their price.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Protocol

from aip.economy.bank import NoFunds
from aip.errors import AIPError
from aip.governance.projects import ProjectStore, RunQueued
from aip.governance.projects.project import DEFAULT
from aip.governance.projects.slot_market import Bidder, SlotMarket, affordable, cost
from aip.results.platform import SlotBid
from aip.runtime.tick import next_tick
from aip.storage.settings import Home

from ..records.run_spec import Ownership, folder, ownership

LOOK_EVERY_S = 1.0

Start = Callable[[str], Awaitable[None]]


class Money(Protocol):
    """Reads projects' balances, and reserves and pays the price of slots. `SlotMoney` or an in-process bank implements it."""

    async def of(self, projects: Collection[str]) -> dict[str, int]: ...

    async def hold(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int: ...

    async def pay_others(self, running: Collection[str]) -> None: ...


class SlotMarkets:
    def __init__(
        self,
        home: Home,
        start: Start,
        capacity: Callable[[str], int],
        money: Money,
        note: Callable[[str, str, dict[str, Any]], None],
        *,
        is_unpaid: bool = False,
    ) -> None:
        self._home = home
        self._projects = ProjectStore(home)
        self._start = start
        self._capacity = capacity  # Returns a node kind's slots, including used ones.
        self._money = money
        self._note = note
        self._is_unpaid = is_unpaid  # Whether some ended runs may still owe payment for their slots.
        self._markets: defaultdict[str, SlotMarket] = defaultdict(SlotMarket)  # By kind of node.
        self._going_on: dict[str, Bidder] = {}  # Resumed runs that have no price yet.

    async def begin(self, run: str) -> None:
        """Start a run, or queue it for slots on its kind of node."""
        owner = ownership(self._home, run)
        demand, project = owner.demand, owner.project or DEFAULT
        if not demand.kinds:
            await self._start(run)
            return
        if not await asyncio.to_thread((folder(self._home, run) / "journal").is_dir):
            # A run that needs several kinds of node queues for only one kind, but its slots are counted on all of them.
            kinds = [demand.bid.kind] if demand.bid else sorted(set(demand.kinds))
            for kind in kinds:
                market = self._markets[kind]
                if (demand.bid or market.is_open) and not market.holds(run):
                    market.enqueue(run, project, demand.on(kind), self._projects.weight(project))
                    return
        await self._go(run, owner)

    async def _go(self, run: str, known: Ownership) -> None:
        """Start a run, and count its slots as used."""
        project = known.project or DEFAULT
        for kind in set(known.demand.kinds):
            market, part = self._markets[kind], known.demand.on(kind)
            if part.bid is not None and not market.holds(run):
                self._going_on[run] = Bidder(run, project, part, 0)
            market.began(run, project, part, self._projects.weight(project))
        await self._start(run)

    def refuse_waiting(self, run: str) -> None:
        """Raise `RunQueued` if the run is waiting here, so that a person's command cannot start it before its turn."""
        if any(market.waits(run) for market in self._markets.values()):
            raise RunQueued(f"run {run} is waiting for slots on its kind of node", retry_after_s=1)

    def ended(self, run: str) -> None:
        """Release the slots of a run that has ended or is passivated."""
        # `_going_on` holds resumed runs that have no new slot price yet. Such a run may still owe money for the slots that it
        # used before it was paused.
        self._is_unpaid |= self._going_on.pop(run, None) is not None
        for market in self._markets.values():
            self._is_unpaid |= market.prices.get(run, 0) > 0
            market.ended(run)

    async def keep(self) -> None:
        """Keep starting queued runs and charging for slots. After a restart, register the existing runs first."""
        while True:
            try:
                await self.look()
            except (AIPError, OSError) as error:
                self._note("slots.not_given", "bank", {"error": str(error)[:500]})
            await next_tick(LOOK_EVERY_S)

    async def look(self) -> None:
        """Pay for the slots of runs that have ended, and start the runs that fit."""
        if self._is_unpaid:
            self._is_unpaid = False
            try:
                await self._money.pay_others(
                    {run for market in self._markets.values() for run in market.prices}
                )
            except BaseException:
                self._is_unpaid = True
                raise
        for kind, market in list(self._markets.items()):
            going_on = [run for run in self._going_on if run in market.prices]
            if going_on or market.has_waiting:
                await self._clear(kind, market, {run: self._going_on[run] for run in going_on})

    async def _clear(self, kind: str, market: SlotMarket, going_on: Mapping[str, Bidder]) -> None:
        projects = {bidder.project for bidder in (*market.bidders.values(), *going_on.values())}
        money = await self._money.of(projects) if projects else {}
        for run, bidder in going_on.items():
            # Another run of the project took the money. The next round retries.
            with contextlib.suppress(NoFunds):
                await self._hold(market, bidder, min(bidder.bid(money), market.price(money)))
                self._going_on.pop(run, None)
        capacity = await asyncio.to_thread(self._capacity, kind)
        bidders = dict(market.bidders)  # Copy this late, since runs may join during the awaits above.
        for run in market.start_next(capacity, money):
            if run in bidders:
                try:
                    await self._hold(market, bidders[run], market.prices.get(run, 0))
                except AIPError:
                    if market.holds(run):
                        market.ended(run)
                        market.enqueue(run, bidders[run].project, bidders[run].demand)
            if market.holds(run):  # Skip a run that failed to pay or was cancelled meanwhile.
                await self._go(run, await asyncio.to_thread(ownership, self._home, run))

    async def _hold(self, market: SlotMarket, bidder: Bidder, price: int) -> None:
        """Reserve enough money to pay `price` for a run's slots until the run's deadline.

        If money is already reserved for the run, that reservation and its price stay unchanged.
        """
        bid, slots = bidder.demand.bid, bidder.demand.slots
        assert bid is not None
        total = cost(price, slots, bid.deadline_s)
        held = await self._money.hold(bidder.run, bidder.project, bid.kind, total, bid.deadline_s)
        if bidder.run in market.prices:
            market.prices[bidder.run] = price if held == total else affordable(held, slots, bid.deadline_s)
        else:  # The run has ended meanwhile.
            self._is_unpaid = True

    def rows(self) -> dict[str, dict[str, int]]:
        """Return, for each node kind, the numbers of running and waiting runs and the highest waiting bid."""
        return {
            kind: {
                "running": len(market.prices),
                "waiting": len(market.bidders),
                "highest_bid": max((bidder.limit for bidder in market.bidders.values()), default=0),
            }
            for kind, market in self._markets.items()
            if market.is_open
        }

    def row(self, run: str) -> SlotBid | None:
        """Return the node kind, bid and price of a run that waits for or pays for slots, or None for other runs."""
        for kind, market in self._markets.items():
            if market.waits(run) or run in market.prices:
                bidder = market.bidders.get(run)
                return {
                    "kind": kind,
                    "bid": bidder.limit if bidder else None,
                    "price": market.prices.get(run),
                }
        return None
