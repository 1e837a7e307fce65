"""Decides how a service's agent takes over what its twins have stored (`aip/runtime/addresses.py` defines a twin).

    when the agent starts, and                      then
    no twin has a record                            the agent starts as usual
    a twin still runs                               the agent waits until the twin has stopped
    at most one of them has a state                 the agent gets that state, and the effects of all of them
    several of them have a state                    the agent does not start until a person has chosen one (`TwoStates`)
    another service owns the twin too               the same, if the twin has a state or effects

The agent then remembers the twin's address, under which its unfinished work, approvals and answers are recorded. The twin's
record keeps only its incarnation and the address of its heir, through which an effect in doubt is resolved.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from ...base.ids import base_type, project_of, served_parts, type_of
from ...errors import NotFound, PlatformUnavailable, UsageError, to_record
from ..addresses import AddressBook
from ..ports import Activated
from .checkpoint import CheckpointTable, TakeOverRecord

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
        return f"aip agents choose {self.name}{f' --project {project}' if project else ''}"

    def __str__(self) -> str:
        twins = " and ".join(address for address in self.states if address != OWN)
        if self.states[OWN] is not None:
            return f"{self.name} and its twin {twins} both have a state"
        if len(self.states) > 2:
            return f"the twins of {self.name} have different states: {twins}"
        return f"{self.name} shares its twin {twins} with another service"


def may_have_twins(table: CheckpointTable, agent: str) -> bool:
    """Return whether a record exists that may be a twin's. This needs no list of services, and is false for nearly all agents."""
    keys = served_parts(agent)[2]
    return bool(keys) and any(
        _is_stored(table, f"{type_of(version)}/{key}") for version in table.versions(agent) for key in keys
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
    states, is_shared = {OWN: table.starting_state(agent)}, False
    for twin in _twins(table, book, agent):
        stored, has_others = table.store[twin], len(book.owners(twin)) > 1
        if stored.state is not None or (has_others and stored.effects):
            states[twin], is_shared = stored.state, is_shared or has_others
    if not is_shared and sum(state is not None for state in states.values()) < 2:
        return None
    public = book.public(agent)
    return Conflict(agent, f"{base_type(public)}/{public.partition('/')[2]}", states)


def conflicts(table: CheckpointTable, book: AddressBook) -> Iterator[Conflict]:
    """Yield each agent of a running service whose state a person must choose."""
    agents: dict[str, None] = {}
    for twin in sorted(table.store.of_lineages(book.owned_types())):
        agents |= dict.fromkeys(book.forwarded(twin, service.run) for service, _ in book.owners(twin))
    yield from filter(None, (conflict_of(table, book, agent) for agent in agents if agent))


def _twins(table: CheckpointTable, book: AddressBook, agent: str) -> list[str]:
    return [twin for twin in book.twins(agent) if _is_stored(table, twin)]


def _is_stored(table: CheckpointTable, twin: str) -> bool:
    stored = table.store.get(twin)
    return stored is not None and not stored.heir
