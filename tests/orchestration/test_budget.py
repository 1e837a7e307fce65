"""Budgets are never overspent, and nothing that was spent is forgotten."""

from __future__ import annotations

import random

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from ledger_invariants import check_ledger

from aip.errors import BudgetExceeded, NotFound, UsageError
from aip.orchestration.budget import (
    ACCOUNTS_MAX,
    DEPTH_MAX,
    UNITS_MAX,
    Amounts,
    Ledger,
    Reservation,
    account_of,
)


def ledger(**limits: int) -> Ledger:
    """A plan with two tasks of two agents each; the limits are the plan's."""
    made = Ledger()
    made.open("plan", limits)
    for task in ("plan/read", "plan/write"):
        made.open(task)
        for agent in ("ada", "bob"):
            made.open(f"{task}/{agent}")
    return made


def granted(answer: Reservation | BudgetExceeded) -> Reservation:
    assert isinstance(answer, Reservation), answer
    return answer


def refused(answer: Reservation | BudgetExceeded) -> BudgetExceeded:
    assert isinstance(answer, BudgetExceeded), answer
    return answer


def test_reservation_applies_to_the_account_and_its_ancestors_only() -> None:
    book = ledger(tokens=100)
    granted(book.reserve("plan/read/ada", {"tokens": 60}))
    reserved = {name: dict(book.statement(name).reserved) for name in book.accounts()}
    here = {"tokens": 60}
    assert reserved == {
        "plan": here,
        "plan/read": here,
        "plan/read/ada": here,
        "plan/read/bob": {},
        "plan/write": {},
        "plan/write/ada": {},
        "plan/write/bob": {},
    }


def test_siblings_share_their_parents_limit() -> None:
    book = ledger(tokens=100)
    granted(book.reserve("plan/read/ada", {"tokens": 60}))
    error = refused(book.reserve("plan/write/bob", {"tokens": 41}))
    assert error.details == {
        "account": "plan",
        "unit": "tokens",
        "limit": 100,
        "spent": 0,
        "reserved": 60,
        "wanted": 41,
    }
    granted(book.reserve("plan/write/bob", {"tokens": 40}))
    refused(book.reserve("plan/read/bob", {"tokens": 1}))


def test_a_reservation_that_fits_in_one_unit_but_not_in_another_takes_neither() -> None:
    book = ledger(tokens=100, usd_micro=10)
    refused(book.reserve("plan/read/ada", {"tokens": 50, "usd_micro": 11}))
    assert book.available("plan", "tokens") == 100
    book.limit("plan/read/ada", "tokens", 30)
    refused(book.reserve("plan/read/ada", {"usd_micro": 5, "tokens": 31}))
    assert book.available("plan", "usd_micro") == 10


def test_settling_charges_the_spent_amount_and_releases_the_rest() -> None:
    book = ledger(tokens=100)
    book.settle(granted(book.reserve("plan/read/ada", {"tokens": 60})), {"tokens": 45})
    assert book.available("plan", "tokens") == 55
    book.release(granted(book.reserve("plan/read/bob", {"tokens": 55})))
    statement = book.statement("plan")
    assert (statement.spent, statement.reserved, statement.overrun) == ({"tokens": 45}, {}, {})


def test_more_than_was_reserved_is_charged_in_full_and_is_no_overrun_while_it_fits() -> None:
    book = ledger(tokens=100)
    book.settle(granted(book.reserve("plan/read/ada", {"tokens": 10})), {"tokens": 70})
    assert book.statement("plan").overrun == {}
    assert book.available("plan/read/ada", "tokens") == 30


def test_an_overrun_is_charged_recorded_and_ends_all_spending_below_it_until_the_limit_is_raised() -> None:
    book = ledger(tokens=100, messages=50)
    book.limit("plan/read", "tokens", 50)
    book.settle(granted(book.reserve("plan/read/ada", {"tokens": 10})), {"tokens": 70})
    assert book.statement("plan").spent == {"tokens": 70}
    assert book.statement("plan").overrun == {}
    assert book.statement("plan/read").overrun == {"tokens": 20}
    refused(book.reserve("plan/read/bob", {"tokens": 1}))
    refused(
        book.reserve("plan/read/bob", {"messages": 1})
    )  # In no unit: it is over its budget, whatever it asks.
    granted(book.reserve("plan/write/bob", {"tokens": 30}))  # Its sibling is not.
    book.limit("plan/read", "tokens", 60)
    refused(book.reserve("plan/read/bob", {"messages": 1}))
    book.limit("plan/read", "tokens", 70)
    granted(book.reserve("plan/read/bob", {"messages": 1}))
    refused(book.reserve("plan/read/bob", {"tokens": 1}))
    check_ledger(book)


def test_an_overrun_is_recorded_on_every_account_it_exceeds() -> None:
    book = ledger(usd_micro=100)
    book.limit("plan/read/ada", "usd_micro", 80)
    book.settle(granted(book.reserve("plan/read/ada", {"usd_micro": 80})), {"usd_micro": 130})
    overruns = [book.statement(name).overrun for name in ("plan/read/ada", "plan/read", "plan")]
    assert overruns == [{"usd_micro": 50}, {}, {"usd_micro": 30}]


def test_each_overrun_records_only_what_it_added() -> None:
    book = ledger(tokens=100)
    first = granted(book.reserve("plan/read/ada", {"tokens": 50}))
    second = granted(book.reserve("plan/write/bob", {"tokens": 50}))
    book.settle(first, {"tokens": 60})
    book.report(second, {"tokens": 50})
    assert book.statement("plan").overrun == {"tokens": 10}
    book.settle(second, {"tokens": 57})
    assert book.statement("plan").overrun == {"tokens": 17}


@pytest.mark.parametrize("wrong", [{"tokens": -1}, {"tokens": 1.5}])
def test_draw_validates_both_wanted_and_minimum_amounts(wrong: dict[str, int]) -> None:
    for wanted, at_least in ((wrong, {"tokens": 0}), ({"tokens": 0}, wrong)):
        with pytest.raises(UsageError, match="not an amount"):
            ledger(tokens=100).draw("plan", wanted, at_least)


def test_a_unit_that_nothing_limits_is_counted_all_the_same() -> None:
    book = ledger()
    book.settle(granted(book.reserve("plan/read/ada", {"tokens": 10**12})), {"tokens": 7})
    assert book.available("plan/read/ada", "tokens") is None
    assert book.statement("plan").spent == {"tokens": 7}


def test_a_limit_can_be_raised_and_lowered_but_not_below_what_is_used() -> None:
    book = ledger(tokens=10)
    refused(book.reserve("plan", {"tokens": 11}))
    book.limit("plan", "tokens", 11)
    granted(book.reserve("plan", {"tokens": 9}))
    book.limit("plan", "tokens", 9)
    for account in ("plan", "plan/read"):
        if account == "plan":
            with pytest.raises(UsageError, match="has used 9 tokens"):
                book.limit(account, "tokens", 8)
        else:
            book.limit(account, "tokens", 0)  # A new limit on an account that has used nothing.
    refused(book.reserve("plan/read/ada", {"tokens": 1}))


def test_reports_name_totals_so_that_a_repeated_or_late_one_changes_nothing() -> None:
    book = ledger(tokens=100)
    held = granted(book.reserve("plan/read/ada", {"tokens": 50}))
    for total, charged in ((20, 20), (20, 20), (10, 20), (30, 30)):
        book.report(held, {"tokens": total})
        assert book.statement("plan").spent == {"tokens": charged}
    statement = book.statement("plan")
    assert (statement.spent, statement.reserved) == ({"tokens": 30}, {"tokens": 20})
    book.settle(held, {"tokens": 30})
    assert book.available("plan", "tokens") == 70
    with pytest.raises(NotFound, match="no open reservation"):
        book.settle(held, {"tokens": 30})


def test_draw_gets_its_minimum_and_at_most_a_quarter_of_the_remainder() -> None:
    book = ledger(tokens=100)
    first = granted(book.draw("plan/read/ada", {"tokens": 90}, {"tokens": 0}))
    assert first.amounts == {"tokens": 25}
    second = granted(book.draw("plan/read/bob", {"tokens": 90}, {"tokens": 40}))
    assert second.amounts == {"tokens": 40}
    refused(book.draw("plan/read/bob", {"tokens": 90}, {"tokens": 36}))
    more = granted(book.draw("plan/read/ada", {"tokens": 35}, {"tokens": 35}, into=first.id))
    assert more.amounts == {"tokens": 60}
    assert granted(book.draw("plan/read/ada", {"tokens": 5}, {})).amounts == {"tokens": 0}


def test_reservations_of_a_lost_holder_count_as_spent() -> None:
    book = ledger(tokens=100)
    held = granted(book.reserve("plan/read/ada", {"tokens": 30}, holder="cell/1"))
    book.report(held, {"tokens": 10})
    granted(book.reserve("plan/read/bob", {"tokens": 20}, holder="cell/1"))
    granted(book.reserve("plan/read/bob", {"tokens": 5}, holder="cell/2"))
    book.lost("cell/1")
    statement = book.statement("plan")
    assert (statement.spent, statement.reserved) == ({"tokens": 50}, {"tokens": 5})
    book.lost("cell/1")
    assert book.statement("plan") == statement


def test_an_account_that_closes_leaves_its_spending_to_its_parent() -> None:
    book = ledger(tokens=100)
    held = granted(book.reserve("plan/read/ada", {"tokens": 30}))
    for busy in ("plan/read", "plan/read/ada"):
        with pytest.raises(UsageError, match="open"):
            book.close(busy)
    book.settle(held, {"tokens": 12})
    book.close("plan/read/ada")
    book.close("plan/read/bob")
    assert book.statement("plan/read").spent == {"tokens": 12}
    book.close("plan/read")
    assert book.statement("plan").spent == {"tokens": 12}
    check_ledger(book)
    book.open("plan/read")
    assert book.statement("plan/read").spent == {}


@pytest.mark.parametrize(
    "amounts",
    [
        {"tokens": -1},
        {"tokens": 1.5},
        {"tokens": True},
        {"tokens": 2**53},
        {f"u{n}": 1 for n in range(UNITS_MAX + 1)},
    ],
)
def test_amounts_are_whole_bounded_and_of_few_units(amounts: dict[str, int]) -> None:
    book = ledger(tokens=100)
    before = book.to_state()
    with pytest.raises(UsageError):
        book.reserve("plan", amounts)
    held = granted(book.reserve("plan", {"tokens": 1}))
    with pytest.raises(UsageError):
        book.settle(held, amounts)
    book.release(held)
    assert {**book.to_state(), "number": 0} == before


@pytest.mark.parametrize("account", ["", "/", "plan/", "/plan", "plan//x", "/".join("a" * (DEPTH_MAX + 1))])
def test_invalid_account_path_is_refused(account: str) -> None:
    with pytest.raises(UsageError, match="not an account"):
        Ledger().open(account)


def test_an_account_needs_an_open_parent_and_is_opened_once() -> None:
    book = ledger()
    with pytest.raises(NotFound, match="'plan/nothing'"):
        book.open("plan/nothing/ada")
    with pytest.raises(UsageError, match="open already"):
        book.open("plan/read")
    with pytest.raises(NotFound):
        book.reserve("plan/nothing", {"tokens": 1})
    assert len(list(book.accounts())) == 7 < ACCOUNTS_MAX


def test_an_address_can_name_an_account() -> None:
    assert account_of("r-1", "audit", "greeter/ada") == "r-1/audit/greeter:ada"


# Any history

UNITS = ("tokens", "usd_micro")
AMOUNTS = st.dictionaries(st.sampled_from(UNITS), st.integers(0, 40), max_size=2)
NAMES = [
    "plan",
    *(f"plan/{task}" for task in "ab"),
    *(f"plan/{task}/{agent}" for task in "ab" for agent in "xy"),
]


class LedgerHistory(RuleBasedStateMachine):
    """Random sequences of ledger operations, checked against the plain sums of grants and charges."""

    def __init__(self) -> None:
        super().__init__()
        self.book = Ledger()
        self.open: dict[str, Reservation] = {}
        self.charged: dict[str, int] = dict.fromkeys(UNITS, 0)
        self.overran = False

    @initialize(limits=st.fixed_dictionaries({unit: st.integers(0, 100) for unit in UNITS}))
    def begin(self, limits: dict[str, int]) -> None:
        self.book.open("plan", limits)
        for name in NAMES[1:]:
            self.book.open(name)

    def names(self) -> list[str]:
        return list(self.book.accounts())

    @rule(
        data=st.data(),
        wanted=AMOUNTS,
        at_least=AMOUNTS,
        holder=st.sampled_from(["p", "q"]),
        top_up=st.booleans(),
    )
    def draw(self, data: st.DataObject, wanted: dict, at_least: dict, holder: str, top_up: bool) -> None:  # type: ignore[type-arg]
        into = data.draw(st.sampled_from(sorted(self.open))) if top_up and self.open else None
        account = self.open[into].account if into else data.draw(st.sampled_from(self.names()))
        before = {name: self.book.statement(name) for name in self.names()}
        answer = self.book.draw(account, wanted, at_least, into=into, holder=holder)
        if isinstance(answer, BudgetExceeded):
            assert {name: self.book.statement(name) for name in self.names()} == before
            over = before[answer.details["account"]]
            unit = answer.details["unit"]
            left = over.limits[unit] - over.spent.get(unit, 0) - over.reserved.get(unit, 0)
            assert left < at_least.get(unit, 0)
            return
        self.open[answer.id] = answer
        for name in self.names():
            statement = self.book.statement(name)
            for (
                unit,
                limit,
            ) in statement.limits.items():  # Whatever was granted fits below every limit above it.
                if name == account or account.startswith(name + "/"):
                    assert statement.spent.get(unit, 0) + statement.reserved.get(unit, 0) <= limit

    @precondition(lambda self: self.open)
    @rule(data=st.data(), spent=AMOUNTS, closing=st.booleans())
    def report(self, data: st.DataObject, spent: dict, closing: bool) -> None:  # type: ignore[type-arg]
        id = data.draw(st.sampled_from(sorted(self.open)))
        known = self.book.reservation(id)
        (self.book.settle if closing else self.book.report)(id, spent)
        self.note(known, spent)
        self.overran |= any(amount > known.amounts.get(unit, 0) for unit, amount in spent.items())
        if closing:
            del self.open[id]

    @rule(holder=st.sampled_from(["p", "q"]))
    def lose(self, holder: str) -> None:
        for known in self.book.reservations():
            if known.holder == holder:
                self.note(known, known.amounts)
        self.book.lost(holder)  # Counting what was granted as spent goes above no limit: see `holds`.
        self.open = {reservation.id: reservation for reservation in self.book.reservations()}

    @rule(name=st.sampled_from(NAMES), unit=st.sampled_from(UNITS), amount=st.integers(0, 200))
    def limit(self, name: str, unit: str, amount: int) -> None:
        try:
            self.book.limit(name, unit, amount)
        except UsageError, NotFound:
            return

    @rule(name=st.sampled_from(NAMES[1:]))
    def close_or_open(self, name: str) -> None:
        try:
            if name in self.names():
                self.book.close(name)
            else:
                self.book.open(name)
        except UsageError, NotFound:
            return

    def note(self, known: Reservation, total: Amounts) -> None:
        for unit, amount in total.items():
            self.charged[unit] += max(0, amount - known.spent.get(unit, 0))

    @invariant()
    def holds(self) -> None:
        check_ledger(self.book)
        if "plan" in self.names():
            spent = self.book.statement("plan").spent
            assert {unit: spent.get(unit, 0) for unit in UNITS} == self.charged
            if not self.overran:
                assert all(not self.book.statement(name).overrun for name in self.names())


TestLedgerHistory = LedgerHistory.TestCase
TestLedgerHistory.settings = settings(max_examples=120, stateful_step_count=30, deadline=None)


def test_two_hundred_agents_that_reserve_and_settle_in_any_order_never_overspend() -> None:
    rng = random.Random(7)
    book = Ledger()
    book.open("plan", {"usd_micro": 1_000_000})
    agents = [f"plan/a{number}" for number in range(200)]
    for agent in agents:
        book.open(agent)
    held: list[tuple[Reservation, int]] = []
    spent = refusals = 0
    for _ in range(6_000):
        if held and rng.random() < 0.45:
            reservation, amount = held.pop(rng.randrange(len(held)))
            book.settle(reservation, {"usd_micro": amount})
            spent += amount
        else:
            amount = rng.randrange(1, 2_000)
            answer = book.reserve(rng.choice(agents), {"usd_micro": amount})
            if isinstance(answer, Reservation):
                held.append((answer, rng.randrange(amount + 1)))
            else:
                refusals += 1
        plan = book.statement("plan")
        assert plan.spent.get("usd_micro", 0) + plan.reserved.get("usd_micro", 0) <= 1_000_000
    assert refusals > 0
    assert book.statement("plan").spent["usd_micro"] == spent
    check_ledger(book)
