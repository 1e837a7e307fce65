"""Searches a memory's items by words, meaning, relation and time.

The index is built from the memory's stored items, and lives in one process's RAM. Additions and removals take effect in the
next search. Filters apply before ranking, so a query within one conversation ranks only that conversation.

A *turn* is one occasion on which an item was said. A search first removes speakers' names and dates from the question. It
matches the remaining text by words and by meaning, which gives the candidate turns. It then adds the neighbours of the best
candidates, and scores each turn (`ranking.py`). An item has the score of its best turn.

A hit is marked as weak if it and its adjacent turns match little of the query. A matching relation or date can prevent that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ..errors import InvalidPayload
from . import ranking
from .dates import dates_in
from .embedding import EmbeddingModel, Embeddings, StaticModel, question_vector
from .items import Found, Item, Query, Relation
from .ranking import REACH
from .relations import Relations
from .reranker import Reranker
from .speakers import Named, Speakers, name_of
from .synonyms import synonyms
from .terms import is_foreign, is_matched_by_parts, terms
from .turns import NONE, Flags, Turns
from .vectors import Vectors
from .words import Match, Postings, Rows, Scores, Words, grown

HITS_MAX = 1_000  # The maximum number of hits per search, which is more than a model or a person reads.
# Vector search fetches CANDIDATES candidates per requested hit, but at least CANDIDATES_MIN. Word search adds half that number.
# Together, the candidates contain 99.8 % of the true top ten.
CANDIDATES, CANDIDATES_MIN = 4, 400

SCORED = 100  # The number of candidates that are scored in addition to the requested number of hits.
TALKING = 30  # The surrounding turns of this many top candidates are scored too.
# Each of the top LINKING hits boosts the other items that contain the same names. LINKED is the weight of that boost. The boost
# is at most LINKED_MOST times the score of the boosting hit.
LINKING, LINKED, LINKED_MOST = 5, 10.0, 1.5
# Scales the boost for shared names if the hit is a chat message, whose rare words are seldom names.
LINKED_IN_SESSION = 0.3
NEAR = 1.4  # The largest boost for items about an entity that is related to an entity in the query.
# The number of hits reranked, and the reranker's weight. Reranking more was slower and no better.
RERANKED, RERANKER = 24, 4.0
# Two of the top TIES_AMONG hits are tied if they match the same query words, and their scores differ by less than the fraction
# TIE.
TIES_AMONG, TIE = (
    10,
    0.03,
)
# Of two tied hits, the newer comes first. They do not count as tied if the reranker scores the older hit higher by this margin,
# in log-odds.
TIE_LOG_ODDS = 3.0
# In a dialogue with an agent, a hit among the top REPEATS_AMONG is a near match if it has this fraction of the best hit's scores.
REPEATS_AMONG, NEAR_MATCH = 40, 0.5
# Two texts repeat each other if they share the fraction ALIKE of their terms. A hit that repeats REPEATS_MAX better ones keeps
# the fraction REPEATED of its score.
ALIKE, REPEATS_MAX, REPEATED = 0.6, 2, 0.4
LOG_ODDS_MAX = 12.0  # A reranker's scores are clipped to plus or minus this value.
CONTEXT_CHARS_MAX = 160  # The maximum length of the preceding question that the reranker sees with a hit.
WHOLE = 3.0  # A hit's score is 1 - exp(-total / WHOLE), where total is the sum of its score components.
# A hit whose support (its match with the query) is below this value is weak. On the tuning data, this flags 1 to 13 % of
# correct hits, and 92 % of the best hits for unrelated queries.
STRONG = 0.25
# A lower threshold for weak hits, used instead of STRONG for a non-English query without a usable vector. Such a query is
# matched by parts of words, so even good hits score lower.
STRONG_BY_PARTS = 0.15


class ParsedQuery(NamedTuple):
    """A parsed query, matched against one memory's speakers, dates and words."""

    named: list[Named]
    dated: Scores  # The closeness of each turn to the query's dates.
    match: Match
    vector: Embeddings | None


class Scored(NamedTuple):
    """The candidate turns of a search with their score components, as parallel arrays."""

    turns: Rows
    around: Rows  # The rows of each turn's neighbours, as in `Turns.around`.
    shares: dict[str, Scores]
    support: Scores  # How well each turn or its neighbours match the query; below `STRONG` is weak.
    path_to: Callable[[int], tuple[str, ...]]


class MemorySearch:
    """The search index of a memory. Each item has a row: a small, reusable number shared by all columns and indexes."""

    def __init__(self, model: EmbeddingModel | None = None, reranker: Reranker | None = None) -> None:
        self._model, self._reranker = model, reranker
        is_static = isinstance(model, StaticModel)
        self._meaning = ranking.MEANING_STATIC if is_static else ranking.MEANING_TRANSFORMER
        self._rows: dict[int, int] = {}  # Maps an item's id to its row.
        self._items: list[Item | None] = [None]  # The row NONE stays empty.
        self._free: list[int] = []
        self._ids, self._traits = np.zeros(0, np.int64), np.zeros(0, np.uint8)
        self._persons, self._speakers, self._turns = Postings(), Speakers(), Turns()
        self._words = Words(ranking.LENGTH_WEIGHT)
        self._vectors = Vectors(model.dimensions if model else 1)
        self._without_vector: dict[int, None] = {}  # The ids of items not yet embedded, in insertion order.
        self._relations = Relations()

    def add(self, items: Sequence[Item]) -> None:
        """Add items that are not in the index yet.

        If only a few items still need vectors, these are computed at once. Otherwise the caller must call `embed` later.
        """
        for item in items:
            row = self._free.pop() if self._free else len(self._items)
            if row == len(self._items):
                self._items.append(None)
            self._items[row] = item
            self._rows[item.id] = row
            self._persons.add(item.person, row)
            self._turns.add(row, item)
        self._ids, self._traits = grown(self._ids, len(self._items)), grown(self._traits, len(self._items))
        rows = [self._rows[item.id] for item in items]
        self._ids[rows] = [item.id for item in items]
        self._traits[rows] = [ranking.traits_of(item) for item in items]
        self._speakers.add(zip(rows, items, strict=True))
        self._words.add([(row, item.text) for row, item in zip(rows, items, strict=True)])
        if self._model is not None:
            self._without_vector.update(dict.fromkeys(item.id for item in items))
            if len(self._without_vector) <= self._model.texts_at_once:
                self.embed()

    def embed(self) -> int:
        """Embed one batch of the items without vectors, taking tens of milliseconds. Returns how many remain."""
        if self._model is not None and self._without_vector:
            ids = list(islice(reversed(self._without_vector), self._model.texts_at_once))
            rows = [self._rows[id] for id in ids]
            self._vectors.add(rows, self._model.embed([self._item(row).text for row in rows]))
            for _ in ids:
                # Pop from the end: finding a dict's first key would scan all deleted slots.
                self._without_vector.popitem()
        return len(self._without_vector)

    def remove(self, ids: Collection[int]) -> None:
        """Remove the items with these ids, ignoring unknown ids."""
        gone = [(row, self._item(row)) for id in ids if (row := self._rows.pop(id, None)) is not None]
        for row, item in gone:
            self._items[row] = None
            self._free.append(row)
            self._turns.remove(item)
            self._without_vector.pop(item.id, None)
        self._persons.remove((item.person, row) for row, item in gone)
        self._speakers.remove(gone)
        self._words.remove([(row, item.text) for row, item in gone])
        self._vectors.remove([row for row, _ in gone])

    def _item(self, row: int) -> Item:
        item = self._items[row]
        assert item is not None
        return item

    def relate(self, relation: Relation) -> None:
        self._relations.add(relation)

    def unrelate(self, id: int) -> None:
        """Remove a relation if it exists."""
        self._relations.remove(id)

    def relations(
        self, subject: str = "", relation: str = "", object: str = "", to: str = "", limit: int = 100
    ) -> list[Relation]:
        """Return the relations that match these parts, newest first; with `to`, the path from the subject to that entity."""
        if to:
            return self._relations.path(subject or object, to)[:limit]
        return self._relations.find(subject, relation, object, limit)

    def graphml(self) -> str:
        """Export all relations as GraphML."""
        return self._relations.graphml()

    # Search ---------------------------------------------------------------------------------------------------------

    def search(self, query: Query) -> list[Found]:
        """Return the best hits for a query, best first."""
        if query.limit < 1:
            raise InvalidPayload(f"limit {query.limit} is out of range", hint=f"ask for 1 to {HITS_MAX} hits")
        limit = min(query.limit, HITS_MAX)
        allowed = self._turns.allowed(query)
        if query.person:
            allowed &= self._flags(self._persons.rows(query.person)).take(self._turns.rows)
        scored = self._scored(query, allowed, limit) if allowed.any() else None
        if scored is None:
            return []
        rows, shares = scored.around[REACH], scored.shares
        hits = self._ranked(scored)
        if self._reranker is not None:
            best = hits[:RERANKED]
            odds = self._reranker(query.text, [self._passage(scored.around[:, hit]) for hit in best])
            shares["reranker"] = np.zeros(len(rows), np.float32)
            shares["reranker"][best] = RERANKER * np.clip(1 + odds / LOG_ODDS_MAX, 0, 2)
            hits = self._ranked(scored)
        if self._lift_newer(scored, hits[:TIES_AMONG]):
            hits = self._ranked(scored)
        if (self._traits[rows[hits[:REPEATS_AMONG]]] & ranking.IS_REPLY).any():
            self._prefer_current(scored, hits[:REPEATS_AMONG])
            hits = self._ranked(scored)
        return list(self._found(scored, hits[:limit]))

    def _prefer_current(self, scored: Scored, hits: npt.NDArray[np.intp]) -> None:
        """Rescore the hits of a dialogue with an agent, in which people repeat their requests and correct what they have said.

        The newest near match comes first, and a text that several better hits repeat falls back.
        """
        items, shares = [self._item(row) for row in scored.around[REACH, hits]], scored.shares
        texts = [(item.speaker, set(terms(item.text))) for item in items]
        alike = np.array(
            [[by == of and len(a & b) >= ALIKE * len(a | b) for of, b in texts] for by, a in texts]
        )
        totals, at_s = (
            np.sum([share[hits] for share in shares.values()], 0),
            self._turns.at_s[scored.turns[hits]],
        )
        own = shares["words"][hits] + shares["meaning"][hits]
        # A routine request matches its like far better than the message that corrects it, so that message needs less.
        least = NEAR_MATCH * (REPEATED if alike[0].sum() > REPEATS_MAX else 1)
        is_near = (own >= least * own[0]) & (totals >= least * totals[0])
        is_near &= [item.person == items[0].person and not item.speaker for item in items]
        is_near &= ~alike[0] | (own >= (1 - 2 * TIE) * own[0])  # "Order A18" does not correct "order A17".
        is_repeat = np.tril(alike, -1).sum(1) >= REPEATS_MAX
        if is_near.any() and at_s[newest := np.argmax(np.where(is_near, at_s, -np.inf))] > at_s[0]:
            shares["time"][hits[newest]] += totals[0] * (1 + TIE) - totals[newest]
            is_repeat[newest] = False
        for share in shares.values():
            share[hits[is_repeat]] *= REPEATED

    def _lift_newer(self, scored: Scored, hits: npt.NDArray[np.intp]) -> bool:
        """Boost the newer of any two tied hits so that it comes first. Returns whether there were ties.

        Near-equal scores count as ties, since the vectors of "I prefer tea" and "I prefer cola" differ only by chance.
        """
        hits = hits[np.argsort(self._turns.at_s[scored.turns[hits]], kind="stable")]
        at_s, words = self._turns.at_s[scored.turns[hits]], scored.shares["words"][hits]
        totals = np.sum([share[hits] for share in scored.shares.values()], 0)
        judged = scored.shares["reranker"][hits] if self._reranker else np.zeros_like(totals)
        plain = totals - judged
        ties = (at_s < at_s[:, None]) & (plain < (1 + TIE) * plain[:, None])
        ties &= judged - judged[:, None] < RERANKER * TIE_LOG_ODDS / LOG_ODDS_MAX
        ties &= np.abs(words - words[:, None]) < 2 * TIE * words
        for place in np.flatnonzero(ties.any(1)):
            lift = max(0, totals[ties[place]].max() * (1 + TIE / TIES_AMONG) - totals[place])
            totals[place] += lift
            scored.shares["time"][hits[place]] += lift
        return bool(ties.any())

    def _read(self, query: Query, allowed: Flags) -> ParsedQuery:
        count, at_s = len(self._items), self._turns.at_s
        newest_s = float(at_s[allowed].max())
        dates = dates_in(query.text, newest_s if query.now_s is None else query.now_s, newest_s)
        dated = np.zeros(len(at_s), np.float32)
        if dates.periods:
            dated[:] = dates.closeness(at_s) * allowed
        text = query.text
        if dates.words and dated.any():  # If no item is near the date, treat it as ordinary words.
            # Also match texts that mention the date.
            mentions = self._words.match(dates.words, {}, count).exact ** 2
            text, dated = dates.rest, np.maximum(dated, mentions.take(self._turns.rows))
        named, topic = self._speakers.named(text)
        if not any(map(str.isalnum, topic)):
            topic = query.text
        if self._model is None or not len(self._vectors):
            return ParsedQuery(named, dated, self._words.match(topic, {}, count), None)
        match = self._words.match(topic, {} if is_foreign(topic) else synonyms(topic), count)
        return ParsedQuery(named, dated, match, question_vector(self._model, topic))

    def _scored(self, query: Query, allowed: Flags, limit: int) -> Scored | None:
        parsed, row_of = self._read(query, allowed), self._turns.rows
        # The vector of a query in an unsupported language is scaled down, which gives words more weight.
        trust = 0.0 if parsed.vector is None else float(np.linalg.norm(parsed.vector))
        weight = 1 - np.float32(trust * self._meaning) * self._vectors.has(len(self._items))
        words, meaning = weight * parsed.match.exact, weight * parsed.match.similar
        best = self._candidates(parsed, allowed, words, meaning, limit)
        own = words + meaning
        linking = best[:LINKING][(self._turns.sessions[best[:LINKING]] == 0) | (best[:LINKING] == best[:1])]
        relation, path_to = self._related(query, own, row_of[linking])
        chosen = (relation > 0).take(row_of)
        chosen[best] = True
        chosen[self._turns.around(best[:TALKING], REACH)] = True
        turns = np.flatnonzero(chosen & allowed).astype(np.int32)
        if not len(turns):
            return None
        neighbours = self._turns.around(turns, REACH)
        around = row_of.take(neighbours) * allowed.take(neighbours)
        rows, sessions = around[REACH], self._turns.sessions[turns]
        alone = np.where(sessions == 0, ranking.ALONE, 1).astype(np.float32)
        shares = {
            "words": words[rows] * alone,
            "meaning": meaning[rows] * alone,
            "conversation": ranking.context(around, sessions, own, parsed.match, self._traits),
            "relation": relation[rows],
        }
        relevance, traits = ranking.BASE + np.sum(list(shares.values()), 0), self._traits[rows]
        shares["speaker"] = relevance * ranking.speaker_lift(parsed.named, around, self._words, traits)
        by_time = ranking.time_lift(query.text, parsed.dated[turns], traits)
        shares["time"] = relevance * by_time + ranking.recency(self._turns.at_s[turns])
        support = own.take(around[REACH - 1 : REACH + 2]).max(0)
        if round(trust) == 0 and is_matched_by_parts(query.text):
            support *= STRONG / STRONG_BY_PARTS
        return Scored(turns, around, shares, support + STRONG / 2 * parsed.dated[turns], path_to)

    def _candidates(
        self, asked: ParsedQuery, allowed: Flags, words: Scores, meaning: Scores, limit: int
    ) -> Rows:
        """Return the best turns, best first, scored without their surrounding turns.

        `words` and `meaning` hold each item row's scores. The vector similarities are added to `meaning` in place.
        """
        row_of, count = self._turns.rows, max(CANDIDATES_MIN, CANDIDATES * limit)
        by_name = np.zeros_like(words)
        for name, rows in asked.named:
            by_name[rows] += ranking.SAID
            by_name[self._words.having(name)] += ranking.MENTIONED / 2
        lift = ranking.DATED * asked.dated + by_name.take(row_of)
        factor, base = (1 + lift) * allowed, ranking.BASE / ranking.ALONE * lift * allowed

        def best(count: int) -> Rows:
            scores = (words + meaning).take(row_of) * factor + base
            turns = np.flatnonzero(scores > 0)
            return turns[self._best(scores[turns], turns, count)].astype(np.int32)

        if asked.vector is not None:
            is_filtered = np.count_nonzero(allowed) < np.count_nonzero(row_of)
            among = self._flags(row_of[allowed]) if is_filtered else None
            compared = self._flags(self._vectors.nearest(asked.vector, count, among))
            compared[row_of[best(count // 2)]] = True
            rows = np.flatnonzero(compared).astype(np.int32)
            meaning[rows] += self._meaning * np.maximum(0, self._vectors.likeness(asked.vector, rows))
        turns = best(count := limit + SCORED)
        # Fetch more turns until there are enough distinct items, since a text that was said often appears in many turns.
        while len(firsts := _firsts(row_of[turns])) < limit + SCORED and len(turns) == count:
            turns = best(count := count * CANDIDATES)
        return turns[: firsts[limit + SCORED]] if len(firsts) > limit + SCORED else turns

    def _ranked(self, scored: Scored) -> npt.NDArray[np.intp]:
        """Return the position of each item's best turn, best item first."""
        rows = scored.around[REACH]
        order = self._best(_score(np.sum(list(scored.shares.values()), 0)), scored.turns, len(rows))
        return order[_firsts(rows[order])]

    def _best(self, scores: Scores, turns: Rows | npt.NDArray[np.intp], limit: int) -> npt.NDArray[np.intp]:
        """Return the positions of the best scores in descending order. On a tie, the later turn comes first."""
        least = np.partition(scores, -limit)[-limit] if limit < len(scores) else -np.inf
        among = np.flatnonzero(scores >= least)
        ids, at_s = self._ids[self._turns.rows[turns[among]]], self._turns.at_s[turns[among]]
        return among[np.lexsort((-ids, -at_s, -scores[among]))][:limit]

    def _found(self, scored: Scored, hits: npt.NDArray[np.intp]) -> Iterator[Found]:
        shares = np.array([share[hits] for share in scored.shares.values()])
        totals = shares.sum(0)
        columns = scored.around[REACH, hits], _score(totals), scored.support[hits], (shares / totals).T
        for row, score, support, parts in zip(*(column.tolist() for column in columns), strict=True):
            path = scored.path_to(row)
            yield Found(
                id=self._item(row).id,
                score=round(score, 4),
                weak=support < STRONG and not path,
                reasons={
                    why: round(score * part, 4)
                    for why, part in zip(scored.shares, parts, strict=True)
                    if part > 0
                },
                path=path,
            )

    def _passage(self, around: Rows) -> str:
        """Format a turn for the reranker: with its speaker's name, and preceded by the question that it answers."""
        before, item = int(around[REACH - 1]), self._item(int(around[REACH]))
        text = f"{name}: {item.text}" if (name := name_of(item)) else item.text
        if before != NONE and self._traits[before] & ranking.ASKS:
            return f"{self._item(before).text[-CONTEXT_CHARS_MAX:]} {text}"
        return text

    def _flags(self, rows: Rows) -> Flags:
        flags = np.zeros(len(self._items), np.bool_)
        flags[rows] = True
        return flags

    def _related(
        self, query: Query, asked: Scores, best: Rows
    ) -> tuple[Scores, Callable[[int], tuple[str, ...]]]:
        """Return each row's relation score, and a function that returns the graph path leading to a row.

        `asked` has each row's score for the query, and `best` has the rows of the top hits.
        """
        lifted = np.zeros(len(asked), np.float32)
        if len(best):
            texts = [self._item(int(row)).text for row in best]
            for row, (rows, shares) in zip(best, self._words.linked(texts, query.text), strict=True):
                part = LINKED_IN_SESSION if self._item(int(row)).session else 1
                lift = part * np.minimum(LINKED * shares, LINKED_MOST) * asked[row] * (rows != row)
                lifted[rows] = np.maximum(lifted[rows], lift)
        things = self._relations.near([query.near] if query.near else self._relations.named(query.text))
        led_by = np.full(len(asked) if things else 0, -1)
        for number, near in enumerate(things):
            sources = [self._rows[edge.source] for edge in near.relations if edge.source in self._rows]
            rows = np.union1d(self._words.having(near.thing), sources).astype(np.int32)
            rows = rows[lifted[rows] < NEAR * near.closeness]
            lifted[rows] = NEAR * near.closeness
            led_by[rows] = number
        return lifted, lambda row: things[led_by[row]].path if things and led_by[row] >= 0 else ()


def _score(total: Scores) -> Scores:
    """Map each sum of score components to a score below 1.

    Scores are rounded, so that floating-point noise from earlier changes to the index cannot reorder hits.
    """
    return np.asarray(np.round(-np.expm1(-total / WHOLE), 5), np.float32)


def _firsts(rows: Rows) -> npt.NDArray[np.intp]:
    """Return the position of each row's first occurrence, in order."""
    return np.sort(np.unique(rows, return_index=True)[1])
