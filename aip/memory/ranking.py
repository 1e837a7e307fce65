"""Scores memory hits. A score is a sum of the following components, which a hit reports as its `reasons`.

    component      what it measures
    words          the fraction of the question's terms, weighted by rarity, that the text contains
    meaning        vector similarity and synonyms; until a text has a vector, its `words` score is used instead
    conversation   how well nearby turns match the question; a preceding question and the session's best turn count extra
    relation       whether the text is about an entity related to one in the question, or shares names with the best hits
    speaker        whether a speaker named in the question said the text, or is mentioned in it
    time           whether the text was said near a date in the question; on a tie, the newer item comes first
    reranker       the score from a cross-encoder model, if one is configured

An item without a session has no surrounding turns, so its own scores are scaled up instead. This lets standalone facts compete
with chat messages.

The weights were chosen with the tuning splits of REALTALK and FriendsQA (`scripts/src/bench_rows/memory_questions.py`), and with
HotpotQA for standalone facts.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from .items import FACT, Item
from .speakers import Named
from .turns import NONE
from .words import Match, Rows, Scores, Words

MEANING_STATIC, MEANING_TRANSFORMER = 0.5, 0.7  # The weight of vector similarity; words get the rest.
LENGTH_WEIGHT = 0.2  # BM25's b. The usual value favours small talk, but useful messages tend to be long.

# A turn's score includes the REACH turns on each side of it. A neighbour's weight is FADING to the power of its distance.
REACH, FADING = 5, 0.85
COVERED = 0.7  # The weight of the query terms that the surrounding turns cover together.
NEIGHBOUR = 0.5  # The weight of the best surrounding turn.
ANSWER = 0.7  # The weight of the previous turn's score, counted only if that turn is a question.
SESSION = 0.9  # The weight of the session's best turn.
# An item outside any chat session has no neighbouring turns to add to its score. To compensate, its word and vector scores are
# multiplied by this factor.
ALONE = 1 + COVERED + NEIGHBOUR + SESSION
# People tend to share news early in a session, and in the first person. So a turn loses these fractions of its conversation
# score if it is late in its session, is not in the first person, or addresses the listener.
LATE, IMPERSONAL, ADDRESSING = 0.2, 0.2, 0.08

# If a query names a speaker, a turn gets a boost in three cases. That speaker said the turn (SAID), said a nearby turn
# (PRESENT), or is mentioned in the turn (MENTIONED). Speaker and date boosts are multiplied by (the turn's relevance + BASE).
# So a matching name or date alone does not outrank a real answer.
SAID, PRESENT, MENTIONED = 0.5, 0.4, 0.3
DATED, WHEN = 1.2, 0.2
BASE = 0.7
NEWER, NEWER_HALVED_S = 0.02, 30 * 86_400.0

# Bit flags for traits of a text. The word-based traits are detected only in English.
ASKS, FIRST_PERSON, SECOND_PERSON, TELLS_TIME, NO_SPEAKER, IS_REPLY = 1, 2, 4, 8, 16, 32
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
    flags = {_TRAITS[token] for token in _TRAITS.keys() & _TOKEN.findall(item.text.lower())}
    by = 0 if item.speaker == FACT else IS_REPLY if item.speaker else 0 if item.person else NO_SPEAKER
    return sum(flags) + by


def context(
    around: Rows, sessions: npt.NDArray[np.int64], own: Scores, match: Match, traits: Traits
) -> Scores:
    """Score each turn by how well the surrounding turns match the query.

    `around` is a matrix of item indexes, with one column per turn to score. The middle of a column is that turn's item, and the
    other entries are its neighbours. `own[index]` is an item's score without its neighbours.
    """
    fading = (FADING ** np.abs(np.arange(-REACH, REACH + 1, dtype=np.float32)))[:, None]
    nearby = own.take(around)
    covered = np.zeros(len(sessions), np.float32)
    for share, having in match.terms:
        covered += share * (having.take(around) * fading).max(0)
    _, session = np.unique(sessions, return_inverse=True)
    best = np.zeros(len(sessions), np.float32)
    np.maximum.at(best, session, nearby[REACH])
    scores = (
        COVERED * covered
        + NEIGHBOUR * (nearby * fading).max(0)
        + ANSWER * nearby[REACH - 1] * (traits[around[REACH - 1]] & ASKS > 0)
        + SESSION * best[session]
    )
    kind = traits[around[REACH]]
    scores *= (
        1
        - LATE * (around[:REACH] != NONE).mean(0)
        - IMPERSONAL * (kind & FIRST_PERSON == 0)
        - ADDRESSING * (kind & SECOND_PERSON > 0)
    )
    return np.array(np.where(sessions > 0, scores, 0), np.float32)


def speaker_lift(named: Sequence[Named], around: Rows, words: Words, traits: Traits) -> Scores:
    """Return each turn's boost from the speakers that the query names. Direct address ("Thanks, Ada!") is not a mention."""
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
    """A faster `np.isin` for small non-negative integers."""
    flags = np.zeros(max(rows.max(), others.max(initial=0)) + 1, np.bool_)
    flags.put(others, True)
    return flags.take(rows)


def time_lift(question: str, dated: Scores, traits: Traits) -> Scores:
    """Return each turn's boost for being near the query's dates, and for mentioning a time if the query asks when."""
    tells = (traits & TELLS_TIME > 0) & bool(_WHEN.search(question))
    return np.asarray(DATED * dated + WHEN * tells, np.float32)


def recency(at_s: npt.NDArray[np.float64]) -> Scores:
    return np.asarray(NEWER * np.exp2((at_s - at_s.max()) / NEWER_HALVED_S), np.float32)
