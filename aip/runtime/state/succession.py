"""Succession of agent types: which version of the code continues an agent (semantics A6′, A6‴).

`aip upgrade` makes a type the *successor* of its older versions. That holds for their standing agents: a run, and the agents
whose keys name it, keep the code that the run began with until a person lets it continue with current code. Then its types have
successors of their own (`TYPE/RUN`), apart from other runs. A successor has no successor itself: it takes over all types that led
to it, the newest first. So a return to older code is an upgrade like any other.

The update of a service may give two agents of one type different successors. So there each agent of the plan has its own, by its
name (`TYPE/RUN.NAME`), and `TYPE/RUN` holds for spawned agents only.

An upgrade may begin with a *share* of the agents. A hash of the agent's key decides, so that the same agents go first in each
upgrade, and whoever was among the first 10 % is among the first 50 %. All others belong to the version that was in charge before,
whichever version a message names:

    key        before the upgrade    share 10 %    share 100 %    taken back
    among      old                   new           new            old
    not        old                   old           new            old
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from hashlib import blake2b

import msgspec

from ...base.ids import lineage, name_in_plan, type_of
from .trial import Tally

ALL = 100  # The share of a whole upgrade, in percent.
# Versions that a message tries. An agent can move again while a message follows it, but hardly more often than this.
MOVES_MAX = 3


def goes_first(key: str, share: int) -> bool:
    """Whether the agent with this key is among the first `share` percent."""
    return int.from_bytes(blake2b(key.encode(), digest_size=8).digest(), "little") % ALL < share


Counts = dict[str, dict[str, Tally]]
"""Turns of versions on trial: by version, and by cell."""


class Watch(msgspec.Struct, frozen=True, array_like=True):
    """The time in which the turns of a version on trial decide on it (`trial.py`)."""

    since_s: float
    until_s: float
    before: bool  # If it is taken back: with the states from before.
    looks: int = 0  # That were taken.
    counts: Counts = {}  # At the last look.


class Upgrade(msgspec.Struct, frozen=True, array_like=True):
    """The last upgrade of a type's agents, as long as it can be taken back."""

    before: str  # The version that was in charge.
    share: int = ALL
    until_s: float = 0.0  # When it is final. 0: not known yet, or on trial.
    watch: Watch | None = None


class Succession:
    def __init__(
        self, successors: Mapping[str, str] | None = None, upgrades: Mapping[str, Upgrade] | None = None
    ) -> None:
        # Older lineage -> its successor. Those with the same successor are in order, the newest first.
        self.successors = dict(successors or {})
        self.upgrades = dict(upgrades or {})  # By successor.
        self._index()

    def settle(self, successor: str, older: Sequence[str], share: int = ALL, before: str = "") -> None:
        """Make `successor` continue the agents of the older types, which are listed newest first.

        `before` is the version to which this can be taken back, and to which agents outside of the share belong.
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
        """Let the version from before the last upgrade continue all agents."""
        self.settle(self.upgrades[successor].before, [successor])

    def date(self, successor: str, until_s: float) -> None:
        """Set when an upgrade becomes final; 0: now."""
        if until_s:
            self.upgrades[successor] = msgspec.structs.replace(self.upgrades[successor], until_s=until_s)
        else:
            del self.upgrades[successor]

    def watch(self, successor: str, watch: Watch | None) -> None:
        self.upgrades[successor] = msgspec.structs.replace(self.upgrades[successor], watch=watch)

    def forget(self, runs: Container[str]) -> None:
        """Drop the successors that the agents of these runs have."""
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
        # The runs whose agents have successors by their names.
        self._by_name = {
            of_run.partition(".")[0] for one in self._predecessors if "." in (of_run := one.partition("/")[2])
        }
        # The version that is partly in charge -> the one on trial beside it.
        self._trials = {
            upgrade.before: successor for successor, upgrade in self.upgrades.items() if upgrade.share < ALL
        }

    def _lineage(self, agent: str) -> str:
        own = lineage(agent)
        if self._by_name and own.partition("/")[2] in self._by_name and (name := name_in_plan(agent)):
            return f"{own}.{name}"
        return own

    def older(self, successor: str) -> Sequence[str]:
        """The types whose agents this one continues, newest first."""
        return self._predecessors.get(successor, ())

    def in_charge(self, kind: str) -> str:
        """The version that continues the agents of this one, or is to do so when its share is 100 %."""
        return self.successors.get(kind, kind)

    def successor(self, agent: str) -> str:
        """The agent that succeeds this one; "" without an upgrade."""
        if not self.successors:
            return ""
        own = self._lineage(agent)
        successor = self.successors.get(own, own)
        upgrade = self.upgrades.get(successor) if self._trials else None
        if upgrade is not None and not goes_first(_key(agent), upgrade.share):
            successor = upgrade.before
        return "" if successor == own else _namesake(agent, successor)

    def predecessors(self, agent: str) -> Sequence[str]:
        """The agents that this one succeeds, newest first."""
        if not self.successors:
            return ()
        own = self._lineage(agent)
        older = self._predecessors.get(own, ())
        if trial := self._trials.get(own):
            older = (trial, *(old for old in self._predecessors[trial] if old != own))
        if not older or self.successor(agent):
            return ()
        return [_namesake(agent, predecessor) for predecessor in older]


def _key(agent: str) -> str:
    return agent.partition("/")[2]


def _namesake(agent: str, other: str) -> str:
    return f"{type_of(other)}/{_key(agent)}"
