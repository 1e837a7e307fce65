"""Requests of the orchestrator to a process that hosts many runs (`runs/host.py`)."""

from __future__ import annotations

from ..ipc.request import Client, idempotent


class RunHostClient(Client):
    @idempotent
    async def start(self, run: str, generation: int, epoch: int, is_nested: bool) -> int:
        """Start a run under a membership of at least this epoch. Returns its generation: an older one if it was there."""

    @idempotent
    async def has(self, run: str) -> bool: ...

    @idempotent
    async def until_left(self, run: str, generation: int) -> None:
        """Return when the run has left in good order, and released its journal."""

    @idempotent
    async def stop(self, run: str, generation: int) -> None:
        """Ask a run to leave. Its attempts in flight get no outcome."""
