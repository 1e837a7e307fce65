"""Requests to the audit log. Erasing, dropping or archiving entries is itself logged durably before it is carried out."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from ..ipc.request import Client, idempotent

if TYPE_CHECKING:
    from aip.governance.audit import Batch

APPEND_WITHIN_S = 5.0  # After this timeout a feed keeps its events and sends them again.


class Checkpoint(TypedDict):
    """A checkpoint in the signed-note format, and the key that verifies it."""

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
        """Raise the log's error if it cannot be written."""

    @idempotent
    async def append(self, batch: Batch, /) -> None:
        """Write a producer's batch at once. For a `durable` batch, return only after an fsync, which many callers share."""

    @idempotent
    async def enter(self, batch: Batch) -> None:
        """Write a batch, as `append` does. This request takes `batch` as a named argument, for clients."""

    @idempotent
    async def checkpoint(self) -> Checkpoint:
        """Return a signed checkpoint that covers all entries so far."""

    @idempotent
    async def erase(self, person: str, by: str, reason: str) -> Erased:
        """Destroy the key that encrypts a person's data in the audit log, which makes that data unreadable."""

    @idempotent
    async def retain(self, keep_days: float, short: bool = ..., by: str = ...) -> Dropped:
        """Drop the entry bodies of a few old segments. The caller repeats this until nothing more is dropped."""

    @idempotent
    async def archive(self, keep_days: float, by: str = ..., dry_run: bool = ...) -> dict[str, int]:
        """Archive a few old segments. The caller repeats this until none are left. A `dry_run` only counts all old segments."""
