"""Executes one run inside its process (`host.py`).

`RunMachine` decides what happens next, and `ActiveRun` does it: it calls agents (`attempts.py`), stores values,
keeps the budget, and obeys people's commands. `queries.py` answers the requests that only read.

    input ──► machine.handle ──► events ──► journal (one write) ──► commands ──► messages, timers, artifacts ──► inputs …

An event is in the journal before any of its consequences leaves this process. A background fsync follows within about 50 ms.
The end of the run and a person's decision wait for that fsync. A restarted process replays the journal and continues: finished
tasks stay finished, and attempts that were in flight are fenced and sent again under the same idempotency key.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from math import inf
from typing import Any

import msgspec

from aip.base.formats.amounts import unit_name
from aip.base.ids import record_name
from aip.base.shield import shield
from aip.errors import AIPError, BudgetExceeded, Killed, UsageError, from_record
from aip.governance.kill import ENDING, KillOrder
from aip.governance.kill.check import refusal
from aip.governance.kill.orders import OWNER, PLAN
from aip.migrations.stored_code import has_v1_code, hold_new_run, refusal_of
from aip.orchestration.artifact import ArtifactRef
from aip.orchestration.budget import account_of
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.decision import approval_record, awaited, check_decision
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.machine.run_events import SHARES_KEPT_MAX
from aip.orchestration.machine.run_lifecycle import BY_KILL_ORDER, RunState, by_release
from aip.orchestration.machine.run_waits import wakes_at_s
from aip.orchestration.plan import Plan, Role
from aip.results.runs import RunView
from aip.runtime import codec
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import person_of
from aip.runtime.guard.restore_record import hold_of_run, last_restore
from aip.runtime.guard.sessions import served_session
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.hosting.cell import Cell
from aip.runtime.hosting.drain import CellDrain, Step, Work
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.disk_space import is_no_room, with_room
from aip.runtime.journal.log import DiskFull
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.waits import ApprovalWait, DoubtWait, ExternalEventWait
from aip.storage.at_rest import remove_file

from ..base.run_log import begin_new_log, log_path
from ..clients.broker import BrokerClient
from ..clients.cell import CellClient, PeerTransport
from ..clients.kill import KillClient
from ..clients.ledger import PlatformLedgerClient
from ..clients.registry import CHANGE_EVERY_S, RegistryClient
from ..clients.run import RunClient, run_process
from ..clients.shard import ShardClient
from ..guard.plan_rules import current_label
from ..ipc.peers import NotOpen, Peers
from ..ipc.request import handlers_of, handles
from ..records.deployed_types import may_be_durable
from ..records.run_spec import Addresses, RunSpec, folder, plans_of, read_spec, spec_version
from ..records.services import rests_ended
from .accounts import RunAccounts
from .attempts import RunAttempts
from .council_gates import CouncilGates
from .evidence import report_evidence, weighs_reputation
from .family import Family
from .people import RunPeople
from .queries import RESTING, RunQueries
from .service import (
    NoCheckpoints,
    check_served,
    failure_line,
    is_clean_up,
    passed_labels,
    refuse_begun_before,
    service_types,
)
from .service_end import carry_labels, has_open_messages, withdraw_backlog
from .service_update import successions
from .shared import Shared
from .spending import SpendReporter
from .sub_run import plan_of
from .values import RunValues, failure_of, held_by
from .warm_replicas import start_replicas

LINGER_S = 1.0  # How long an ended run stays in its process, so that clients can read its final status.
COMMAND_S = 30.0  # How long an ended run that was brought back waits for the command that has asked for it.
PARENT_S = 10.0  # How long a person's retry of a child run waits for the parent to follow.
# A passivated run rechecks an effect in doubt after this multiple of the time already waited.
LOOK_AGAIN_FACTOR = 4


class ActiveRun:
    cell: Cell
    driver: RunDriver

    def __init__(
        self, shared: Shared, run: str, generation: int, peers: Peers, depart: Callable[[], None]
    ) -> None:
        """`peers` are connections that authenticate as the run itself. `depart` asks the process to close this run."""
        process = shared.process
        self.run, self.name, self.generation = run, run_process(run), generation
        self.peers, self.depart = peers, depart
        self.site, self.feed, self.rng, self.kill_check = (
            process.site,
            process.feed,
            process.rng,
            process.kill_check,
        )
        self._shared, self.policy, self.placement = shared, shared.policy, shared.placement
        self._orchestrator, self._registry = shared.orchestrator, RegistryClient(peers)
        self._gate, self._store = shared.gate, shared.artifacts
        self._at_work = process.page.working_on(run)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._opened = contextlib.AsyncExitStack()
        self._updating = asyncio.Lock()
        self.values = RunValues(run, shared)
        self._attempts = RunAttempts(self, shared)
        self._has_had_command = asyncio.Event()
        self._family = Family(self, shared, self._obey, self._has_had_command.set)
        self._busy_at_s = time.monotonic()  # When the run last did anything but wait.
        self._sequence = generation << 32
        self._has_cells = asyncio.Event()
        self._is_leaving = False
        self._answering_retry = asyncio.Lock()
        self.queries = RunQueries(self, shared, self._at_work)
        self._reputation: dict[str, int] = {}  # Weights of the plan's agents in votes and auctions.

    async def open(self) -> None:
        """Read the run's files, and build `methods`. `close` must be called afterwards, even if this fails."""
        unreadable = await asyncio.to_thread(self._open_files)
        self._opened.push_async_callback(self.driver.journal.close)
        for run, why in unreadable.items():
            self.feed.note("run.history_unreadable", run, {"why": why})
        self.agents = Addresses(self.spec, self.plan)
        self.accounts = RunAccounts(
            self.run,
            self.plan,
            self.driver,
            self.spec.project,
            self.feed.note,
            has_database=self.site.home.has_database,
        )
        self._council_gates = CouncilGates(self, self.driver, self.spec.project)
        self.people = self._people_of(self.spec)
        self._open_cell()
        self._opened.callback(self.driver.close)
        await self._succeed(self.spec, has_ended=self._had_ended)
        if weighs_reputation(self.plan):
            await self._read_reputation()
        self.methods = handlers_of(
            self, self.queries, self._attempts, self._family, self.accounts, self._council_gates
        )
        self.methods |= CellClient.deliver.by(self.cell.receive)

    def _open_files(self) -> Mapping[str, str]:
        """Read the specification and history, and open the journal. Return the earlier runs that could not be read."""
        home = self.site.home
        self._spec_version = spec_version(home, self.run)
        self.spec = spec = read_spec(home, self.run)
        self.plan = plan_of(home, spec)
        hold_new_run(home, spec)
        self._had_ended = bool(spec.serves) and rests_ended(home, self.run)
        # The weights are earlier runs' task durations. Without them, ready tasks are ordered by how many tasks depend on each.
        self._weights, unreadable = (
            (None, {})
            if spec.rank_by == "hops"
            else self._shared.history.weights(self.run, self.plan, codec.decode(spec.inputs))
        )
        storage = DiskStorage(folder(home, self.run) / "journal", holder=f"{self.name}#{self.generation}")
        try:
            self.driver = RunDriver(
                self.plan,
                storage,
                self._shared.syncing,
                clock=time.time,
                task=self.task,
                attempt=self._attempts.perform,
                perform=self._perform,
                on_step=self._after_step,
                stepping=self._at_work,
            )
        except BaseException:
            storage.close()
            raise
        return unreadable

    def _open_cell(self) -> None:
        self.peers.where = self.placement.node
        self.cell = Cell(
            self.name,
            self.generation,
            types=service_types(self.spec, self),
            locator=self.placement,
            transport=PeerTransport(self.peers),
            checkpoints=NoCheckpoints(),
            audit=self.feed,
            guard=self._shared.guard,
            clock=time.time,
            rng=self.rng,
            credentials=self.policy.credentials,
            wake=self._orchestrator.wake,
            limits=self.site.limits,
        )
        self.cell.start(sweeps=False)
        self._opened.push_async_callback(self.cell.stop)
        self._cell_drain = CellDrain(self.cell)

    def task(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start an asyncio task that is cancelled when this run closes."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._shared.process.report_failure(self.name, error)

    def next_sequence(self) -> int:
        """Return the sequence number for the run's next message, whether an attempt or a forwarded call."""
        self._sequence += 1
        return self._sequence

    async def until_cells(self) -> None:
        await self._has_cells.wait()

    def _people_of(self, spec: RunSpec) -> RunPeople:
        policy = self.policy
        return RunPeople(self.site.home, spec, policy.credentials, policy.members, self.kill_check.epoch)

    async def _succeed(self, spec: RunSpec, has_ended: bool = False) -> None:
        """Register the run's agents as successors of those from its older code and runs, so that they inherit their states."""
        shard, pairs = ShardClient(self.peers), successions(spec, has_ended)
        await asyncio.gather(*(shard.succeed(new, older) for new, older in pairs if older))

    def begin(self) -> None:
        """Accept a new run, or continue one that has a journal."""
        with self._at_work:
            self._recover()
        self.check_kill_order()
        self.task(self._withdraw_backlog())
        if held_by(self.machine.run) not in ("", by := by_release(self._shared.process.host.release)):
            self.driver.submit(msg.Resume(by, {}))
        self._reporting = self.task(self._report_spending())
        if self._reputation:
            self.task(self._follow_reputation())
        if not self.machine.is_restored:
            self.task(self._start_replicas())

    async def _withdraw_backlog(self) -> None:
        await withdraw_backlog(self.peers, self.site.home, self.spec, self.machine.run)

    def _recover(self) -> None:
        step = self.driver.recover(
            load=self.values.load,
            rng=self.rng,
            weights=self._weights,
            reputation=self._reputation,
            is_durable=self._is_durable,
            restore=(restore := hold_of_run(self.site.home, self.run)),
        )
        self.machine = self.driver.machine
        self.machine.is_unplaced = self._attempts.is_unplaced
        self.machine.run.requester = self.people.requester
        if step is None:
            carry_labels(self.policy.labels.store, self.spec, has_ended=False)
            source = self.spec.plan_source.decode()
            inputs = self.values.store_if_large(self.spec.inputs)
            # A run that was still queued in a restored backup is accepted with its original submission time. Like the other
            # restored runs, it then waits until a person releases it. Older specs of child runs lack a submission time.
            submitted_at_s = self.spec.submitted_at or restore.taken_at_s
            at_s = submitted_at_s if restore.holds(submitted_at_s) else time.time()
            step = self.machine.accept(self.run, source, inputs, self.spec.submitted_by, at_s)
        # An ended run with a saved view is brought back either for a command, or to let a result expire.
        if step.events or not (self.machine.run.has_ended and self.queries.view_path.exists()):
            self._has_had_command.set()
        remove_file(self.queries.view_path)  # A run that had ended is resuming, so its final view is stale.
        self.ledger = self.accounts.open(self.generation)
        self.driver.apply(step)
        self._follow_restore()
        if self.spec.updated_by:
            with contextlib.suppress(UsageError):  # A run that is already ending refuses the update.
                self._journal_update(self.spec, self.plan)

    def _follow_restore(self) -> None:
        """Take over what the original of a restored run has spent after the backup, and pause a service that has ended there."""
        restore, run = last_restore(self.site.home), self.machine.run
        self.accounts.raise_totals(restore.spent.get(self.run, {}))
        is_unmoved = run.moved_at_s <= restore.restored_at_s and not (run.has_ended or run.ending)
        if self.run in restore.ended_services and is_unmoved and run.state is not RunState.PAUSED:
            reason = "it has ended after the backup; `aip restored settle OLD_LOG` cancels it"
            self.driver.apply(self.machine.handle(msg.Pause("restore", reason), time.time()))
            self.task(self._orchestrator.service_paused(self.run, True))

    def _is_durable(self, agent: str | None, capability: str) -> bool:
        """Return whether a capability may be durable.

        Assume so for an agent that the registry chooses, whose manifest is unknown here.
        """
        manifests = self.spec.manifests()
        return not self.spec.rehearsal and (
            agent not in manifests or may_be_durable(manifests[agent], capability)
        )

    @property
    def needs_cells(self) -> bool:
        """Whether the run's agents need more than one cell, and the run is still waiting for those cells to start.

        Turns should wait until then. Otherwise they would all run in the cell that starts first.
        """
        density = self.site.limits.density
        return not self._has_cells.is_set() and any(
            len(use.warm) > (use.spec.density or density) for use in self.spec.pools
        )

    async def _start_replicas(self) -> None:
        """Start the agent replicas that should be running from the beginning of the run."""
        if self.needs_cells:
            with contextlib.suppress(AIPError):  # If this fails, the pool still adds cells as they fill up.
                await self._orchestrator.start_cells(self.run)
        self._has_cells.set()
        await start_replicas(self)

    # Upkeep, called by the run's process

    @property
    def attempts(self) -> int:
        return len(self.driver.attempts)

    def spent(self) -> Mapping[str, int]:
        return self.ledger.spent()

    def holds(self) -> list[str]:
        return list(self.ledger.holds)

    @property
    def may_wait(self) -> bool:
        return self.calls_vendors or bool(self.queries.waiting or self.ledger.queue)

    @property
    def waiting_holds(self) -> int:
        return len(self.ledger.queue)

    @property
    def calls_vendors(self) -> bool:
        return any(name.startswith(("models.", "tools.")) for name in self.spec.types)

    def sweep(self) -> None:
        """Apply any kill order to the run, even if its agents are unresponsive, and passivate the run if it is only waiting."""
        self.cell.sweep()
        self.check_kill_order()
        if not self.driver.over and self._has_waited():
            self.driver.over = True
            self.task(self._rest())

    async def refresh(self, holds: list[str]) -> None:
        """Do the run's periodic upkeep.

        `holds` names budget reservations. Each is charged in full if its cell is gone. This also applies a pending service
        update, and resumes work whose effects are no longer in doubt.
        """
        with contextlib.suppress(AIPError, NotSent, CellLost):
            if holds:
                self.accounts.charge_lost(holds, self.placement.membership.cells())
            if self.spec.serves and not self.driver.over:
                await self._update()  # Apply any update that a crashed orchestrator did not announce.
            await self._take_resolved()
        # Rotate the run's log here. Local cells rotate it when they write, but all its lines may come from other nodes.
        begin_new_log(log_path(self.site.home.runs, self.run))

    async def _take_resolved(self) -> None:
        """Resume the work whose effects are no longer in doubt, or whose awaited events have arrived."""
        waits, ended = awaited(self.machine.run).values(), dict[str, bool]()
        if doubts := [wait.digest for wait in waits if isinstance(wait, DoubtWait)]:
            ended |= await ShardClient(self.peers).resolved.once(doubts)
        events = [wait for wait in waits if isinstance(wait, ExternalEventWait)]
        if names := sorted({wait.event for wait in events}):
            ready = set(await BrokerClient(self.peers).ready_events(self.spec.project, names))
            ended |= {wait.digest: True for wait in events if wait.event in ready}
        for id in () if self.driver.over else ended:
            self.driver.submit(msg.Resolved(id, ended[id]))

    # Commands and steps of the run's state machine

    def _perform(self, command: msg.Command) -> None:
        match command:
            case msg.OpenGate():
                detail = {"task": command.task, "question": command.question[:500]}
                self.feed.note("gate.opened", self.run, detail)
                self._council_gates.open(command)
            case msg.ReportApproval():
                record = approval_record(self.machine.run, command.task)
                self.feed.note("approval.decided", self.run, {**record, "person": self.people.person})
            case msg.CollectArtifacts():
                try:
                    self._store.drop(self.run, command.refs)
                except OSError as error:
                    if not is_no_room(error):  # On a full disk, leave the artifacts for the run's removal.
                        raise
            case msg.Finish():
                self.driver.over = True
                self.task(self._finish(command))

    def _after_step(self) -> None:
        """Close the accounts of ended tasks, and wake requests that wait for a new view."""
        self.accounts.ticker.wake()
        for account in self.ledger.owned():
            task = self.machine.run.tasks.get(account.partition("/")[2])
            if task is None or task.state.terminal:
                self.ledger.end(account)
        self.queries.after_step()

    def check_kill_order(self) -> None:
        """Apply any kill order on this run to its state machine.

        The run also calls this before it reports a failure. The cause may be a kill order that stopped one of the run's agents.
        The run must then end as killed, not as failed.

        A kill order does not end a service. It pauses the service until the order is revoked (K13).
        """
        if self.driver.over:
            return
        order, run = self.kill_order(), self.machine.run
        if order is None:
            if self._is_suspended:
                self.driver.apply(self.machine.handle(msg.Resume(BY_KILL_ORDER, {}), time.time()))
        elif not self.plan.serves or run.ending is not None or run.state not in RESTING:
            self.driver.submit(msg.Kill(order.by, f"{order.target}: {order.reason}"))
        elif run.state is RunState.SERVING:
            self.driver.apply(
                self.machine.handle(msg.Pause(BY_KILL_ORDER, refusal(order).message), time.time())
            )

    def hold_for_release(self, reason: str) -> bool:
        """Pause the run if its work has diverged after a release of the application. Return whether it is paused.

        A failure would undo the finished tasks, although the next release may fit. The run resumes under any other release.
        """
        run, host = self.machine.run, self._shared.process.host
        if host.released_at_s <= run.accepted_at_s or run.ending or run.phase is not Role.WORK:
            return False
        self.driver.submit(msg.Pause(by_release(host.release), reason))
        return True

    @property
    def _is_suspended(self) -> bool:
        return self.machine.run.state is RunState.PAUSED and self.machine.run.moved_by == BY_KILL_ORDER

    def kill_order(self) -> KillOrder | None:
        """Return the active kill order that ends the whole run, if there is one."""
        if not self.kill_check.standing:
            return None
        # Name the plan explicitly, since the kill switch's own record of a run's plan is dropped after about 100,000 later
        # runs.
        order = self.kill_check.order_on(
            f"run/{self.run}",
            f"tenant:{self.spec.project or OWNER}",
            *(PLAN + name for name in plans_of(self.spec, self.plan.name)),
        )
        return order if order is not None and order.level >= ENDING else None

    async def _finish(self, command: msg.Finish) -> None:
        """Report the end of the run, after outputs, journal and last view are on disk."""
        finished_at_s = self.machine.run.finished_at_s
        if isinstance(command.value, ArtifactRef):
            refs = [command.value]
            await with_room(lambda: asyncio.to_thread(self._store.put, command.data))
            await with_room(lambda: asyncio.to_thread(self._store.hold, self.run, refs))
        if self.driver.over:  # Otherwise the attempts belong to a retry.
            self.driver.cancel_attempts()
        await self.driver.durable()
        await self._withdraw_backlog()
        await with_room(self._keep_labels)
        await with_room(lambda: asyncio.to_thread(self.queries.write_view))
        if not self.driver.over:
            remove_file(self.queries.view_path)
        self.feed.note("run.ended", self.run, {"state": str(command.state)})
        await self.feed.flush()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COMMAND_S):
                await self._has_had_command.wait()
        # A client whose retry got no answer before the run left its process would send that retry again.
        async with self._answering_retry:
            pass
        report = report_evidence(
            self.site.home, self.run, self.policy.credentials.owner, self._registry, self.feed
        )
        await asyncio.gather(asyncio.sleep(LINGER_S), report)
        if command.state is RunState.SUCCEEDED:
            await self._family.tell_parent(until_done=True)
        if not self.driver.over or self.machine.run.finished_at_s != finished_at_s:
            return  # The run was retried meanwhile. If it has ended again, that end is reported by its own call.
        await self._report_end(str(command.state), self.machine.next_expiry_s() or 0.0)

    async def _keep_labels(self) -> None:
        carry_labels(self.policy.labels.store, self.spec, has_ended=True)

    async def _report_end(self, state: str, wake_at: float) -> None:
        self._is_leaving = True
        try:
            failure = await failure_of(self.site.home, self.spec, self.machine.run)
            await with_room(lambda: self._orchestrator.run_ended(self.run, state, wake_at, failure))
        except AIPError:
            self._is_leaving = False
            raise
        self.depart()

    # Reputation

    async def _read_reputation(self) -> None:
        """Refresh the reputation of the plan's agents, which the run's state machine uses to weigh votes and bids."""
        agents = {name: record_name(self.agents.of(name)) for name in self.spec.types}
        self._reputation.update(await self._registry.lower_bounds(agents, self.people.person))

    async def _follow_reputation(self) -> None:
        while True:
            await asyncio.sleep(CHANGE_EVERY_S)
            with contextlib.suppress(AIPError):
                await self._read_reputation()

    def _has_waited(self) -> bool:
        """Return whether the run has been idle for `limits.idle_run_s`, only waiting for a person, a timer or a call."""
        driver, run, idle_s = self.driver, self.machine.run, self.site.limits.idle_run_s
        # A run that is stopped by a kill order or a restore is passivated sooner, to free its slots.
        # A run that a release holds is listed only then.
        if self.kill_order() is not None or self.machine.is_restored or held_by(run):
            idle_s = min(idle_s, LINGER_S)
        waits = wakes_at_s(run) is not None or (run.verdict is not None and run.waiting_count)
        at_work = driver.attempts or driver.inbox or self.cell.host.turns or self.ledger.holds
        if (
            at_work
            or not (run.state in RESTING or waits or self.machine.is_restored)
            or driver.due_s - time.time() < idle_s
            or driver.is_ahead
            or self._gate.is_closed
            or self._council_gates.asking
        ):
            self._busy_at_s = time.monotonic()
        return time.monotonic() - self._busy_at_s > idle_s

    async def _rest(self) -> None:
        """Passivate the run: leave the process, and stop the run's agents.

        A person's command, a timer of the orchestrator or a call starts the run again, which continues from its journal.
        """
        # Stop accepting calls. Their senders keep them until the run has been started again.
        await self.cell.host.stop_all()
        await self.driver.durable()
        await with_room(lambda: asyncio.to_thread(self.queries.write_view))
        await self.feed.flush()
        if not self.driver.over or self.cell.host.turns or self.cell.router.stalls.any:
            # A person has acted meanwhile, or a call has arrived, so the run stays active.
            self.driver.over = self.cell.host.closing = False
            remove_file(self.queries.view_path)
            return
        run, due_s, now_s = self.machine.run, self.driver.due_s, time.time()
        # The run is not always notified when an effect in doubt is resolved or an awaited event arrives. So wake it up to
        # check, at growing intervals.
        for gate in awaited(run):
            due_s = min(due_s, now_s + LOOK_AGAIN_FACTOR * (now_s - (run.tasks[gate].started_at_s or now_s)))
        if self.machine.is_restored:
            await self._report_end(str(RunState.HELD), 0.0)
        else:
            await self._report_end(str(run.state), 0.0 if due_s == inf else due_s)

    # Calls from outside (`service.py`)

    def passed_on(self, envelope: Envelope, agent: str) -> Envelope:
        """Return the envelope rewritten for forwarding in the run's name. Raises `Unavailable` and `BudgetExceeded`."""
        if (order := self.kill_order()) is not None:
            raise refusal(order)
        self.check_kill_order()
        conditions = refuse_begun_before(envelope, self.spec)
        run = self.run
        if has_v1_code(self.spec) and not is_clean_up(envelope):
            raise refusal_of(self.spec)
        check_served(self.plan, run, self.machine.run.state, envelope, agent)
        if unit := self.ledger.used_up():
            raise BudgetExceeded(
                f"the service {self.plan.name} has spent its budget of {unit_name(unit)}", account=run
            )
        # Polling misses short calls. A passivation that has just begun must stop, or the call's spending would be dropped.
        self._busy_at_s, self.driver.over = time.monotonic(), False
        deadline = envelope.deadline or time.time() + self.site.limits.call_timeout_s
        priority = spec.priority if (spec := self.plan.agents.get(agent)) else ""
        return msgspec.structs.replace(
            envelope,
            id=self.cell.new_id(),
            kind=Kind.STREAM if envelope.kind == Kind.STREAM else Kind.CALL,
            sender=f"run/{run}",
            recipient=self.agents.served(agent, envelope.recipient.partition("/")[2]),
            sequence=self.next_sequence(),
            deadline=deadline,
            origin=self.cell.name,
            run=run,
            budget=self.accounts.payer(agent, envelope.budget),
            # The caller may send the same call again, with answers to the agent's questions. The forwarded call gets a new id
            # each time, so its idempotency key defaults to the incoming id.
            idempotency_key=envelope.idempotency_key or envelope.id,
            conversation=served_session(envelope, run),
            causation=envelope.id,
            credential=self.people.for_caller(envelope.credential, max(deadline, envelope.deadline_max)),
            # `chain` lists the calling agents, so it must stay empty for a person's call. Otherwise the agent's questions would
            # get different ids, since they are computed differently for calls by agents.
            chain=(*envelope.chain, envelope.recipient) if envelope.chain else (),
            labels=(*conditions, *passed_labels(envelope, self.plan.labels, agent, priority)),
            incarnation=0,
        )

    def charge_calls(self, agent: str) -> None:
        """Journal what the calls to an agent have spent."""
        account = account_of(self.run, agent)
        self.ledger.close_parts(account, SHARES_KEPT_MAX)
        if self.accounts.has_budget and (spent := self.ledger.newly_spent(account)):
            self.driver.submit(msg.Charge(spent))

    def log_failure(self, call: Envelope, agent: str, error: AIPError) -> None:
        """Write the error of a call from outside to the log: the service has no task that would show it."""
        with contextlib.suppress(OSError):  # A failed log write must not hide the call's own error.
            self._shared.logs.append(
                self.run,
                call.recipient,
                agent,
                "ERROR",
                failure_line(call, error),
                (*call.chain, call.recipient),
                person_of(call.credential),
            )

    # Updates of a service (`service_update.py`)

    @handles(RunClient.update)
    async def _update(self) -> None:
        self._has_had_command.set()
        async with self._updating:
            home = self.site.home
            version = spec_version(home, self.run)
            if version == self._spec_version:
                return
            self.machine.check_update()
            spec = await asyncio.to_thread(read_spec, home, self.run)
            plan = plan_of(home, spec)
            # Register the new agent types as successors of the old ones first, or their agents would start without their state.
            await self._succeed(spec)
            self._journal_update(spec, plan)
            self.spec, self.plan, self._spec_version = spec, plan, version
            self.agents, self.people = Addresses(spec, plan), self._people_of(spec)
            self.cell.host.types.update(service_types(spec, self))
            if self._reporting.done():  # Restart the spending reports, which end if a plan has no budget.
                self._reporting = self.task(self._report_spending())
            self._busy_at_s, self.driver.over = time.monotonic(), False
            remove_file(self.queries.view_path)
            await self.driver.durable()

    def _journal_update(self, spec: RunSpec, plan: Plan) -> None:
        self.driver.flush()
        source, inputs = spec.plan_source.decode(), self.values.store_if_large(spec.inputs)
        self.driver.apply(self.machine.update(plan, source, inputs, spec.updated_by, time.time()))
        self.accounts.update(plan)

    # Budget

    async def _report_spending(self) -> None:
        if self.accounts.has_budget:
            units, kill = self._shared.watched_units, KillClient(self._shared.process.peers)
            self.task(self.accounts.report(PlatformLedgerClient(self.peers)))
            self.task(self.accounts.keep_logging())
            self._opened.callback(self.accounts.log_spent)
            await SpendReporter(self.run, units, self.ledger.spent, kill).keep()

    # Requests of people and programs

    @handles(RunClient.recount)
    async def _recount(self) -> RunView:
        self._follow_restore()
        return await self.queries.short_view()

    @handles(RunClient.act)
    async def _act(
        self,
        /,
        verb: str,
        by: str,
        *,
        reason: str = "",
        budget: Mapping[str, int] | None = None,
        task: str = "",
        all: bool = False,
        fresh: bool = False,
        keep: bool = False,
        items: Sequence[int] = (),
        approve: bool = True,
        comment: str = "",
        role: str = "",
        **decision: Any,
    ) -> RunView:
        # This comes before the resumption, so that no crash leaves a serving run whose twins answer.
        if verb == "resume" and self.spec.serves:
            await self._orchestrator.service_paused(self.run, False)
        if verb == "retry":
            if (order := self.kill_order()) is not None:  # The order would end the run again at once.
                killed = refusal(order)
                raise Killed(
                    f"nothing is retried until the kill order is lifted: {killed.message}", **killed.details
                )
            await self._family.warn_of_skipped_effect()
        has_messages = (
            verb == "cancel"
            and bool(self.plan.serves)
            and self.machine.run.state in RESTING
            and self.kill_order() is None
            and await has_open_messages(self.peers, self.site.home, self.spec)
        )
        self._has_had_command.set()
        self._refuse_if_away()
        input: msg.Input
        if verb == "decide":
            asked = self.machine.run.asked_by(task)
            roles = self.people.roles_of(
                by, role, asked.approvers if isinstance(asked, ApprovalWait) and asked.agent else ()
            )
            decider = Decider(by, roles, is_owner=self.people.is_owner(by, role))
            input = msg.Decide(task, Decision(approve, comment, **decision), decider)
            if isinstance(asked, ApprovalWait) and (arguments := input.decision.arguments) is not None:
                check_decision(self.machine.run, self.machine.run.tasks[task], input, time.time())
                credential = self.people.credential(time.time())
                rules = current_label(self.site.home, self.run)
                self.policy.rules.check_correction(asked, arguments, credential, self.spec.project, rules)
        # The claim that an effect is resolved is not verified: if its outcome is still unknown, the resumed task waits again.
        elif verb == "resolved":
            asked = awaited(self.machine.run).get(task)
            input = msg.Resolved(asked.digest if isinstance(asked, DoubtWait) else "", approve)
        elif verb == "retry":
            input = msg.RetryFrom(task, by, not all, fresh, keep, tuple(items))
        elif verb == "redo":
            input = msg.Redo(task, by)
        elif verb == "resume":
            input = msg.Resume(by, dict(budget or {}))
        elif verb == "cancel":
            input = msg.Cancel(by, reason, has_messages)
        elif verb == "release":
            input = msg.Release(by)
        # This run was restored from a backup. With "resolve", a person confirms that the original run finished after that
        # backup was made. So end the run without undoing its tasks.
        elif verb == "resolve":
            if not self.machine.is_restored:
                raise UsageError(
                    f"nothing to resolve: run {self.run} is not held after a restore from a backup"
                )
            input = msg.Kill(by, "it has ended elsewhere, so it is not run again")
        elif verb == "pause":
            input = msg.Pause(by, reason)
        else:
            raise UsageError(f"unknown action for a run: {verb[:80]!r}")
        inputs: list[msg.Input] = [input]
        # Replace the kill order's pause with the person's, which outlasts the order.
        if self._is_suspended and verb == "pause":
            inputs.insert(0, msg.Resume(by, {}))
        elif self._is_suspended and verb == "resume" and (order := self.kill_order()) is not None:
            raise refusal(order)
        was_restored = self.machine.is_restored
        step = self.machine.handle_all(inputs, time.time())
        if was_restored and not self.machine.is_restored:
            self.task(self._start_replicas())
        if isinstance(input, msg.Resume) and input.budget and not step.refusals:
            self.ledger.set_limits(input.budget)
            self.accounts.changed.set()
        self._apply_command(step)
        if verb == "retry":  # A run that had ended has not taken its sums yet.
            self._follow_restore()
        # Leave out `answer`: it may be personal, and the audit log is permanent.
        details: dict[str, Any] = {
            "reason": reason,
            "budget": budget,
            "task": task,
            "all": all,
            "fresh": fresh,
        }
        details |= {
            "items": len(items),
            "keep": keep,
            "approve": verb == "decide" and approve,
            "comment": comment,
        }
        detail = {"by": by, **{name: value for name, value in details.items() if value}}
        if step.refusals:
            error = step.refusals[0].error
            self.feed.note("run.refused", self.run, {"act": verb, "code": error.code, **detail})
            raise from_record(error)
        await self.driver.durable()
        self.feed.note(f"run.{verb}", self.run, detail)
        # Sync the audit entry now, since receipts and restores from a backup rely on it even if this process dies.
        if verb in (
            "decide",
            "cancel",
        ):
            await asyncio.wait([self.task(self.feed.flush(durable=True))], timeout=1.0)
        if verb == "cancel":
            await shield(self.task(self._withdraw_backlog()))
        if verb == "pause" and self.spec.serves and self.machine.run.state is RunState.PAUSED:
            await self._orchestrator.service_paused(self.run, True)
        if verb == "retry":
            async with self._answering_retry:
                await asyncio.wait([self.task(self._family.tell_parent())], timeout=PARENT_S)
        return self.queries.current_view()

    def _refuse_if_away(self) -> None:
        if self._is_leaving:  # The orchestrator considers the run ended, and would never resume it for this.
            raise NotOpen(
                f"run {self.run} cannot take commands while it is leaving its process", hint="try again"
            )
        if self.driver.is_ahead:
            raise DiskFull(f"the disk has no room for the journal of run {self.run}")

    def _apply_command(self, step: msg.Step) -> None:
        if step.events or not self.machine.run.has_ended:
            self.driver.over = False
            remove_file(self.queries.view_path)
        self.driver.apply(step)

    async def _obey(self, input: msg.Input) -> None:
        """Carry out the command of a parent or child run durably, or raise its refusal."""
        self._refuse_if_away()
        step = self.machine.handle(input, time.time())
        if isinstance(input, msg.ResumeChild) and input.limits:
            self.ledger.replace_limits(self.machine.run.ledger.statement(self.run).limits)
            self.accounts.changed.set()
        self._apply_command(step)
        if step.refusals:
            raise from_record(step.refusals[0].error)
        await self.driver.durable()

    async def drain(self, step: Step) -> Work:
        self.driver.hold()
        if step >= Step.CUT:
            self.driver.cut()
        work = await self._cell_drain.take(step)
        self.accounts.log_spent()
        if step == Step.FLUSH:
            await self.driver.journal.durable()
        return work

    async def close(self) -> None:
        """Release the journal. Attempts in flight get no outcome: the next start sends them again."""
        try:
            await self._opened.aclose()
        finally:
            for task in self._tasks:
                task.cancel()
