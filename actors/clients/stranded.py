"""Reads the stranded work of the three processes that record it (`aip/runtime/stranded.py`)."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING

from aip.runtime.guard.row_index import Found, gathered, joined
from aip.runtime.guard.waiting import Reader, WaitQuery
from aip.runtime.stranded import KINDS, Stranded
from aip.storage import stores

if TYPE_CHECKING:
    from aip.storage.settings import Home

    from .broker import BrokerClient
    from .orchestrator import OrchestratorClient
    from .shard import ShardClient


async def find_stranded(
    home: Home,
    orchestrator: OrchestratorClient,
    shard: ShardClient,
    broker: BrokerClient,
    reader: Reader,
    query: WaitQuery,
    limit: int,
) -> Found[Stranded]:
    """Return the first stranded work after the query's cursor. The broker is asked only if it has ever had a message."""
    sources = orchestrator.stranded, shard.stranded, *[broker.stranded] * stores.has_messages(home)
    parts = [await gathered(partial(read, reader, query), query.start(), limit) for read in sources]
    return joined(parts, limit)


async def all_stranded(
    home: Home,
    orchestrator: OrchestratorClient,
    shard: ShardClient,
    broker: BrokerClient,
    project: str | None = None,
    id: str = "",
) -> list[Stranded]:
    """Return the stranded work of one project or of all."""
    reader, query = Reader("", project=project), WaitQuery(all=True, kinds=KINDS, id=id)
    found = await find_stranded(home, orchestrator, shard, broker, reader, query, sys.maxsize)
    return [work for _, work in found.rows]
