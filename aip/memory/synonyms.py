"""Finds English synonyms with the static model's vectors, so that a question about a "dish" partly matches "meal".

A long text's vector blurs its individual words, so synonyms find texts that neither exact terms nor vectors would.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache, lru_cache

import numpy as np

from .embedding import Embeddings, StaticModel, load
from .settings import STATIC
from .terms import keyword_stem

WORDS_MAX = 4  # Only a query's longest words are expanded, since each costs half a millisecond on first use.
CACHED_MAX = 2_000
SYNONYMS_MAX, LIKENESS_MIN = 12, 0.35
DIMENSIONS = 128  # The model was trained so that its first dimensions work on their own.

_WORD = re.compile(r"\b[a-z]{3,20}\b")  # Capitalized words are skipped: Oslo is not a synonym of Bergen.


def synonyms(question: str) -> dict[str, Mapping[str, float]]:
    """Map terms of a question to similar terms, each with its similarity."""
    words = sorted(filter(keyword_stem, dict.fromkeys(_WORD.findall(question))), key=len)
    return {keyword_stem(word): _similar(word) for word in words[-WORDS_MAX:]}


@lru_cache(CACHED_MAX)
def _similar(word: str) -> Mapping[str, float]:
    model, words, vectors = _vocabulary()
    likeness = _shortened(model.embed([word]))[0] @ vectors
    near = np.flatnonzero(likeness > LIKENESS_MIN)
    best = near[np.argsort(likeness[near])[-SYNONYMS_MAX:]]
    return {term: float(likeness[index]) for index in best if (term := keyword_stem(words[index]))}


@cache
def _vocabulary() -> tuple[StaticModel, list[str], Embeddings]:
    """Return the static model, the words that are a single token in it, and their vectors as columns."""
    model = load(STATIC)
    assert isinstance(model, StaticModel)
    tokens = sorted(model.tokenizer.get_vocab())
    words = [token[1:] for token in tokens if token[0] == "▁" and _WORD.fullmatch(token[1:])]
    return model, words, np.ascontiguousarray(_shortened(model.embed(words)).T)


def _shortened(vectors: Embeddings) -> Embeddings:
    first = vectors[:, :DIMENSIONS]
    return np.asarray(first / np.linalg.norm(first, axis=1, keepdims=True), np.float32)
