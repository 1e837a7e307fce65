"""Requests to the replicator and to the members of the consensus group."""

from __future__ import annotations

import msgspec

from aip.errors import ErrorRecord

from ..ipc.peers import REPLICATOR
from ..ipc.request import Client, Encoded, idempotent


class Progress(msgspec.Struct, frozen=True):
    """The replicator's work so far, and the error that keeps it from more."""

    batches: int
    sent_bytes: int
    error: ErrorRecord | None


class ReplicatorClient(Client):
    process = REPLICATOR

    @idempotent
    async def flush(self) -> None:
        """Return when a majority has all that was written to the home before."""

    @idempotent
    async def progress(self) -> Progress: ...


class MemberClient(Client):
    @idempotent
    async def exchange(self, request: Encoded, /) -> Encoded:
        """A request of `aip.consensus.requests` after its MAC. The first byte of the answer tells an error from a result."""
