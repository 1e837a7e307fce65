"""Requests to the orchestrator, and the base class for clients of processes that the orchestrator starts on demand."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Self

import msgspec

from aip.errors import ErrorRecord, PlatformUnavailable
from aip.runtime.ports import PlanKeys

from ..ipc.request import Client, Request, at_most_once, idempotent

if TYPE_CHECKING:
    from aip.consensus.council.agenda import Question, Vote
    from aip.governance.projects.quota import Use
    from aip.models.routing.vendor_gate import ConcurrencyReport, Share
    from aip.orchestration.schedules import Schedule
    from aip.results.approvals import BudgetStatus
    from aip.results.platform import (
        ConsensusStatus,
        CouncilView,
        DecisionView,
        PlatformStatus,
        QuestionRow,
        ScheduleView,
        SlotBid,
    )
    from aip.results.runs import Waiting
    from aip.runtime.delivery.placement import Membership
    from aip.runtime.guard.row_index import Found
    from aip.runtime.guard.waiting import Reader, WaitQuery
    from aip.runtime.hosting.drain import Drained
    from aip.runtime.stranded import Stranded

    from ..records.in_use import InUse
    from ..records.pool import PoolSpec
    from ..records.run_spec import RunSpec

START_WITHIN_S = 60.0  # The first use waits for Ray to start the process, which is slow on a busy machine.


class Amount(msgspec.Struct):
    count: int = 0
    size_bytes: int = 0


class SweepReport(msgspec.Struct):
    """The data that a sweep has removed, or would remove. The bytes of runs include their artifacts."""

    dry_run: bool
    retention: dict[str, float | None]
    runs: Amount = msgspec.field(default_factory=Amount)
    conversations: int = 0
    code: Amount = msgspec.field(default_factory=Amount)
    artifacts: Amount = msgspec.field(default_factory=Amount)
    audit: Amount = msgspec.field(default_factory=Amount)  # Audit segments that are moved to the archive.
    run_ids: list[str] = []
    kept: dict[str, str] = {}  # Expired runs that are still needed, each with the reason.
    problems: dict[str, str] = {}  # For each kind of data, the error that stopped its removal.
    # Expired files that no other field counts.
    files: Amount = msgspec.field(default_factory=Amount)
    overdue: list[str] = []  # A sentence for each kind of work that has waited too long for a person.


class OrchestratorClient(Client):
    """The client of the orchestrator.

    `is_bound=True` subjects a request to its project's quota: it raises `QuotaExceeded` if the run would exceed the quota.
    """

    process = "orchestrator"
    late_types = {
        "InUse": "aip.actors.records.in_use",
        "Drained": "aip.runtime.hosting.drain",
        "Membership": "aip.runtime.delivery.placement",
        "PoolSpec": "aip.actors.records.pool",
        "Question": "aip.consensus.council.agenda",
        "ConcurrencyReport": "aip.models.routing.vendor_gate",
        "RunSpec": "aip.actors.records.run_spec",
        "Schedule": "aip.orchestration.schedules",
        "Share": "aip.models.routing.vendor_gate",
        "Found": "aip.runtime.guard.row_index",
        "Reader": "aip.runtime.guard.waiting",
        "WaitQuery": "aip.runtime.guard.waiting",
        "Stranded": "aip.runtime.stranded",
        "Use": "aip.governance.projects.quota",
        "Vote": "aip.consensus.council.agenda",
    }

    # The platform

    @idempotent
    async def status(self) -> PlatformStatus: ...

    @idempotent
    async def expect(self) -> None:
        """Restart the idle timer, because a program is about to use the platform.

        Reading the status does not restart the timer.
        """

    @idempotent
    async def drain(self, finish_s: float) -> Drained:
        """Drain the platform before shutdown (`aip/runtime/hosting/drain.py`). A second request gets the first one's answer."""

    @idempotent
    async def ready(self) -> None:
        """Raise an error with the reason if the platform is not ready."""

    @idempotent
    async def admit(self) -> None:
        """Raise the reason if new work may not begin. If the audit log is still starting, wait for it first."""

    @idempotent
    async def audited(self) -> None:
        """Wait until the audit log is running. Raise its startup error if it fails."""

    @idempotent
    async def want_broker(self) -> None: ...

    @idempotent
    async def want_bank(self) -> None: ...

    @idempotent
    async def want_effects(self) -> None: ...

    @idempotent
    async def keep_node_agents(self, nodes: list[str], everywhere: bool) -> tuple[list[str], list[str]]:
        """Keep node agents running on `nodes` until the next call. `everywhere` adds all ordinary nodes (not `gpu` or `edge`).

        Return (the usable nodes among these, the nodes that are draining).
        """

    @idempotent
    async def outlived(self, child: str, generation: int) -> None:
        """Have Ray kill a process that has survived SIGKILL."""

    # Pools and cells

    @idempotent
    async def declare_pool(
        self,
        spec: PoolSpec,
        manifests: Mapping[str, Any],
        predecessors: Mapping[str, Sequence[str]] | None = ...,
    ) -> None:
        """Register a pool of code and announce it to all processes. Raises `UsageError` for a name that a service uses.

        `predecessors` maps each type to the older versions that it replaces or is about to replace.
        """

    @idempotent
    async def declared(self) -> list[PoolSpec]:
        """Return all pools in the order of their declaration. A pool is the group of cells for one version of a code folder."""

    @idempotent
    async def wake(self, address: str) -> None:
        """Start a cell for an agent that has messages but whose pool has no cell.

        If the agent belongs to a service, start the service's run.
        """

    @idempotent
    async def load(
        self,
        cell: str,
        agents: int,
        turns: int = ...,
        busy: float = ...,
        is_accepting: bool = ...,
        has_threads: bool = ...,
    ) -> int:
        """Record a cell's heartbeat. Return the version of the list of cells, so that the cell can detect a missed update.

        `agents` includes those that wait to start. `is_accepting` is false once the cell knows that it is being drained.
        `has_threads` is false while all its threads are in use.
        """

    @idempotent
    async def start_cells(self, run: str) -> None:
        """Start the cells for a run's initial agents, and wait for those cells that can start now."""

    @idempotent
    async def keep_at_control(self, cell: str, kind: str) -> None:
        """Route all calls of the tool server type `kind` to the control node.

        A cell on a worker node sends this request when it finds that the server keeps sessions between calls.
        """

    @idempotent
    async def may_read(self, cell: str, secret: str) -> bool:
        """Return whether a cell on another node may read a secret."""

    @idempotent
    async def vendor_shares(self, cell: str, reports: list[ConcurrencyReport]) -> list[Share]:
        """Record a cell's reports to the rate limiters of model vendors, and return the cell's share of each limit."""

    @idempotent
    async def waiting(self) -> dict[str, list[Waiting]]:
        """Return the calls that wait at the vendors' rate limiters, by run."""

    @idempotent
    async def lodge(self, cell: str, inside: dict[str, int], runs: list[str]) -> list[ErrorRecord | None]:
        """Ask for quota to start agents in `cell`: one agent for each run id in `runs`.

        `inside` reports how many agents the cell already hosts for each run. The result has an entry for each requested agent:
        None if the agent may start, or else the refusal.
        """

    @idempotent
    async def budgets(self, tenant: str | None = ...) -> list[BudgetStatus]:
        """Return the budgets of unfinished runs, in one project or in all."""

    @idempotent
    async def money_today(self, tenant: str) -> dict[str, int]:
        """Return the micro-dollars that a project has `spent` today, and those `reserved` for its runs and calls."""

    @idempotent
    async def erase_spender(self, person: str, tenant: str | None) -> None:
        """Remove a person's name from the spending report, and from its files."""

    @idempotent
    async def count_spending(self, sums: list[tuple[int, str, int]]) -> None:
        """After a restore, raise the ledger's spending totals to the totals in the audit log, which is more recent.

        Each entry of `sums` is (end of the budget period, name of the total, amount).
        """

    @idempotent
    async def project_use(self, tenant: str) -> Use:
        """Return a project's usage, excluding its stored data."""

    @idempotent
    async def membership(self) -> Membership: ...

    @idempotent
    async def epoch(self) -> int: ...

    @idempotent
    async def join(self, name: str, agents: int = ...) -> bytes:
        """Subscribe the client `name` to changes in the list of cells and agent types, or renew its subscription.

        Return that list as an encoded `Membership`. `agents` is the number of agents that the client may host.
        """

    @idempotent
    async def part(self, name: str) -> None:
        """End the lease of a client that disconnects."""

    @idempotent
    async def client_cells(self) -> list[str]:
        """Return the names of the clients that host their own agents. The platform's list of cells omits them."""

    # Runs

    @idempotent
    async def submit(self, spec: RunSpec, is_bound: bool = ..., is_release: bool = ...) -> str:
        """Accept a run. When this returns, the run's specification file and its journal entry are both synced to disk.

        `is_release` says that the plan was just read from its file, so that its rules also bind its earlier runs.
        """

    @idempotent
    async def inspect(
        self, digest: str, entries: list[str], runtime_env: dict[str, Any], is_confined: bool = ...
    ) -> dict[str, Any]:
        """Return the manifests of a bundle's classes, read in a runtime environment. Raises `PlanInvalid`."""

    @idempotent
    async def update(
        self,
        spec: RunSpec,
        is_bound: bool = ...,
        of_others: bool = ...,
        preflight: bool = ...,
        is_watched: bool = ...,
    ) -> str:
        """Update the service of the plan in `spec`, or start the service if it is not running. Return its run id.

        Unless `of_others` is set, the service must belong to the submitter. `preflight` tests the new agents first.

        `is_watched` turns on two safeguards. An update is refused if it adds references to undefined names. It is also
        reported if the new agents' turns fail.

        Raises `UsageError` and `Denied`.
        """

    @idempotent
    async def stranded(
        self, reader: Reader, query: WaitQuery, start: tuple[int, float, str], limit: int
    ) -> Found[Stranded]:
        """Return a page of the failed runs, failing updates, and dropped times of schedules (`aip/runtime/stranded.py`)."""

    @at_most_once
    async def end_stranded(
        self, id: str, action: Literal["continue", "dismiss", "rollback"], by: str
    ) -> list[str]:
        """Dismiss such work, start its dropped times, or roll an update back. Return the ids of the runs that will start."""

    @idempotent
    async def rollbacks(self) -> list[dict[str, Any]]:
        """Return the last day's rollbacks, one per service, with `run`, `plan`, `project` and the fields of `Rollback`."""

    @idempotent
    async def revive(
        self, run: str, verb: str = ..., is_bound: bool = ..., usd_micro: int | None = ...
    ) -> None:
        """Restart a run's process, which resumes from its journal.

        `verb` names the command for which the run is revived, such as `cancel`. It is "" if a timer wakes the run. For any
        command except `cancel`, the run must first get agent slots from the run queue. Raises `RunQueued` if it has to wait for
        them.
        """

    @idempotent
    async def bring_back(self, run: str) -> None:
        """Start the process of a passivated run. Raise `NotFound` if the run has ended."""

    @idempotent
    async def stored_keys(self, run: str) -> tuple[str, PlanKeys]:
        """Return the name and the keys of a run's plan, also after the run's end. Raise `NotFound` if it has been removed."""

    @idempotent
    async def recode(self, spec: RunSpec, by: str) -> None:
        """Continue a run with the code in `spec`. The run's process is stopped first, since it caches the old specification."""

    @idempotent
    async def run_ended(
        self, run: str, state: str, wake_at: float = ..., failure: Stranded | None = ...
    ) -> None:
        """Record that a run has ended, or is passivated until `wake_at` or until a person acts. `failure` lists it as failed."""

    @idempotent
    async def service_paused(self, run: str, is_paused: bool) -> None:
        """Tell all cells whether a person has paused a service, which decides who answers for its twins."""

    @idempotent
    async def run_with_key(self, key: str) -> str:
        """Return the run that was submitted with this idempotency key, or "" if there is none."""

    @idempotent
    async def latest_run(self, project: str, plan: str) -> str:
        """Return the id of a plan's latest run that is no rehearsal, or "" if none is stored."""

    @idempotent
    async def not_started(self) -> dict[str, str]:
        """Return why each run has failed to start that is being tried again."""

    @idempotent
    async def slots_of(self, run: str) -> SlotBid | None: ...

    @idempotent
    async def gc(self, by: str, dry_run: bool = ..., older_than_s: float | None = ...) -> SweepReport: ...

    @idempotent
    async def in_use(self) -> InUse:
        """Return the runs that wait for a person, the runs that they have started, and the senders of their people."""

    @idempotent
    async def remove_run(self, run: str, by: str) -> list[str]:
        """Remove a run, the runs that it has started, and their artifacts that no other run uses."""

    # Schedules

    @idempotent
    async def schedule_create(self, schedule: Schedule, template: RunSpec) -> ScheduleView:
        """Create a schedule durably. Repeating the request returns the same schedule."""

    @idempotent
    async def schedules(self, project: str | None = ...) -> list[ScheduleView]: ...

    @idempotent
    async def schedule_show(self, name: str) -> ScheduleView: ...

    @idempotent
    async def schedule_pause(self, name: str) -> ScheduleView: ...

    @idempotent
    async def schedule_resume(self, name: str) -> ScheduleView: ...

    @idempotent
    async def schedule_remove(self, name: str) -> ScheduleView:
        """Remove a schedule. Runs that it has already started continue."""

    @idempotent
    async def schedule_run(self, name: str, at: float) -> str:
        """Start one run now, regardless of `overlap`. `at` identifies the run, so a repeated request starts no second one."""

    @idempotent
    async def schedule_end_hold(
        self, name: str, stamp: str, action: Literal["release", "cancel", "resolve"], by: str, comment: str
    ) -> bool:
        """Release, cancel or resolve a scheduled occurrence that a restore put on hold. Return whether it was on hold."""

    # The consensus group, only with replicas

    @idempotent
    async def consensus(self) -> ConsensusStatus: ...

    @idempotent
    async def replace_member(self, member: str) -> None:
        """Replace a member of the Raft group. The old member stays until its replacement has caught up with the log."""

    @idempotent
    async def transfer_lead(self, member: str = ...) -> str:
        """Transfer leadership to a member, by default the most up-to-date follower. Return its name."""

    # Councils

    @idempotent
    async def council_ask(self, council: str, question: Question) -> None: ...

    @idempotent
    async def council_show(self, council: str, tenant: str = ...) -> CouncilView: ...

    @idempotent
    async def council_vote(
        self, council: str, number: int, member: str, vote: Vote, tenant: str = ...
    ) -> QuestionRow: ...

    @idempotent
    async def council_decision(self, council: str, number: int, tenant: str = ...) -> DecisionView: ...


class OnDemandClient(Client, ABC):
    """The client of a process that is started at its first use, and again after an outage."""

    _is_started = False
    # The deadline for the process's start. Until the process first replies, a request may wait until this deadline, even if its
    # own timeout is shorter.
    _up_by_s: float | None = None

    def as_started(self) -> Self:
        """Mark the process as already started, and return this client."""
        self._is_started, self._up_by_s = True, 0.0
        return self

    @abstractmethod
    async def want(self, orchestrator: OrchestratorClient) -> None: ...

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        if not self._is_started:
            await self.want(OrchestratorClient(self.peers, timeout_s=timeout_s))
            self._is_started = True
        if self._up_by_s is None:
            self._up_by_s = time.monotonic() + START_WITHIN_S
        timeout_s = max(timeout_s, self._up_by_s - time.monotonic())
        try:
            answer = await super().retrying(request, payload, timeout_s)
        except PlatformUnavailable:
            # Request the start again next time: the orchestrator may have exited first.
            self._is_started = False
            raise
        self._up_by_s = 0.0
        return answer
