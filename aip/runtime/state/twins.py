"""Decides how a service's agent takes over what its twins have stored (`aip/runtime/addresses.py` defines a twin).

    when the agent starts, and                      then
    no twin has a record                            the agent starts as usual
    a twin still runs                               the agent waits until the twin has stopped
    at most one of them has a state                 the agent gets that state, and the effects of all of them
    several of them have a state                    the agent does not start until a person has chosen one (`TwoStates`)
    another service owns the twin too               the same, if the twin has a state or effects

The agent then remembers the twin's address, under which its unfinished work, approvals and answers are recorded. The twin's
record keeps only its incarnation and the address of its *heir*, through which an effect in doubt is resolved. A twin gets such a
record too before the service's agent first stores something for a caller of the twin's address.

The record of an heir is only lent to its service. Once the service has ended, the twin takes its heir over in the same way: when
the twin starts, when the agent of a later service starts, or at the latest before the service's agents are deleted. The record
moves and is never copied, so an erasure or an expiry finds it at exactly one address. If the service was updated, the record
goes to the twin of the newest version, and moves on to the twin of an older one if that starts.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from ...base.ids import (
    KEY,
    as_written,
    base_type,
    is_standing,
    key_as_written,
    project_of,
    served_parts,
    type_of,
)
from ...errors import NotFound, PlatformUnavailable, UsageError, to_record
from ..addresses import AddressBook
from ..ports import Activated
from .agent_store import StoredAgent
from .checkpoint import CheckpointTable
from .checkpoint_records import DoubtRecord, HeirRecord, TakeOverRecord

OWN = "own"  # Selects the state of the service's agent itself.


class TwoStates(PlatformUnavailable):
    """A service's agent and its twin both have a state. The agent does not start, and its messages wait."""

    code = "platform.unavailable.two_states"
    default_hint = "see `aip doctor`, and keep one of the states with `aip agents choose`"


class Conflict(NamedTuple):
    """A service's agent whose state a person must choose."""

    agent: str  # The address under which it runs.
    name: str  # Its short address, `SERVICE.NAME/KEY`.
    states: dict[str, bytes | None]  # The candidates: `OWN`, and the address of each twin.

    @property
    def command(self) -> str:
        project = project_of(self.agent)
        return f"aip agents choose {shlex.quote(self.name)}{f' --project {project}' if project else ''}"

    def __str__(self) -> str:
        twins = " and ".join(address for address in self.states if address != OWN)
        if self.states[OWN] is not None:
            return f"{self.name} and its twin {twins} both have a state"
        if len(self.states) > 2:
            return f"the twins of {self.name} have different states: {twins}"
        return f"{self.name} shares its twin {twins} with another service"


def decide_respelling(table: CheckpointTable, agent: str) -> TakeOverRecord | None:
    """Return the record that moves what is stored under an unescaped key to a starting agent, or to its twin.

    Earlier releases let a program on the platform's machine call `customer/Ada L`, and stored the key as it came.
    """
    if "=40" not in agent and "~" not in agent:
        return None
    for address in [agent] if is_standing(agent) else _possible_twins(table, agent):
        written = f"{type_of(address)}/{(key := key_as_written(address))}"
        records = [] if KEY.match(key) or written == address else _records(table, written)
        if records and table.upgrades.starting_state(address) is None:
            kept = next((record for record in records if table.state(record) is not None), "")
            return TakeOverRecord(address, records, kept)
    return None


def may_have_twins(table: CheckpointTable, agent: str) -> bool:
    """Return whether a record exists that may be a twin's. This needs no list of services, and is false for nearly all agents."""
    if is_standing(agent):
        return _loan(table, agent) is not None
    return any(
        _is_stored(table, twin) or ((loan := _loan(table, twin)) is not None and loan.heir != agent)
        for twin in _possible_twins(table, agent)
    )


def decide_take_over(
    table: CheckpointTable, book: AddressBook, agent: str
) -> TakeOverRecord | Activated | None:
    """Return the record by which a starting agent takes its twins over, or the answer that keeps it from starting."""
    if not (twins := _twins(table, book, agent)):
        return None
    for twin in twins:
        if (stored := table.store[twin]).cell and not conflict_of(table, book, agent):
            return Activated(held_by=stored.cell, epoch=stored.epoch, predecessor=twin)
    if conflict := conflict_of(table, book, agent):
        error = TwoStates(f"cannot start: {conflict}", hint=f"keep one of the states: {conflict.command}")
        return Activated(refusal=to_record(error))
    return TakeOverRecord(agent, twins, next((twin for twin in twins if table.state(twin) is not None), ""))


def decide_choice(table: CheckpointTable, book: AddressBook, agent: str, keep: str) -> TakeOverRecord:
    """Return the record by which an agent goes on with the state of `keep`. Raises `NotFound` and `UsageError`."""
    if (conflict := conflict_of(table, book, agent)) is None:
        raise NotFound(f"{agent} has no states to choose from", hint="see `aip doctor`")
    if keep not in conflict.states:
        raise UsageError(
            f"{keep} is not a state of {conflict.name}", hint=f"keep {' or '.join(conflict.states)}"
        )
    return TakeOverRecord(agent, _twins(table, book, agent), "" if keep == OWN else keep)


def conflict_of(table: CheckpointTable, book: AddressBook, agent: str) -> Conflict | None:
    states, is_shared = {OWN: table.upgrades.starting_state(agent)}, False
    for twin in _twins(table, book, agent):
        stored, has_others = table.store[twin], len(book.owners(twin)) > 1
        if stored.state is not None or (has_others and stored.effects):
            states[twin], is_shared = stored.state, is_shared or has_others
    if not is_shared and sum(state is not None for state in states.values()) < 2:
        return None
    public = book.public(agent)
    return Conflict(agent, as_written(f"{base_type(public)}/{public.partition('/')[2]}"), states)


def conflicts(table: CheckpointTable, book: AddressBook) -> Iterator[Conflict]:
    """Yield each agent of a running service whose state a person must choose."""
    agents: dict[str, None] = {}
    for twin in sorted(table.store.of_lineages(book.owned_types())):
        agents |= dict.fromkeys(book.forwarded(twin, service.run) for service, _ in book.owners(twin))
    yield from filter(None, (conflict_of(table, book, agent) for agent in agents if agent))


def records_for(table: CheckpointTable, agent: str) -> list[StoredAgent]:
    """Return the records from which an agent may start: those of its versions and its twins, or of their heirs."""
    addresses = (*table.upgrades.versions(agent), *_possible_twins(table, agent))
    own = filter(None, map(table.store.get, addresses))
    return [kept for stored in own if (kept := table.store.get(stored.heir) if stored.heir else stored)]


def _possible_twins(table: CheckpointTable, agent: str) -> list[str]:
    keys = served_parts(agent)[2]
    return _with_older(
        table, (f"{type_of(version)}/{key}" for key in keys for version in table.upgrades.versions(agent))
    )


def _with_older(table: CheckpointTable, twins: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(version for twin in twins for version in table.upgrades.versions(twin)))


def _twins(table: CheckpointTable, book: AddressBook, agent: str) -> list[str]:
    return [twin for twin in _with_older(table, book.twins(agent)) if _is_stored(table, twin)]


def _is_stored(table: CheckpointTable, twin: str) -> bool:
    stored = table.store.get(twin)
    return stored is not None and not stored.heir


# Handing back -----------------------------------------------------------------------------------------------------------


class _Loan(NamedTuple):
    twin: str  # The address to which the record goes back.
    heir: str


def decide_heir(table: CheckpointTable, agent: str) -> HeirRecord | None:
    """Return the record by which a service's agent stands for its twin; None if it does already, or will take the twin over."""
    agent = table.succession.successor(agent) or agent
    twin = _possible_twins(table, agent)[0]
    if _is_stored(table, twin) or ((heir := _heir(table, twin)) and (heir == agent or _records(table, heir))):
        return None
    return HeirRecord(twin, agent)


def decide_hand_back(
    table: CheckpointTable, book: AddressBook, agent: str
) -> TakeOverRecord | Activated | None:
    """Return the record by which a starting agent, or its twin, gets back what it has lent; or else the answer to its start."""
    twins = [agent] if is_standing(agent) else book.twins(agent)
    for twin in twins:
        if (loan := _loan(table, twin)) is None or loan.heir in (agent, *twins):
            continue
        if (public := book.public(loan.heir)) != loan.heir:  # The heir's service still runs.
            if twin == agent:
                return Activated(successor=public)
            continue
        for address in _records(table, loan.heir):
            if (stored := table.store[address]).cell:
                return Activated(held_by=stored.cell, epoch=stored.epoch, predecessor=address)
        return _handed_back(table, loan)
    if not is_standing(agent) and not _twins(table, book, agent) and (heir := _heir(table, agent)):
        # This is a late message to an agent that has handed its record back.
        return Activated(successor=book.public(heir))
    return None


def decide_end(table: CheckpointTable, runs: Sequence[str]) -> Iterator[TakeOverRecord | DoubtRecord]:
    """Yield the records that save what the agents of these runs hold for twins. Apply each before taking the next."""
    agents = dict.fromkeys(table.succession.successor(agent) or agent for agent in table.store.of_runs(runs))
    for agent in agents:
        twins = _possible_twins(table, agent)
        if (lenders := [twin for twin in twins if _heir(table, twin) == agent]) and _records(table, agent):
            newest = f"{type_of(agent)}/{lenders[0].partition('/')[2]}"
            yield _handed_back(table, _loan(table, newest, agent) or _Loan(lenders[0], agent))
    for doubt in list(table.doubts.values()):
        agent = table.succession.successor(doubt.agent) or doubt.agent
        if agent in agents and (twin := _heir(table, agent)):
            yield DoubtRecord(msgspec.structs.replace(doubt, agent=twin))


def _loan(table: CheckpointTable, twin: str, only: str = "") -> _Loan | None:
    """Return the loan of the record with which `twin` would start, if there is one. `only` admits no other heir."""
    versions, key = table.upgrades.versions(twin), twin.partition("/")[2]
    lenders = {version: version for version in versions if version in table.store}
    if not lenders:  # An update of the service may have brought the heir to this version.
        lenders = {f"{older}/{key}": twin for older in table.succession.in_runs.get(type_of(twin), ())}
    elif table.state(twin) is not None:
        return None
    for lender, returns_to in lenders.items():
        heir = _heir(table, lender)
        if not heir or heir in versions or only not in ("", heir) or not _records(table, heir):
            continue
        if lender == returns_to or type_of(heir) == type_of(twin):
            return _Loan(returns_to, heir)
    return None


def _handed_back(table: CheckpointTable, loan: _Loan) -> TakeOverRecord:
    records = _records(table, loan.heir)
    others = (*_possible_twins(table, loan.heir), *(table.store[address].twin for address in records))
    lenders = [twin for twin in others if twin != loan.twin and _heir(table, twin) == loan.heir]
    kept = next((address for address in records if table.state(address) is not None), "")
    return TakeOverRecord(loan.twin, list(dict.fromkeys((loan.heir, *records, *lenders))), kept)


def _heir(table: CheckpointTable, address: str) -> str:
    """Return the current address of the agent that has taken this one over, directly or through others; or else ""."""
    heir = ""
    # An upgrade of a twin can lead back to an address that has lent it the record.
    seen = {address}
    while (stored := table.store.get(address)) is not None and stored.heir:
        if (address := table.succession.successor(stored.heir) or stored.heir) in seen:
            return address
        seen.add(heir := address)
    return heir


def _records(table: CheckpointTable, agent: str) -> list[str]:
    return [version for version in table.upgrades.versions(agent) if _is_stored(table, version)]
