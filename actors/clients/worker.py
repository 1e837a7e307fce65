"""The drain request, answered by every process that sends or handles messages: cells, runs and the broker."""

from __future__ import annotations

from aip.runtime.hosting.drain import Step, Work

from ..ipc.request import Client, idempotent


class WorkerClient(Client):
    @idempotent
    async def drain(self, step: Step) -> Work:
        """Perform one step of the platform's shutdown, and return the remaining work."""
