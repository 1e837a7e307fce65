"""Payments for slots: held before, paid for the time used, and never twice for the same time."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from aip.economy import slots
from aip.economy.bank import Books, Entry, NoFunds, Written, problems


def write(books: Books, written: list[Written]) -> None:
    for kind, payload in written:
        books.fold(kind, payload)


def rich(usd_micro: int = 1_000) -> Books:
    books = Books()
    write(books, books.transfer(Entry("in", 0.0, "outside:owner", "project:a", usd_micro)))
    return books


def test_a_run_pays_for_its_time_and_has_the_rest_back() -> None:
    books = rich()
    write(books, slots.hold(books, "r-1", "a", "gpu", 900, 60.0, 100.0))
    assert slots.hold(books, "r-1", "a", "gpu", 500, 60.0, 110.0) == [], "a repeat after a crash"
    assert books.balance("project:a").free == 100
    with pytest.raises(NoFunds):
        slots.hold(books, "r-2", "a", "gpu", 101, 60.0, 100.0)
    assert slots.pay_others(books, ["r-1"], 120.0) == []
    write(books, slots.pay_others(books, [], 120.0))
    assert (books.balance("project:a").free, books.balance("slots:gpu").usd_micro) == (700, 300)
    assert slots.pay_others(books, [], 150.0) == []
    (line,) = books.statement("slots:gpu")
    assert (line.account, line.purpose, line.usd_micro) == ("project:a", "r-1", 300)


def test_a_run_that_works_past_its_deadline_has_paid_for_all_of_it() -> None:
    books = rich()
    write(books, slots.hold(books, "r-1", "a", "gpu", 900, 60.0, 100.0))
    assert slots.pay_ended(books, 159.0) == []
    write(books, slots.pay_ended(books, 161.0))
    assert books.balance("slots:gpu").usd_micro == 900


@given(st.lists(st.tuples(st.integers(1, 500), st.floats(0.001, 100), st.floats(0, 200)), max_size=10))
def test_periods_of_a_run_never_cost_more_than_their_time(periods: list[tuple[int, float, float]]) -> None:
    books, now, most = rich(10_000), 0.0, 0
    for usd_micro, seconds, used in periods:
        write(books, slots.hold(books, "r-1", "a", "gpu", usd_micro, seconds, now))
        now += used
        write(books, slots.pay_others(books, [], now))
        now += 1.0
        most += int(min(usd_micro, usd_micro * used / seconds + 1 + usd_micro * 0.001 / seconds))
        assert books.balance("slots:gpu").usd_micro <= most
        assert not books.held
        assert problems(books) == []
