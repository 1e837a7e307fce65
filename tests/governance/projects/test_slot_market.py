"""Slots on nodes of a kind: the highest bids start, pay the highest bid that waits, and keep nobody waiting for ever."""

from __future__ import annotations

from hypothesis import given, strategies as st

from aip.governance.projects import Demand, SlotBid
from aip.governance.projects.slot_market import SlotMarket, affordable, cost

RICH = dict.fromkeys("abcdefghijklmnopqrstuvwxyz", 10**12)
HOUR_S = 3_600.0


def wants(run: str, slots: int = 1, bid: int | None = None) -> Demand:
    made = None if bid is None else SlotBid("gpu", bid, HOUR_S)
    return Demand(slots, slots, rooms={f"pool-{run}": (slots, 1)}, bid=made)


def market(*bids: tuple[str, int, int]) -> SlotMarket:
    made = SlotMarket()
    for run, slots, bid in bids:
        made.enqueue(run, "a", wants(run, slots, bid))
    return made


def test_the_highest_bids_start_and_pay_the_highest_that_waits() -> None:
    gpu = market(("low", 1, 100), ("high", 1, 400), ("mid", 1, 300), ("next", 1, 200))
    assert gpu.start_next(2, RICH) == ["high", "mid"]
    assert gpu.prices == {"high": 200, "mid": 200}
    gpu.ended("high")
    assert gpu.start_next(2, RICH) == ["next"]
    assert gpu.prices == {"mid": 200, "next": 100}, "the price of a run stays"


def test_slots_cost_nothing_where_there_is_room_for_all() -> None:
    gpu = market(("one", 2, 400), ("two", 1, 300))
    assert gpu.start_next(3, {}) == ["one", "two"], "not even money is needed"
    assert gpu.prices == {"one": 0, "two": 0}


def test_a_bid_counts_only_as_far_as_its_projects_money_reaches() -> None:
    gpu = SlotMarket()
    gpu.enqueue("boast", "poor", wants("boast", 2, 1_000_000))
    gpu.enqueue("modest", "a", wants("modest", 1, 300))
    assert gpu.start_next(1, {"a": 10**6, "poor": 200}) == ["modest"]
    assert gpu.prices == {"modest": 100}


def test_a_large_run_is_not_passed_by_lower_bids() -> None:
    gpu = market(("large", 3, 400), ("small", 1, 100))
    gpu.began("old", "a", wants("old"))
    assert gpu.start_next(3, RICH) == []
    gpu.ended("old")
    assert gpu.start_next(3, RICH) == ["large"]
    assert gpu.prices == {"large": 100}


def test_runs_with_and_without_bids_alternate_and_no_bids_means_no_queue() -> None:
    gpu, order = market(*((f"bid-{number}", 1, 400) for number in range(3))), []
    for number in range(3):
        gpu.enqueue(f"free-{number}", "b", wants(f"free-{number}"))
    for _ in range(5):
        (run,) = gpu.start_next(1, RICH)
        order.append(run)
        gpu.ended(run)
    assert order == ["bid-0", "free-0", "bid-1", "free-1", "bid-2"]
    gpu.enqueue("free-3", "b", wants("free-3"))
    assert not gpu.is_open
    assert gpu.start_next(1, RICH) == ["free-2", "free-3"], "their cells wait, as they do without bids"


bids = st.integers(0, 12)
others = st.lists(st.tuples(st.integers(1, 3), st.none() | bids), max_size=8)


@given(others, st.integers(0, 8), st.integers(0, 3), bids, bids, st.integers(0, 8))
def test_truthful_bidding_is_optimal_for_one_slot(
    rivals: list[tuple[int, int | None]], capacity: int, taken: int, worth: int, other: int, place: int
) -> None:
    def gain(bid: int) -> int:
        gpu = SlotMarket()
        if taken:
            gpu.began("old", "b", wants("old", taken))
        runs = [(f"{number}", slots, its) for number, (slots, its) in enumerate(rivals)]
        runs.insert(place, ("me", 1, bid))
        for run, slots, its in runs:
            gpu.enqueue(run, "a", wants(run, slots, its))
        started = gpu.start_next(capacity, RICH)
        assert all(gpu.prices[run] <= its for run, _, its in runs if run in started and its is not None)
        return worth - gpu.prices["me"] if "me" in started else 0

    assert gain(worth) >= gain(other)
    assert gain(worth) >= 0


acts = st.lists(
    st.tuples(st.sampled_from(["bid", "free", "ended"]), st.integers(1, 5), st.integers(0, 9)), max_size=50
)


@given(acts)
def test_every_run_eventually_starts(script: list[tuple[str, int, int]]) -> None:
    gpu, live, waiting = SlotMarket(), [], set()

    def start() -> None:
        for run in gpu.start_next(4, RICH):
            waiting.remove(run)
            live.append(run)

    for number, (act, slots, bid) in enumerate(script):
        if act == "ended":
            if live:
                gpu.ended(live.pop(bid % len(live)))
        else:
            waiting.add(f"{number}")
            gpu.enqueue(f"{number}", "a", wants(f"{number}", slots, bid if act == "bid" else None))
        start()
    for _ in range(len(waiting) + len(live)):
        if live:
            gpu.ended(live.pop(0))
        start()
    assert not waiting


@given(st.integers(0, 2**53), st.integers(1, 10**6), st.integers(1, 10**8))
def test_affordable_price_is_the_highest_that_the_money_covers(
    money: int, slots: int, milliseconds: int
) -> None:
    price = affordable(money, slots, milliseconds / 1_000)
    assert (
        cost(price, slots, milliseconds / 1_000) <= money < cost(price + 1, slots, milliseconds / 1_000) + 1
    )
