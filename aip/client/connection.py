"""The protocol through which the helper modules of `local.py` use its `Platform`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from typing import Any, Protocol, TypeVar

from aip.actors.clients.audit import AuditClient
from aip.actors.clients.broker import BrokerClient
from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.clients.registry import RegistryClient
from aip.actors.clients.rule_memory import RuleMemoryClient
from aip.actors.clients.shard import ShardClient
from aip.actors.ipc.peers import Peers
from aip.actors.records.platform import PlatformRecord

from ..orchestration.stored_runs.listing import RunList
from ..results.approvals import BudgetStatus, WaitPage
from ..results.messages import FailureRow, MessageView
from ..results.platform import ScheduleView
from ..results.runs import RetryEffects, RunRow
from ..runtime.failure_selection import Selection
from ..runtime.guard.waiting import Reader, WaitQuery
from ..runtime.state.doubt import Doubt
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
    def audit(self) -> AuditClient: ...

    @property
    def broker(self) -> BrokerClient: ...

    @property
    def orchestrator(self) -> OrchestratorClient: ...

    @property
    def registry(self) -> RegistryClient: ...

    @property
    def rule_memory(self) -> RuleMemoryClient: ...

    @property
    def shard(self) -> ShardClient: ...

    @property
    def _run_list(self) -> RunList: ...

    def get(self, request: Coroutine[Any, Any, T]) -> T: ...

    def call(self, target: str, capability: str, arguments: dict[str, Any] | None = None) -> Any: ...

    def message(self, id: str) -> MessageView: ...

    def schedules(self) -> list[ScheduleView]: ...

    def pause_schedule(self, name: str) -> ScheduleView: ...

    def runs(self) -> list[RunRow]: ...

    def retry_effects(self, run_id: str, task: str) -> RetryEffects: ...

    def retry(self, run_id: str, task: str, by: str = "", *, keep: bool = False) -> RetryEffects: ...

    def _each(self, parts: AsyncGenerator[T]) -> Generator[T]: ...

    def _await_takeover(self, *, of_draining: bool = False) -> None: ...

    def _across_takeover(self, repeatable: Callable[[], T]) -> T: ...

    def _address(self, target: str) -> str: ...

    def _full(self, address: str) -> str: ...

    def _waits(self, reader: Reader, query: WaitQuery) -> WaitPage: ...

    def _doubts(self, project: str | None, with_closed: bool = False) -> list[Doubt]: ...

    def _budgets(self, project: str | None) -> list[BudgetStatus]: ...

    def _failures(self, chosen: Selection, project: str | None) -> list[FailureRow]: ...

    def _act(self, run_id: str, verb: str, by: str, **details: Any) -> None: ...

    def _answer_as(self, by: str, id: str, answers: Mapping[str, Any]) -> object: ...
