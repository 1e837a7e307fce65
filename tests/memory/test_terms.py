"""A word finds the texts that have it, however its language bends, joins or spells it."""

from __future__ import annotations

import pytest
from hypothesis import example, given, strategies as st

from aip.memory.embedding import load
from aip.memory.items import Item, Query
from aip.memory.search import MemorySearch
from aip.memory.settings import NONE, STATIC
from aip.memory.terms import STOP_WEIGHT, is_foreign, name_terms, question_terms, terms

FOUND_BY = {
    "She bought two bikes": ["buy", "BIKE"],
    "Meine Lieblingsfarbe ist Blau": ["Farbe", "Welche Farben mag ich?"],
    "Ich trinke Grüntee in der Hauptstraße": ["Tee", "gruntee", "Strasse"],
    "Erdnussallergie!": ["Erdnüsse"],
    "J'ai deux chevaux à l'écurie": ["cheval", "ecurie"],
    "Mis hijos estudian en Málaga": ["¿Qué estudia mi hija?"],
    "Kardeşim İzmir'de çalışıyor": ["izmir", "kardes"],
    "Я живу в Москве": ["москва"],
    "我养了一只猫叫小白": ["猫"],
    "我的iPhone是蓝色的": ["ｉｐｈｏｎｅ", "我的是什么颜色？"],
    "毎朝コーヒーを飲みます": ["ｺｰﾋｰ", "飲む"],
    "저는 고양이를 키웁니다": ["고양이", "고양이가"],
    "저는 부산에 삽니다": ["어디에 살아?"],
    "ฉันเลี้ยงแมวสองตัว": ["แมว"],
    "รถของฉันสีน้ำเงิน": ["รถ", "น้ำเงิน"],
    "عِنْدِي حَسَاسِيَّة": ["الحساسية"],
    "سيارتي في الإسكندرية منذ ٢٠١٥": ["سيارة", "اسكندرية", "2015"],
    "मेरी किताबें मेज़ पर हैं": ["किताब", "मेज"],
    "कुतुब मीनार दिल्ली में है": ["कुतुब"],
    "אני גר בִּירוּשָׁלַיִם": ["ירושלים"],
}


@pytest.mark.parametrize("model", [NONE, STATIC])
def test_a_word_finds_its_text_first(model: str) -> None:
    search = MemorySearch(load(model))
    search.add([Item(id, text, at_s=0.0) for id, text in enumerate(FOUND_BY, 1)])
    for id, questions in enumerate(FOUND_BY.values(), 1):
        for question in questions:
            assert [hit.id for hit in search.search(Query(question, limit=1))] == [id], question


def test_stop_words_weigh_little_in_their_own_language_only() -> None:
    assert question_terms("Wo war die Katze?")["war"] == STOP_WEIGHT
    asked = question_terms("Did his son die in the war?")
    assert {term for term, weight in asked.items() if weight == 1} == {"son", "die", "war"}


def test_english_has_one_term_for_each_word() -> None:
    assert terms("The international meetings") == tuple(question_terms("the international meeting"))
    assert len(terms("The international meetings")) == 3
    assert "win" not in terms("I won't")
    assert "win" not in terms("I won’t")


def test_word_parts_absent_from_the_index_are_not_queried() -> None:
    assert question_terms("pizza", lambda term: False) == {"pizza": 1}


@pytest.mark.parametrize(
    "text", ["", "2015", "Rio de Janeiro", "Where is 東京?", "José García's café", "son likes war films"]
)
def test_names_and_keywords_are_not_foreign(text: str) -> None:
    assert not is_foreign(text)


@pytest.mark.parametrize(
    "text", ["Wo wohne ich?", "猫", "我的iPhone在哪里", "Где Ada живёт?", "Tôi sống ở đâu?"]
)
def test_stop_words_and_scripts_show_another_language(text: str) -> None:
    assert is_foreign(text)


@given(st.text() | st.text("aü ßİ猫のー삽เแ้ำالةَि़\u0301\u200d٢"))
@example("\ud800 " + "ü" * 100)
def test_any_name_is_found_within_any_language(name: str) -> None:
    for around in ("", "it is the", "ich bin mit", "我是"):
        stored = terms(f"{around} {name}")
        assert len(set(stored)) == len(stored)
        assert all(stored)
        assert set(name_terms(name)) <= set(stored)
    assert all(0 < weight <= 1 for weight in question_terms(name).values())
