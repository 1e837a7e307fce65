"""The dates of a question are read as people write them."""

from __future__ import annotations

from datetime import UTC, datetime

import numpy as np
import pytest
from hypothesis import given, strategies as st

from aip.memory.dates import DAY_S, OPEN_END, dates_in

NOW_S = datetime(2023, 8, 16, 12, tzinfo=UTC).timestamp()  # A Wednesday.
NOONS_S = NOW_S - DAY_S * np.arange(227, -1, -1)  # Of that year so far.


def days(question: str, least: float = 1) -> list[str]:
    within = dates_in(question, NOW_S, NOW_S).closeness(NOONS_S) >= least
    return [f"{datetime.fromtimestamp(at_s, UTC):%m-%d}" for at_s in NOONS_S[within]]


@pytest.mark.parametrize(
    "words",
    ["3 June 2023", "3 June, 2023", "June 3rd", "the 3rd of june", "Jun. 3,2023", "2023-06-03", "6月3日"],
)
def test_a_day_has_many_spellings(words: str) -> None:
    assert days(f"What happened on {words}?") == ["06-03"]


@pytest.mark.parametrize(
    ("words", "first", "last"),
    [
        ("in May", "05-01", "05-31"),
        ("the last week of May 2023", "05-01", "05-31"),
        ("in the spring", "03-01", "05-31"),
        ("in 2023", "01-01", "08-16"),
        ("3/6/2023", "03-06", "06-03"),
        ("yesterday", "08-15", "08-15"),
        ("last week", "08-07", "08-13"),
        ("last weekend", "08-12", "08-13"),
        ("last Wednesday", "08-09", "08-09"),
        ("last month", "07-01", "07-31"),
        ("three days ago", "08-13", "08-13"),
        ("in the past 2 weeks", "08-02", "08-16"),
    ],
)
def test_a_period_has_its_first_and_last_day(words: str, first: str, last: str) -> None:
    found = days(words)
    assert (found[0], found[-1]) == (first, last)


def test_a_period_may_have_two_ends_or_one() -> None:
    assert days("between June 3 and June 6, 2023") == ["06-03", "06-04", "06-05", "06-06"]
    assert days("since May", OPEN_END)[-1] == "08-16"
    assert days("before 3 June", OPEN_END)[0] == "01-01"


@pytest.mark.parametrize("question", ["May I ask June?", "in April's car", "room 2023", "2023-02-30"])
def test_other_words_and_numbers_are_no_dates(question: str) -> None:
    assert dates_in(question, NOW_S, NOW_S) == ([], "", question)


PIECES = "from|and|in|before|last|May|0|31|999|2023|years|ago|week|winter|99月|1.1.1900|\0|\u017fept"


@given(st.lists(st.sampled_from(PIECES.split("|")) | st.text(max_size=3)), st.floats(-1e12, 1e12))
def test_any_question_is_read_at_any_time(words: list[str], now_s: float) -> None:
    closeness = dates_in(" ".join(words), now_s, now_s).closeness(NOONS_S)
    assert ((closeness >= 0) & (closeness <= 1)).all()
