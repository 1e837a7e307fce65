"""Requests of the orchestrator to a process that hosts many runs (`runs/host.py`)."""

from __future__ import annotations

from ..ipc.request import Client, idempotent


class RunHostClient(Client):
    @idempotent
    async def start(self, run: str, generation: int, epoch: int, is_nested: bool) -> int:
        """Start a run, and return the generation of its process. The run's list of cells is at least as new as `epoch`.

        If the run is already running, return the generation that it has, which is older than `generation`.
        """

    @idempotent
    async def has(self, run: str) -> bool: ...

    @idempotent
    async def until_left(self, run: str, generation: int) -> None:
        """Wait until the run has shut down gracefully and released its journal."""

    @idempotent
    async def stop(self, run: str, generation: int) -> None:
        """Ask a run to shut down. No outcome is recorded for its attempts in flight."""
