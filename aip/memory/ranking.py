"""The score of a hit: a sum of shares, which are its reasons.

    words          the question's information that is in the text
    meaning        the likeness of their vectors, and synonyms; until a text has a vector, its words count for it
    conversation   the turns around it, the question that it answers, and the best of its session
    relation       its closeness to a thing that the question names, and names that it shares with the best hits
    speaker        the question names its speaker, or a speaker whom it is about
    time           it was said around a date of the question; newer items come first among equal ones
    reranker       the judgement of a cross-encoder, if there is one

An item without a session is its own context, so facts and messages compete on equal terms. The weights were chosen with the
tuning parts of REALTALK and FriendsQA (`scripts/bench_rows/memory_questions.py`), and with HotpotQA for plain facts.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from .items import Item
from .speakers import Named
from .turns import NONE
from .words import Match, Rows, Scores, Words

MEANING_STATIC, MEANING_TRANSFORMER = 0.5, 0.7  # The weight of the vectors; words have the rest.
LENGTH_WEIGHT = 0.2  # The usual b of BM25 prefers small talk: a message worth finding tends to be long.

REACH, FADING = 5, 0.85  # So many turns on each side are context, and each counts less than the one before.
COVERED = 0.7  # The terms of the question that these turns have together,
NEIGHBOUR = 0.5  # the best of them,
ANSWER = 0.7  # a question right before,
SESSION = 0.9  # and the best turn of the session.
ALONE = 1 + COVERED + NEIGHBOUR + SESSION  # Multiplies the words and meaning of an item without a session.
# People tell their news early in a session, and in the first person. Other turns lose these parts of their context.
LATE, IMPERSONAL, ADDRESSING = 0.2, 0.2, 0.08

# These multiply a turn's relevance plus BASE, so that a name or a date alone does not beat an answer.
SAID, PRESENT, MENTIONED = 0.5, 0.4, 0.3
DATED, WHEN = 1.2, 0.2
BASE = 0.7
NEWER, NEWER_HALVED_S = 0.02, 30 * 86_400.0

# The traits of a text. Those by words are English; in other languages all texts are alike in them.
ASKS, FIRST_PERSON, SECOND_PERSON, TELLS_TIME, NO_SPEAKER = 1, 2, 4, 8, 16
_TIMES = """yesterday today tomorrow tonight ago last next weekend week weeks month months year years recently now just
monday tuesday wednesday thursday friday saturday sunday"""
_TRAITS = {
    **dict.fromkeys("?\uff1f\u061f", ASKS),
    **dict.fromkeys(("i", "my", "we", "our"), FIRST_PERSON),
    **dict.fromkeys(("you", "your"), SECOND_PERSON),
    **dict.fromkeys(_TIMES.split(), TELLS_TIME),
}
_TOKEN = re.compile(r"\w+|[?\uff1f\u061f]")
_WHEN = re.compile(r"^\W*when\b|\b(?:how long|(?:what|which) (?:day|date|month|year))\b", re.IGNORECASE)

Traits = npt.NDArray[np.uint8]


def traits_of(item: Item) -> int:
    found = {_TRAITS[token] for token in _TRAITS.keys() & _TOKEN.findall(item.text.lower())}
    return sum(found) + (0 if item.person or item.speaker else NO_SPEAKER)


def context(
    around: Rows, sessions: npt.NDArray[np.int64], own: Scores, match: Match, traits: Traits
) -> Scores:
    """The relevance of each turn's context. `around` has the rows of `Turns.around`, and `own` is by row."""
    fading = (FADING ** np.abs(np.arange(-REACH, REACH + 1, dtype=np.float32)))[:, None]
    nearby = own.take(around)
    covered = np.zeros(len(sessions), np.float32)
    for share, having in match.terms:
        covered += share * (having.take(around) * fading).max(0)
    _, session = np.unique(sessions, return_inverse=True)
    best = np.zeros(len(sessions), np.float32)
    np.maximum.at(best, session, nearby[REACH])
    found = (
        COVERED * covered
        + NEIGHBOUR * (nearby * fading).max(0)
        + ANSWER * nearby[REACH - 1] * (traits[around[REACH - 1]] & ASKS > 0)
        + SESSION * best[session]
    )
    kind = traits[around[REACH]]
    found *= (
        1
        - LATE * (around[:REACH] != NONE).mean(0)
        - IMPERSONAL * (kind & FIRST_PERSON == 0)
        - ADDRESSING * (kind & SECOND_PERSON > 0)
    )
    return np.where(sessions > 0, found, 0).astype(np.float32)


def speaker_lift(named: Sequence[Named], around: Rows, words: Words, traits: Traits) -> Scores:
    """The lift of each turn by the named speakers. A name that is said to its bearer ("Thanks, Ada!") is no mention."""
    lift = np.zeros(around.shape[1], np.float32)
    by_any = np.zeros(len(lift), np.bool_)
    for name, rows in named:
        spoke = _among(around, rows)
        said, present = spoke[REACH], spoke.any(0)
        mentioned = _among(around[REACH], words.having(name))
        mentioned &= said | ~present | (traits & NO_SPEAKER > 0)
        lift += (PRESENT * (present | mentioned) + MENTIONED * mentioned) / len(named)
        by_any |= said
    lift[by_any] += SAID
    return lift


def _among(rows: Rows, others: Rows) -> npt.NDArray[np.bool_]:
    """A faster `np.isin` for small numbers."""
    flags = np.zeros(max(rows.max(), others.max(initial=0)) + 1, np.bool_)
    flags.put(others, True)
    return flags.take(rows)


def time_lift(question: str, dated: Scores, traits: Traits) -> Scores:
    """The lift of each turn by its closeness to the question's dates, and by telling a time if one is asked for."""
    tells = (traits & TELLS_TIME > 0) & bool(_WHEN.search(question))
    return np.asarray(DATED * dated + WHEN * tells, np.float32)


def recency(at_s: npt.NDArray[np.float64]) -> Scores:
    return np.asarray(NEWER * np.exp2((at_s - at_s.max()) / NEWER_HALVED_S), np.float32)
