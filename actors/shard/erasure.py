"""The checkpoint shard's part of a data erasure, outside the person's conversations (`aip/client/erasure.py`, semantics U5).

A key does not show whose an agent is, since the user 4711 is not `order/4711`. So each state lists the people for whom it was
written, and each record of an effect and each log of acts names its person. All are digests (`owner_digest`).

    if an agent                                           then
    is the person's by `belongs_to`, or by an operator    its state and all its results are erased
    has a state that was written for that person alone    its state is erased
    has performed an effect for the person                the result is erased; the key stays, and a repeat returns None
    has logged the acts of their work                     the entries are erased; a repeat raises `StepsErased`
    has a state that they have written with others        it is reported as `written`
    has their id as its key, and a state                  it is reported as `keyed`
    has their distinctive id in its state or a result     it is reported as `named`
    has a state or a result that names no person          it is counted as `anonymous`, as those of earlier releases are

There is no index, so the search reads all agents and archived effects. Nothing is journaled, and only a snapshot persists it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import msgspec

from aip.base.ids import key_as_written, lineage, person_name
from aip.base.principals import subject_of
from aip.memory.persons import Mentions
from aip.runtime import codec
from aip.runtime.guard.conversations import conversation_owner, is_of
from aip.runtime.guard.credential import owner_digest
from aip.runtime.ports import WRITERS_MAX, EffectGrant
from aip.runtime.state import act_log, effect_table
from aip.runtime.state.agent_store import StoredAgent
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.doubt import person_digest
from aip.runtime.state.owners import OwnedAgents
from aip.runtime.state.shared_keys import BUSINESS, own_key

from ..clients.shard import ErasedStates

ANONYMOUS_SHOWN_MAX = 5


class StateErasure:
    """One pass over a shard's table, whose outcome is `found`. `ShardClient.erase_person` explains the arguments."""

    def __init__(
        self,
        table: CheckpointTable,
        owned: OwnedAgents,
        spared_runs: Collection[str] = (),
        *,
        dry_run: bool = False,
    ) -> None:
        person, self._owned = owned.person, owned
        self._table, self._person, self._digest = table, person, owner_digest(person)
        self._spared_runs, self._dry_run = set(spared_runs), dry_run
        self._saved_as_theirs = set[str]()  # The agents whose states carry the person as their owner.
        self._mentions, self._keys = Mentions(person), {person_name(person), subject_of(person).casefold()}
        self._anonymous = set[str]()
        self.found = ErasedStates()

    def steps(self) -> Iterator[None]:
        """Search and erase, and yield whenever other requests may change the table. Raises `Corrupt` for a damaged page."""
        store, archive, meant = self._table.store, self._table.archive, set[str]()
        for copies in store.copies():
            meant.update(address for address, stored in copies if self._is_meant(address, stored))
            self._anonymous.update(address for address, stored in copies if _names_nobody(stored))
            yield
        # An erasure loads these agents in a way that discards their outdated copies.
        loaded = store.take_from_disk(meant.__contains__, "") if meant and not self._dry_run else meant
        for address in sorted(loaded):
            if (stored := store.get(address)) is not None:
                self._erase(address, stored)
        # The archive comes second, since results move there from their agents.
        for effects in archive.effects():
            for agent, key, place, result in effects:
                if self._is_searched(agent) and (left := self._left_of(agent, key, result)) is not None:
                    archive.rewrite(place, left)
                if _is_anonymous(key, result):
                    self._anonymous.add(agent)
            yield
        anonymous = sorted(
            address
            for address in self._anonymous - self.found.kept.keys()
            if self._is_searched(address)
            and not (conversation_owner(address) or self._owned.owner_of(address) or self._is_whole(address))
        )
        self.found.anonymous, self.found.some_anonymous = len(anonymous), anonymous[:ANONYMOUS_SHOWN_MAX]
        if (self._owned or self._saved_as_theirs) and not self._dry_run:
            for count in self._table.business.erase_results(self._is_whole):
                self.found.results += count
                yield
        closed, theirs = self._table.closed_doubts, person_digest(self._person)
        for doubt in () if self._dry_run else list(closed.values()):
            if doubt.person == theirs and BUSINESS in doubt.key:
                self._table.keep_closed(msgspec.structs.replace(doubt, key=own_key(doubt.key)))

    def _is_searched(self, address: str) -> bool:
        return (
            not is_of(address, self._person) and lineage(address).partition("/")[2] not in self._spared_runs
        )

    def _is_whole(self, address: str) -> bool:
        return address in self._saved_as_theirs or address in self._owned

    def _is_meant(self, address: str, stored: StoredAgent) -> bool:
        """Return whether a copy of an agent has anything to erase or to report."""
        return self._is_searched(address) and (
            self._is_whole(address)
            or stored.owner == self._digest
            or self._note_state(address, stored, ErasedStates())
            or any(
                self._blanked(address, key, result) != result or self._is_named_in(key, result)
                for key, result in _ended(stored)
            )
        )

    def _erase(self, address: str, stored: StoredAgent) -> None:
        if stored.owner == self._digest:
            self._saved_as_theirs.add(address)
        is_declared = stored.owner or self._owned.owner_of(address)
        if self._is_whole(address) or (stored.writers == (self._digest,) and not is_declared):
            if stored.state is not None or stored.before is not None:
                self.found.states.append(address)
            if not self._dry_run:
                stored.drop_state()
        else:
            self._note_state(address, stored, self.found)
        for key, result in _ended(stored):
            if (left := self._left_of(address, key, result)) is not None:
                stored.effects[key] = "done", left

    def _note_state(self, address: str, stored: StoredAgent, found: ErasedStates) -> bool:
        """Add an agent to `found.kept` if its state may hold the person's data, and return whether it may."""
        if not (states := [state for state in (stored.state, stored.before) if state is not None]):
            return False
        if self._digest in stored.writers or len(stored.writers) > WRITERS_MAX:
            found.kept[address] = "written"
        elif person_name(key_as_written(address)) in self._keys:
            found.kept[address] = "keyed"
        # The platform writes the names of approvers into a conversation, and those are no mentions.
        elif self._mentions.are_in(states, given=None if conversation_owner(address) else states):
            found.kept[address] = "named"
        return address in found.kept

    def _left_of(self, address: str, key: str, result: bytes) -> bytes | None:
        """Note what an ended record holds. Return its replacement, or None if it stays as it is."""
        left = self._blanked(address, key, result)
        if self._is_named_in(key, left):
            self.found.kept.setdefault(address, "named")
        if left == result or self._dry_run:
            return None
        self.found.results += 1
        return left

    def _blanked(self, address: str, key: str, result: bytes) -> bytes:
        is_whole = self._is_whole(address)
        if key.startswith(act_log.PREFIX):
            return act_log.erased(result, None if is_whole else self._digest)
        return effect_table.erased(key, result, None if is_whole else self._person)

    def _is_named_in(self, key: str, result: bytes) -> bool:
        return self._mentions.are_in(
            result if key.startswith(act_log.PREFIX) else effect_table.result_in(result)
        )


def _names_nobody(stored: StoredAgent) -> bool:
    """Return whether an agent's state was first written by a release that noted no people, or it has such a result."""
    return not stored.owner and (
        stored.all_writers[:1] == ("",) or any(_is_anonymous(key, result) for key, result in _ended(stored))
    )


def _is_anonymous(key: str, result: bytes) -> bool:
    if key.startswith(act_log.PREFIX):
        return act_log.erased(result, "") != result and act_log.erased(result, None) != result
    record = effect_table.read(EffectGrant("done", result))
    # Counters and marks lie among the records, and the claim of a business key knows its person.
    has_result = record.result is not result and record.result != codec.NIL and BUSINESS not in key
    return has_result and not (record.request.owner or record.request.person)


def _ended(stored: StoredAgent) -> list[tuple[str, bytes]]:
    return [(key, result) for key, (status, result) in stored.effects.items() if status == "done" and result]
