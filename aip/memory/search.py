"""The search of a memory: what it holds, by words, meaning, relation and time.

It is made from the journal's items and lives in the memory of one process. What is added is found by the next search, and what
is removed is gone from it. Filters hold before anything is ranked, so a question within one conversation ranks that conversation
only.

The score of a hit is a sum of shares, which are its reasons:

    words          the question's information that is in the text
    meaning        the likeness of their vectors; until a text has one, its words count twice
    conversation   what was said right before and after it, and the rest of its conversation
    relation       its closeness to a thing that the question names, and names that it shares with the best hits
    time           newer items come first among equal ones

A hit is weak if its words and meaning have little of what was asked, and no relation leads to it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import islice

import numpy as np
import numpy.typing as npt

from ..errors import InvalidPayload
from .embedding import EmbeddingModel
from .items import Found, Item, Query, Relation
from .relations import Relations
from .vectors import Vectors
from .words import Postings, Rows, Scores, Words, grown

HITS_MAX = 1_000  # More than a model or a person reads.
# Candidates by words, and as many by meaning, for each hit but at least so many: 99.8 % of the best ten are among them.
CANDIDATES, CANDIDATES_MIN = 4, 400

# The weights found most with questions of HotpotQA, and about conversations that `scripts/bench_rows/memory_questions.py` makes.
WORDS, MEANING = 0.5, 0.5
TALKING = 10  # The best hits lift the rest of their conversations:
ANSWER, NEXT, NEXT_BUT_ONE = (
    0.7,
    0.1,
    0.05,
)  # the answer to a question; what is right before and after; and one further.
CONVERSATION, CONVERSATION_BEST = 0.15, 3  # All of a conversation is lifted by the mean of its best hits.
LINKING, LINKED, LINKED_MOST = (
    5,
    2,
    0.5,
)  # The best hits lift what shares names with them, up to half of their score.
NEAR = 0.5  # The thing that is closest to one that was asked about.
TIME, TIME_HALVED_S = 0.05, 30 * 86_400.0
WHOLE = 1.5  # Scores are divided by it: 1 is everything that was asked, with support by what is around it.
# Less is weak. The best hits of questions that a memory cannot answer: 90 % have less of both; the right answers of others: 5 %.
STRONG, STRONG_MEANING = 0.4, 0.25


class MemorySearch:
    """Finds items. Each has a row, a small number that is used again, for the columns and indexes to share."""

    def __init__(self, model: EmbeddingModel | None = None) -> None:
        self._model = model
        self._rows: dict[int, int] = {}  # Id -> row.
        self._items: list[Item | None] = []
        self._free: list[int] = []
        self._ids, self._at_s = np.zeros(0, np.int64), np.zeros(0)
        self._persons, self._sessions = Postings(), Postings()
        self._words = Words()
        self._vectors = Vectors(model.dimensions if model else 1)
        self._without_vector: dict[int, None] = {}  # Ids, in their order.
        self._relations = Relations()

    def add(self, items: Sequence[Item]) -> None:
        """Add items whose ids are not there. The vectors of many are left to `embed`."""
        for item in items:
            row = self._free.pop() if self._free else len(self._items)
            if row == len(self._items):
                self._items.append(None)
            self._items[row] = item
            self._rows[item.id] = row
            self._persons.add(item.person, row)
            self._sessions.add(item.session, row)
        self._ids, self._at_s = grown(self._ids, len(self._items)), grown(self._at_s, len(self._items))
        rows = [self._rows[item.id] for item in items]
        self._ids[rows] = [item.id for item in items]
        self._at_s[rows] = [item.at_s for item in items]
        self._words.add([(row, item.text) for row, item in zip(rows, items, strict=True)])
        if self._model is not None:
            self._without_vector.update(dict.fromkeys(item.id for item in items))
            if len(self._without_vector) <= self._model.texts_at_once:
                self.embed()

    def embed(self) -> int:
        """Make the vectors of some items that have none, in some tens of milliseconds. Returns how many are left."""
        if self._model is not None and self._without_vector:
            ids = list(islice(reversed(self._without_vector), self._model.texts_at_once))
            rows = [self._rows[id] for id in ids]
            self._vectors.add(rows, self._model.embed([self._item(row).text for row in rows]))
            for _ in ids:
                self._without_vector.popitem()  # Of the last ones: to look for the first would pass all that went before.
        return len(self._without_vector)

    def remove(self, ids: Collection[int]) -> None:
        """Remove the items that are there."""
        for id in ids:
            if (row := self._rows.pop(id, None)) is None:
                continue
            item = self._item(row)
            self._items[row] = None
            self._free.append(row)
            self._persons.remove(item.person, row)
            self._sessions.remove(item.session, row)
            self._words.remove(row, item.text)
            self._vectors.remove(row)
            self._without_vector.pop(id, None)

    def _item(self, row: int) -> Item:
        item = self._items[row]
        assert item is not None
        return item

    def relate(self, relation: Relation) -> None:
        self._relations.add(relation)

    def unrelate(self, id: int) -> None:
        """Remove a relation that is there."""
        self._relations.remove(id)

    def relations(
        self, subject: str = "", relation: str = "", object: str = "", to: str = "", limit: int = 100
    ) -> list[Relation]:
        """Relations with these parts, the newest first; with `to`, those that lead there from the subject."""
        if to:
            return self._relations.path(subject or object, to)[:limit]
        return self._relations.find(subject, relation, object, limit)

    def graphml(self) -> str:
        """All relations, for other tools."""
        return self._relations.graphml()

    # Search ---------------------------------------------------------------------------------------------------------

    def search(self, query: Query) -> list[Found]:
        """The best hits, the best one first."""
        if query.limit < 1:
            raise InvalidPayload(f"limit {query.limit} is out of range", hint=f"ask for 1 to {HITS_MAX} hits")
        if not self._rows:
            return []
        limit = min(query.limit, HITS_MAX)
        allowed = self._allowed(query)
        words, meaning = self._alike(query.text, allowed, max(CANDIDATES_MIN, CANDIDATES * limit))
        asked = words + meaning
        candidates = np.flatnonzero(asked)
        best = candidates[_best(asked[candidates], self._ids[candidates], TALKING)]
        conversation = self._conversation(asked, best)
        relation, path_to = self._related(query, asked, best[:LINKING])
        if allowed is not None:
            conversation[~allowed] = 0
            relation[~allowed] = 0
        rows = np.flatnonzero(asked + conversation + relation)
        if not len(rows):
            return []
        age_s = self._at_s[rows].max() - self._at_s[rows]
        shares = {
            "words": words[rows],
            "meaning": meaning[rows],
            "conversation": conversation[rows],
            "relation": relation[rows],
            "time": TIME * 0.5 ** (age_s / TIME_HALVED_S),
        }
        # Rounded, so that the order does not depend on how often the memory was changed.
        scores = np.round(sum(shares.values()) / WHOLE, 4)
        return [
            Found(
                id=int(self._ids[rows[hit]]),
                score=min(1.0, float(scores[hit])),
                weak=bool(asked[row] < STRONG and meaning[row] < STRONG_MEANING and not path_to(row)),
                reasons={
                    why: round(float(share[hit]) / WHOLE, 4)
                    for why, share in shares.items()
                    if share[hit] > 0
                },
                path=path_to(row),
            )
            for hit in _best(scores, self._ids[rows], limit)
            for row in (int(rows[hit]),)
        ]

    def _allowed(self, query: Query) -> npt.NDArray[np.bool_] | None:
        """The rows that pass the filters; None: all."""
        allowed = None
        for postings, key in ((self._persons, query.person), (self._sessions, query.session)):
            if key:
                having = np.zeros(len(self._items), np.bool_)
                having[postings.rows(key)] = True
                allowed = having if allowed is None else allowed & having
        at_s = self._at_s[: len(self._items)]
        for limit_s, within in ((query.since_s, np.greater_equal), (query.until_s, np.less)):
            if limit_s is not None:
                allowed = within(at_s, limit_s) & (True if allowed is None else allowed)
        return allowed

    def _alike(
        self, question: str, allowed: npt.NDArray[np.bool_] | None, count: int
    ) -> tuple[Scores, Scores]:
        """The shares of words and meaning in each row: of the best by words, and of the best by meaning."""
        words = self._words.scores(question)[: len(self._items)]
        if allowed is not None:
            words[~allowed] = 0
        meaning = np.zeros(len(self._items), np.float32)
        rows = np.flatnonzero(words).astype(np.int32)
        if len(rows) > count:
            rows = rows[np.argpartition(words[rows], -count)[-count:]]
        if self._model is None or not len(self._vectors):
            return _only(rows, words), meaning
        vector = self._model.embed([question])[0]
        rows = np.union1d(rows, self._vectors.nearest(vector, count, allowed)).astype(np.int32)
        meaning[rows] = MEANING * np.maximum(0, self._vectors.likeness(vector, rows))
        words = _only(rows, words)
        words *= np.where(self._vectors.has(len(words)), WORDS, 1)
        return words, meaning

    def _conversation(self, asked: Scores, best: npt.NDArray[np.intp]) -> Scores:
        """The share that the rest of a conversation has in each row. An item without one stands for itself."""
        lifted = CONVERSATION * asked
        for session in {self._item(int(row)).session for row in best} - {""}:
            rows = self._sessions.rows(session)
            rows = rows[np.argsort(self._ids[rows])]
            scores = asked[rows]
            around = np.zeros(len(rows), np.float32)
            for place in np.flatnonzero(scores[:-1]):
                if self._item(int(rows[place])).text.endswith("?"):
                    around[place + 1] += (ANSWER - NEXT) * scores[place]
            for distance, share in ((1, NEXT), (2, NEXT_BUT_ONE)):
                around[distance:] += share * scores[:-distance]
                around[:-distance] += share * scores[distance:]
            whole = np.sort(scores)[-CONVERSATION_BEST:].mean()
            lifted[rows] = around + CONVERSATION * whole * (around + scores > 0)
        return lifted

    def _related(
        self, query: Query, asked: Scores, best: npt.NDArray[np.intp]
    ) -> tuple[Scores, Callable[[int], tuple[str, ...]]]:
        """The share of relations in each row, and the path that leads to a row."""
        lifted = np.zeros(len(asked), np.float32)
        if len(best):
            texts = [self._item(int(row)).text for row in best]
            for row, (rows, shares) in zip(best, self._words.linked(texts, query.text), strict=True):
                lift = np.minimum(LINKED * shares, LINKED_MOST) * asked[row] * (rows != row)
                lifted[rows] = np.maximum(lifted[rows], lift)
        things = self._relations.near([query.near] if query.near else self._relations.named(query.text))
        led_by = np.full(len(asked) if things else 0, -1)
        for number, near in enumerate(things):
            sources = [self._rows[one.source] for one in near.relations if one.source in self._rows]
            rows = np.union1d(self._words.having(near.thing), sources).astype(np.int32)
            rows = rows[lifted[rows] < NEAR * near.closeness]
            lifted[rows] = NEAR * near.closeness
            led_by[rows] = number
        return lifted, lambda row: things[led_by[row]].path if things and led_by[row] >= 0 else ()


def _only(rows: Rows, scores: Scores) -> Scores:
    """The scores of these rows, and 0 for the others."""
    kept = np.zeros_like(scores)
    kept[rows] = scores[rows]
    return kept


def _best(scores: Scores, ids: npt.NDArray[np.int64], limit: int) -> npt.NDArray[np.intp]:
    """The places of the best scores in order; of equal ones the newer id comes first."""
    among = np.arange(len(scores))
    if limit < len(scores):
        among = np.flatnonzero(scores >= np.partition(scores, -limit)[-limit])
    return among[np.lexsort((-ids[among], -scores[among]))][:limit]
