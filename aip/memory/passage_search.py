"""The search behind `knowledge`: finds passages in the files of a set of shards. No I/O.

Unlike a memory's index (`search.py`), this index is built from immutable files, in packed arrays, and scores features of
documents. A passage's score is the sum of these components:

    component   what it measures
    words       BM25 of the passage, including its headings, its table header and its file name
    page        BM25 of the passage's page
    meaning     vector similarity, and matches through synonyms
    phrases     words that follow each other as they do in the question
    label       a cell, line or heading whose words are all in the question, such as "Deferred revenue"
    line        the question's words that occur together in one table row or sentence
    reranker    the score from a cross-encoder model, if one is configured

The first three components select the candidates. The others need a passage's text, and are computed only for those candidates.

Documents are ranked before passages. A question may name a document by its identifiers (`identifiers.py`), and each score is
multiplied by the fit of its document to those. So the year chooses among equal passages, but does not lift an unrelated one.
A year, a version or another numbered identifier always counts. A word counts as far as it is concentrated in the documents that
it identifies: "Amazon" is, and "shares" is not, though both stand on a cover. All passages of a document inherit its
identifiers, so the rest of the question chooses among them, and the cover gains little by repeating the name.

A cover also has topics, authorities and references, such as "Digital Securities", "FSRA" or "Rule 6.2", which a question uses
without meaning that document. So a question names a document only by a part of its path, by a version at the top of its cover,
or by a word together with a version or year of the same cover. Any other match with a cover only chooses among passages that are
about equally good.

The weights were chosen with the development splits of TAT-QA and ObliQA, and with half of the questions about similar documents
(`scripts/src/bench_rows/knowledge.py`).
"""

from __future__ import annotations

import math
import os
import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import NamedTuple

import faiss
import msgspec
import numpy as np
import numpy.typing as npt

from ..documents.passages import Passage
from .embedding import EmbeddingModel, Embeddings, StaticModel, question_vector
from .identifiers import identifiers_of, is_numbered, is_year, mentions
from .indexed_file import COUNT_MAX, PLACE, STEPS, IndexedFile, Postings, hashes_of, quantized, searched_text
from .ranking import MEANING_STATIC, MEANING_TRANSFORMER
from .reranker import Reranker
from .search import LOG_ODDS_MAX, RERANKED, RERANKER, STRONG, STRONG_BY_PARTS
from .synonyms import synonyms
from .terms import is_foreign, is_matched_by_parts, keywords, question_terms, term_counts
from .words import LENGTH_SATURATION, LENGTH_WEIGHT, Scores

# The weights of a passage's score components, which the module docstring lists. Word matches have the weight 1.
PAGE, SYNONYMS, PHRASES, LABEL, LINE = 0.2, 0.3, 1.2, 1.5, 0.3
VECTORS_STATIC, VECTORS_TRANSFORMER = 0.5, 1.5
CANDIDATES = 50
# Each identifier in the question adds one of these to the logarithm of the fit of the documents that have it.
NAME, NUMBER = 1.2, 0.7
UNNAMED = 0.15  # They add only this part if the question names no document.
VERSION_MIN = (
    0.75  # A version has this weight near the top of a cover. Further down it may be the number of a rule.
)
FIT_MIN = 0.01  # Passages of the documents that fit worst keep their order.
# A word names documents if at least this much of it is concentrated in them. A question without a numbered identifier is less
# likely to name a document, so its words need more.
CONCENTRATION_MIN, CONCENTRATION_ALONE_MIN = 0.5, 0.9
NAME_POSTINGS_MAX = 50_000  # A word in more passages names no document, and its postings are slow to read.
# All passages inherit this part of an identifier's weight. The rest is for those that contain the identifier.
INHERITED = 0.7
# The maximum number of postings read per query. The least informative terms are skipped.
POSTINGS_MAX = 1_000_000
# A search skips a query term that occurs in too many passages. The limit is POSTINGS_A_SHARE times the term's fraction of the
# query's weight, but at least POSTINGS_MIN.
POSTINGS_MIN, POSTINGS_A_SHARE = (
    20_000,
    4_000_000,
)
SAMPLED_EVERY = 8
# Vector similarity is computed only for the COMPARED passages with the best word scores, and for the query's NEAREST nearest
# neighbours in each shard.
COMPARED, NEAREST = (
    4_000,
    20,
)

Rows = npt.NDArray[np.intp]

_LINE = re.compile(r"\n|(?<=[.;!?]) |[。；]")
_END_OF_CELL, _END_OF_LINE = "0cell0", "0line0"  # These markers are words, so a text is tokenized only once.
_IDENTIFIER = "@"  # This prefix keeps identifiers apart from the terms of passages.


class Shard:
    """A group of files with a merged term index. It is immutable, except that vectors can be added."""

    def __init__(self, files: Mapping[str, IndexedFile], model: str, dimensions: int) -> None:
        self.names = list(files)
        self.files = [
            msgspec.structs.replace(file, postings=Postings(), vectors=b"") for file in files.values()
        ]
        self.starts = [0, *accumulate(map(len, self.files))]  # The first row of each file.
        self.size_bytes = sum(file.size_bytes for file in files.values()) + len(self) * dimensions
        self.has_vector = np.zeros(len(self), np.bool_)
        if dimensions and len(self):
            kind = faiss.ScalarQuantizer.QT_8bit_direct_signed
            self._index = faiss.IndexScalarQuantizer(dimensions, kind, faiss.METRIC_INNER_PRODUCT)
            self._index.add_sa_codes(np.full((len(self), dimensions), 128, np.uint8))
            self._codes = faiss.rev_swig_ptr(self._index.codes.data(), len(self) * dimensions).reshape(
                len(self), -1
            )
        for at, file in enumerate(files.values()):
            if file.vectors and file.model == model:
                self.put_vectors(at, file.vectors)
        self._merge(files)

    def __len__(self) -> int:
        return self.starts[-1]

    def _merge(self, files: Mapping[str, IndexedFile]) -> None:
        hashes, terms, rows = [np.zeros(0, np.uint64)], [np.zeros(0, np.int64)], [np.zeros(0, np.uint32)]
        counts, offset = [np.zeros(0, np.uint8)], 0
        for (name, file), start in zip(files.items(), self.starts, strict=False):
            postings, title = file.postings, hashes_of(term_counts(os.path.splitext(name)[0]))
            hashes += [np.frombuffer(postings.hashes, "<u8"), title]
            terms.append(np.frombuffer(postings.terms, "<u4").astype(np.int64) + offset)
            offset += len(hashes[-2]) + len(title)
            terms.append(np.arange(offset - len(title), offset).repeat(len(file)))
            every = np.arange(start, start + len(file), dtype=np.uint32)
            rows += [np.frombuffer(postings.rows, "<u4") + np.uint32(start), np.tile(every, len(title))]
            counts += [np.frombuffer(postings.counts, np.uint8), np.ones(len(rows[-1]), np.uint8)]
            # An identifier has one posting, at the file's first row, with its weight as the count.
            weights = identifiers_of(name, file) if len(file) else {}
            hashes.append(hashes_of(_IDENTIFIER + identifier for identifier in weights))
            terms.append(np.arange(offset, offset := offset + len(weights)))
            rows.append(np.full(len(weights), start, np.uint32))
            counts.append((np.fromiter(weights.values(), float) * COUNT_MAX).astype(np.uint8))
        self.hashes, merged = np.unique(np.concatenate(hashes), return_inverse=True)
        # Packing term, row and count into one integer sorts several times as fast as three columns.
        packed = (merged[np.concatenate(terms)] * len(self) + np.concatenate(rows)) << 8 | np.concatenate(
            counts
        )
        packed.sort()
        # Merge duplicate (term, row) pairs, which arise when a term is in both a file's name and its text.
        firsts = np.flatnonzero(np.diff(packed >> 8, prepend=-1))
        self.counts = np.minimum(np.add.reduceat(packed & COUNT_MAX, firsts), COUNT_MAX).astype(np.uint8)
        term, row = np.divmod(packed[firsts] >> 8, max(1, len(self)))
        self.rows = row.astype(np.min_scalar_type(len(self)))
        self.offsets = np.searchsorted(term, np.arange(len(self.hashes) + 1)).astype(np.uint32)

    def put_vectors(self, file: int, data: bytes) -> None:
        rows = slice(self.starts[file], self.starts[file + 1])
        self._codes[rows] = np.frombuffer(data, np.uint8).reshape(self._codes[rows].shape)
        self.has_vector[rows] = True

    def likeness(self, vector: Embeddings, wanted: npt.NDArray[np.bool_]) -> Scores:
        """Return the similarity to `vector` of the `wanted` rows and of its nearest neighbours; other rows get 0."""
        scores, query = np.zeros(len(self), np.float32), quantized(vector)
        if not wanted.all():
            products, rows = self._index.search(query[None], min(NEAREST, len(self)))
            scores[rows[0]] = products[0]
        scores[wanted] = (self._codes[wanted].astype(np.float32) - 128) @ query
        return np.asarray(np.maximum(scores, 0) / STEPS**2, np.float32)


class _TermRanges(NamedTuple):
    """The start and end of the postings of a query's terms, for each shard and term."""

    ranges: npt.NDArray[np.int64]
    places: Mapping[str, int]
    counts: Mapping[str, int]


class PassageSearch:
    """Searches the passages of a set of shards. Thread-safe."""

    def __init__(
        self, shards: Sequence[Shard], model: EmbeddingModel | None, reranker: Reranker | None
    ) -> None:
        self._shards, self._model, self._reranker = [shard for shard in shards if len(shard)], model, reranker
        self.files = {
            name: file for shard in shards for name, file in zip(shard.names, shard.files, strict=True)
        }
        self._first_rows = np.cumsum([0, *map(len, self._shards)])[:-1]
        self._names, files = list(self.files), self.files.values()
        self._starts = [0, *accumulate(map(len, files))]
        places = np.frombuffer(b"".join(file.places for file in files), PLACE)
        first_parts = np.cumsum([0, *(len(file.parts) for file in files)])[:-1]
        self._sizes = np.diff(self._starts)
        self._parts = first_parts.repeat(self._sizes) + places["part"]
        self._file_of = np.arange(len(files), dtype=np.int32).repeat(self._sizes)
        self._damping = _damping(places["terms"])
        self._part_damping = _damping(np.bincount(self._parts, places["terms"]))

    def __len__(self) -> int:
        return self._starts[-1]

    def passage(self, row: int) -> Passage:
        at = bisect_right(self._starts, row) - 1
        return self.files[self._names[at]].passage(self._names[at], row - self._starts[at])

    def search(self, question: str, limit: int, file: str = "") -> list[Passage]:
        """Return the best passages, best first. `file` restricts the search to one of `files`."""
        if not len(self):
            return []
        fits, inherited = self._by_identifiers(question)
        words, page, similar, information = self._by_words(question, inherited)
        fit = fits.repeat(self._sizes)
        at = self._names.index(file) if file else 0
        among = slice(self._starts[at], self._starts[at + 1] if file else len(self))
        scores = words + PAGE * page + SYNONYMS * similar
        likeness, trust = self._by_meaning(question, _best(scores * fit, among, COMPARED))
        is_static = isinstance(self._model, StaticModel)
        scores += (VECTORS_STATIC if is_static else VECTORS_TRANSFORMER) * likeness
        rows = _best(scores * fit, among, max(CANDIDATES, limit))
        hits = {int(row): self.passage(int(row)) for row in rows if scores[row] > 0}

        @cache
        def wording(at: int) -> _Wording:
            own = {term: information.get(term, 0) * (1 - part[at]) for term, part in inherited.items()}
            return _Wording(question, information | own)

        totals = {
            row: float(scores[row] + wording(self._file_of[row]).score(searched_text(hit)))
            for row, hit in hits.items()
        }

        def ranked() -> list[int]:
            return sorted(
                hits, key=lambda row: (-round(totals[row] * float(fit[row]), 5), hits[row].file, row)
            )

        if self._reranker is not None and (best := ranked()[:RERANKED]):
            odds = self._reranker(question, [searched_text(hits[row]) for row in best])
            for row, lift in zip(best, np.clip(1 + odds / LOG_ODDS_MAX, 0, 2).tolist(), strict=True):
                totals[row] += RERANKER * lift
        # Use the same threshold for weak hits as memory search.
        meaning = MEANING_STATIC if is_static else MEANING_TRANSFORMER
        least = STRONG_BY_PARTS if round(trust) == 0 and is_matched_by_parts(question) else STRONG

        def is_weak(row: int) -> bool:
            # Only a passage's own words count, since every passage of a named document has the inherited ones.
            given = sum(
                information.get(term, 0) * part[self._file_of[row]] for term, part in inherited.items()
            )
            own = (words[row] + similar[row] - given) / (1 - given)
            return bool((1 - trust * meaning) * own + meaning * likeness[row] < least)

        return [msgspec.structs.replace(hits[row], weak=is_weak(row)) for row in ranked()[:limit]]

    def _by_identifiers(self, question: str) -> tuple[Scores, dict[str, Scores]]:
        """Return each file's fit to the identifiers in the question, which is 1 for the best files.

        Also return, for each query term that identifies files, the part of it that each file's passages inherit.
        """
        named = list(mentions(question, is_question=True))
        lookup = self._look_up([prefix + word for word, _, _ in named for prefix in ("", _IDENTIFIER)])
        known = dict.fromkeys(word for word, _, _ in named if lookup.counts[_IDENTIFIER + word])
        least = CONCENTRATION_MIN if any(map(is_numbered, known)) else CONCENTRATION_ALONE_MIN
        scores, inherited = np.zeros(len(self.files), np.float32), dict[str, Scores]()
        # A file is named if its most concentrated word has the concentration that its other identifiers leave to be shown.
        shown, needed = np.zeros(len(self.files)), np.full(len(self.files), np.inf)
        for identifier in known:
            rows, counts = self._postings(lookup, [_IDENTIFIER + identifier])
            weights = np.zeros(len(self.files), np.float32)
            weights[self._file_of[rows]] = counts / COUNT_MAX
            is_edition = "." in identifier or is_year(identifier)
            concentration = 0.0 if is_edition else self._concentration(lookup, identifier, weights > 0)
            if is_numbered(identifier):
                scores += NUMBER * weights
            elif concentration >= least:
                scores += NAME * concentration * weights
            else:
                continue
            shown = np.maximum(shown, concentration * (weights > 0))
            needed = np.minimum(needed, _concentration_needed(identifier, weights))
            spelled = " ".join(question[start:end] for word, start, end in named if word == identifier)
            for term in keywords(spelled, question):
                inherited[term] = np.maximum(
                    inherited.get(term, 0), INHERITED * (weights > 0), dtype=np.float32
                )
        if (shown < needed).all():
            scores *= UNNAMED
        return np.maximum(np.exp(scores - scores.max()), FIT_MIN), inherited

    def _concentration(self, lookup: _TermRanges, term: str, files: npt.NDArray[np.bool_]) -> float:
        """Return 1 if only the passages of `files` contain the term, and 0 if they do so no more often than the others."""
        chance = float(self._sizes[files].sum() / len(self))
        if chance == 1 or not 0 < lookup.counts[term] <= NAME_POSTINGS_MAX:
            return 0.0
        within = float(files.take(self._file_of.take(self._postings(lookup, [term])[0])).mean())
        return (within - chance) / (1 - chance)

    def _by_words(
        self, question: str, inherited: Mapping[str, Scores]
    ) -> tuple[Scores, Scores, Scores, dict[str, float]]:
        """Score each passage by its words, its page and its synonyms.

        Also return each query term's share of the total IDF weight.
        """
        alike = {} if self._model is None or is_foreign(question) else synonyms(question)
        possible: list[str] = []
        question_terms(question, possible.append)
        lookup = self._look_up(
            [*possible, *question_terms(question), *(term for group in alike.values() for term in group)]
        )
        weights = question_terms(question, lookup.counts.get)
        information = {
            term: weight * self._information(lookup.counts.get(term, 0)) for term, weight in weights.items()
        }
        total = sum(information.values()) or 1
        information = {
            term: part / total for term, part in sorted(information.items(), key=lambda pair: -pair[1])
        }
        words, similar = np.zeros(len(self), np.float32), np.zeros(len(self), np.float32)
        pages, room = np.zeros(len(self._part_damping), np.float32), POSTINGS_MAX
        having = {}
        for term, share in information.items():
            if 0 < lookup.counts.get(term, 0) <= min(room, max(POSTINGS_MIN, share * POSTINGS_A_SHARE)):
                having[term], counts = rows, _ = self._postings(lookup, [term])
                room -= len(rows)
                own = np.full(len(rows), share, np.float32)
                if term in inherited:
                    own *= 1 - inherited[term].take(self._file_of.take(rows))
                np.add.at(words, rows, own * _saturated(counts, self._damping.take(rows)))
                firsts = np.flatnonzero(np.diff(parts := self._parts.take(rows), prepend=-1))
                parts, counts = parts.take(firsts), np.add.reduceat(counts, firsts)
                np.add.at(pages, parts, own.take(firsts) * _saturated(counts, self._part_damping.take(parts)))
        for term, part in inherited.items():
            words += (information.get(term, 0) * part).repeat(self._sizes)
        for term, others in alike.items():
            if rare := [word for word in others if word != term and 0 < lookup.counts[word] <= POSTINGS_MIN]:
                best = np.zeros(len(self), np.float32)
                ranges = lookup.ranges[:, :, [lookup.places[word] for word in rare]]
                likeness = np.tile(np.array([others[word] for word in rare], np.float32), len(ranges))
                np.maximum.at(
                    best,
                    self._postings(lookup, rare)[0],
                    likeness.repeat((ranges[:, 1] - ranges[:, 0]).ravel()),
                )
                best[having.get(term, [])] = 0
                similar += information.get(term, 0) * best
        return words, pages.take(self._parts), similar, information

    def _look_up(self, terms: Sequence[str]) -> _TermRanges:
        places = {term: at for at, term in enumerate(dict.fromkeys(terms))}
        hashes = hashes_of(places)
        sides = [
            [
                shard.offsets[shard.hashes.searchsorted(hashes)],
                shard.offsets[shard.hashes.searchsorted(hashes, "right")],
            ]
            for shard in self._shards
        ]
        ranges = np.array(sides, np.int64)
        return _TermRanges(
            ranges, places, dict(zip(places, (ranges[:, 1] - ranges[:, 0]).sum(0).tolist(), strict=True))
        )

    def _postings(self, found: _TermRanges, terms: Sequence[str]) -> tuple[Rows, Scores]:
        """Return two parallel arrays: the passage and the count of each match of `terms`, ordered by shard, term and passage."""
        ranges = found.ranges[:, :, [found.places[term] for term in terms]]
        slices = [
            (shard, slice(start, end))
            for shard, (starts, ends) in zip(self._shards, ranges.tolist(), strict=True)
            for start, end in zip(starts, ends, strict=True)
            if start < end
        ]
        rows = np.concatenate([shard.rows[span] for shard, span in slices], dtype=np.intp)
        rows += self._first_rows.repeat((ranges[:, 1] - ranges[:, 0]).sum(1))
        return rows, np.concatenate([shard.counts[span] for shard, span in slices], dtype=np.float32)

    def _information(self, having: int) -> float:
        return math.log1p((len(self) - having + 0.5) / (having + 0.5))

    def _by_meaning(self, question: str, rows: Rows) -> tuple[Scores, float]:
        """Return each passage's vector similarity to the question, and the weight to give that similarity.

        Only `rows` and the question's nearest neighbours are compared; other passages get 0.
        """
        has_vector = np.concatenate([shard.has_vector for shard in self._shards])
        if self._model is None or not has_vector.any():
            return np.zeros(len(self), np.float32), 0.0
        vector, wanted = question_vector(self._model, question), np.zeros(len(self), np.bool_)
        wanted[rows] = True
        faiss.omp_set_num_threads(1)  # The setting is per thread; see `vectors.py`.
        by_shard = zip(self._shards, np.split(wanted, self._first_rows[1:]), strict=True)
        likeness = np.concatenate([shard.likeness(vector, mask) for shard, mask in by_shard])
        if (embedded := wanted & has_vector).any():  # Rows that have no vector yet get the mean similarity.
            likeness[wanted & ~has_vector] = likeness[embedded].mean()
        return likeness, float(np.linalg.norm(vector))


def _concentration_needed(identifier: str, weights: Scores) -> npt.NDArray[np.float64]:
    """Return, for each file, how concentrated one of its words must be in order to name it together with this identifier."""
    is_version = "." in identifier
    on_cover = CONCENTRATION_MIN if is_version else CONCENTRATION_ALONE_MIN if is_year(identifier) else np.inf
    # Only a path gives the weight 1.
    return np.select([weights >= (VERSION_MIN if is_version else 1), weights > 0], [0.0, on_cover], np.inf)


def _best(scores: Scores, among: slice, count: int) -> Rows:
    """Return up to `count` rows within the slice `among` that have the highest scores, in no particular order."""
    if len(values := scores[among]) <= count:
        return np.arange(among.start, among.stop)
    # Filter by a threshold from a sample, since partitioning many equal scores is slow.
    sample = np.sort(values[:: min(SAMPLED_EVERY, len(values) // count)])
    rows = np.flatnonzero(values >= max(sample[-count], np.finfo(np.float32).tiny))
    return np.asarray(among.start + rows[np.argsort(values[rows])[-count:]], np.intp)


def _damping(lengths: npt.ArrayLike) -> Scores:
    sizes = np.asarray(lengths, np.float32)
    relative = sizes * (len(sizes) / max(1.0, float(sizes.sum())))
    return np.asarray(LENGTH_SATURATION * (1 - LENGTH_WEIGHT + LENGTH_WEIGHT * relative), np.float32)


def _saturated(counts: Scores, damping: Scores) -> Scores:
    return np.asarray(counts * (LENGTH_SATURATION + 1) / (counts + damping), np.float32)


class _Wording:
    """Scores how closely a text's wording matches a question.

    The score adds three parts: the phrases that both share, the text's best table cell, and the text's best line.
    """

    def __init__(self, question: str, information: Mapping[str, float]) -> None:
        self._question, terms = question, keywords(question, question)
        self._shares = shares = {term: information.get(term, 0.0) for term in terms}
        self._pairs = {pair: min(shares[pair[0]], shares[pair[1]]) for pair in pairwise(terms)}

    def score(self, text: str) -> float:
        marked = _LINE.sub(f" {_END_OF_LINE} ", text).replace("|", f" {_END_OF_CELL} ")
        stems, shares = keywords(marked, self._question), self._shares
        label = best = 0.0
        cell, line = list[str](), set[str]()
        for term in (*stems, _END_OF_LINE):
            if term not in (_END_OF_CELL, _END_OF_LINE):
                cell.append(term)
                continue
            if common := shares.keys() & cell:
                line |= common
                # A table row without `|` is a single cell. Drop its trailing numbers to get the row's label.
                while cell[-1].isdigit() and not cell[0].isdigit():
                    cell.pop()
                if common.issuperset(cell):
                    label = max(label, sum(map(shares.__getitem__, set(cell))))
            cell = []
            if line and term == _END_OF_LINE:
                best, line = max(best, sum(map(shares.__getitem__, line))), set()
        phrases = sum(
            map(self._pairs.__getitem__, self._pairs.keys() & pairwise(filter(_END_OF_LINE.__ne__, stems)))
        )
        return PHRASES * phrases + LABEL * label + LINE * best
