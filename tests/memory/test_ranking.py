"""Speakers, dates, context and a reranker decide between texts with the same words."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from aip.errors import Unavailable
from aip.memory import reranker
from aip.memory.dates import DAY_S
from aip.memory.embedding import STATIC, load
from aip.memory.items import Item, Query
from aip.memory.search import RERANKED, MemorySearch
from aip.memory.synonyms import synonyms
from aip.memory.words import Scores


def ids(items: Sequence[Item], query: Query | str) -> list[int]:
    search = MemorySearch(load(STATIC))
    search.add(items)
    return [hit.id for hit in search.search(Query(query) if isinstance(query, str) else query)]


@pytest.mark.parametrize("person", ["Zoë Berg", "user:zoe", "zoe.berg@example.org"])
def test_name_in_a_question_prefers_items_spoken_by_that_person(person: str) -> None:
    items = [
        Item(1, "Zoe, my hobby is chess", 0, "bob", session="s"),
        Item(2, "My hobby is sailing", 0, person, session="s"),
        Item(3, "My hobby is helping, Zoe", 0, person, speaker="assistant", session="s"),
    ]
    assert ids(items, "What is Zoe's hobby?")[0] == 2
    assert ids(items, "What is the assistant's hobby?")[0] == 3


def test_a_name_is_found_in_a_question_without_spaces() -> None:
    assert ids([Item(1, "我喜欢茶", 0, "小明"), Item(2, "我喜欢茶", 0, "小红")], "小明喜欢什么")[0] == 1


def test_a_fact_about_a_speaker_is_found_whoever_told_it() -> None:
    told = [("Ada lives in Oslo", "bob"), ("Eve lives in Rome", "bob"), ("I like tea", "ada")]
    items = [Item(id, text, 0, person) for id, (text, person) in enumerate(told, 1)]
    assert ids(items, "Where does Ada live?")[0] == 1
    assert ids([Item(one.id, one.text, 0, "ada") for one in items], "Where does Ada live?")[0] == 1


def test_a_common_word_is_not_taken_for_a_name() -> None:
    items = [Item(1, "The bill is paid", 0, "ada"), Item(2, "Hello", 0, "Bill"), Item(3, "Hi", 0, "Will")]
    assert ids(items, "Will I get the bill?")[0] == 1


def test_date_in_a_question_prefers_items_from_or_about_that_date() -> None:
    items = [
        Item(1, "I cooked soup", 130 * DAY_S),
        Item(2, "I cooked rice", 200 * DAY_S, earlier=((40 * DAY_S, ""),)),
        Item(3, "I cooked fish", 300 * DAY_S),
        Item(4, "The rent is due on 11 May", 0),
    ]
    assert ids(items, "What did I cook in May?")[0] == 1
    assert ids(items, "What did I cook in February 1970?")[0] == 2
    assert ids(items, Query("What did I cook last week?", now_s=137 * DAY_S))[0] == 1
    assert ids(items, "What is due on 11 May?")[0] == 4


def test_an_answer_that_was_said_again_keeps_its_first_question() -> None:
    items = [
        Item(1, "Green", 50, session="later", earlier=((2, "first"),)),
        Item(2, "Bye", 3, session="first"),
        Item(3, "Which team won?", 1, session="first"),
    ]
    assert set(ids(items, "the team that won")[:2]) == {1, 3}
    assert ids(items, Query("green", session="later", until_s=10)) == []


def test_texts_that_were_said_often_leave_room_for_others() -> None:
    often = tuple((float(day), f"day {day}") for day in range(500))
    assert ids([Item(1, "tea", 500, earlier=often), Item(2, "tea and some cake", 0)], "tea") == [1, 2]


@pytest.mark.parametrize(("last", "other"), [("cola", "coffee"), ("coffee", "cola"), ("tea", "tea")])
def test_of_nearly_equal_hits_the_one_said_last_comes_first(last: str, other: str) -> None:
    items = [Item(1, f"I prefer {last}", 3, earlier=((1, ""),)), Item(2, f"I prefer {other}", 2)]
    assert ids(items, "What do I prefer?") == [1, 2]


def test_a_part_of_a_compound_is_no_weak_match() -> None:
    search = MemorySearch(load(STATIC))
    texts = ["Ich trinke jeden Morgen Grüntee", "Meine Lieblingsfarbe ist Blau", "Meine Katze heißt Momo"]
    search.add([Item(id, text, 0) for id, text in enumerate(texts, 1)])
    assert [hit.id for hit in search.search(Query("Welche Farbe mag ich?")) if not hit.weak] == [2]
    assert search.search(Query("Wann fährt mein Zug?"))[0].weak


def test_words_have_synonyms_and_names_have_none() -> None:
    (similar,) = synonyms("the movie in Paris").values()
    assert "film" in similar


@pytest.mark.parametrize("count", [60, 600])
def test_a_reranker_orders_a_fixed_number_of_the_allowed_hits(count: int) -> None:
    read: list[str] = []

    def rerank(question: str, texts: Sequence[str]) -> Scores:
        read.extend(texts)
        return np.array([9 if text == f"ada: tea {count - 5:03}" else -9 for text in texts], np.float32)

    search = MemorySearch(None, rerank)
    search.add([Item(id, f"tea {id:03}", 0, "ada" if id < count else "bob") for id in range(1, count + 1)])
    (best,) = search.search(Query("tea", limit=1, person="ada"))
    assert best.id == count - 5
    assert best.reasons["reranker"] > 0
    assert [text[:3] for text in read] == ["ada"] * RERANKED


@pytest.mark.parametrize(("lead", "first"), [(2, 2), (8, 1)])
def test_only_a_sure_reranker_puts_the_older_of_equal_hits_first(lead: int, first: int) -> None:
    search = MemorySearch(None, lambda _, texts: np.array([lead * ("milk" in text) for text in texts]))
    search.add([Item(1, "I prefer milk", 1), Item(2, "I prefer cola", 2)])
    assert search.search(Query("What do I prefer?"))[0].id == first


def test_a_missing_reranker_is_an_error_that_names_it(tmp_path: Path) -> None:
    assert reranker.load("none") is None
    with pytest.raises(Unavailable, match=tmp_path.name):
        reranker.load(str(tmp_path))


@pytest.mark.parametrize("count", [20, 200])
def test_removing_many_items_updates_the_vector_index_once(count: int) -> None:
    search = MemorySearch(load(STATIC))
    search.add([Item(id, f"tea {id}", 0) for id in range(1, count + 1)])
    index = search._vectors._index
    watched = search._vectors._index = Mock(wraps=index)
    search.remove(range(1, count))
    assert (watched.remove_ids.call_count, index.ntotal) == (1, 1)
