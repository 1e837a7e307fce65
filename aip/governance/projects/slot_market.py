"""`SlotMarket` auctions the slots on one kind of node: it decides which run starts next, and what that run pays.

A run bids its plan's `slot_price`, a price per slot and hour. The highest bidders start first. Each pays the highest bid among
the runs that still wait, or nothing if there is room for all. A run's price stays fixed until the run ends or is passivated.

While any bidding run is waiting or running, runs without a bid must queue too. `FairScheduler` orders those runs fairly between
projects. If both kinds of run are waiting, they start alternately, so neither kind starves. If there are no bids, no run
queues.

The next run waits until it fits, and no other run overtakes it. Started runs are never preempted.

The price for a single slot does not depend on the winner's own bid. So a run that wants one slot does best by bidding its true
value. A run may gain by bidding less if it wants many slots, or if it can wait for less competition.

A bid is capped, so that the run's project could pay that price until the run's deadline. So nobody can drive up prices without
having the money.

Source: Vickrey, "Counterspeculation, Auctions, and Competitive Sealed Tenders" (Journal of Finance 1961), part II: an auction
of identical items, where each bidder wants one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .fair_scheduler import FairScheduler
from .quota import Demand

HOUR_MS = 3_600_000
ROOM_FOR_ALL = 2**53
# Paid slots are counted under this name, which no project has, so that they do not reduce a project's share of unpaid slots.
_BOUGHT = ""


def cost(usd_micro: int, slots: int, seconds: float) -> int:
    """Return the cost in micro-dollars of `slots` for `seconds`, at `usd_micro` per slot and hour. The total is rounded up."""
    return -(-usd_micro * slots * round(seconds * 1_000) // HOUR_MS)


def most(demand: Demand) -> int:
    """Return the most that a run can pay for slots, in micro-dollars: its bid in `demand`, charged until its deadline."""
    bid = demand.bid
    return 0 if bid is None else cost(bid.usd_micro, demand.on(bid.kind).slots, bid.deadline_s)


def affordable(usd_micro: int, slots: int, seconds: float) -> int:
    """Return the highest price per slot and hour at which `slots` for `seconds` cost at most `usd_micro`."""
    return usd_micro * HOUR_MS // max(1, slots * round(seconds * 1_000))


@dataclass(frozen=True, slots=True)
class Bidder:
    run: str
    project: str
    demand: Demand  # The slots that the run needs on this market's kind of node, and its bid for them.
    number: int  # The bidder's position in the order of arrival.

    @property
    def limit(self) -> int:
        """The maximum price that the run is willing to pay per slot and hour."""
        assert self.demand.bid is not None
        return self.demand.bid.usd_micro

    def bid(self, money: Mapping[str, int]) -> int:
        """Return the effective bid, which is `limit` capped at what the run's project can pay."""
        assert self.demand.bid is not None
        can_pay = affordable(money.get(self.project, 0), self.demand.slots, self.demand.bid.deadline_s)
        return min(self.limit, can_pay)


class SlotMarket:
    """Auctions slots to runs. After each call of `enqueue`, `began` or `ended`, start the runs that `start_next` returns."""

    def __init__(self) -> None:
        # The queue for runs without a bid. It also counts the slots of all started runs, with or without a bid.
        self._line = FairScheduler(0)
        self.bidders: dict[str, Bidder] = {}  # The bidding runs that still wait.
        self.prices: dict[str, int] = {}  # The price per slot and hour of each started run that bid.
        self._count = 0
        self._is_turn_of_bids = True

    @property
    def is_open(self) -> bool:
        """Whether any run with a bid is running or waiting. If there is none, all runs start without queueing."""
        return bool(self.bidders or self.prices)

    def waits(self, run: str) -> bool:
        return run in self.bidders or self._line.waits(run)

    @property
    def has_waiting(self) -> bool:
        return bool(self.bidders) or self._line.has_waiting

    def holds(self, run: str) -> bool:
        return self._line.holds(run)

    def enqueue(self, run: str, project: str, demand: Demand, weight: int = 1) -> None:
        """Queue a run for the slots in `demand`, unless it is already queued or started."""
        if self.holds(run) or run in self.bidders:
            return
        if demand.bid is None:
            self._line.enqueue(run, project, demand.slots, weight, demand.rooms)
        else:
            self._count += 1
            self.bidders[run] = Bidder(run, project, demand, self._count)

    def began(self, run: str, project: str, demand: Demand, weight: int = 1) -> None:
        """Count a run as started, without queueing it."""
        self.bidders.pop(run, None)
        if demand.bid is not None:
            self.prices.setdefault(run, 0)
            project = _BOUGHT
        self._line.began(run, project, demand.slots, weight, demand.rooms)

    def ended(self, run: str) -> None:
        """Forget a run that has ended or was passivated, or that was cancelled while it waited."""
        self._line.ended(run)
        self.bidders.pop(run, None)
        self.prices.pop(run, None)

    def price(self, money: Mapping[str, int]) -> int:
        """Return the highest bid among the waiting runs, or 0. `money` maps each project to the amount that it can pay."""
        return max((bidder.bid(money) for bidder in self.bidders.values()), default=0)

    def start_next(self, capacity: int, money: Mapping[str, int]) -> list[str]:
        """Start the runs that fit, and return them in order. This fixes the price of each started run that bid."""
        self._line.capacity = capacity if self.is_open else ROOM_FOR_ALL
        started = list(iter(lambda: self._start_one(money), None))
        price = self.price(money)
        self.prices |= {run: price for run in started if run in self.prices}
        return started

    def _start_one(self, money: Mapping[str, int]) -> str | None:
        if not self.bidders or (self._line.has_waiting and not self._is_turn_of_bids):
            run = self._line.start_one()
            self._is_turn_of_bids |= run is not None
            return run
        best = min(self.bidders.values(), key=lambda bidder: (-bidder.bid(money), bidder.number))
        if not self._line.fits(best.demand.rooms):
            return None
        self._is_turn_of_bids = False
        self.began(best.run, best.project, best.demand)
        return best.run
