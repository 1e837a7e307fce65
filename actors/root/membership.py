"""Builds memberships in the orchestrator, and pushes them to all processes.

A membership lists the cells of each pool (`records/membership.py`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from aip.base.ids import node_of_cell, pool_of
from aip.errors import AIPError
from aip.runtime.delivery.placement import CellRecord, Membership
from aip.runtime.ports import CellLost, NotSent

from ..clients.cell import CellClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.peers import Peers
from ..ipc.request import handles
from ..records.pool import Pool

CLIENT_LEASE_S = 15.0
PUSH_TIMEOUT_S = 5.0


class ClientLease(NamedTuple):
    """A connected client's lease: when it expires unless renewed, and how many agents the client hosts."""

    until: float
    agents: int


class MembershipPublisher:
    """Builds the list of each pool's cells, and pushes it to all cells, active runs and clients."""

    def __init__(
        self,
        peers: Peers,
        pools: Mapping[str, Pool],
        predecessors: Mapping[str, tuple[str, ...]],
        epoch: int,
    ) -> None:
        self.epoch = epoch
        self.is_closed = True
        # Set once a restarted orchestrator has found all surviving cells. The list of cells must not be sent earlier, since
        # receivers treat a missing cell as dead.
        self.is_complete = asyncio.Event()
        self._peers = peers
        self._pools = pools
        self._predecessors = predecessors
        self.run_processes: set[str] = set()  # The names of run hosts and of dedicated run processes.
        self._published: Membership | None = None
        self.clients: dict[str, ClientLease] = {}

    def node_of(self, cell: str) -> str | None:
        pool = self._pools.get(pool_of(cell))
        record = None if pool is None else pool.members.get(cell)
        return None if record is None else record.node

    @handles(OrchestratorClient.membership)
    async def newest(self) -> Membership:
        await self.is_complete.wait()
        current = membership(self.epoch, self._pools, self._predecessors)
        return msgspec.structs.replace(current, is_closed=self.is_closed)

    async def join(self, name: str, agents: int = 0) -> bytes:
        self.clients[name] = ClientLease(time.monotonic() + CLIENT_LEASE_S, agents)
        return msgspec.msgpack.encode(await self.newest())

    @handles(OrchestratorClient.epoch)
    async def _epoch(self) -> int:
        return self.epoch

    def adopt_clients(self) -> None:
        """After an orchestrator restart, resume sending the list of cells to the existing clients. Their sockets identify them.

        Otherwise a client's list would be outdated until the client subscribed again. Meanwhile the client would reject replies
        from any restarted cell.
        """
        for name in self._peers.clients():
            self.clients.setdefault(name, ClientLease(time.monotonic() + CLIENT_LEASE_S, 0))

    @handles(OrchestratorClient.part)
    async def part(self, name: str) -> None:
        self.clients.pop(name, None)

    @handles(OrchestratorClient.client_cells)
    async def client_cells(self) -> list[str]:
        return [name for name, lease in self.clients.items() if lease.agents]

    def end_leases(self, now: float) -> None:
        """Forget the clients that did not renew their leases."""
        for name in [name for name, lease in self.clients.items() if lease.until < now]:
            del self.clients[name]

    async def publish(self) -> None:
        if self.is_complete.is_set():
            self.epoch += 1
            self._published = await self.newest()
            payload = msgspec.msgpack.encode(self._published)
            cells = [name for pool in self._pools.values() for name in pool.members]
            names = (*cells, *self.run_processes, *self.clients)
            await asyncio.gather(*(self._push(name, payload) for name in names))

    async def publish_changes(self) -> None:
        """Send the table of cells to all processes, but only if it has changed since it was last sent."""
        if self.is_complete.is_set() and await self.newest() != self._published:
            await self.publish()

    async def _push(self, name: str, payload: bytes) -> None:
        try:
            await asyncio.wait_for(CellClient(self._peers, name).membership.once(payload), PUSH_TIMEOUT_S)
        except NotSent, CellLost, TimeoutError, AIPError:
            # If the unreachable process is a client, unsubscribe it. If it is a cell or a run, it fetches the update itself
            # later, so no retry is needed.
            self.clients.pop(name, None)


def membership(
    epoch: int, pools: Mapping[str, Pool], predecessors: Mapping[str, tuple[str, ...]]
) -> Membership:
    """Build the table of the cells in each of `pools`, which other processes use to place and find agents.

    Dedicated cells are listed as a separate pool, so that no other agents are placed in them.
    """
    members: dict[str, tuple[CellRecord, ...]] = {}
    local: dict[str, dict[str, str]] = {}
    for name, pool in pools.items():
        for node, cells in pool.local.items():
            local.setdefault(node, {}).update(cells)
        dedicated, emptying = set(pool.pins.values()), pool.emptying
        members[name] = tuple(
            msgspec.structs.replace(r, slots=0) if r.cell_id in emptying or node_of_cell(r.cell_id) else r
            for r in pool.members.values()
            if r.cell_id not in dedicated
        )
        if pool.pins:
            apart = f"{name}-dedicated"
            members[apart] = tuple(
                msgspec.structs.replace(r, pool=apart)
                for r in pool.members.values()
                if r.cell_id in dedicated
            )
    return Membership(
        epoch=epoch,
        pools=members,
        local=local,
        types={kind: name for name, pool in pools.items() for kind in pool.spec.types},
        pins={address: cell for pool in pools.values() for address, cell in pool.pins.items()},
        contained=frozenset(
            name
            for name, pool in pools.items()
            if pool.spec.isolation == "container" and pool.spec.is_sandboxed
        ),
        predecessors=dict(predecessors),
        names={kind: names for pool in pools.values() for kind, names in pool.spec.names.items()},
        outside=frozenset().union(*(pool.spec.outside for pool in pools.values())),
        services=tuple(pool.service for pool in pools.values() if pool.service),
        obstacles={
            kind: obstacle
            for pool in pools.values()
            if (obstacle := pool.obstacle)
            for kind in pool.spec.types
        },
    )
