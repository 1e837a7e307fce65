"""Reads the stranded work of the three processes that record it (`aip/runtime/stranded.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aip.runtime.stranded import PAGE_MAX, Stranded
from aip.storage import stores

if TYPE_CHECKING:
    from aip.storage.settings import Home

    from .broker import BrokerClient
    from .orchestrator import OrchestratorClient
    from .shard import ShardClient


async def all_stranded(
    home: Home,
    orchestrator: OrchestratorClient,
    shard: ShardClient,
    broker: BrokerClient,
    project: str | None = None,
    id: str = "",
) -> list[Stranded]:
    """Return the stranded work of one project or of all. The broker is asked only if it has ever had a message."""
    listed: list[Stranded] = []
    for read in (orchestrator.stranded, shard.stranded, *[broker.stranded] * stores.has_messages(home)):
        listed += (page := await read(project, id, ""))
        while len(page) == PAGE_MAX:
            listed += (page := await read(project, id, page[-1].id))
    return listed
