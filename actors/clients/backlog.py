"""The broker's request for `aip status`. `BrokerClient` would start the broker, and import far more than that command needs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aip.runtime.partitions import BROKER

from ..ipc.request import Client, idempotent

if TYPE_CHECKING:
    from aip.results.status import ServiceBacklog


class BacklogClient(Client):
    process = BROKER

    @idempotent
    async def backlog(self, tenant: str | None = ...) -> list[ServiceBacklog]:
        """Return the counts of open messages by service. The cost does not depend on the number of messages."""
