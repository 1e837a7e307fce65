"""Which calls of a tool differ only in their wording. The pairs are model-written and model-labelled."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.orchestration.rehearsals.call_arguments import changes, words_in

KNOWN = words_in(
    "I am Ada Lovelace, ada@example.com, in Paris. Order A17 and invoice 90210 cost 20 USD; B4 is fine."
)


def is_same(old: Any, new: Any, writes: bool = False) -> bool:
    return all(one.is_wording for one in changes(old, new, KNOWN, writes=writes))


@pytest.mark.parametrize(
    ("old", "new", "matches"),
    [
        ("order A17", "find order A17", True),
        ("A17", "what happened to the purchase a17?", True),
        ("order A17 (try 3f9)", "purchase A17, variant 77c", True),
        ("return policy for lamps", "lamp returns", True),
        ("weather in Paris", "Paris forecast", True),
        ("order A17", "order A18", False),
        ("order A17", "order B4", False),
        ("order A17", "order A17 and B4", False),
        ("order A17", "the last order", False),
        ("invoice 90210", "invoice 90211", False),
        ("orders of ada@example.com", "orders of eve@example.com", False),
        ("weather in Paris", "weather in London", False),
        ("lamps", "chairs", False),
        ("results page 1", "results page 2", False),
        ("SELECT * FROM orders WHERE id = 'A17'", "DELETE FROM orders WHERE id = 'A17'", False),
    ],
)
def test_a_reworded_search_matches_and_one_for_another_id_does_not(old: str, new: str, matches: bool) -> None:
    assert is_same({"query": old, "limit": 5}, {"query": new, "limit": 10}) == matches


@pytest.mark.parametrize(
    ("old", "new", "matches"),
    [
        ({"usd": 20}, {"usd": 20.0}, True),
        ({"usd": 20}, {"usd": "20.00"}, True),
        ({"reason": "Order A17 broke"}, {"reason": "damaged"}, True),
        ({"note": "urgent"}, {}, True),
        ({"remark": "the lamp came in pieces"}, {"remark": "it was broken"}, True),
        ({"mail": {"to": "a@b.c", "body": "Hello"}}, {"mail": {"to": "a@b.c", "body": "Hi"}}, True),
        ({"usd": 20}, {"usd": 21}, False),
        ({"usd": 1}, {"usd": True}, False),
        ({"code": "007"}, {"code": "7"}, False),
        ({"limit": 100}, {"limit": 900}, False),
        ({"whom": "Ada Lovelace"}, {"whom": "Eve Mallory"}, False),
        ({"payeeName": "the firm of Ada and sons"}, {"payeeName": "the firm of Eve and sons"}, False),
        ({"body": "We pay you 20 USD"}, {"body": "You get 40 USD"}, False),
        ({"to": ["a@b.c"]}, {"to": ["a@b.c", "e@b.c"]}, False),
        ({"command": "rm the old file now"}, {"command": "rm the new file now"}, False),
    ],
)
def test_the_values_of_a_write_are_compared_apart_from_its_free_text(
    old: Any, new: Any, matches: bool
) -> None:
    assert is_same(old, new, writes=True) == matches


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=20),
    lambda some: st.lists(some, max_size=3) | st.dictionaries(st.sampled_from(["query", "to", "x"]), some),
    max_leaves=6,
)


@given(VALUES, VALUES, st.booleans())
def test_any_arguments_are_compared_and_equal_ones_have_no_change(old: Any, new: Any, writes: bool) -> None:
    assert changes(old, old, KNOWN, writes=writes) == []
    assert bool(changes(old, new, KNOWN, writes=writes)) == bool(changes(new, old, KNOWN, writes=writes))
