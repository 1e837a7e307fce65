"""Pages of messages lose no row, and a filter tells a member nothing that the rows do not show."""

import msgspec
import pytest
from hypothesis import given, strategies as st
from test_message_states import message

from aip.errors import UsageError
from aip.messaging import listing, views
from aip.messaging.states import MessageProgress, State
from aip.runtime.work_filter import AgentPattern, WorkFilter

DONE = MessageProgress(State.DONE, 9.0)


def sent(number: int, at_s: float = 0.0, **fields: str):
    return msgspec.structs.replace(message(f"m-{number}"), accepted_at=at_s, **fields)


def page(partitions, limit: int, before: str):
    parts = (listing.candidates(part, before) for part in partitions)
    pages = [listing.page((views.listed(each, DONE) for each in part), limit) for part in parts]
    return listing.page((row for rows in pages for row in rows), limit)


@given(st.lists(st.integers(0, 7), min_size=1, max_size=20), st.integers(1, 5))
def test_the_pages_have_each_message_once_though_batches_share_a_time_and_clocks_go_back(times, limit):
    messages = [sent(number, 1e9 + at_s / 3) for number, at_s in enumerate(times)]
    partitions = [[each for each, at_s in zip(messages, times, strict=True) if at_s % 2 == n] for n in (0, 1)]
    rows = page(partitions, limit, "")
    while "next" in rows[-1]:
        rows += page(partitions, limit, rows[-1]["next"])
    expected = sorted(messages, key=lambda each: each.accepted_at)[::-1]
    assert [row["message"] for row in rows] == [each.id for each in expected]


def test_a_cursor_outlasts_its_message():
    messages = [sent(number, float(number)) for number in range(3)]
    (newest,) = page([messages], 1, "")
    assert [row["message"] for row in page([messages[:2]], 5, newest["next"])] == ["m-1", "m-0"]


@given(st.text("0123456789.-e²nm", max_size=8))
def test_any_cursor_is_read_or_refused(cursor):
    try:
        assert len(listing.candidates([sent(1, 5.0)], cursor)) <= 1
    except UsageError as error:
        assert "invalid cursor" in error.message  # noqa: PT017 - Either outcome is right.


@pytest.mark.parametrize(("member", "is_found"), [("", True), ("user:bob", True), ("user:eve", False)])
def test_only_an_admin_learns_for_whom_else_an_agent_has_sent_a_message(monkeypatch, member, is_found):
    monkeypatch.setattr(listing, "person_of", {"Bob's": "user:bob"}.get)
    fits = listing.selector(WorkFilter(person="bob"), AgentPattern(), str, member)
    assert fits(sent(1, sender="clerk@1/a", credential="Bob's"), DONE) == is_found


def test_a_filter_judges_each_address_once():
    asked = []
    fits = listing.selector(WorkFilter(), AgentPattern.of("order/A7"), lambda to: asked.append(to) or to, "")
    found = sum(fits(sent(number, recipient=f"order@1/A{number % 100}"), DONE) for number in range(100_000))
    assert (found, len(asked)) == (1_000, 100)


@pytest.mark.parametrize("state", ["error", "FAILED", "failed "])
def test_an_unknown_state_is_refused_with_the_known_ones(state):
    with pytest.raises(UsageError, match=f"no message has the state {state!r}") as refused:
        listing.selector(WorkFilter(state=state), AgentPattern(), str, "")
    assert all(known in refused.value.hint for known in State)
