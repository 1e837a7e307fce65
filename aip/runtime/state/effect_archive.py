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
ages the effects by at most one day. The counter also stops while work that waits for a person is about to lose its effects, since
continuing that work would then repeat them. A record does not name its work, so this keeps the effects of all agents.

Memory holds the names of the generations, `BUFFER_BYTES` of entries, and the map's cache. A lookup reads one page for each of
the agent's generations. An agent has at most five generations, unless it has inherited from several versions.
"""

from __future__ import annotations

from collections.abc import Iterable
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

_GENERATION = Struct(">IQ")  # A generation's name: its first day, and the number of its first effect.
_NUMBER = Struct(">Q")
_KEYS, _RESULTS = b"k", b"r"


class Contents(msgspec.Struct, array_like=True):
    """The part of the archive that is stored in a snapshot."""

    root: Root = msgspec.field(default_factory=Root)
    generations: dict[str, list[bytes]] = {}  # Each agent's generations, oldest first.
    count: int = 0  # The number of effects archived so far.
    day: int = 0
    day_began_s: float = 0.0
    has_claims: bool = False  # Whether the map has had a business key, whose details expire by the same days.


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
                self.map.clear(generation)

    def erase(self, agents: Iterable[str]) -> None:
        """Remove the results of these agents' effects. Raise `Corrupt` if a damaged page prevents erasing them from disk."""
        for generation in {name for agent in agents for name in self._generations.get(agent, ())}:
            self.map.clear(generation + _RESULTS)
        self.map.check_cleared()

    @property
    def day(self) -> int:
        return self._contents.day

    def keep_counting(self) -> None:
        self._contents.has_claims = True

    def is_new_day(self, now: float, undecided_s: float) -> bool:
        """Return whether the day counter advances. `undecided_s` is the age of the oldest work that waits for a person."""
        return (
            undecided_s < (KEPT_DAYS - 1) * DAY_S
            and bool(self._generations or self._contents.has_claims)
            and abs(now - self._contents.day_began_s) >= DAY_S
        )

    def begin_day(self, now: float) -> None:
        """Advance the archive's day counter, and remove each group of effects whose newest effect is older than `KEPT_DAYS`."""
        self._contents.day += 1
        self._contents.day_began_s = now
        every = (name for names in self._generations.values() for name in names)
        expired = {name for name in every if self._age_days(name) > GENERATION_DAYS + KEPT_DAYS}
        for agent, generations in list(self._generations.items()):
            generations[:] = [name for name in generations if name not in expired]
            if not generations:
                del self._generations[agent]
        for generation in expired:
            self.map.clear(generation)

    def _age_days(self, generation: bytes) -> int:
        return self._contents.day - int(_GENERATION.unpack(generation)[0])


def _entry(generation: bytes, key: str) -> bytes:
    return generation + _KEYS + key.encode(errors="surrogatepass")
