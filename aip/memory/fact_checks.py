"""Checks the facts that a model proposes (`consolidation.py`), since a weak model copies, invents and replaces at random. No I/O.

    proposal                 is accepted if
    a fact                   the exchange has all its names and numbers, and half of its keywords, or most if it has neither
    a known fact, repeated   as above, and the exchange has all its keywords unless it has a name or a number
    a replacement            both facts share much of their words or meaning, and no known fact is much closer to the new one

A refused proposal loses nothing that was said, because the exchange is recalled as it would be without a model. The thresholds
were chosen with the cases of `scripts/src/bench_rows/corrections.txt` that have odd numbers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import regex

from .embedding import EmbeddingModel
from .facts import NewFact
from .terms import is_foreign, keywords

SAID_MIN = 0.5  # The exchange must contain this share of a fact's keywords.
# Two facts are about one subject if they share the part SHARED_MIN of their keywords, or if their static vectors are similar.
# Facts without a common keyword need more similarity.
SHARED_MIN, LIKENESS_MIN, LIKENESS_ALONE_MIN = 1 / 3, 0.2, 0.4
CLOSEST = (
    0.75  # A replaced fact must be at least this close to the new one, relative to the closest known fact.
)

# The first word of a sentence has a capital letter without being a name.
_NAME_OR_NUMBER = regex.compile(r"(?<=[^.!?\s]\s+)\p{Lu}\w+|\w*\d\w*")


def checked(
    proposed: Sequence[NewFact], exchange: Mapping[str, Any], static: EmbeddingModel | None
) -> list[NewFact]:
    """Return the proposed facts that the exchange states, each with those of its replacements that concern its subject.

    `exchange` is what the model has read. Without the `static` model, facts are compared by their words alone.
    """
    message, known = exchange["message"], {fact["id"]: fact["text"] for fact in exchange["known"]}

    def words_of(text: str) -> set[str]:
        return set(keywords(text, message))

    said = words_of(f"{message} {exchange['asked']} {exchange['at'][:4]}")  # A fact may add the year.
    known_words = [words_of(text) for text in known.values()]
    accepted: list[NewFact] = []
    for fact in proposed:
        text = fact["text"]
        words, names = words_of(text), words_of(" ".join(_NAME_OR_NUMBER.findall(text)))
        # "Prices in pounds" has most words of "prices in francs", so a repeated fact could undo a correction.
        least = 1 if not names and any(words <= other for other in known_words) else SAID_MIN
        share = len(words & said) / max(1, len(words))
        if not names <= said or share < least or (share == SAID_MIN and not names):
            continue
        shared = [len(words & other) / len(words | other) for other in known_words]
        likeness = [0.0] * len(known)
        if static is not None and not is_foreign(f"{message} {text}"):  # The static model knows only English.
            likeness = (static.embed([*known.values()]) @ static.embed([text])[0]).tolist()
        closeness = {
            id: part + like
            for id, part, like in zip(known, shared, likeness, strict=True)
            if part >= SHARED_MIN or like >= (LIKENESS_MIN if part else LIKENESS_ALONE_MIN)
        }
        close = {id for id, value in closeness.items() if value >= CLOSEST * max(closeness.values())}
        accepted.append({"text": text, "replaces": [id for id in fact["replaces"] if id in close]})
    return accepted
