"""The search among agents: what is left out, the order of the rest, and the factors that explain it."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, strategies as st

from aip.identity.agent_search import AgentSearch, Entry
from aip.identity.outside_agents import HEARTBEAT_S, LATE_S

READ, PAY = "invoice.read", "invoice.pay"


def entry(agent: str, text: str = "", *capabilities: str, outside: bool = True) -> Entry:
    return Entry(agent, agent, text, dict.fromkeys(capabilities, ""), {}, outside, agent, not outside)


def found(
    search: AgentSearch, words: str = "", capability: str = "", now_s: float = 0.0, **known: float
) -> list[str]:
    hits = search.find(words, capability, 100, now_s, lambda record: known.get(record, 0.5))
    for hit in hits:
        product = hit["factors"]["words"] * hit["factors"]["reputation"] * hit["factors"]["liveness"]
        assert hit["score"] == pytest.approx(product, abs=2e-4)
    return [hit["agent"] for hit in hits]


def test_a_capability_filters_before_words_rank() -> None:
    search = AgentSearch()
    search.put([entry("reader", "slow", READ), entry("payer", "quick and careful", PAY)], 0.0)
    assert found(search, "a quick and careful reader") == ["payer", "reader"]
    assert found(search, "a quick and careful reader", READ) == ["reader"]
    assert found(search, "", PAY) == ["payer"]
    assert found(search, "weather") == found(search, "", "weather.tell") == []


def test_reputation_ranks_own_agents_and_liveness_outside_ones() -> None:
    search = AgentSearch()
    search.put([entry(name, "", outside=False) for name in ("bad", "good")] + [entry("eve")], 0.0)
    assert found(search, bad=0.1, good=0.9) == ["good", "eve", "bad"]
    suspect_s, lost_s = LATE_S + HEARTBEAT_S, LATE_S + 3 * HEARTBEAT_S
    assert found(search, now_s=suspect_s - 1, bad=0.4, good=0.9) == ["good", "eve", "bad"]
    assert found(search, now_s=suspect_s, bad=0.4, good=0.9) == ["good", "bad", "eve"]
    assert found(search, now_s=lost_s, bad=0.4, good=0.9) == ["good", "bad"]
    search.heard("eve", lost_s)
    assert found(search, now_s=lost_s, bad=0.4, good=0.9) == ["good", "eve", "bad"]


def test_a_search_asks_for_the_reputation_of_rated_agents_that_fit_only() -> None:
    search, asked = AgentSearch(), list[str]()
    search.put([entry(f"outside{number}", "reads") for number in range(1_000)], 0.0)
    search.put([entry("reader", "reads", outside=False), entry("payer", "pays", outside=False)], 0.0)

    def reputation(record: str) -> float:
        asked.append(record)
        return 0.9

    hits = search.find("reads", "", 3, 0.0, reputation)
    assert (hits[0]["agent"], len(hits), asked) == ("reader", 3, ["reader"])
    search.rate("outside7")
    search.rate("nobody")
    assert {hit["agent"] for hit in search.find("reads", "", 2, 0.0, reputation)} == {"reader", "outside7"}


def test_longest_lost_outside_agent_is_evicted_first() -> None:
    search = AgentSearch()
    assert search.lost_longest(1e9) == ""
    search.put([entry("own", outside=False)], 0.0)
    assert search.lost_longest(1e9) == ""
    search.put([entry("old")], 0.0)
    search.put([entry("new")], 1.0)
    assert search.lost_longest(LATE_S) == ""
    assert search.lost_longest(1e9) == "old"


@given(st.integers(0, 2**32))
def test_updated_index_finds_the_same_as_a_rebuilt_one(seed: int) -> None:
    rng = random.Random(seed)
    names = ["ada", "bob", "eve", "joe"]
    texts = ["reads invoices", "pays invoices", "tells the weather"]
    search, present = AgentSearch(), dict[str, Entry]()
    for _ in range(12):
        name = rng.choice(names)
        if name in present and rng.random() < 0.4:
            search.remove(name)
            del present[name]
        else:
            one = entry(
                name,
                rng.choice(texts),
                *rng.sample([READ, PAY], rng.randrange(3)),
                outside=rng.random() < 0.5,
            )
            search.put([one], 0.0)
            present[name] = one
    fresh = AgentSearch()
    fresh.put(present.values(), 0.0)
    assert len(search) == len(fresh) == len(present)
    for words in ("", "invoices", "weather"):
        for capability in ("", READ):
            assert sorted(found(search, words, capability)) == sorted(found(fresh, words, capability))
