"""The search of a memory finds what was remembered, and nothing that is gone or filtered out."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from aip.errors import InvalidPayload
from aip.memory.items import Item, Query
from aip.memory.search import HITS_MAX, MemorySearch

WORDS = ["oslo", "nuts", "friday", "cat", "Zoë", "500", "5000", "not"]
PERSONS = ["", "ada", "bob"]


def item(id: int, text: str, **fields: object) -> Item:
    return Item(id=id, text=text, **{"at_s": float(id), **fields})  # type: ignore[arg-type]


def search_of(*texts: str) -> MemorySearch:
    search = MemorySearch()
    search.add([item(id, text) for id, text in enumerate(texts, 1)])
    return search


def ids(search: MemorySearch, text: str, **fields: object) -> list[int]:
    return [found.id for found in search.search(Query(text=text, **fields))]  # type: ignore[arg-type]


def test_the_item_with_the_rarest_words_of_a_question_comes_first() -> None:
    search = search_of("Ada moved to Oslo", "Ada likes cats", "Bob likes cats", "Ada likes Oslo in winter")
    assert ids(search, "Does Ada like cats?")[0] == 2
    assert ids(search, "who is moving?")[0] == 1


def test_words_are_found_in_any_case_form_and_script() -> None:
    search = search_of("Zoë's allergies", "東京都に住んでいます", "snake_case and e-mail")
    assert ids(search, "zoe allergy") == [1]
    assert ids(search, "東京") == [2]
    assert ids(search, "MAIL snake") == [3]


@pytest.mark.parametrize(
    "question",
    ['"', "oslo AND (", "NEAR(oslo", "oslo*", "text: oslo", "-oslo", "oslo'; DROP TABLE x", "", "\0", "^"],
)
def test_punctuation_in_a_question_is_plain_text(question: str) -> None:
    assert ids(search_of("Ada moved to Oslo", "nuts"), question) == ([1] if "oslo" in question else [])


def test_of_equal_hits_the_newer_one_comes_first() -> None:
    assert ids(search_of("Ada lives in Rome", "Ada lives in Oslo"), "where does Ada live?") == [2, 1]


def test_a_hit_says_why_it_was_found_and_if_it_is_weak() -> None:
    search = search_of("Ada is allergic to nuts", "the cat sleeps", "the dog barks", "the rain falls")
    strong, weak = (
        search.search(Query(text=text))[0] for text in ("allergic to nuts", "the ocean liner sinks")
    )
    assert not strong.weak
    assert strong.reasons["words"] > strong.reasons["time"] > 0
    assert strong.score == pytest.approx(sum(strong.reasons.values()), abs=1e-3)
    assert "meaning" not in strong.reasons  # This search has no model.
    assert weak.weak


def test_limit_below_one_raises_and_a_huge_limit_is_capped() -> None:
    search = search_of(*["oslo"] * (HITS_MAX + 1))
    assert len(ids(search, "oslo", limit=10**9)) == HITS_MAX
    for limit in (0, -1):
        with pytest.raises(InvalidPayload):
            ids(search, "oslo", limit=limit)


def test_an_answer_is_found_by_the_question_before_it() -> None:
    search = MemorySearch()
    said = [
        "Hello",
        "Where did you spend your holidays?",
        "In Norway, by boat",
        "The weather is fine",
        "Goodbye",
    ]
    search.add([item(id, text, session="monday") for id, text in enumerate(said, 1)])
    search.add([item(id, text, session="friday") for id, text in enumerate(["In Norway?", "No", "Yes"], 10)])
    assert ids(search, "your holidays")[:2] == [2, 3]


def test_search_also_finds_items_that_share_names_with_a_hit() -> None:
    search = search_of("Ada works for Acme", "Rain fell in Rome", "Bob likes the sea", "Acme moved to Bergen")
    assert ids(search, "Where does Ada work?")[:2] == [1, 4]


@dataclass
class NaiveStore:
    """Looks at each item, in no index."""

    items: dict[int, Item] = field(default_factory=dict)

    def allowed(self, query: Query) -> dict[int, str]:
        return {
            one.id: one.text
            for one in self.items.values()
            if (not query.person or one.person == query.person)
            for at_s, session in one.times
            if (not query.session or session == query.session)
            and (query.since_s is None or at_s >= query.since_s)
            and (query.until_s is None or at_s < query.until_s)
        }


class SearchBesideNaiveStore(RuleBasedStateMachine):
    """Whatever is added and removed, a word finds the items that have it and pass the filters."""

    def __init__(self) -> None:
        super().__init__()
        self.naive, self.search, self.last_id = NaiveStore(), MemorySearch(), 0

    @rule(
        texts=st.lists(st.lists(st.sampled_from(WORDS), min_size=1, max_size=6).map(" ".join), max_size=4),
        person=st.sampled_from(PERSONS),
        session=st.sampled_from(["", "monday", "friday"]),
        earlier=st.lists(st.tuples(st.integers(0, 9), st.sampled_from(["", "monday", "friday"])), max_size=2),
    )
    def add(self, texts: list[str], person: str, session: str, earlier: list[tuple[int, str]]) -> None:
        added = [
            item(self.last_id + count, text, person=person, session=session, earlier=tuple(earlier))
            for count, text in enumerate(texts, 1)
        ]
        self.last_id += len(texts)
        self.search.add(added)
        self.naive.items.update({one.id: one for one in added})

    @precondition(lambda self: self.last_id)
    @rule(data=st.data())
    def remove(self, data: st.DataObject) -> None:
        gone = data.draw(st.sets(st.integers(1, self.last_id + 2), max_size=3))
        self.search.remove(gone)
        for id in gone:
            self.naive.items.pop(id, None)

    @rule(
        word=st.sampled_from(WORDS),
        person=st.sampled_from(PERSONS),
        session=st.sampled_from(["", "monday", "friday"]),
        since=st.none() | st.integers(0, 20),
        until=st.none() | st.integers(0, 20),
    )
    def ask(self, word: str, person: str, session: str, since: int | None, until: int | None) -> None:
        query = Query(text=word, limit=HITS_MAX, person=person, session=session, since_s=since, until_s=until)
        found = self.search.search(query)
        allowed = self.naive.allowed(query)
        assert {hit.id for hit in found} <= set(allowed)
        having = {id for id, text in allowed.items() if word in re.findall(r"\w+", text)}
        assert {hit.id for hit in found if "words" in hit.reasons} == having
        assert [hit.score for hit in found] == sorted((hit.score for hit in found), reverse=True)

    @rule()
    def a_search_filled_anew_answers_the_same(self) -> None:
        anew = MemorySearch()
        anew.add(list(self.naive.items.values()))
        query = Query(text=" ".join(WORDS))
        assert anew.search(query) == self.search.search(query)


TestSearchBesideNaiveStore = SearchBesideNaiveStore.TestCase
