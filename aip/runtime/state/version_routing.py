"""Version routing: decides which version of an agent type's code runs each agent (semantics A6′, A6‴).

`aip upgrade` makes a type the *successor* of its older versions. That applies only to agents that belong to no run. A run's
agents keep the code that the run began with, until a person continues the run with current code. The run's agent types then get
their own successors (`TYPE/RUN`), separate from other runs. A successor never has a successor itself: each upgrade takes over
all earlier versions directly, newest first. So returning to older code is an upgrade like any other.

The update of a service may give two agents of one type different successors. So in a service each agent of the plan has its own
successor, by name (`TYPE/RUN.NAME`), and `TYPE/RUN` applies only to spawned agents.

A service's agents outlast its run in the same way: those of its next run are their successors. Each run also succeeds a *role*
for each of its agents, which names the service and no run. So the role leads to the last run that has had the agent, even if
retention has removed that run since.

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

from ...base.ids import base_type, lineage, name_in_plan, type_of
from ..settlement import Ending, Fate, Open, settle
from .canary import Tally

ALL = 100  # The share of a full upgrade, in percent.
# The maximum number of versions that a message tries. An agent may be upgraded again while a message follows it, but rarely
# this often.
MOVES_MAX = 3


def role(service: str, name: str) -> str:
    """Return the name that stands for an agent of the service with the pool `service`, in all its runs."""
    return f"{service}:{name}"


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
        # Maps each older `TYPE`, `TYPE/RUN` or role to the version that replaces it. Entries with the same successor are
        # ordered newest first.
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
        gone = [old for old, new in self.successors.items() if run_of(new) in runs]
        for old in gone:
            del self.successors[old]
        if gone:
            self._index()

    def _index(self) -> None:
        self._predecessors: dict[str, list[str]] = {}
        self._roles = {old: new for old, new in self.successors.items() if ":" in old}
        versions = [(old, new) for old, new in self.successors.items() if old not in self._roles]
        for old, new in versions:
            self._predecessors.setdefault(new, []).append(old)
        # The ids of the runs in which each agent has its own upgrade, as in a service. Such an upgrade is stored under the
        # agent's name, `TYPE/RUN.NAME`.
        self._by_name = {
            run_of(name) for pair in self.successors.items() for name in pair if "." in _key(name)
        }
        self.in_runs: dict[str, dict[str, None]] = {}  # The types that each type has replaced within a run.
        for old, new in versions:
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

    def of_service(self, service: str = "") -> set[str]:
        """Return the versions of a service's agents in all its runs, or by default those of all services."""
        newest = (new for name, new in self._roles.items() if service in ("", name.partition(":")[0]))
        return {version for new in newest for version in (new, *self.older(new))}

    def last_names(self, service: str) -> set[str]:
        """Return the names of the agents that a service's latest run has had."""
        newest = [new for name, new in self._roles.items() if name.partition(":")[0] == service]
        last = max(map(run_of, newest), default="")
        return {_key(new).partition(".")[2] for new in newest if run_of(new) == last} - {""}

    def may_pass_on(self, older: str, successor: str) -> bool:
        """Return whether `successor` may take over the agents of `older`, which only a role can forbid.

        A role passes agents on from one run to a later one, and spawned agents only within their type. The rest is an update's.
        """
        if (last := self._roles.get(older)) is None or last == successor:
            return True
        return run_of(last) != run_of(successor) and (
            "." in _key(last) or base_type(last) == base_type(successor)
        )

    @property
    def has_predecessors(self) -> bool:
        return bool(self._predecessors)

    def without_services(self, runs: Sequence[str]) -> list[str]:
        """Return those of `runs` whose agents end with them."""
        of_services = set(map(run_of, self.of_service()))
        settled = settle(
            Ending.RETENTION, runs, lambda run: Open.SERVICE_STATE if run in of_services else Open.STATE
        )
        return settled[Fate.REMOVE]

    def in_charge(self, kind: str) -> str:
        """Return the version that runs the agents of this type, or that will run them all once its canary is promoted."""
        return self.successors.get(kind, kind)

    def successor(self, agent: str) -> str:
        """Return the address of this agent under the version that replaces it; "" if it is not replaced."""
        if not self._predecessors:
            return ""
        current = self._lineage(agent)
        successor = self.successors.get(current, current)
        upgrade = self.upgrades.get(successor) if self._trials else None
        if upgrade is not None and not goes_first(_key(agent), upgrade.share):
            successor = upgrade.before
        return "" if successor == current else _namesake(agent, successor)

    def predecessors(self, agent: str) -> Sequence[str]:
        """Return the addresses of this agent under the versions that it replaces, newest first."""
        if not self._predecessors:
            return ()
        current = self._lineage(agent)
        older = self.older(current)
        if canary := self._trials.get(current):
            older = (canary, *(old for old in self._predecessors[canary] if old != current))
        if not older or self.successor(agent):
            return ()
        return [_namesake(agent, predecessor) for predecessor in older]


def _key(agent: str) -> str:
    return agent.partition("/")[2]


def run_of(version: str) -> str:
    """Return RUN from `TYPE/RUN` or `TYPE/RUN.NAME`, and "" for a plain type."""
    return _key(version).partition(".")[0]


def _namesake(agent: str, other: str) -> str:
    run, key = run_of(other), _key(agent)
    return f"{type_of(other)}/{run}.{key.partition('.')[2]}" if run else f"{type_of(other)}/{key}"
