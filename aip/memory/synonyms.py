"""English words of similar meaning, by the static model's vectors: a question about a "dish" partly matches "meal".

The vector of a long text hides its single words, so this finds what neither its terms nor its vector would.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache, lru_cache

import numpy as np

from .embedding import Embeddings, StaticModel, load
from .settings import STATIC
from .terms import keyword_stem

WORDS_MAX = 4  # Of a question, the longest ones. Each takes half a millisecond at its first use.
CACHED_MAX = 2_000
SYNONYMS_MAX, LIKENESS_MIN = 12, 0.35
DIMENSIONS = 128  # The model was trained so that its first dimensions can stand alone.

_WORD = re.compile(r"\b[a-z]{3,20}\b")  # Without capitals: Oslo is no synonym of Bergen.


def synonyms(question: str) -> dict[str, Mapping[str, float]]:
    """For terms of a question, similar terms with their likeness."""
    words = sorted(filter(keyword_stem, dict.fromkeys(_WORD.findall(question))), key=len)
    return {keyword_stem(word): _similar(word) for word in words[-WORDS_MAX:]}


@lru_cache(CACHED_MAX)
def _similar(word: str) -> Mapping[str, float]:
    model, words, vectors = _vocabulary()
    likeness = _shortened(model.embed([word]))[0] @ vectors
    near = np.flatnonzero(likeness > LIKENESS_MIN)
    best = near[np.argsort(likeness[near])[-SYNONYMS_MAX:]]
    return {term: float(likeness[one]) for one in best if (term := keyword_stem(words[one]))}


@cache
def _vocabulary() -> tuple[StaticModel, list[str], Embeddings]:
    """The words that are one token of the model, with their vectors as columns."""
    model = load(STATIC)
    assert isinstance(model, StaticModel)
    tokens = sorted(model.tokenizer.get_vocab())
    words = [token[1:] for token in tokens if token[0] == "▁" and _WORD.fullmatch(token[1:])]
    return model, words, np.ascontiguousarray(_shortened(model.embed(words)).T)


def _shortened(vectors: Embeddings) -> Embeddings:
    first = vectors[:, :DIMENSIONS]
    return np.asarray(first / np.linalg.norm(first, axis=1, keepdims=True), np.float32)
