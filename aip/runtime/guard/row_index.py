"""Indexes the rows of the inbox where their records live, so that a page costs the same however many rows there are.

A *lane* is a list of row ids that is sorted by time. The rows of a lane differ in nothing that a reader's rights or a filter
depend on, so one *specimen* stands for them all: a record that has only those fields. A page judges each specimen once, adds up
the lengths of the visible lanes, and merges their beginnings.

Rights also depend on the people whom a row names, such as its requester, and those are too many for a lane each. So the *common*
specimen of a row has a stand-in for every person. The row is also in one *personal* lane for each of them, whose specimen names
that person. A page judges only its reader's personal lanes.

The cost of a page thus grows with the number of common specimens, which the application's code bounds. If a personal lane is
judged otherwise than its common one, the page may also have to skip that lane's rows in the common one.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import NamedTuple

import msgspec

from ...base.principals import issuer_of
from .waiting import Place

# This many records fit in one response.
FOUND_MAX = 1_000
SOMEBODY = "\0"  # This is no person's name.

Entry = tuple[float, str]  # The time of a row, and its id.
Lane = list[Entry]


class Found[T](msgspec.Struct, frozen=True):
    """Some records in the order of their places, and the number of all records that match."""

    rows: list[tuple[Place, T]]
    total: int


class Filing[T](NamedTuple):
    """Says in which lanes a record is. `personal` maps the name of each person whom it names to a specimen."""

    at: float
    common: T
    personal: Mapping[str, T]


class Lanes[K: Hashable](dict[K, Lane]):
    """Lanes by name. A lane exists only while it has entries."""

    def add(self, name: K, entry: Entry) -> None:
        insort(self.setdefault(name, []), entry)

    def remove(self, name: K, entry: Entry) -> None:
        del self[name][bisect_left(self[name], entry)]
        if not self[name]:
            del self[name]


class RowIndex[T: Hashable]:
    def __init__(self, filing_of: Callable[[T], Filing[T]]) -> None:
        self._filing_of = filing_of
        self._rows: dict[str, tuple[T, Filing[T]]] = {}
        self._common = Lanes[T]()
        self._personal: dict[str, Lanes[tuple[T, T]]] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, id: str) -> T | None:
        return self._rows[id][0] if id in self._rows else None

    def specimens(self) -> Iterable[T]:
        return self._common.keys()

    def put(self, id: str, record: T | None) -> None:
        """Add or replace the row `id`, or remove it if `record` is None."""
        if id in self._rows:
            at, common, personal = self._rows.pop(id)[1]
            self._common.remove(common, (at, id))
            for name, specimen in personal.items():
                self._personal[name].remove((common, specimen), (at, id))
                if not self._personal[name]:
                    del self._personal[name]
        if record is not None:
            at, common, personal = filing = self._filing_of(record)
            self._rows[id] = record, filing
            self._common.add(common, (at, id))
            for name, specimen in personal.items():
                self._personal.setdefault(name, Lanes()).add((common, specimen), (at, id))

    def find(
        self,
        rank_of: Callable[[T], int | None],
        names: Collection[str],
        start: Place,
        limit: int,
        id: str = "",
        without: Collection[str] = (),
    ) -> Found[T]:
        """Return the first records after `start`, or only the record `id`. Those with an id in `without` do not count.

        `rank_of` gives the rank of a record or specimen, or None if it is not listed. `names` are those of the reader.
        """

        start = start[0], start[1], start[2]  # A request delivers it as a list.

        def ranked(id: str) -> int | None:
            return rank_of(self._rows[id][0]) if id in self._rows else None

        if id:
            if id in without or (rank := ranked(id)) is None:
                return Found([], 0)
            record, filing = self._rows[id]
            return Found([(place, record)] if (place := (rank, filing.at, id)) > start else [], 1)
        ranks = {specimen: rank_of(specimen) for specimen in self._common}
        own = {key: lane for name in names for key, lane in self._personal.get(name, {}).items()}
        differing = {key: rank for key in own if (rank := rank_of(key[1])) != ranks[key[0]]}
        left = Counter({specimen: len(lane) for specimen, lane in self._common.items()})
        for key in differing:
            left[key[0]] -= len(own[key])
        common = [(rank, self._common[of]) for of, rank in ranks.items() if rank is not None and left[of]]
        personal = [(rank, own[key]) for key, rank in differing.items() if rank is not None]

        def is_common(place: Place) -> bool:
            _, specimen, personal = self._rows[place[2]][1]
            return not any((specimen, personal.get(name)) in differing for name in names)

        places = heapq.merge(filter(is_common, _after(common, start)), _after(personal, start))
        page = islice((place for place in places if place[2] not in without), min(limit, FOUND_MAX))
        total = sum(left[of] for of, rank in ranks.items() if rank is not None)
        total += sum(len(lane) for _, lane in personal) - sum(ranked(id) is not None for id in without)
        return Found([(place, self._rows[place[2]][0]) for place in page], total)


def _after(lanes: list[tuple[int, Lane]], start: Place) -> Iterator[Place]:
    for rank in sorted({rank for rank, _ in lanes if rank >= start[0]}):
        entries = merged((lane for of, lane in lanes if of == rank), start[1:] if rank == start[0] else ())
        yield from ((rank, *entry) for entry in entries)


def merged(lanes: Iterable[Lane], after: Iterable[float | str]) -> Iterator[Entry]:
    start = tuple(after)
    return heapq.merge(
        *(map(lane.__getitem__, range(bisect_right(lane, start), len(lane))) for lane in lanes)
    )


def stand_in(person: str) -> str:
    """Return the id of somebody else with the same issuer. "" stays ""."""
    return person and f"user:{issuer_of(person)}/{SOMEBODY}"


def joined[T](parts: Collection[Found[T]], limit: int) -> Found[T]:
    rows = heapq.nsmallest(limit, chain.from_iterable(part.rows for part in parts), key=lambda row: row[0])
    return Found(rows, sum(part.total for part in parts))


async def gathered[T](
    read: Callable[[Place, int], Awaitable[Found[T]]], start: Place, limit: int
) -> Found[T]:
    """Return up to `limit` records after `start`, from as many responses of `read(start, limit)` as they need."""
    rows: list[tuple[Place, T]] = []
    while True:
        part = await read(rows[-1][0] if rows else start, min(limit - len(rows), FOUND_MAX))
        rows += part.rows
        if len(part.rows) < FOUND_MAX or len(rows) >= limit:
            return Found(rows, part.total)
