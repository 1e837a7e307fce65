"""The sums of the spending report."""

from __future__ import annotations

import pytest
from step_kit import T0

from aip.errors import UsageError
from aip.runtime import spending
from aip.runtime.spending import DAY_S, DAYS_MAX, Charge, Spending


def test_a_spending_report_covers_only_the_requested_days_and_project() -> None:
    sums = Spending()
    midnight = T0 - T0 % DAY_S
    for person, model, usd_micro, at_s in [
        ("user:ada", "large", 1, midnight - 1),
        ("user:ada", "small", 20, midnight),
        ("user:bob", "large", 300, midnight + DAY_S - 1),
    ]:
        sums.add("", person, Charge(model, 0, 0, usd_micro), at_s)
    found = sums.report("", T0, 3)
    assert [(row["day"], row["usd_micro"]) for row in found["days"]] == [
        ("2027-01-13", 0),
        ("2027-01-14", 1),
        ("2027-01-15", 320),
    ]
    assert [(row["person"], row["usd_micro"]) for row in found["people"]] == [
        ("user:bob", 300),
        ("user:ada", 21),
    ]
    assert sums.report("", T0, 1)["total"]["usd_micro"] == 320
    assert sums.report("", T0, person="user:ada", model="large")["total"]["usd_micro"] == 1
    assert sums.report("acme", T0)["people"] == []
    for days in (0, DAYS_MAX + 1):
        with pytest.raises(UsageError, match="1 to 92 days"):
            sums.report("", T0, days)


def test_old_days_expire_and_the_row_limit_drops_names_but_keeps_totals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(spending, "ROWS_MAX", 120)
    sums = Spending()
    for day in range(100):
        for person in range(5):
            sums.add("", f"user:{person}", Charge("large", 0, 0, 1), T0 + day * DAY_S)
    assert len(sums.days) == DAYS_MAX
    assert sum(map(len, sums.days.values())) <= 120
    assert sums.report("", T0 + 99 * DAY_S, DAYS_MAX)["total"]["usd_micro"] == 5 * DAYS_MAX
    assert len(sums.report("", T0 + 99 * DAY_S, 1)["people"]) == 5


def test_estimates_are_summed_apart_also_on_the_rows_of_an_earlier_release() -> None:
    sums = Spending({int(T0 // DAY_S): {("", person, "large"): [1, 0, 0, 50] for person in ("ada", "bob")}})
    sums.add("", "ada", Charge("large", 0, 0, 60, is_estimated=True), T0)
    sums.add("", "bob", Charge("large", 0, 0, 70), T0)
    rows = sums.report("", T0)["people"]
    assert [(row["usd_micro"], row["estimated_usd_micro"]) for row in rows] == [(120, 0), (110, 60)]


def test_implausible_usage_numbers_are_clamped() -> None:
    usage = {"input_tokens": "many", "output_tokens": -4, "usd_micro": 2**64 - 1}
    assert Charge.of("large", usage) == Charge("large", 0, 0, spending.AMOUNT_MAX)
