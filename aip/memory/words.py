"""Search by words: the terms of each text, and how much of a question's information each text has (BM25).

The rows of each term are arrays in memory, because FTS5's ranking takes ten times as long on common words. Repetitions of a word
in one text do not count.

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

RAREST_TERMS_MAX = 12  # Of a question: these are also looked for in the turns around a hit.
SHARED_BY_MAX = 30  # Texts with a term. If more have it, it links none of them.
LENGTH_SATURATION, LENGTH_WEIGHT = 1.2, 0.75  # k1 and b of BM25, with their usual values.


class Postings:
    """The rows that have a key, in the order in which they were added."""

    def __init__(self) -> None:
        self._rows: dict[str, array[int]] = {}

    def add(self, key: str, row: int) -> None:
        if (known := self._rows.get(key)) is None:
            self._rows[key] = array("i", (row,))
        else:
            known.append(row)

    def remove(self, pairs: Iterable[tuple[str, int]]) -> None:
        """Remove rows from keys, with one pass for each key."""
        gone: defaultdict[str, list[int]] = defaultdict(list)
        for key, row in pairs:
            gone[key].append(row)
        for key, rows in gone.items():
            known = self.rows(key)
            if len(known) == len(rows):
                del self._rows[key]
            else:
                kept = known != rows[0] if len(rows) == 1 else ~np.isin(known, rows)
                self._rows[key] = array("i", known[kept].tobytes())

    def count(self, key: str) -> int:
        return len(self._rows.get(key, ()))

    def rows(self, key: str) -> Rows:
        """A view: an array cannot grow while one is in use."""
        known = self._rows.get(key)
        return np.empty(0, np.int32) if known is None else np.frombuffer(known, np.int32)


class Match(NamedTuple):
    """For each row the share of a question's information that is in its text, less in a long text."""

    exact: Scores
    similar: Scores  # The further share that it has in synonyms.
    terms: list[tuple[float, Scores]]  # The shares of the rarest terms, and how well each row matches them.


class Words:
    """Which rows have which terms."""

    def __init__(self, length_weight: float = LENGTH_WEIGHT) -> None:
        self._length_weight = length_weight
        self._postings = Postings()
        self._lengths = np.zeros(0, np.float32)  # Characters of each row's text.
        self._count = self._characters = 0

    def add(self, texts: Sequence[tuple[int, str]]) -> None:
        """Add texts by their rows, which are small numbers that have no text yet."""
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
        """Match a question with all `count` rows. Of a term's synonyms in a text, the most alike one counts."""
        weights = question_terms(question, self._postings.count)
        information = {term: weight * self._information(term) for term, weight in weights.items()}
        total = sum(information.values())
        found = Match(np.zeros(count, np.float32), np.zeros(count, np.float32), [])
        for term, part in sorted(information.items(), key=lambda one: -one[1]):
            rows, similar = self._postings.rows(term), synonyms.get(term)
            np.add.at(found.exact, rows, np.float32(part))
            is_listed = weights[term] > STOP_WEIGHT and len(found.terms) < RAREST_TERMS_MAX
            if not (similar or (is_listed and len(rows))):
                continue
            having = np.zeros(count, np.float32)
            if similar:
                for other in sorted(filter(self._postings.count, similar), key=similar.__getitem__):
                    having.put(self._postings.rows(other), similar[other])
                having.put(rows, 0)
                np.add(found.similar, part * having, out=found.similar)
            if is_listed and (len(rows) or having.any()):
                having.put(rows, 1)
                found.terms.append((part / total, having))
        saturation = self._saturation(grown(self._lengths, count)[:count])
        return Match(
            _share(found.exact, total, saturation), _share(found.similar, total, saturation), found.terms
        )

    def linked(self, texts: Sequence[str], question: str) -> list[tuple[Rows, Scores]]:
        """For each of these texts the rows that share rare terms with it, and the share of its information in them.

        Each term's information is divided among the texts that have it. Terms of the question do not count: who asks for Ada's
        employer finds what names her, and through it what names him.
        """
        linked: list[list[tuple[Rows, float]]] = [[] for _ in texts]
        totals = [0.0] * len(texts)
        asked, *split = map(terms, [question, *texts])
        having: defaultdict[str, list[int]] = defaultdict(list)
        for place, own in enumerate(split):
            for term in own:
                having[term].append(place)
        for term, places in having.items():
            information = self._information(term)
            for place in places:
                totals[place] += information
            if term in asked:
                continue
            others = self._postings.count(term) - 1
            if 0 < others < SHARED_BY_MAX:
                rows = self._postings.rows(term)
                for place in places:
                    linked[place].append((rows, information / others))
        found = []
        for shared, total in zip(linked, totals, strict=True):
            every = np.concatenate([np.empty(0, np.int32), *(rows for rows, _ in shared)])
            linked_rows, which = np.unique(every, return_inverse=True)
            shares = np.repeat([share for _, share in shared], [len(rows) for rows, _ in shared])
            sums = np.bincount(which, shares, len(linked_rows))
            found.append((linked_rows, _share(sums, total, self._saturation(self._lengths[linked_rows]))))
        return found

    def having(self, name: str) -> Rows:
        """The rows whose texts have all terms of a name."""
        found = [self._postings.rows(term) for term in name_terms(name)]
        return reduce(np.intersect1d, found) if found else np.empty(0, np.int32)

    def _information(self, term: str) -> float:
        """How much it tells that a text has a term: more the fewer have it."""
        having = self._postings.count(term)
        return math.log1p((self._count - having + 0.5) / (having + 0.5))

    def _saturation(self, lengths: Scores) -> Scores:
        """The divisor of BM25: less for a text that is shorter than the mean."""
        relative = lengths * (self._count / max(1, self._characters))
        return np.asarray(1 + LENGTH_SATURATION * (1 + self._length_weight * (relative - 1)), np.float32)


def _share(information: npt.NDArray[Any], total: float, saturation: Scores) -> Scores:
    """The share of the total that each text has, 1 at most."""
    return np.asarray(
        np.minimum(1, information * ((LENGTH_SATURATION + 1) / (total or 1)) / saturation), np.float32
    )


def grown(column: npt.NDArray[Number], rows: int) -> npt.NDArray[Number]:
    """The column with at least so many rows, new ones 0; half as many again, so that growing row by row stays cheap."""
    if rows <= len(column):
        return column
    longer = np.zeros((max(rows, len(column) * 3 // 2), *column.shape[1:]), column.dtype)
    longer[: len(column)] = column
    return longer
