"""Requests to the audit log. An entry about an erasure, a drop or a move is durable before that is done."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from ..ipc.request import Client, idempotent

if TYPE_CHECKING:
    from aip.governance.audit import Batch

APPEND_WITHIN_S = 5.0  # A feed keeps its notes, and sends them again.


class Checkpoint(TypedDict):
    """A signed note, and the key that verifies it."""

    note: str
    key: str


class Erased(TypedDict):
    key: str | None


class Dropped(TypedDict):
    dropped: int


class AuditClient(Client):
    process = "audit"
    late_types = {"Batch": "aip.governance.audit"}

    @idempotent
    async def writable(self) -> None:
        """Raises the error of a log that cannot be written."""

    @idempotent
    async def append(self, batch: Batch, /) -> None:
        """Write a producer's batch at once. A `durable` one is answered after an fsync that many callers share."""

    @idempotent
    async def enter(self, batch: Batch) -> None:
        """`append` for clients, whose arguments have names."""

    @idempotent
    async def checkpoint(self) -> Checkpoint:
        """A checkpoint over all entries so far."""

    @idempotent
    async def erase(self, person: str, by: str, reason: str) -> Erased:
        """Destroy a person's key."""

    @idempotent
    async def retain(self, keep_days: float, short: bool = ..., by: str = ...) -> Dropped:
        """Drop the bodies of old segments, a few at a time: a caller repeats this until none is dropped."""

    @idempotent
    async def archive(self, keep_days: float, by: str = ..., dry_run: bool = ...) -> dict[str, int]:
        """Archive old segments, a few at a time: a caller repeats this until there are none. A `dry_run` counts all."""
