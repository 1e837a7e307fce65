"""The `self` of an operation: for whom it acts, and how it reaches the platform."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Concatenate, Protocol

from ...errors import NotFound
from ..connection import Connection
from ..interface import Sent, whoami
from .operation import Right, operation_of

if TYPE_CHECKING:
    from aip.actors.clients.bank import BankClient
    from aip.actors.clients.broker import BrokerClient
    from aip.actors.clients.orchestrator import OrchestratorClient
    from aip.actors.clients.registry import RegistryClient
    from aip.actors.clients.shard import ShardClient
    from aip.actors.kill.service import KillService

    from ...runtime.guard.waiting import Reader
    from ...storage.settings import Home
    from ..local_runs import LiveRuns
    from ..monitoring import Monitor
    from .caller import Caller

OWNERS_MAX = 100_000  # The maximum number of runs whose project is cached (about 20 MB).


class Clients(Protocol):
    """The clients of the platform's processes. Await their requests through `Session.get`."""

    @property
    def bank(self) -> BankClient: ...

    @property
    def broker(self) -> BrokerClient: ...

    @property
    def orchestrator(self) -> OrchestratorClient: ...

    @property
    def registry(self) -> RegistryClient: ...

    @property
    def shard(self) -> ShardClient: ...


class Host(Connection, Protocol):
    """The local client, whose methods block. Call them through `Session.blocking`."""

    @property
    def _runs(self) -> LiveRuns: ...

    @property
    def _monitor(self) -> Monitor: ...

    def _newest(self, name: str) -> str: ...


class Session(Protocol):
    """One request of the platform's owner, or of a `caller` who is confined to a project and a role.

    Another project's run or agent gets the same response as a name that does not exist, and so does another person's
    conversation (`privacy.py`).
    """

    caller: Caller | None
    sender: str = ""  # If this is set, only the messages of this sender are found by their ids.

    @property
    def platform(self) -> Host: ...

    @property
    def clients(self) -> Clients: ...

    @property
    def home(self) -> Home: ...

    async def get[T](self, request: Coroutine[Any, Any, T]) -> T:
        """Await a request of one of the `clients`."""

    async def blocking[**P, T](self, work: Callable[P, T], /, *args: P.args, **named: P.kwargs) -> T:
        """Run a function that reads files, or waits for the `platform`."""

    async def accept(self, sent: Sent) -> str:
        """Hand a message to the broker, and return its id."""

    async def visible(self, address: str) -> str:
        """Return the address under which to ask for an agent. Raises `NotFound` if the caller may not see the agent."""

    async def check_stored(self) -> None:
        """Raise `QuotaExceeded` if the caller's project exceeds its storage quota."""

    def record(self, changes: Iterable[tuple[str, str, dict[str, Any]]]) -> None:
        """Write the caller's readings to the audit log, and block until they are on disk."""

    def kill_switch(self) -> KillService: ...

    async def perform[**P, T](
        self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **named: P.kwargs
    ) -> T:
        """Run another operation in this session, without checking its right."""
        result: T = await operation_of(method).body(self, *args, **named)
        return result

    @property
    def person(self) -> str:
        return self.caller.person if self.caller else whoami()

    @property
    def role(self) -> str:
        """The caller's role, or "" for the owner."""
        return str(self.caller.role) if self.caller else ""

    @property
    def project(self) -> str | None:
        """The tenant in which to look for work, or None for all projects."""
        return self.caller.project.tenant if self.caller else None

    @property
    def tenant(self) -> str:
        """The tenant in which to make something. The default project, which is the owner's, is ""."""
        return self.project or ""

    @property
    def payer(self) -> str:
        return self.caller.project.payer if self.caller else ""

    @property
    def reader(self) -> Reader:
        from ...runtime.guard.waiting import Reader

        if self.caller is None:
            return Reader(self.person)
        sees: Any = {"user": "conversations", "approver": "none"}.get(self.role, "shared")
        scopes = tuple(self.caller.scopes or ("runs", "agents"))
        return Reader(self.person, self.role, self.project, sees, self.role != "viewer", scopes)

    def may(self, right: Right) -> None:
        """Raise `NotAllowed` unless the session has this right."""
        if (caller := self.caller) is not None:
            scope = right.scope or ("agents" if "agents" in caller.scopes or self.role == "user" else "runs")
            is_let_in = self.role in right.also or ("reader" in right.also and caller.reads_conversations)
            caller.may(scope, caller.role if is_let_in else caller.role.named(right.role))

    def tenant_named(self, project: str) -> str:
        """Return the tenant of the project that a request names. Raises `NotFound` unless it is the caller's own."""
        if self.caller is None:
            return "" if project == "default" else project
        if project not in ("", self.caller.project.name):
            raise NotFound(f"this key is not of the project {project[:80]!r}", hint="leave out the project")
        return self.tenant

    async def own_run(self, run: str) -> str:
        """Return `run`. Raises `NotFound` if it is of another project than the caller's."""
        if self.caller is not None and await self.blocking(_tenant_of, self.home, run) != self.tenant:
            raise NotFound(f"there is no run {run!r}", hint="see `aip run list`")
        return run


@lru_cache(OWNERS_MAX)
def _tenant_of(home: Home, run: str) -> str:
    from aip.actors.records.run_spec import ownership

    return ownership(home, run).project
