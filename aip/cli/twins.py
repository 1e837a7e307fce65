"""Finds the agents of services whose twins have a state too, for `aip doctor` and `aip agents choose`."""

from __future__ import annotations

from aip.actors.records import declarations
from aip.actors.records.run_spec import read_spec
from aip.actors.records.services import service_of

from ..runtime.addresses import AddressBook
from ..runtime.delivery.placement import Membership
from ..runtime.journal.log import open_copy
from ..runtime.journal.state_journal import replay
from ..runtime.state.checkpoint import ShardState
from ..runtime.state.checkpoint_records import FORM
from ..runtime.state.twins import Conflict, conflicts
from ..storage import stores
from ..storage.settings import Home


def stored_conflicts(home: Home) -> list[Conflict]:
    """Read the conflicts from the journals, so that no platform has to run. Raises `AIPError` and `OSError`."""
    if not (stores.ORCHESTRATOR.at(home).is_dir() and stores.CHECKPOINTS.at(home).is_dir()):
        return []
    replay(
        open_copy(stores.ORCHESTRATOR.at(home), declarations.FORM), declared := declarations.Declarations()
    )
    services = tuple(service_of(read_spec(home, pool.run)) for pool in declared.pools.values() if pool.run)
    if not services:
        return []
    replay(open_copy(stores.CHECKPOINTS.at(home), FORM), shard := ShardState())
    book = AddressBook(Membership(0, predecessors=declared.predecessors, services=services))
    return list(conflicts(shard.table, book))
