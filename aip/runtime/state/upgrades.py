"""Upgrades and rollbacks in a checkpoint shard: how an agent's record moves between the versions of its code.

An upgrade (`version_routing.py`) is one record, which names the successor of older versions. The record moves no state. Each
agent moves to the new version when it is next activated.

    when a cell activates                       the result is
    an older version that this cell holds       as above, so the agent finishes its work in that cell
    an older version that is free, or by force  a refusal, which names the successor
    the successor, while an older one is held   nothing changes, and the answer names the older version and its holder
    the successor, with all older ones free     the successor gets their newest state and a higher incarnation; the older
                                                versions are removed, and their running instances get `Fenced`
    the successor, if it already has a state    the successor keeps its own state

An older version that finishes old work *borrows* the record in the same way, from whichever version has it
(`actors/shard/old_work.py`).

A successor may have started before the upgrade, without a state. Saving then raises `Fenced`, so that the successor restarts
with the inherited state.

An upgrade can be rolled back until a day after all agents have moved. Meanwhile each agent keeps a copy of the state that it
inherited. After a rollback the agent continues as the older version, with either its current state or that copy. Incarnations
and effects are never rolled back, so a completed effect is not repeated. A busy agent finishes its turn. If the rollback
restores the copy, that turn's further saves are accepted but discarded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

import msgspec

from ...base.ids import base_type, is_standing, lineage, type_of
from ...errors import NotFound, UsageError
from . import effect_table
from .agent_store import AgentStore, StoredAgent, joined_writers
from .checkpoint_records import FinalRecord, ReturnRecord, SuccessionRecord, TakeOverRecord, WatchRecord
from .effect_archive import EffectArchive
from .passivated_agents import BEFORE, STATE
from .shared_keys import KEYS_OF_PLANS
from .version_routing import ALL, Succession, Watch, run_of

# An upgrade becomes final this long after it has reached all agents. Their older states are kept until then.
RETURN_S = 86_400.0


class Upgrades:
    """Decides and applies the upgrades of the agents of one `CheckpointTable`."""

    def __init__(self, succession: Succession, agents: AgentStore, archive: EffectArchive) -> None:
        self._succession, self._agents, self._archive = succession, agents, archive

    def in_charge(self, types: Iterable[str]) -> dict[str, str]:
        """Map each agent type in `types` to the version of the code that currently runs its agents, keeping their order."""
        return {kind: self._succession.in_charge(kind) for kind in types}

    def decide_succeed(
        self,
        successor: str,
        older: Sequence[str],
        share: int = ALL,
        seen: Mapping[str, str] | None = None,
    ) -> SuccessionRecord | ReturnRecord | None:
        """Return the record that upgrades the agents of the `older` types to `successor`; None if that is already done.

        `seen` is the result of `in_charge(older)` when the upgrade began. Raise `UsageError` if another upgrade has taken
        effect since, or if an earlier upgrade is still in its canary phase.
        """
        versions = self._succession
        if run_of(versions.in_charge(successor)) != run_of(successor):
            return None  # A later run of the service has these agents now.
        older = [old for old in older if versions.may_pass_on(old, successor)]
        upgrade = versions.upgrades.get(successor)
        is_successor = successor not in versions.successors and all(
            versions.in_charge(old) == successor for old in older
        )
        has = 0 if not is_successor else upgrade.share if upgrade else ALL
        if has in (share, ALL):
            return None
        if share < has:
            raise UsageError(
                f"cannot reduce the share: {successor} has {has} % of the agents already",
                hint="roll the upgrade back with --back, and begin again with a smaller share",
            )
        in_charge = self.in_charge(older)
        for kind in dict.fromkeys(in_charge.values()):
            canary = versions.upgrades.get(kind)
            if kind != successor and canary is not None and canary.share < ALL:
                if (successor, share) == (canary.before, ALL):
                    return ReturnRecord(kind, before=False)
                raise UsageError(
                    f"an upgrade is in progress: {kind} is a canary for {canary.share} % of the agents",
                    hint="promote it with --share 100%, or roll it back with --back; then upgrade again",
                )
        if seen is not None and seen != in_charge:
            raise UsageError(
                f"conflicting upgrades: another upgrade of {base_type(successor)} came first",
                hint="check which code the agents should run, and upgrade again",
            )
        # Also replace the versions that currently run the agents. `older` lacks such a version if the agent's class was moved
        # to another module and back.
        every = [kind for kind in dict.fromkeys((*in_charge.values(), *older)) if kind != successor]
        return SuccessionRecord(successor, every, share)

    def decide_whole(self, successor: str) -> SuccessionRecord:
        """Return the record that promotes a canary version to all agents."""
        return SuccessionRecord(successor, list(self._succession.older(successor)))

    def decide_watch(
        self, successor: str, duration_s: float, before: bool, now: float, *, is_new: bool
    ) -> WatchRecord:
        """Return the record that starts or adjusts the evaluation of the canary version `successor`.

        The evaluation lasts `duration_s`. A running evaluation keeps its start time unless `is_new` is set. If `before` is set,
        a rollback also restores the agents' states from before the upgrade.
        """
        upgrade = self._succession.upgrades.get(successor)
        if upgrade is None or upgrade.watch is None or is_new:
            return WatchRecord(successor, Watch(now, now + duration_s, before))
        until_s = upgrade.watch.since_s + duration_s
        return WatchRecord(successor, msgspec.structs.replace(upgrade.watch, until_s=until_s, before=before))

    def decide_return(self, successor: str, before: bool) -> ReturnRecord:
        """Return the record that rolls back the last upgrade to this version. Raise `NotFound` if that is not possible."""
        if successor not in self._succession.upgrades:
            raise NotFound(
                f"there is no upgrade to {successor} that could be rolled back",
                hint="an upgrade is final a day after all agents run the new code; to go back, upgrade to the older code",
            )
        return ReturnRecord(successor, before)

    def decide_final(self, now: float) -> Iterator[FinalRecord]:
        """Yield the records that start a completed upgrade's rollback period, or make the upgrade final after that period."""
        for successor, upgrade in self._succession.upgrades.items():
            if upgrade.share == ALL and not upgrade.until_s:
                yield FinalRecord(successor, now + RETURN_S)
            elif upgrade.share == ALL and upgrade.until_s <= now:
                yield FinalRecord(successor, 0.0)

    def version_beside(self, successor: str, older: Sequence[str], share: int) -> str:
        """Return the version that runs the remaining agents while the canary `successor` runs `share` percent of them.

        Return "" if `share` is 100, or if `successor` already runs all agents.
        """
        upgrade = self._succession.upgrades.get(successor)
        is_whole = set(self.in_charge(older).values()) <= {successor} and (
            upgrade is None or upgrade.share == ALL
        )
        return "" if share == ALL or is_whole else self.version_before(successor, older)

    def version_before(self, successor: str, older: Sequence[str]) -> str:
        """Return the version that rolling back the upgrade to `successor` would restore.

        Several versions may currently run agents of the `older` types, since a version that was deployed without an upgrade
        runs its own agents. The version with the most agents is chosen.
        """
        if "/" in successor:
            return ""  # The upgrade of a run's agents cannot be rolled back.
        upgrade = self._succession.upgrades.get(successor)
        in_charge = dict.fromkeys(
            kind for old in older if (kind := self._succession.in_charge(old)) != successor
        )
        if len(in_charge) < 2:
            return next(iter(in_charge), upgrade.before if upgrade else "")
        sizes: Counter[str] = Counter()
        for kind, (count, _) in self.standing().items():
            sizes[self._succession.in_charge(kind)] += count
        return max(in_charge, key=sizes.__getitem__)

    def predecessors(self, agent: str) -> list[str]:
        """Return the addresses of this agent's stored older versions, from which it will inherit a state.

        Return [] if the agent already has a state of its own.
        """
        predecessors = self._succession.predecessors(agent)
        if not predecessors:
            return []
        existing = [predecessor for predecessor in predecessors if predecessor in self._agents]
        if existing and (stored := self._agents.get(agent)) is not None and stored.state is not None:
            return []
        return existing

    def lenders(self, agent: str) -> list[str]:
        """Return the stored versions of a service's replaced agent, newest first; [] if no other version has a record."""
        successor = "" if is_standing(agent) else self._succession.successor(agent)
        stored = (
            [version for version in self.versions(successor) if version in self._agents] if successor else []
        )
        return [] if stored == [agent] else stored

    def borrower(self, agent: str) -> str:
        """Return the older version that has the record of an agent without one, or ""."""
        return next((old for old in self.predecessors(agent) if not self._agents[old].heir), "")

    def inherited(self, agent: str, predecessors: Sequence[str]) -> StoredAgent:
        """Build the successor's initial record: the newest state, all effects, and the highest incarnation of any version."""
        family = {
            version: self._agents[version] for version in (agent, *predecessors) if version in self._agents
        }
        effects: dict[str, tuple[str, bytes | None]] = {}
        for address, stored in reversed(family.items()):
            effects |= {
                # The external system knows an unfinished effect by the address of the agent that began it, so keep that
                # address.
                key: (status, effect_table.moved(result, address))
                if status == "begun" and address != agent
                else (status, result)
                for key, (status, result) in stored.effects.items()
            }
        successor = StoredAgent(max(member.incarnation for member in family.values()), "", None, effects)
        successor.logging = tuple({name: None for member in family.values() for name in member.logging})
        successor.twin = next((member.twin for member in family.values() if member.twin), "")
        successor.has_one_key = all(member.has_one_key or member.heir for member in family.values())
        successor.writers = joined_writers(*(member.all_writers for member in family.values()))
        successor.owner = next((member.owner for member in family.values() if member.owner), "")
        if last := self._last(predecessors):
            left = self._agents[last]
            author = left.written_by or type_of(last)
            successor.state, successor.written_by = left.state, "" if author == type_of(agent) else author
            if left.state is not None and lineage(agent) in self._succession.upgrades:
                successor.before = left.state, author
        return successor

    def _last(self, predecessors: Sequence[str]) -> str:
        """Return the newest predecessor that has a state, or ""."""
        return next(
            (predecessor for predecessor in predecessors if self._agents[predecessor].state is not None), ""
        )

    def inherit(self, agent: str) -> None:
        """Move the records of an agent's older versions to its address, if it is to inherit from them."""
        if lenders := self.lenders(agent):
            borrowed = self.inherited(agent, lenders)
            self._archive.inherit(agent, lenders)
            for lender in set(lenders) - {agent}:
                del self._agents[lender]
                self._archive.forget(lender)
            self._agents[agent] = borrowed
        elif predecessors := self.predecessors(agent):
            successor, last = self.inherited(agent, predecessors), self._last(predecessors)
            self._archive.inherit(agent, predecessors)
            for predecessor in predecessors:
                # Delete an older version only if it has no state, or if the successor has just inherited its state. A rollback
                # may need the states of the other versions.
                if predecessor == last or self._agents[predecessor].state is None:
                    del self._agents[predecessor]
                    self._archive.forget(predecessor)
            self._agents[agent] = successor

    def _take_over(self, record: TakeOverRecord) -> None:
        agent, twins = record.agent, sorted(record.twins, key=lambda twin: twin != record.kept)
        self.inherit(agent)
        own, heir = self._agents.get(agent) or StoredAgent(), self.inherited(agent, twins)
        if not record.kept:
            heir.state, heir.written_by = own.state, own.written_by
        elif self._agents[record.kept].state is None:
            heir.state, heir.written_by = None, ""
        # A higher incarnation fences the instances that still run when a person chooses a state.
        heir.incarnation, heir.twin = heir.incarnation + 1, twins[0]
        self._agents[agent] = heir
        self._archive.inherit(agent, twins)
        for twin in twins:
            self._agents[twin] = StoredAgent(heir.incarnation, effects={}, heir=agent)
            self._archive.forget(twin)

    def versions(self, agent: str) -> list[str]:
        """Return the agent's address, and its addresses under the versions that it replaces."""
        return [agent, *self._succession.predecessors(agent)]

    def starting_state(self, agent: str) -> bytes | None:
        """Return the state with which the agent would start: its own, or that of an older version."""
        stored = self._agents.get(self._last(self.predecessors(agent)) or agent)
        return stored.state if stored else None

    def _return(self, record: ReturnRecord) -> None:
        """Apply a rollback: choose the state with which each agent continues under the previous version."""
        older = self._succession.upgrades[record.successor].before
        for agent in list(self._agents.of_lineages({record.successor})):
            stored = self._agents[agent]
            left = self._agents.get(f"{older}/{agent.partition('/')[2]}")
            if left is not None and left.state is not None:
                if stored.state is None:
                    continue  # This agent has not moved to the new version yet.
                # The agent has a state under both versions, so the new version has inherited nothing. The older version's state
                # is thus the state from before the upgrade.
                stored.writers = joined_writers(stored.all_writers, left.all_writers)
                stored.before, left.state = (left.state, left.written_by or older), None
            if record.before and not self._succession.successor(agent):
                stored.state, stored.written_by = stored.before or (None, "")
                stored.forgets = bool(stored.cell)
        self._succession.take_back(record.successor)
        self._forget_before(older)

    def _keep_before(self, successor: str) -> None:
        """Save the existing states of this version's agents for a rollback, before the version takes over."""
        is_new = successor not in self._succession.upgrades
        for agent in list(self._agents.of_lineages({successor}, STATE)):
            if is_new or self._succession.successor(agent):
                stored = self._agents[agent]
                assert stored.state is not None
                stored.before = stored.state, stored.written_by or successor

    def _forget_before(self, successor: str) -> None:
        """Drop the states that were kept for rolling back the last upgrade."""
        kinds = {successor, *self._succession.older(successor)}
        in_charge = {kind for kind in kinds if self._succession.in_charge(kind) == successor}
        for agent in list(self._agents.of_lineages(in_charge, BEFORE)):
            self._agents[agent].before = None

    def outdated(self, among: Iterable[str] | None = None) -> dict[str, dict[str, int]]:
        """Return the running agents that must stop so that their successors can start, as {cell: {address: incarnation}}.

        `among` limits the search to these addresses. After an upgrade the result only shrinks, so a caller can pass the agents
        that it found last time.
        """
        by_cell: dict[str, dict[str, int]] = {}
        if among is None:
            # Without an upgrade, an agent is outdated only if its saves are ignored (`StoredAgent.forgets`). Such agents are
            # never paged out, so the search can skip those on disk.
            among = self._agents.held(sleepers_too=self._succession.has_predecessors)
        for agent in among:
            if self._agents.forgets(agent) or self._succession.successor(agent) or self.predecessors(agent):
                stored = self._agents.get(agent)
                if stored is not None and stored.cell:
                    by_cell.setdefault(stored.cell, {})[agent] = stored.incarnation
        return by_cell

    def count_inherited(self, successor: str) -> tuple[int, int]:
        """Count the agents that the version `successor` takes over from older versions.

        Return (agents that will inherit the older state, agents that already have a state under `successor`).
        """
        versions = self._succession
        head = versions.in_charge(successor)
        others = self._agents.of_lineages({head, *versions.older(head)} - {successor})
        heirs = {heir for agent in others if lineage(heir := versions.successor(agent)) == successor}
        with_state = sum(agent in heirs for agent in self._agents.of_lineages({successor}, STATE))
        return len(heirs) - with_state, with_state

    def count_staying(self, types: Container[str]) -> int:
        """Count the agents of these types that are still running in a cell, but must stop for another version to take over."""
        return sum(type_of(agent) in types for agents in self.outdated().values() for agent in agents)

    def standing(self) -> dict[str, list[int]]:
        """Return, for each type, the number of its agents that belong to no run, and how many of those a cell holds."""
        return {
            kind: counts
            for kind, counts in self._agents.standing().items()
            if not kind.startswith(KEYS_OF_PLANS)
        }

    def apply(
        self, record: SuccessionRecord | ReturnRecord | FinalRecord | WatchRecord | TakeOverRecord
    ) -> None:
        match record:
            case SuccessionRecord():
                before = self.version_before(record.successor, record.older)
                if before:
                    self._keep_before(record.successor)
                self._succession.settle(record.successor, record.older, record.share, before)
            case ReturnRecord():
                self._return(record)
            case FinalRecord():
                self._succession.date(record.successor, record.until_s)
                if not record.until_s:
                    self._forget_before(record.successor)
            case TakeOverRecord():
                self._take_over(record)
            case WatchRecord():
                self._succession.watch(record.successor, record.watch)
