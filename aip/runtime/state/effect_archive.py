"""The done effects that have left their agents' records (semantics E2): on disk, for `KEPT_DAYS` at least.

An agent's record has its open effects and its newest done ones, for good (`checkpoint.py`). Older ones move into a *generation*,
a range of one `PagedMap`:

    GENERATION k KEY        the number of the effect's result
    GENERATION r NUMBER     that result

A generation takes an agent's effects for `GENERATION_DAYS`, and is removed whole `KEPT_DAYS` later. An upgrade hands over the
names of generations, and moves no entry. Results lie apart and in their order, so a look-up of a new key reads none of them, no
later key has them written again, and an erasure removes one range.

Days are counted, not read from the clock: a pause of the platform or a jump of its clock is one day, however long it is.

Memory has the names of the generations, `BUFFER_BYTES` of entries, and the map's cache. A look-up reads one page for each
generation of its agent: five, unless it has inherited from several versions that ran side by side.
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
# Random keys fall into all pages. With a million of them, some 50 share one write of a page.
BUFFER_BYTES = 2 * 2**20

_GENERATION = Struct(">IQ")  # Its first day, and the number of its first effect.
_NUMBER = Struct(">Q")
_KEYS, _RESULTS = b"k", b"r"


class Contents(msgspec.Struct, array_like=True):
    """The archive in a snapshot."""

    root: Root = msgspec.field(default_factory=Root)
    generations: dict[str, list[bytes]] = {}  # By agent, the oldest first.
    count: int = 0  # Of all effects so far.
    day: int = 0
    day_began_s: float = 0.0


class EffectArchive:
    """Without `pages` all stays in memory."""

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
        """Reads no page."""
        contents, own = self._contents, self._generations.setdefault(agent, [])
        contents.count += 1
        if not own or self._age_days(own[-1]) >= GENERATION_DAYS:
            own.append(_GENERATION.pack(contents.day, contents.count))
        number = _NUMBER.pack(contents.count)
        self.map.put(_entry(own[-1], key), number)
        if result is not None:
            self.map.put(own[-1] + _RESULTS + number, result)

    def find(self, agent: str, key: str) -> tuple[str, bytes | None] | None:
        """Status and result of an effect, as an agent's record has them. Raises `Corrupt` if a page is damaged."""
        for generation in reversed(self._generations.get(agent, ())):
            if (number := self.map.get(_entry(generation, key))) is not None:
                return "done", self.map.get(generation + _RESULTS + number)
        return None

    def inherit(self, agent: str, predecessors: Iterable[str]) -> None:
        if found := {one for owner in (agent, *predecessors) for one in self._generations.get(owner, ())}:
            self._generations[agent] = sorted(found)

    def forget(self, agent: str) -> None:
        """Remove the effects of an agent, unless another version of it has them too."""
        if own := self._generations.pop(agent, None):
            for generation in set(own).difference(*self._generations.values()):
                self.map.clear(generation)

    def erase(self, agents: Iterable[str]) -> None:
        """Remove the results of these agents. Raises `Corrupt` if those, or a forgotten agent's, cannot leave the disk."""
        for generation in {one for agent in agents for one in self._generations.get(agent, ())}:
            self.map.clear(generation + _RESULTS)
        self.map.check_cleared()

    def is_new_day(self, now: float) -> bool:
        return bool(self._generations) and abs(now - self._contents.day_began_s) >= DAY_S

    def begin_day(self, now: float) -> None:
        """Count a day, and remove the generations whose newest effects have been kept for long enough."""
        self._contents.day += 1
        self._contents.day_began_s = now
        every = (one for own in self._generations.values() for one in own)
        expired = {one for one in every if self._age_days(one) > GENERATION_DAYS + KEPT_DAYS}
        for agent, own in list(self._generations.items()):
            own[:] = [one for one in own if one not in expired]
            if not own:
                del self._generations[agent]
        for generation in expired:
            self.map.clear(generation)

    def _age_days(self, generation: bytes) -> int:
        return self._contents.day - int(_GENERATION.unpack(generation)[0])


def _entry(generation: bytes, key: str) -> bytes:
    return generation + _KEYS + key.encode(errors="surrogatepass")
