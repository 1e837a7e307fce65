"""The records that open things still need, as the broker, the shard and the orchestrator report them to each other.

Each of the three knows some of the open things, and removes some of the records. So it merges the reports of all before it
removes one, and `aip/runtime/settlement.py` decides from the kinds of the things that refer to that record.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import msgspec

from aip.base.ids import is_standing, type_of
from aip.runtime import settlement
from aip.runtime.guard.conversations import conversation_mark
from aip.runtime.settlement import Ending, Fate, Open
from aip.runtime.spending import DAY_S

from .pool import run_of


class InUse(msgspec.Struct):
    # The records that the things of each kind refer to: runs, agent types, the marks of conversations, the ids of messages, and
    # the `call_root`s of clients' calls.
    names: dict[Open, set[str]] = {}
    since_s: dict[Open, float] = {}  # When the oldest thing of each kind began.
    # The first and the last day since 1970 on which each thing that waits for a person has been at work.
    days: set[tuple[int, int]] = set()

    def worked(self, kind: Open, from_s: float, until_s: float) -> None:
        """Note the time in which a thing may have made effects. Continuing it needs their records."""
        if settlement.fate(Ending.RETENTION, kind) is Fate.LIST:
            self.days.add((int(min(from_s, until_s) // DAY_S), int(max(from_s, until_s) // DAY_S)))

    def add(self, kind: Open, names: Iterable[str], since_s: float = math.inf) -> None:
        self.names.setdefault(kind, set()).update(filter(None, names))
        self.since_s[kind] = min(since_s, self.since_s.get(kind, math.inf))

    def obstacle(self, ending: Ending, *names: str) -> Open | None:
        """Return the kind of a thing that outlasts the ending and refers to one of `names`, or None if there is none."""
        kinds = (kind for kind, used in self.names.items() if not used.isdisjoint(names))
        return settlement.obstacle(ending, kinds)

    def kept(self) -> set[str]:
        """Return the names of all records that retention must keep."""
        kinds = (kind for kind in self.names if settlement.obstacle(Ending.RETENTION, [kind]))
        return set().union(*(self.names[kind] for kind in kinds))

    def undecided_s(self, now: float) -> dict[Open, float]:
        """Return the age of the oldest thing of each kind that waits for a person."""
        kinds = settlement.settle(Ending.RETENTION, Open, Open)[Fate.LIST]
        return {kind: max(0.0, now - self.since_s.get(kind, now)) for kind in kinds}


def merged(reports: Iterable[InUse]) -> InUse:
    total = InUse()
    for report in reports:
        total.days |= report.days
        for kind, names in report.names.items():
            total.add(kind, names, report.since_s[kind])
    return total


def run_of_agent(address: str) -> str:
    return "" if is_standing(address) else run_of(address)


def names_of(*addresses: str) -> Iterator[str]:
    """Yield the names of the records that these agents need: their types, their runs and their conversations."""
    for address in addresses:
        yield from (type_of(address), run_of_agent(address), conversation_mark(address))
