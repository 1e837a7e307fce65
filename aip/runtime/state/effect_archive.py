"""Archives an agent's older completed effects on disk, for at least `KEPT_DAYS` (semantics E2).

An agent's record permanently holds its unfinished effects and its newest completed effects (`checkpoint.py`). Older effects
move into a *generation*, which is a key range of one `PagedMap`. Each effect has two entries there:

    GENERATION k KEY        maps the effect's key to the number of its result
    GENERATION r NUMBER     maps that number to the result

A generation receives an agent's effects for `GENERATION_DAYS`, and is removed as a whole `KEPT_DAYS` later. An upgrade moves no
entry: the agent's new version just refers to the old version's generations.

Results are stored in the order of their numbers, separately from the keys. So looking up an unknown key reads no result, and
adding keys rewrites no result. Erasing a generation's results removes one key range.

The archive measures age with its own day counter, which advances by one at a time. So a long platform outage or a clock jump
ages the effects by at most one day.

Work that waits for a person needs its effects however old they are, or continuing it would repeat them. A record does not name
its work, so a generation stays if it may hold an effect from the days on which such work was active. An effect is archived only
when newer ones push it out of its agent's record. So the generations after those days stay too, until they hold as many effects
as that record does. All other generations expire.

Memory holds the names of the generations, `BUFFER_BYTES` of entries, and the map's cache. A lookup reads one page for each of
the agent's generations. An agent has at most five generations, besides inherited ones and those of undecided work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, product
from struct import Struct
from typing import TYPE_CHECKING

import msgspec

from ..journal.paged_map import PagedMap, Root

if TYPE_CHECKING:
    from ..journal.pages import Pages

KEPT_DAYS = 90
GENERATION_DAYS = 30
DAY_S = 86_400.0
# The size of the write buffer. Effect keys are random, so new keys are spread over all pages. With a million keys, the buffer
# collects about 50 changes for each page write.
BUFFER_BYTES = 2 * 2**20
READ_AT_ONCE = 5_000  # The number of effects that an erasure reads before it lets other requests in.

_GENERATION = Struct(">IQ")  # A generation's name: its first day, and the number of its first effect.
_NUMBER = Struct(">Q")
_KEYS, _RESULTS = b"k", b"r"

type Span = tuple[int, int]  # A first and a last day.


class Contents(msgspec.Struct, array_like=True):
    """The part of the archive that is stored in a snapshot."""

    root: Root = msgspec.field(default_factory=Root)
    generations: dict[str, list[bytes]] = {}  # Each agent's generations, oldest first.
    count: int = 0  # The number of effects archived so far.
    day: int = 0
    day_began_s: float = 0.0
    has_claims: bool = False  # Whether the map has had a business key, whose details expire by the same days.
    starts_s: dict[int, float] = {}  # When each day began. Earlier releases have not noted this or the sizes.
    sizes: dict[bytes, int] = {}  # The number of effects in each generation.


class EffectArchive:
    """Stores the older completed effects of a shard's agents. Without `pages` it stays in memory."""

    def __init__(self, pages: Pages | None, contents: Contents | None = None) -> None:
        self._contents = contents or Contents()
        self._generations = self._contents.generations
        self.map = PagedMap(BUFFER_BYTES)
        self.map.pages = pages
        self.map.restore(self._contents.root)

    def contents(self) -> Contents:
        self._contents.root = self.map.root
        return self._contents

    def add(self, agent: str, key: str, result: bytes | None) -> None:
        """Archive a completed effect, without reading any page."""
        contents, generations = self._contents, self._generations.setdefault(agent, [])
        contents.count += 1
        if not generations or self._age_days(generations[-1]) >= GENERATION_DAYS:
            generations.append(_GENERATION.pack(contents.day, contents.count))
        contents.sizes[generations[-1]] = contents.sizes.get(generations[-1], 0) + 1
        number = _NUMBER.pack(contents.count)
        self.map.put(_entry(generations[-1], key), number)
        if result is not None:
            self.map.put(generations[-1] + _RESULTS + number, result)

    def find(self, agent: str, key: str) -> tuple[str, bytes | None] | None:
        """Return the status and result of an archived effect, or None. Raise `Corrupt` if a page is damaged."""
        for generation in reversed(self._generations.get(agent, ())):
            if (number := self.map.get(_entry(generation, key))) is not None:
                return "done", self.map.get(generation + _RESULTS + number)
        return None

    def inherit(self, agent: str, predecessors: Iterable[str]) -> None:
        if generations := {
            generation for owner in (agent, *predecessors) for generation in self._generations.get(owner, ())
        }:
            self._generations[agent] = sorted(generations)

    def forget(self, agent: str) -> None:
        """Remove the effects of an agent, except those that another version of it shares."""
        if generations := self._generations.pop(agent, None):
            for generation in set(generations).difference(*self._generations.values()):
                self._remove(generation)

    def erase(self, agents: Iterable[str]) -> None:
        """Remove the results of these agents' effects. Raise `Corrupt` if a damaged page prevents erasing them from disk."""
        for generation in {name for agent in agents for name in self._generations.get(agent, ())}:
            self.map.clear(generation + _RESULTS)
        self.map.check_cleared()

    def effects(self) -> Iterator[list[tuple[str, str, bytes, bytes]]]:
        """Yield batches of (agent, key, place in the map, result). The archive may change between two batches."""
        for generation, agent in {
            name: agent for agent, names in self._generations.items() for name in names
        }.items():
            prefix, start = generation + _KEYS, b""
            while entries := list(islice(self.map.scan(prefix, start), READ_AT_ONCE)):
                start = entries[-1][0] + b"\0"
                # Results are read in the order of their pages.
                places = sorted((generation + _RESULTS + number, entry) for entry, number in entries)
                yield [
                    (agent, entry[len(prefix) :].decode(errors="surrogatepass"), place, result)
                    for place, entry in places
                    if (result := self.map.get(place))
                ]

    def rewrite(self, place: bytes, result: bytes) -> None:
        """Replace a result. Removing it first makes the next snapshot rewrite its page, which a mere change might not."""
        self.map.put(place, None)
        self.map.put(place, result)

    @property
    def day(self) -> int:
        return self._contents.day

    def keep_counting(self) -> None:
        self._contents.has_claims = True

    def is_new_day(self, now: float) -> bool:
        """Return whether the day counter advances."""
        return (
            bool(self._generations or self._contents.has_claims)
            and abs(now - self._contents.day_began_s) >= DAY_S
        )

    def counted(self, spans: Iterable[Span], now: float) -> tuple[Span, ...]:
        """Convert spans of days since 1970 to spans of the day counter that cover them, and join those that touch.

        Each span gets a day more at its end, for calls that were still at work.
        """
        starts_s, joined = self._contents.starts_s, list[Span]()
        unknown = min(starts_s, default=self.day + 1) - 1  # The last day whose start is not known.

        def day_at(date: int, default: int) -> int:
            return max((day for day, at_s in starts_s.items() if at_s <= date * DAY_S), default=default)

        for first, last in sorted(spans):
            if joined and first <= joined[-1][1] + 1:
                first, last = joined[-1][0], max(last, joined.pop()[1])
            joined.append((first, last))
        # The counter never runs faster than the clock, which bounds the days that have no known start.
        behind = self.day - int(now // DAY_S) - 1
        return tuple((day_at(first, first + behind), day_at(last + 2, unknown)) for first, last in joined)

    def begin_day(self, now: float, kept: Sequence[Span], newest: int) -> None:
        """Advance the day counter, and remove each generation whose newest effect is older than `KEPT_DAYS`.

        The effects of the days in `kept` stay. `newest` is the number of effects that an agent's own record holds.
        """
        self._contents.day += 1
        self._contents.day_began_s = self._contents.starts_s[self.day] = now
        every = {name for names in self._generations.values() for name in names}
        if not (expired := {name for name in every if self._age_days(name) > GENERATION_DAYS + KEPT_DAYS}):
            return
        for names, span in product(self._generations.values(), kept):
            expired.difference_update(self._holding(names, span, newest))
        for agent, generations in list(self._generations.items()):
            generations[:] = [name for name in generations if name not in expired]
            if not generations:
                del self._generations[agent]
        for generation in expired:
            self._remove(generation)

    def _holding(self, generations: Iterable[bytes], span: Span, newest: int) -> Iterator[bytes]:
        """Yield those of one agent's generations that may hold an effect from these days."""
        later = 0  # The effects that were archived after the days.
        for name in generations:
            began = self.day - self._age_days(name)
            if began + GENERATION_DAYS > span[0] and later < newest:
                yield name
            later += self._contents.sizes.get(name, 0) if began > span[1] else 0

    def _remove(self, generation: bytes) -> None:
        self.map.clear(generation)
        self._contents.sizes.pop(generation, None)

    def _age_days(self, generation: bytes) -> int:
        return self._contents.day - int(_GENERATION.unpack(generation)[0])


def _entry(generation: bytes, key: str) -> bytes:
    return generation + _KEYS + key.encode(errors="surrogatepass")
