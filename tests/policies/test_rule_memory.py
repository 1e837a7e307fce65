"""The pure parts of rules that remember: reservations under any order and crash, limits, and whole values in a text."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from aip.errors import BulkheadFull
from aip.governance.policy import rule_memory
from aip.governance.policy.origin import demands, is_in_text, typed_text, written
from aip.governance.policy.rule_memory import (
    Lookup,
    Query,
    Release,
    Remember,
    Reserve,
    RuleMemory,
    Sum,
    encode,
)

LIMIT = 10


def attempt(memory, name, number, amount, acts_once, fails, acted):
    """One attempt of a call as `CallRecall` makes it. It pauses between its steps."""
    sums, id = (Sum("s", amount, ""),), str(number)
    recalled = memory[0].recall(Query("c", name, name, acts_once, sums, (), ()), 0)
    totals, is_let_in = recalled.totals, bool(recalled.verdicts)
    yield
    while True:
        if not is_let_in and totals["s"] > LIMIT:
            memory[0].change(Release(name, id), 0)
            return
        actual = memory[0].change(Reserve(name, id, acts_once, sums, totals, {"rule": False}), 0)
        yield
        if actual == totals:
            break
        totals = actual
    key = name if acts_once else id
    if not fails:
        acted[key] = amount
    elif acts_once and key not in acted:
        yield
        memory[0].change(Release(name, id), 0)


@given(
    st.lists(st.tuples(st.integers(1, 7), st.booleans()), min_size=1, max_size=5),
    st.randoms(use_true_random=False),
)
def test_no_order_of_attempts_crashes_and_restarts_exceeds_a_sum(calls, rng):
    memory, acted, running = [RuleMemory()], {}, []
    for number in range(120):
        if not running or rng.random() < 0.3:
            at = rng.randrange(len(calls))
            running.append(attempt(memory, f"call-{at}", number, *calls[at], rng.random() < 0.3, acted))
        one = rng.choice(running)
        if rng.random() < 0.1 or next(one, "ended"):
            running.remove(one)
        if rng.random() < 0.05:
            snapshot, memory[0] = memory[0].snapshot(), RuleMemory()
            memory[0].restore(snapshot)
        assert sum(acted.values()) <= LIMIT


def found(memory, conversation):
    return memory.recall(Query(conversation, "", "", False, (), (Lookup("earlier.a"),), ()), 0).found[0]


def test_idle_conversations_lose_their_calls_first_and_say_so(monkeypatch):
    monkeypatch.setattr(rule_memory, "BYTES_MAX", 2 * (rule_memory.ITEM_BYTES + 1))
    memory = RuleMemory()
    for name in "abac":
        memory.change(Remember(name, "", (("earlier.a", "k", encode(1)),)), 0)
    lists = [found(memory, name) for name in "abc"]
    assert [(len(one.calls), one.is_cut) for one in lists] == [
        (1, False),
        (0, True),
        (1, False),
    ]


VALUES = st.sampled_from(["1", "a", 1, 1.0, 2, True, None, [1]])


@given(
    st.lists(st.tuples(st.sampled_from("abcd"), VALUES, st.booleans(), st.sampled_from(["1", "a", 1, 2.0])))
)
def test_a_lookup_leaves_out_only_calls_with_another_value_of_the_same_type(steps):
    memory, calls = RuleMemory(), {}
    for key, value, is_removed, wanted in steps:
        calls.pop(key, None)
        calls |= {} if is_removed else {key: value}
        memory.change(
            Remember("c", "", (("earlier.a", key, None if is_removed else encode({"id": value})),)), 0
        )
        lookup = Lookup("earlier.a", ((("id",), wanted),))
        alike = (str,) if isinstance(wanted, str) else (int, float)
        assert [
            *map(bytes, memory.recall(Query("c", "", "", False, (), (lookup,), ()), 0).found[0].calls)
        ] == [encode({"id": one}) for one in calls.values() if type(one) not in alike or one == wanted]


def test_an_erasure_takes_only_that_persons_items_and_renews_no_sum():
    memory, name = RuleMemory(), rule_memory.conversation_name("acme", "desk/shared")
    for person in ("ada", "bob"):
        memory.change(Remember(name, person, (("earlier.a", person, encode(person)),)), 0)
    memory.change(reserve := Reserve("r", "1", False, (Sum("s", 5, ""),), {"s": 5}, {}), 0)
    assert (memory.erase("ada", "globex"), memory.erase("ada", "acme")) == (0, 1)
    assert (b"ada" in memory.snapshot(), len(found(memory, name).calls)) == (False, 1)
    assert memory.recall(Query(name, "", "other", False, reserve.sums, (), ()), 0).totals == {"s": 10}


def test_the_sums_of_a_conversation_go_with_it_and_not_with_an_erasure(monkeypatch):
    monkeypatch.setattr(rule_memory, "SUMS_MAX", 2)
    memory, names = RuleMemory(), [rule_memory.conversation_name("acme", str(one)) for one in range(20)]
    for name in names:
        reserve = Reserve(name, "1", False, (Sum(name, 5, "", name), Sum("shared", 1, "")), {}, {})
        memory.check(reserve, 0)
        memory.change(reserve, 0)
        memory.change(Remember(name, "ada", (("earlier.a", "k", encode(1)),)), 0)
        memory.erase("ada", "acme")
        snapshot, memory = memory.snapshot(), RuleMemory()
        memory.restore(snapshot)
        assert memory.recall(Query(name, "", "other", False, reserve.sums, (), ()), 0).totals[name] == 10
        assert memory.forget(lambda *_: True) == 1
    assert memory.recall(Query(name, "", "other", False, reserve.sums, (), ()), 0).totals == {
        name: 5,
        "shared": 21,
    }


def test_a_sum_that_no_rule_stops_can_still_be_stored():
    memory = RuleMemory()
    for number in range(20):
        totals = memory.change(Reserve(str(number), "1", False, (Sum("s", 10**18, ""),), {}, {}), 0)
    RuleMemory().restore(memory.snapshot())
    assert totals == {"s": rule_memory.SUM_MAX}


def test_a_period_has_a_limit_of_sums(monkeypatch):
    monkeypatch.setattr(rule_memory, "SUMS_MAX", 1)
    memory = RuleMemory()
    memory.change(first := Reserve("r", "1", False, (Sum("s", 5, "per_day"),), {}, {}), 0)
    memory.check(first, 0)
    memory.check(other := Reserve("o", "1", False, (Sum("t", 5, "per_day"),), {}, {}), 86_400)
    with pytest.raises(BulkheadFull):
        memory.check(other, 0)


@pytest.mark.parametrize(
    ("value", "is_typed"),
    [
        *(
            (one, True)
            for one in (1200.5, "1,200.50", 10, 10.0, "BOB@example.com", "New  York", "2024-05-19", "a-7")
        ),
        *(
            (one, False)
            for one in (1, 200, 50, 120, 19, 2024, 7, -10, "example.com", "bob", "bob@example", "ew York")
        ),
    ],
)
def test_only_a_whole_value_counts_as_typed_in_the_prompt(value, is_typed):
    prompt = "Pay $1,200.50 and 10.00 to <bob@example.com>, in New\nYork, on 2024-05-19 (order 'A-7')."
    assert is_in_text(written(value), typed_text(prompt)) == is_typed


@given(st.text(), st.emails(), st.text())
def test_any_text_is_read_and_an_address_in_it_is_never_free(before, address, after):
    address = (
        f"x{address.partition('@')[0][-1:] if address[0].isalnum() else ''}x@{address.rpartition('@')[2]}"
    )
    text = f"{before} {address} {after}"
    assert is_in_text(written(address), typed_text(f"To {address} now. {before}"))
    assert any("@" in one.value for one in demands({"body": "text"}, {"body": text}, {}, ()))
