"""Cells spend from leases without asking, and the budget they share is still never overspent."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress

import pytest
from hypothesis import given, settings, strategies as st
from ledger_invariants import check_ledger
from open_fence import OpenFence

from aip.errors import BudgetExceeded, BudgetNotDrawn, NotFound, UsageError, from_record, to_record
from aip.orchestration.budget import BudgetCheck, BudgetLease, BudgetLeases, LeaseRequest, LeaseReturn, Ledger
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Guard

CHUNKS = {"tokens": 20}
ONE = {"tokens": 1}


def ledger(tokens: int = 1_000) -> Ledger:
    made = Ledger()
    made.open("plan", {"tokens": tokens})
    return made


def fill(lease: BudgetLease, book: Ledger, need: dict[str, int]) -> BudgetExceeded | None:
    draw = lease.request(need)
    assert draw is not None
    return lease.granted(book.grant(draw))


def close(lease: BudgetLease, book: Ledger) -> None:
    back = lease.close()
    assert back is not None
    book.settle(back.reservation, back.spent)
    lease.closed()


def test_a_lease_draws_a_chunk_and_spends_from_it_without_asking() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    assert isinstance(lease.spend({"tokens": 5}), BudgetNotDrawn)
    assert fill(lease, book, {"tokens": 5}) is None
    assert lease.left("tokens") == 25
    for _ in range(25):
        assert lease.spend(ONE) is None
    assert isinstance(lease.spend(ONE), BudgetNotDrawn)
    assert book.statement("plan").reserved == {"tokens": 25}


def test_a_lease_wants_more_before_it_is_empty_and_one_draw_at_a_time() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    fill(lease, book, ONE)
    assert lease.request() is None
    lease.spend({"tokens": 17})
    draw = lease.request()
    assert draw == LeaseRequest("plan", "cell/1", {"tokens": 17}, {"tokens": 20}, {"tokens": 0})
    assert lease.request({"tokens": 500}) is None
    lease.granted(book.grant(draw))
    assert lease.left("tokens") == 24
    assert book.statement("plan").spent == {"tokens": 17}


def test_a_lease_that_closes_gives_back_what_it_did_not_spend() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    fill(lease, book, ONE)
    lease.spend({"tokens": 8})
    close(lease, book)
    assert lease.idle
    statement = book.statement("plan")
    assert (statement.spent, statement.reserved) == ({"tokens": 8}, {})


def test_closing_lease_spends_nothing_and_repeats_the_same_settlement() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    fill(lease, book, ONE)
    lease.spend({"tokens": 8})
    first = lease.close()
    assert isinstance(lease.spend(ONE), BudgetNotDrawn)
    lease.charge({"tokens": 3})  # What was under way still costs.
    assert lease.close() == first == LeaseReturn("1", {"tokens": 8})
    assert lease.request() is None
    book.settle("1", {"tokens": 8})
    with pytest.raises(NotFound):  # The repeated one: settled before, and so it is done.
        book.settle("1", {"tokens": 8})
    lease.closed()
    assert not lease.idle
    assert fill(lease, book, {}) is None
    close(lease, book)
    assert book.statement("plan").spent == {"tokens": 11}


def test_a_lost_answer_to_a_draw_is_made_good_by_the_next() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    draw = lease.request(ONE)
    assert draw is not None
    book.grant(draw)
    lease.request_failed()
    assert fill(lease, book, ONE) is None
    assert len(book.reservations()) == 1
    assert lease.left("tokens") == book.statement("plan").reserved["tokens"] == 42
    close(lease, book)
    assert book.available("plan", "tokens") == 1_000


def test_the_same_answer_twice_fills_a_lease_once() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    draw = lease.request(ONE)
    assert draw is not None
    answer = book.grant(draw)
    lease.granted(answer)
    lease.granted(answer)
    assert lease.left("tokens") == 21


def test_a_price_known_only_afterwards_is_charged_in_full_and_stops_the_next_spending() -> None:
    book, lease = ledger(tokens=30), BudgetLease("plan", "cell/1", CHUNKS)
    fill(lease, book, {"tokens": 10})
    lease.charge({"tokens": 50})
    refusal = fill(lease, book, ONE)
    assert isinstance(refusal, BudgetExceeded)
    assert refusal.details["spent"] == 50
    assert book.statement("plan").overrun == {"tokens": 20}
    assert isinstance(lease.spend(ONE), BudgetNotDrawn)
    book.limit("plan", "tokens", 60)
    assert fill(lease, book, ONE) is None
    assert lease.spend(ONE) is None


def test_a_charge_without_any_draw_reaches_the_ledger() -> None:
    book, lease = ledger(tokens=30), BudgetLease("plan", "cell/1", {})
    lease.charge({"tokens": 7})
    assert lease.close() is None
    assert not lease.idle
    fill(lease, book, {})
    close(lease, book)
    assert book.statement("plan").spent == {"tokens": 7}


def test_lease_stops_prefetching_from_an_exhausted_ledger() -> None:
    book, lease = ledger(tokens=3), BudgetLease("plan", "cell/1", CHUNKS)
    assert fill(lease, book, ONE) is None
    assert lease.left("tokens") == 1
    fill(lease, book, {"tokens": 2})
    assert lease.request() is not None
    lease.granted(book.grant(LeaseRequest("plan", "cell/1", {}, {"tokens": 20}, {})))
    assert lease.request() is None  # It wanted a chunk and got nothing; it will ask when it needs.
    assert lease.request({"tokens": 3}) is not None


def test_lease_with_a_reused_name_does_not_respend_reported_amounts() -> None:
    book, before = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    fill(before, book, {"tokens": 100})
    before.spend({"tokens": 100})
    fill(before, book, {"tokens": 30})
    again = BudgetLease("plan", "cell/1", CHUNKS)
    fill(again, book, ONE)
    assert again.left("tokens") == book.statement("plan").reserved["tokens"]


def test_reported_spending_cannot_be_undone() -> None:
    book, lease = ledger(), BudgetLease("plan", "cell/1", CHUNKS)
    fill(lease, book, ONE)
    lease.spend({"tokens": 18})
    lease.unspend(ONE)
    assert lease.request() is not None
    with pytest.raises(UsageError, match="since the last report"):
        lease.unspend(ONE)
    assert lease.left("tokens") == 4


# The guard


def message(kind: Kind = Kind.CALL, budget: str = "plan") -> Envelope:
    return Envelope("m-1", kind, "client/me", "shop/one", "buy", b"", budget=budget)


def test_every_message_with_an_account_costs_one_and_a_message_without_costs_nothing() -> None:
    book = Ledger()
    book.open("plan", {"messages": 3})
    check = BudgetCheck(BudgetLeases("cell/1", {"messages": 1}))
    guard = Guard(OpenFence(), [check])
    asked = refused = 0
    for kind in (Kind.CALL, Kind.TELL, Kind.STREAM, Kind.CALL):
        assert guard.admit(message(kind, budget=""), 1.0) is None
        if isinstance(guard.admit(message(kind), 1.0), BudgetNotDrawn):
            asked += 1
            if fill(check.leases.of("plan"), book, check.cost) is not None:
                refused += 1
            else:
                assert guard.admit(message(kind), 1.0) is None
                guard.settle(message(kind), 2.0, 1.0, None)
    assert (asked, refused) == (4, 1)
    assert book.statement("plan").spent == {"messages": 3}


def test_a_message_that_a_later_check_refuses_is_not_paid() -> None:
    book = Ledger()
    book.open("plan", {"messages": 100})
    check = BudgetCheck(BudgetLeases("cell/1"))
    lease = check.leases.of("plan")
    fill(lease, book, check.cost)
    before = lease.left("messages")
    assert check.take(message(), 1.0) is None
    assert lease.left("messages") == before - 1
    check.give_back(message(), 1.0)
    assert lease.left("messages") == before


def test_guard_creates_no_lease_for_an_unknown_account() -> None:
    check = BudgetCheck(BudgetLeases("cell/1"))
    refusal = check.peek(message(budget="made/up"), 1.0)
    assert isinstance(refusal, BudgetNotDrawn)
    assert refusal.details == {"account": "made/up", "needed": {"messages": 1}}
    assert isinstance(check.take(message(budget="made/up"), 1.0), BudgetNotDrawn)
    assert len(check.leases) == 0


def test_budget_not_drawn_error_survives_serialization() -> None:
    error = BudgetCheck(BudgetLeases("cell/1")).peek(message(), 1.0)
    assert error is not None
    again = from_record(to_record(error))
    assert isinstance(again, BudgetNotDrawn)
    assert again.retryable


def test_idle_leases_are_forgotten_and_busy_ones_are_not() -> None:
    book, leases = ledger(), BudgetLeases("cell/1", CHUNKS)
    leases.of("plan/idle")
    fill(leases.of("plan"), book, ONE)
    leases.forget_idle()
    assert [lease.account for lease in leases] == ["plan"]


# Two hundred agents


class SimulatedLeases:
    """200 leases and one ledger, their messages delayed, reordered and lost; cells die and come back."""

    def __init__(self, seed: int, tokens: int, exact: bool) -> None:
        self.rng = random.Random(seed)
        self.book = Ledger()
        self.book.open("plan", {"tokens": tokens})
        self.exact = exact
        self.under_way: list[tuple[BudgetLease, object]] = []
        self.life = Counter[int]()
        self.leases: dict[int, BudgetLease] = {}
        self.really_spent = 0
        self.lost: set[str] = set()
        for number in range(200):
            self.book.open(f"plan/a{number}")
            self.be_born(number)

    def be_born(self, number: int) -> None:
        self.life[number] += 1
        self.leases[number] = BudgetLease(f"plan/a{number}", f"cell/{number}.{self.life[number]}", CHUNKS)

    def act(self) -> None:
        number = self.rng.randrange(200)
        lease = self.leases[number]
        amounts = {"tokens": self.rng.randrange(1, 12)}
        roll = self.rng.random()
        if roll < 0.02:  # The cell is gone; its holdings count as spent, whatever it really spent of them.
            self.book.lost(lease.holder)
            self.lost.add(lease.holder)
            self.be_born(number)
        elif roll < 0.10:
            if back := lease.close():
                self.under_way.append((lease, back))
        elif not self.exact and roll < 0.12:
            lease.charge(amounts)
            self.really_spent += amounts["tokens"]
        elif lease.spend(amounts) is None:
            self.really_spent += amounts["tokens"]
        elif draw := lease.request(amounts):
            self.under_way.append((lease, draw))

    def deliver(self) -> None:
        """One message, any; its way there or its way back may fail."""
        lease, sent = self.under_way.pop(self.rng.randrange(len(self.under_way)))
        if lease.holder in self.lost:
            return  # A message of a dead cell is fenced off.
        fate = self.rng.random()
        if isinstance(sent, LeaseRequest):
            drawn = self.book.grant(sent) if fate > 0.1 else None
            if drawn is None or fate < 0.2:
                lease.request_failed()
            else:
                lease.granted(drawn)
        elif isinstance(sent, LeaseReturn) and fate > 0.1:
            with suppress(NotFound):  # Settled before, its acknowledgement lost: as good as settled now.
                self.book.settle(sent.reservation, sent.spent)
            if fate > 0.2 and lease.close() == sent:
                lease.closed()

    def run(self, steps: int) -> None:
        for _ in range(steps):
            if self.under_way and self.rng.random() < 0.5:
                self.deliver()
            else:
                self.act()
            plan = self.book.statement("plan")
            used = plan.spent.get("tokens", 0) + plan.reserved.get("tokens", 0)
            assert used <= plan.limits["tokens"] + plan.overrun.get("tokens", 0)

    def end(self) -> None:
        """Every message arrives at last and every lease closes."""
        self.under_way.clear()
        for lease in self.leases.values():
            lease.request_failed()
            if lease.close() is None and (draw := lease.request()):
                lease.granted(self.book.grant(draw))
            if back := lease.close():
                with suppress(NotFound):
                    self.book.settle(back.reservation, back.spent)
                lease.closed()
            if late := lease.request():
                lease.granted(self.book.grant(late))
                close(lease, self.book)


@settings(max_examples=12, deadline=None)
@given(seed=st.integers(0, 2**32), tokens=st.sampled_from([500, 5_000, 50_000]))
def test_two_hundred_agents_never_overspend_the_budget_they_share(seed: int, tokens: int) -> None:
    world = SimulatedLeases(seed, tokens, exact=True)
    world.run(1_500)
    world.end()
    check_ledger(world.book)
    plan = world.book.statement("plan")
    assert not plan.overrun
    assert not plan.reserved
    assert world.really_spent <= plan.spent.get("tokens", 0) <= tokens
    if not world.lost:
        assert world.really_spent == plan.spent.get("tokens", 0)


@settings(max_examples=8, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_with_prices_known_only_afterwards_an_overspent_token_is_a_recorded_one(seed: int) -> None:
    world = SimulatedLeases(seed, 2_000, exact=False)
    world.run(1_500)
    world.end()
    check_ledger(world.book)
    plan = world.book.statement("plan")
    assert not plan.reserved
    assert plan.spent["tokens"] <= 2_000 + plan.overrun.get("tokens", 0)


def test_held_amount_stays_reserved_until_its_price_is_known() -> None:
    book, lease, other = ledger(30), BudgetLease("plan", "a", CHUNKS), BudgetLease("plan", "b", CHUNKS)
    fill(lease, book, {"tokens": 25})
    assert lease.hold({"tokens": 25}) is None
    assert lease.close() is None, "a close now would free what is held"
    assert isinstance(fill(other, book, {"tokens": 10}), BudgetExceeded)
    lease.unhold({"tokens": 25})
    lease.charge({"tokens": 7})
    close(lease, book)
    assert book.statement("plan").spent == {"tokens": 7}
    assert lease.idle
    assert fill(other, book, {"tokens": 20}) is None


def test_charge_during_close_is_reported_with_the_next_draw() -> None:
    book, lease = ledger(), BudgetLease("plan", "a", CHUNKS)
    fill(lease, book, ONE)
    back = lease.close()
    assert back is not None
    lease.charge({"tokens": 3})
    book.settle(back.reservation, back.spent)
    lease.closed()
    assert lease.has_unreported
    fill(lease, book, {})
    close(lease, book)
    assert book.statement("plan").spent == {"tokens": 3}


def test_more_than_is_held_cannot_be_freed() -> None:
    lease = BudgetLease("plan", "a", CHUNKS)
    with pytest.raises(UsageError, match="were not reserved"):
        lease.unhold({"tokens": 1})


# Before anybody has to wait --------------------------------------------------------------------------------------------


def test_a_lease_says_that_it_runs_low_while_there_is_still_something_to_spend() -> None:
    low: list[str] = []
    book = ledger()
    lease = BudgetLeases("cell/1", CHUNKS, low.append).of("plan")
    fill(lease, book, ONE)
    for _ in range(16):
        assert lease.spend(ONE) is None
    assert (low, lease.left("tokens")) == ([], 5)
    assert lease.spend(ONE) is None
    assert (low, lease.left("tokens")) == (["plan"], 4)
    draw = lease.request()
    assert draw is not None
    lease.spend(ONE)
    assert low == ["plan"], "a draw is under way"
    lease.granted(book.grant(draw))
    lease.spend(ONE)
    assert low == ["plan"], "there is enough again"


def test_a_lease_that_finds_no_more_at_the_ledger_does_not_ask_for_each_message() -> None:
    low: list[str] = []
    book = ledger(4)
    lease = BudgetLeases("cell/1", CHUNKS, low.append).of("plan")
    fill(lease, book, {"tokens": 4})
    while lease.spend(ONE) is None:
        if low and (draw := lease.request()) is not None:
            lease.granted(book.grant(draw))
    assert len(low) <= 1
    assert book.statement("plan").spent.get("tokens", 0) + lease.left("tokens") <= 4


def test_busy_lease_draws_seldom_and_holds_a_small_share_of_the_budget() -> None:
    book, lease = ledger(1_000_000), BudgetLease("plan", "cell/1", CHUNKS)
    draws = 0
    for _ in range(20_000):
        if lease.spend(ONE) is not None:
            draws += 1
            assert fill(lease, book, ONE) is None
            assert lease.spend(ONE) is None
        assert lease.left("tokens") <= max(21, 20 * 64)
    assert draws < 40

    book, lease = ledger(3_200), BudgetLease("plan", "cell/1", CHUNKS)
    for _ in range(2_000):
        if lease.spend(ONE) is not None:
            fill(lease, book, ONE)
            assert lease.left("tokens") <= 3_200 // 64 + 1
            lease.spend(ONE)
