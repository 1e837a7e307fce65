"""Keyword search: an inverted index that scores texts against a question with BM25.

Each term's rows are kept in in-memory arrays, because FTS5's ranking takes ten times as long on common words. Repetitions of a
word in one text do not count.

    BM25   S. Robertson, H. Zaragoza: The Probabilistic Relevance Framework: BM25 and Beyond, 2009
"""

from __future__ import annotations

import math
from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import reduce
from typing import Any, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from .terms import STOP_WEIGHT, name_terms, question_terms, terms

Rows = npt.NDArray[np.int32]
Scores = npt.NDArray[np.float32]
Number = TypeVar("Number", bound=np.generic)

RAREST_TERMS_MAX = 12  # This many of a query's rarest terms are also searched in the turns around a hit.
SHARED_BY_MAX = 30  # `Words.linked` ignores a term that occurs in more texts than this.
LENGTH_SATURATION, LENGTH_WEIGHT = 1.2, 0.75  # k1 and b of BM25, with their usual values.


class Postings:
    """An inverted index from each key to its rows, in insertion order."""

    def __init__(self) -> None:
        self._rows: dict[str, array[int]] = {}

    def add(self, key: str, row: int) -> None:
        if (rows := self._rows.get(key)) is None:
            self._rows[key] = array("i", (row,))
        else:
            rows.append(row)

    def remove(self, pairs: Iterable[tuple[str, int]]) -> None:
        """Remove these (key, row) pairs from the index. Each key's array of rows is scanned only once."""
        gone: defaultdict[str, list[int]] = defaultdict(list)
        for key, row in pairs:
            gone[key].append(row)
        for key, rows in gone.items():
            current = self.rows(key)
            if len(current) == len(rows):
                del self._rows[key]
            else:
                mask = current != rows[0] if len(rows) == 1 else ~np.isin(current, rows)
                self._rows[key] = array("i", current[mask].tobytes())

    def count(self, key: str) -> int:
        return len(self._rows.get(key, ()))

    def rows(self, key: str) -> Rows:
        """Return a key's rows as a numpy view, without copying. No row can be added to the key while the view exists."""
        rows = self._rows.get(key)
        return np.empty(0, np.int32) if rows is None else np.frombuffer(rows, np.int32)


class Match(NamedTuple):
    """The BM25 scores of all indexed texts for one question, in arrays with one row per text.

    A score is the fraction of the question's terms that the text contains, weighted by rarity. Long texts score lower.
    """

    exact: Scores
    similar: Scores  # Each row's additional score from synonyms of the question's terms.
    # For each of the question's rarest terms: its fraction of the question's weight, and each row's score for that term.
    terms: list[tuple[float, Scores]]


class Words:
    """A BM25 index of texts, keyed by row number."""

    def __init__(self, length_weight: float = LENGTH_WEIGHT) -> None:
        self._length_weight = length_weight
        self._postings = Postings()
        self._lengths = np.zeros(0, np.float32)  # The length of each row's text in characters.
        self._count = self._characters = 0

    def add(self, texts: Sequence[tuple[int, str]]) -> None:
        """Index (row, text) pairs. Rows are small numbers that must not have a text yet."""
        if not texts:
            return
        self._lengths = grown(self._lengths, max(row for row, _ in texts) + 1)
        for row, text in texts:
            for term in terms(text):
                self._postings.add(term, row)
            self._lengths[row] = len(text)
            self._characters += len(text)
        self._count += len(texts)

    def remove(self, texts: Sequence[tuple[int, str]]) -> None:
        self._postings.remove((term, row) for row, text in texts for term in terms(text))
        self._characters -= sum(len(text) for _, text in texts)
        self._count -= len(texts)

    def match(self, question: str, synonyms: Mapping[str, Mapping[str, float]], count: int) -> Match:
        """Score all `count` rows against a question. If a text has several synonyms of a term, only the closest one is scored."""
        weights = question_terms(question, self._postings.count)
        information = {term: weight * self._information(term) for term, weight in weights.items()}
        total = sum(information.values())
        match = Match(np.zeros(count, np.float32), np.zeros(count, np.float32), [])
        for term, part in sorted(information.items(), key=lambda pair: -pair[1]):
            rows, similar = self._postings.rows(term), synonyms.get(term)
            np.add.at(match.exact, rows, np.float32(part))
            is_listed = weights[term] > STOP_WEIGHT and len(match.terms) < RAREST_TERMS_MAX
            if not (similar or (is_listed and len(rows))):
                continue
            having = np.zeros(count, np.float32)
            if similar:
                for other in sorted(filter(self._postings.count, similar), key=similar.__getitem__):
                    having.put(self._postings.rows(other), similar[other])
                having.put(rows, 0)
                np.add(match.similar, part * having, out=match.similar)
            if is_listed and (len(rows) or having.any()):
                having.put(rows, 1)
                match.terms.append((part / total, having))
        saturation = self._saturation(grown(self._lengths, count)[:count])
        return Match(
            _share(match.exact, total, saturation), _share(match.similar, total, saturation), match.terms
        )

    def linked(self, texts: Sequence[str], question: str) -> list[tuple[Rows, Scores]]:
        """Find the indexed texts (rows) that share rare terms with each of `texts`. Return one (rows, scores) pair per text.

        A score is the fraction of the text's terms that the row also contains, weighted by rarity. A term's weight is divided
        among the rows that contain it. The terms of `question` are ignored, since the aim is to follow new names. For example,
        a search for Ada's employer finds "Ada works at Acme", which leads to other texts about Acme.
        """
        linked: list[list[tuple[Rows, float]]] = [[] for _ in texts]
        totals = [0.0] * len(texts)
        query_terms, *split = map(terms, [question, *texts])
        having: defaultdict[str, list[int]] = defaultdict(list)
        for place, text_terms in enumerate(split):
            for term in text_terms:
                having[term].append(place)
        for term, places in having.items():
            information = self._information(term)
            for place in places:
                totals[place] += information
            if term in query_terms:
                continue
            others = self._postings.count(term) - 1
            if 0 < others < SHARED_BY_MAX:
                rows = self._postings.rows(term)
                for place in places:
                    linked[place].append((rows, information / others))
        results = []
        for shared, total in zip(linked, totals, strict=True):
            every = np.concatenate([np.empty(0, np.int32), *(rows for rows, _ in shared)])
            linked_rows, which = np.unique(every, return_inverse=True)
            shares = np.repeat([share for _, share in shared], [len(rows) for rows, _ in shared])
            sums = np.bincount(which, shares, len(linked_rows))
            results.append((linked_rows, _share(sums, total, self._saturation(self._lengths[linked_rows]))))
        return results

    def having(self, name: str) -> Rows:
        """Return the rows whose texts contain all terms of a name."""
        per_term = [self._postings.rows(term) for term in name_terms(name)]
        return reduce(np.intersect1d, per_term) if per_term else np.empty(0, np.int32)

    def _information(self, term: str) -> float:
        """Return a term's inverse document frequency: the rarer the term, the higher the value."""
        having = self._postings.count(term)
        return math.log1p((self._count - having + 0.5) / (having + 0.5))

    def _saturation(self, lengths: Scores) -> Scores:
        """Return BM25's length normalization divisor, which is smaller for texts shorter than the mean."""
        relative = lengths * (self._count / max(1, self._characters))
        return np.asarray(1 + LENGTH_SATURATION * (1 + self._length_weight * (relative - 1)), np.float32)


def _share(information: npt.NDArray[Any], total: float, saturation: Scores) -> Scores:
    """Return each text's BM25 score, `information / total / saturation` times a constant, capped at 1.

    `information` is the IDF weight of the terms that each text matches, and `total` is that of all the terms sought.
    `saturation` lowers the scores of long texts.
    """
    return np.asarray(
        np.minimum(1, information * ((LENGTH_SATURATION + 1) / (total or 1)) / saturation), np.float32
    )


def grown(column: npt.NDArray[Number], rows: int) -> npt.NDArray[Number]:
    """Return the array, zero-padded to at least `rows` rows. It grows by at least half, so growing row by row stays cheap."""
    if rows <= len(column):
        return column
    longer = np.zeros((max(rows, len(column) * 3 // 2), *column.shape[1:]), column.dtype)
    longer[: len(column)] = column
    return longer
