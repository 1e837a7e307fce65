"""Version routing: decides which version of an agent type's code runs each agent (semantics A6′, A6‴).

`aip upgrade` makes a type the *successor* of its older versions. That applies only to agents that belong to no run. A run's
agents keep the code that the run began with, until a person continues the run with current code. The run's agent types then get
their own successors (`TYPE/RUN`), separate from other runs. A successor never has a successor itself: each upgrade takes over
all earlier versions directly, newest first. So returning to older code is an upgrade like any other.

The update of a service may give two agents of one type different successors. So in a service each agent of the plan has its own
successor, by name (`TYPE/RUN.NAME`), and `TYPE/RUN` applies only to spawned agents.

An upgrade may begin as a canary, with a *share* of the agents. A hash of the agent's key decides, so the same agents go first
in each upgrade, and an agent in the first 10 % is also in the first 50 %. All others stay with the previous version, whichever
version a message names:

    agent      before the upgrade    share 10 %    share 100 %    rolled back
    in share   old                   new           new            old
    outside    old                   old           new            old
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from hashlib import blake2b

import msgspec

from ...base.ids import lineage, name_in_plan, type_of
from .canary import Tally

ALL = 100  # The share of a full upgrade, in percent.
# The maximum number of versions that a message tries. An agent may be upgraded again while a message follows it, but rarely
# this often.
MOVES_MAX = 3


def goes_first(key: str, share: int) -> bool:
    """Return whether the agent with this key is among the first `share` percent of a canary."""
    return int.from_bytes(blake2b(key.encode(), digest_size=8).digest(), "little") % ALL < share


Counts = dict[str, dict[str, Tally]]
"""The turn counts of a canary, by version and then by cell."""


class Watch(msgspec.Struct, frozen=True, array_like=True):
    """The monitoring period of a canary version, during which its turns are evaluated (`canary.py`)."""

    since_s: float
    until_s: float
    before: bool  # If true, a rollback also restores the states from before the upgrade.
    looks: int = 0  # The number of times that the canary has been evaluated so far.
    counts: Counts = {}  # The turn counts at the latest evaluation.


class Upgrade(msgspec.Struct, frozen=True, array_like=True):
    """The latest upgrade of a type's agents, kept for as long as it can be rolled back."""

    before: str  # The version that ran the agents before the upgrade.
    share: int = ALL
    until_s: float = 0.0  # The time at which the upgrade becomes final; 0 for a canary, or if not yet set.
    watch: Watch | None = None


class Succession:
    def __init__(
        self, successors: Mapping[str, str] | None = None, upgrades: Mapping[str, Upgrade] | None = None
    ) -> None:
        # Maps each older `TYPE` or `TYPE/RUN` to the version that replaces it. Entries with the same successor are ordered
        # newest first.
        self.successors = dict(successors or {})
        self.upgrades = dict(upgrades or {})  # Keyed by successor.
        self._index()

    def settle(self, successor: str, older: Sequence[str], share: int = ALL, before: str = "") -> None:
        """Make `successor` take over the agents of the `older` types, which are listed newest first.

        `share` is the percentage of the agents that move. The version `before` runs the remaining agents, and a rollback
        returns to that version.
        """
        earlier = [old for old, new in self.successors.items() if new in older or new == successor]
        for old in dict.fromkeys([*older, *earlier]):
            self.successors.pop(old, None)
            self.upgrades.pop(old, None)
            if old != successor:
                self.successors[old] = successor
        self.upgrades.pop(successor, None)
        if before:
            self.upgrades[successor] = Upgrade(before, share)
        self._index()

    def take_back(self, successor: str) -> None:
        """Roll back an upgrade, so that the previous version runs all agents."""
        self.settle(self.upgrades[successor].before, [successor])

    def date(self, successor: str, until_s: float) -> None:
        """Set the time at which an upgrade becomes final. 0 makes it final immediately."""
        if until_s:
            self.upgrades[successor] = msgspec.structs.replace(self.upgrades[successor], until_s=until_s)
        else:
            del self.upgrades[successor]

    def watch(self, successor: str, watch: Watch | None) -> None:
        self.upgrades[successor] = msgspec.structs.replace(self.upgrades[successor], watch=watch)

    def forget(self, runs: Container[str]) -> None:
        """Drop the successor entries for the agents of these runs."""
        gone = [old for old in self.successors if _key(old).partition(".")[0] in runs]
        for old in gone:
            del self.successors[old]
        if gone:
            self._index()

    def _index(self) -> None:
        self._predecessors = {
            successor: tuple(old for old, new in self.successors.items() if new == successor)
            for successor in self.successors.values()
        }
        # The ids of the runs in which each agent has its own upgrade, as in a service. Such an upgrade is stored under the
        # agent's name, `TYPE/RUN.NAME`.
        self._by_name = {
            of_run.partition(".")[0]
            for successor in self._predecessors
            if "." in (of_run := successor.partition("/")[2])
        }
        self.in_runs: dict[str, dict[str, None]] = {}  # The types that each type has replaced within a run.
        for old, new in self.successors.items():
            if "/" in new:
                self.in_runs.setdefault(type_of(new), {})[type_of(old)] = None
        # Maps each previous version to the canary that runs beside it.
        self._trials = {
            upgrade.before: successor for successor, upgrade in self.upgrades.items() if upgrade.share < ALL
        }

    def _lineage(self, agent: str) -> str:
        base = lineage(agent)
        if self._by_name and base.partition("/")[2] in self._by_name and (name := name_in_plan(agent)):
            return f"{base}.{name}"
        return base

    def older(self, successor: str) -> Sequence[str]:
        """Return the types whose agents this successor takes over, newest first."""
        return self._predecessors.get(successor, ())

    def in_charge(self, kind: str) -> str:
        """Return the version that runs the agents of this type, or that will run them all once its canary is promoted."""
        return self.successors.get(kind, kind)

    def successor(self, agent: str) -> str:
        """Return the address of this agent under the version that replaces it; "" if it is not replaced."""
        if not self.successors:
            return ""
        current = self._lineage(agent)
        successor = self.successors.get(current, current)
        upgrade = self.upgrades.get(successor) if self._trials else None
        if upgrade is not None and not goes_first(_key(agent), upgrade.share):
            successor = upgrade.before
        return "" if successor == current else _namesake(agent, successor)

    def predecessors(self, agent: str) -> Sequence[str]:
        """Return the addresses of this agent under the versions that it replaces, newest first."""
        if not self.successors:
            return ()
        current = self._lineage(agent)
        older = self._predecessors.get(current, ())
        if canary := self._trials.get(current):
            older = (canary, *(old for old in self._predecessors[canary] if old != current))
        if not older or self.successor(agent):
            return ()
        return [_namesake(agent, predecessor) for predecessor in older]


def _key(agent: str) -> str:
    return agent.partition("/")[2]


def _namesake(agent: str, other: str) -> str:
    return f"{type_of(other)}/{_key(agent)}"
