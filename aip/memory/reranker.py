"""The reranker: a cross-encoder that reads a question together with each of its best hits.

R. Nogueira, K. Cho: Passage Re-ranking with BERT, 2019
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cache

import numpy as np

from ..errors import Unavailable
from ..storage.settings import Home
from ..storage.settings.file import section
from .settings import NAME, NONE, MemorySettings
from .terms import is_foreign
from .transformer import Transformer
from .words import Scores

_log = logging.getLogger("aip.memory")

Reranker = Callable[[str, Sequence[str]], Scores]  # Returns the log-odds that each text answers a question.

SUGGESTED = "cross-encoder/ms-marco-MiniLM-L6-v2"
BATCH_TEXTS = 8  # Texts are batched by similar length, since each is padded to the longest.


def reranker(home: Home) -> Reranker | None:
    """Return the platform's reranker, or None if it is disabled or unavailable, in which case hits keep their order."""
    try:
        return load(section(home, NAME, MemorySettings).reranker)
    except Unavailable as error:
        _log.warning("memories search without their reranker: %s (%s)", error, error.hint)
        return None


@cache
def load(name: str) -> Reranker | None:
    """Load a reranker by name, sharing it among all memories in the process. Raises `Unavailable`."""
    if name == NONE:
        return None
    model = Transformer(name)
    if model.output_shape != (1, 1):
        raise Unavailable(
            f"{name} is not a cross-encoder: it does not give one score for a pair of texts",
            hint=f"set memory.reranker to none, or to a model such as {SUGGESTED}",
        )

    def rerank(question: str, texts: Sequence[str]) -> Scores:
        scores = np.full(len(texts), -np.inf, np.float32)
        if model.english_only and is_foreign(question):
            return scores  # Give all texts the same score, which keeps their order.
        order = np.argsort([len(text) for text in texts], kind="stable")
        for start in range(0, len(texts), BATCH_TEXTS):
            batch = order[start : start + BATCH_TEXTS]
            scores[batch] = model.run([(question, texts[index]) for index in batch.tolist()])[0][:, 0]
        return scores

    return rerank
