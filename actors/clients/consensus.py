"""Requests to the replicator and to the members of the consensus group."""

from __future__ import annotations

import msgspec

from aip.errors import ErrorRecord

from ..ipc.peers import REPLICATOR
from ..ipc.request import Client, Encoded, idempotent


class ReplicationStatus(msgspec.Struct, frozen=True):
    """The replicator's progress so far, and the error that blocks it, if any."""

    batches: int
    sent_bytes: int
    error: ErrorRecord | None


class ReplicatorClient(Client):
    process = REPLICATOR

    @idempotent
    async def flush(self) -> None:
        """Return once a majority of replicas has everything written to the data directory so far."""

    @idempotent
    async def progress(self) -> ReplicationStatus: ...


class MemberClient(Client):
    @idempotent
    async def exchange(self, request: Encoded, /) -> Encoded:
        """Handle an encoded request from `aip.consensus.requests`.

        `request` begins with a message authentication code. The reply's first byte says whether an error or a result follows.
        """
