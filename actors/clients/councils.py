"""Requests to one replica of a council. A replica may lie, so each result is validated."""

from __future__ import annotations

from typing import Annotated

import msgspec

from aip.consensus.council.agenda import Vote
from aip.consensus.council.messages import Number, Signature

from ..ipc.request import Client, Encoded, idempotent

Snapshot = Annotated[bytes, msgspec.Meta()]  # Replies declared as plain `bytes` skip validation.


class Position(msgspec.Struct, frozen=True):
    view: Number
    executed: Number
    digest: str  # The digest of the agenda.


def replica_name(council: str, member: str) -> str:
    return f"council-{council}.{member}"


class ReplicaClient(Client):
    """The client of a council replica. Only the clerk may send these requests, except `step`, which other replicas send."""

    @idempotent
    async def step(self, frame: Encoded, /) -> None:
        """Process a `Frame` of protocol messages. Raises `NotProven`."""

    @idempotent
    async def vote(self, number: int, vote: Vote) -> None:
        """Sign the member's vote on a question, and submit it."""

    @idempotent
    async def position(self) -> Position: ...

    @idempotent
    async def agenda(self) -> Snapshot: ...

    @idempotent
    async def sign(self, number: int) -> Signature:
        """Sign the decision of a question."""
