"""Texts are found by their meaning, with the model of this installation and without a network."""

from __future__ import annotations

import random
from collections.abc import Sequence

import numpy as np
import pytest

from aip.errors import Unavailable
from aip.memory import vectors
from aip.memory.embedding import NONE, STATIC, EmbeddingModel, StaticModel, load
from aip.memory.items import Item, Query
from aip.memory.search import MemorySearch
from aip.memory.vectors import Vectors


def model() -> EmbeddingModel:
    found = load(STATIC)
    assert found is not None
    return found


def test_a_text_is_found_without_any_word_of_the_question() -> None:
    search = MemorySearch(model())
    texts = ["I am allergic to nuts", "My car is red", "We met in Oslo", "The concert was loud"]
    search.add([Item(id, text, at_s=0.0) for id, text in enumerate(texts, 1)])
    best = search.search(Query("Do I have a food allergy?"))[0]
    assert (best.id, best.weak) == (1, False)
    assert best.reasons["meaning"] > best.reasons.get("words", 0)


def test_keyword_search_serves_while_vectors_are_pending() -> None:
    search = MemorySearch(model())
    count = 3 * model().texts_at_once
    search.add([Item(id, f"note {id} about nuts", at_s=0.0) for id in range(1, count + 1)])
    assert "meaning" not in search.search(Query("note 7"))[0].reasons
    search.remove([1, 2])
    left = [search.embed(), search.embed(), search.embed()]
    assert left == [count - 2 - model().texts_at_once * done for done in (1, 2)] + [0]
    assert "meaning" in search.search(Query("note 7"))[0].reasons


@pytest.mark.parametrize("coded_from", [10, 10_000])
def test_the_nearest_vectors_are_found_among_those_allowed(
    coded_from: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With and without codes: those are ranked again, so few vectors are found exactly."""
    monkeypatch.setattr(vectors, "CODED_FROM", coded_from)
    drawn = np.random.default_rng(1).normal(size=(300, 32)).astype(np.float32)
    drawn /= np.linalg.norm(drawn, axis=1, keepdims=True)
    index = Vectors(32)
    for start in range(0, 300, 50):
        index.add(range(start, start + 50), drawn[start : start + 50])
    index.remove(range(0, 150, 7))
    index.remove(range(0, 400, 7))
    there = np.arange(300) % 7 != 0
    for allowed in (None, np.arange(300) % 3 == 0):
        exact = np.where(there if allowed is None else there & allowed, drawn @ drawn[5], -1)
        rows = index.nearest(drawn[5], 200, allowed)
        best = rows[np.argsort(-index.likeness(drawn[5], rows))][:10]
        assert best.tolist() == np.argsort(-exact)[:10].tolist()


def test_texts_have_the_tokens_that_the_tokenizer_finds_in_them_as_a_whole() -> None:
    """Each word is encoded by itself, and once."""
    static, rng = StaticModel(), random.Random(1)
    letters = "abestiING.,'-é東京都🙂"
    for _ in range(300):
        words = ["".join(rng.choices(letters, k=rng.randint(1, 50))) for _ in range(rng.randint(1, 40))]
        whole = static.tokenizer.encode(" ".join(words), add_special_tokens=False)
        assert static.tokens("  ".join(words)) == whole.ids


def test_the_static_model_gives_a_text_the_same_vector_with_each_release_of_its_package() -> None:
    """The numbers are those of wordllama 0.4.0.post1."""
    static, text = StaticModel(), "Ada is allergic to nuts, 東京 🙂"
    assert static.tokens(text) == [
        23255,
        338,
        599,
        15064,
        293,
        304,
        302,
        8842,
        29892,
        29871,
        30591,
        30675,
        29871,
        243,
        162,
        156,
        133,
    ]
    assert static.embed([text])[0, ::64].tolist() == pytest.approx(
        [-0.055172, -0.067247, -0.042194, 0.017582], abs=1e-5
    )


def test_empty_text_has_a_zero_vector() -> None:
    (empty, text) = model().embed(["", "nuts"])
    assert not empty.any()
    assert np.linalg.norm(text) == pytest.approx(1, abs=1e-3)


def test_a_memory_without_a_model_has_no_vectors() -> None:
    assert load(NONE) is None
    search = MemorySearch(None)
    search.add([Item(1, "nuts", at_s=0.0)])
    assert search.embed() == 0


def test_a_missing_model_is_an_error_that_names_the_setting(tmp_path: object) -> None:
    names: Sequence[str] = (str(tmp_path), "neither/a/name")  # Not even a name, so no network is asked.
    for name in names:
        with pytest.raises(Unavailable) as raised:
            load(name)
        assert name in raised.value.message
        assert raised.value.hint
