"""The protocol through which the helper modules of `local.py` use its `Platform`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import Any, Protocol, TypeVar

from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.clients.shard import ShardClient
from aip.actors.ipc.peers import Peers
from aip.actors.records.platform import PlatformRecord

from ..orchestration.stored_runs.listing import RunList
from ..storage.settings import Home

T = TypeVar("T")


class Connection(Protocol):
    home: Home
    is_bound: bool

    @property
    def record(self) -> PlatformRecord: ...

    @property
    def peers(self) -> Peers: ...

    @property
    def orchestrator(self) -> OrchestratorClient: ...

    @property
    def shard(self) -> ShardClient: ...

    @property
    def _run_list(self) -> RunList: ...

    def get(self, request: Coroutine[Any, Any, T]) -> T: ...

    def _each(self, parts: AsyncGenerator[T, None]) -> Generator[T, None, None]: ...

    def _await_takeover(self, *, of_draining: bool = False) -> None: ...

    def _across_takeover(self, repeatable: Callable[[], T]) -> T: ...

    def _address(self, target: str) -> str: ...

    def _full(self, address: str) -> str: ...
