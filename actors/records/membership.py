"""Memberships: the lists of the cells that host each pool, with each cell's generation.

The orchestrator builds a membership from its pools, and all other processes adopt the newest one. A cell that missed an update
gets it in the reply to its next heartbeat. Runs and clients request the newest membership every few seconds.
"""

from __future__ import annotations

import msgspec

from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.hosting.cell import Cell

_memberships = msgspec.msgpack.Decoder(Membership)


def decode(payload: bytes) -> Membership:
    return _memberships.decode(payload)


def adopt(placement: Placement, cell: Cell, membership: Membership | bytes) -> bool:
    """Apply a new table of cells (`membership`), and tell `cell` which cells have ended. Return False if it is outdated."""
    if (gone := offer(placement, membership)) is not None:
        cell.moved(gone)
    return gone is not None


def offer(placement: Placement, membership: Membership | bytes) -> list[str] | None:
    """Give `placement` a new table of cells, `membership`. Return the cells that have ended, or None if it is outdated."""
    old = placement.membership
    if not placement.offer(decode(membership) if isinstance(membership, bytes) else membership):
        return None
    alive = {record.cell_id: record.generation for record in placement.membership.cells()}
    return [record.cell_id for record in old.cells() if alive.get(record.cell_id) != record.generation]
