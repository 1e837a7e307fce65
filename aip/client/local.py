"""The client on the platform's own machine: `connect()` starts or finds the platform, `Platform` talks to it.

The methods are synchronous. An event loop in a separate thread sends the requests over the platform's Unix sockets, so a client
does not import Ray. Most methods are operations, which the package `api` declares. The rest delegate to these modules:

    local_connection  sends the requests, and follows the platform across restarts
    local_runs        reads, follows and controls runs
    local_calls       calls agents and sends messages, from a cell of its own
    monitoring        queries all cells, or all nodes

Importing this module delays every command, so a module that only one method needs is imported inside that method.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec

from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.ipc.request import TIMEOUT_S
from aip.actors.records.platform import PlatformRecord, check_client_version
from aip.actors.records.running import find

from ..base.ids import escaped
from ..base.system.database_health import problem_of, refuse_if_stalled
from ..errors import AIPError, PlatformUnavailable, UsageError
from ..runtime.failure_selection import Selection
from ..runtime.new_message import MADE_UP
from ..storage import stores
from ..storage.settings import DatabaseSettings, Home
from .api.operation import Operation
from .api.platform import PlanSource, PlatformAPI
from .interface import (
    CallRequest,
    Json,
    Sent,
    forwarded,
    warn,
    whoami as whoami,
)
from .lifetime import GRACE_S, is_repeating_script, time_limit
from .local_connection import LocalConnection, per_start
from .local_session import LocalSession, LocalUser
from .typed_results import check_sent

if TYPE_CHECKING:
    from aip.actors.clients.audit import AuditClient
    from aip.actors.clients.bank import BankClient
    from aip.actors.clients.broker import BrokerClient
    from aip.actors.clients.effects import EffectsClient
    from aip.actors.clients.registry import RegistryClient
    from aip.actors.clients.rule_memory import RuleMemoryClient
    from aip.actors.clients.shard import ShardClient
    from aip.actors.launch.ray_head import LaunchOptions
    from aip.actors.records.run_spec import RunSpec

    from ..agent import Agent
    from ..governance.kill.reset import SignedReset
    from ..governance.projects import ProjectStore
    from ..orchestration.plan import Isolation
    from ..orchestration.schedules import Schedule
    from ..orchestration.stored_runs.listing import RunList
    from ..results.agents import BreakerView
    from ..results.approvals import (
        BudgetStatus,
        WaitPage,
    )
    from ..results.bank import Receipt
    from ..results.deployment import PublishedRow, UpgradeRow
    from ..results.kill import OrderView
    from ..results.messages import (
        FailureRow,
        MessageDecision,
        MessageView,
        WaitingMessage,
    )
    from ..results.nodes import ProcessRow
    from ..results.platform import ErasureReport, ScheduleView
    from ..results.registry import Announced, TrialView, TypeRow
    from ..results.runs import RunView
    from ..runtime.batcher import Batcher
    from ..runtime.guard.waiting import Reader, WaitQuery
    from ..runtime.state.doubt import Doubt
    from ..telemetry.metrics import Measure
    from .chat import ChatAPI
    from .local_calls import Caller
    from .local_runs import LiveRuns
    from .monitoring import Monitor
    from .users import NamedUser, StaffRole, UserId


def connect(
    home: Home | Path | str | None = None,
    *,
    start: bool = False,
    on_progress: Callable[[str], None] | None = None,
    options: LaunchOptions | None = None,
    idle_stop_s: float | None = None,
    lazy: bool = False,
    database: str | None = None,
    database_key: str | None = None,
    database_schema: str | None = None,
) -> Platform:
    """Connect to the platform of this data directory, without importing Ray.

    Args:
        home: The data directory; by default `AIP_HOME`.
        start: Start a platform if none runs.
        on_progress: Gets a line of text for each step of a start.
        options: The options of `aip up`, for a start.
        idle_stop_s: If this call starts a platform, the idle seconds after which it stops; 0 for never. By default
            `limits.idle_stop_s` (1,800), or never on a Ray that another program started.
        lazy: Connect with the first request, so that an application can start while the platform is down.
        database: The URL of the PostgreSQL database that has the platform's state; by default `AIP_DATABASE_URL`, and ""
            for none. The platform may then run on any machine, and is never started here.
        database_key: The key that encrypts the state; by default that of `aip.embed` in this process, or `AIP_DATABASE_KEY`.
        database_schema: AIP's schema; by default that of `aip.embed` in this process, or `AIP_DATABASE_SCHEMA`, or "aip".

    Raises:
        PlatformUnavailable: No platform runs, and `start` is false; or its audit log cannot start.
    """
    named = DatabaseSettings()
    if LocalConnection.test_home is None:
        named = DatabaseSettings.of(database, database_key, database_schema)
    is_default, home = home is None, LocalConnection.test_home or Home.find(home, database, named.schema)
    tied = named
    if home == Home.embedded and Home.embedded_database.url:
        tied = Home.embedded_database
        if named.schema not in ("", tied.schema) or named.key.strip() not in ("", tied.key):
            raise UsageError(
                f"this process embeds the platform of {home.root} with another key or schema",
                hint="omit `database_key` and `database_schema`, or give this client another `home`",
            )
    if tied.url:
        from .database import DatabaseClient

        DatabaseClient.of(home, tied)
    if lazy or LocalConnection._is_between_tests() or is_repeating_script():
        if lazy and (start or options is not None or idle_stop_s is not None):
            raise UsageError(
                "conflicting arguments: a lazy client starts no platform",
                hint="omit `lazy=True`, or omit `start`, `options` and `idle_stop_s`",
            )
        platform = Platform(home, None)
        platform._is_of_default_home, platform._named = is_default, named
        return platform
    if home in LocalConnection._databases:
        if options is not None or idle_stop_s is not None:
            raise UsageError(
                "conflicting arguments: a client of a database starts no platform",
                hint="omit `options` and `idle_stop_s`, and start the platform with `aip up` or `aip.embed`",
            )
        platform = Platform(home, None)
        platform._named = named
        platform._await_takeover()
        return platform
    say = on_progress or (lambda _: None)
    home.make()
    record = find(home)
    is_new = record is None
    if record is None:
        if not start:
            raise PlatformUnavailable(f"no platform runs in {home.root}")
        from aip.actors.launch import launcher

        if any(home.code.glob("*/.aip-partial")):
            from .deployment.move_to_ray import complete_code

            complete_code(home, say)
        record = launcher.start(home, options, say)
    elif options is not None and (options.restore or options.replicas):
        from aip.actors.launch.replicas import refuse_change

        refuse_change(home, options)
    check_client_version(record)
    platform = Platform(home, record)
    if not platform.answers():
        from aip.actors.launch import boot

        say("starting the actors")
        boot.boot(home, record, idle_stop_s)
        if start and home.is_replicated:
            from aip.actors.clients.replicas import await_majority

            say("waiting for a majority of the replicas")
            try:
                await_majority(home, on_progress=say)
            except AIPError:
                platform.close()
                raise
    elif start:
        platform.get(platform.orchestrator.expect())  # Restart the idle timer, which may be about to expire.
    if start:
        _await_audit_log(platform, is_new=is_new)
        repeat_erasures(platform)
    return platform


def repeat_erasures(platform: Platform) -> None:
    """Erase again what a restore has brought back, if it has. Every start calls this before it returns."""
    from ..runtime.guard.restore_record import last_restore

    if last_restore(platform.home).erasures:
        from .repeated_erasures import repeat_owed

        repeat_owed(platform, platform._calls.joined)


def _await_audit_log(platform: Platform, *, is_new: bool) -> None:
    """Raise `PlatformUnavailable` if the audit log cannot start, and stop the platform if it was just started."""
    try:
        platform.get(platform.orchestrator.audited())
    except PlatformUnavailable:
        platform.close()
        if is_new:
            from aip.actors.launch import launcher

            launcher.stop(platform.home)
        raise


class Platform(LocalConnection, PlatformAPI):
    """A client of the platform on this machine. Use it as a context manager, or `close()` it; the platform itself stays up.

    One client serves all threads of a program. It keeps working after a restart of the platform, and in a forked process.
    """

    _blocks = True

    def __init__(self, home: Home, record: PlatformRecord | None) -> None:
        super().__init__(home, record)
        # True if project quotas apply to this client's runs. A gateway sets this flag, since it submits runs for other people.
        self.is_bound = False
        self.watches_updates = True  # False under `aip dev`, which must always run the code being edited.

    # Requests -------------------------------------------------------------------------------------------------------

    @per_start
    def orchestrator(self) -> OrchestratorClient:
        return OrchestratorClient(self.peers)

    @per_start
    def audit(self) -> AuditClient:
        from aip.actors.clients.audit import AuditClient

        return AuditClient(self.peers)

    @per_start
    def bank(self) -> BankClient:
        from aip.actors.clients.bank import BankClient

        return BankClient(self.peers)

    @per_start
    def broker(self) -> BrokerClient:
        from aip.actors.clients.broker import BrokerClient

        return BrokerClient(self.peers)

    @per_start
    def effects(self) -> EffectsClient:
        from aip.actors.clients.effects import EffectsClient

        return EffectsClient(self.peers)

    @per_start
    def registry(self) -> RegistryClient:
        from aip.actors.clients.registry import RegistryClient

        return RegistryClient(self.peers)

    @per_start
    def shard(self) -> ShardClient:
        from aip.actors.clients.shard import ShardClient

        return ShardClient(self.peers)

    @per_start
    def rule_memory(self) -> RuleMemoryClient:
        from aip.actors.clients.rule_memory import RuleMemoryClient

        return RuleMemoryClient(self.peers)

    def _perform(self, operation: Operation, args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        return LocalSession(self).run(operation, args, named)

    def _requests_of(self, user: NamedUser) -> LocalUser:
        return LocalUser(self, user)

    def ask(self, name: str, method: str, timeout_s: float = TIMEOUT_S, /, **arguments: Any) -> Any:
        """Call a method of a platform actor by name, without type checks. It serves tests and scripts; AIP itself uses `get`."""
        payload = msgspec.msgpack.encode(arguments)
        answer = self.get(self.peers.request_with_retry(name, method, payload, timeout_s))
        return msgspec.msgpack.decode(answer or b"\xc0")

    def answers(self) -> bool:
        try:
            self.get(self.orchestrator.ping.within(0.0)(b""))
        except PlatformUnavailable:
            return False
        return True

    # State ----------------------------------------------------------------------------------------------------------

    @per_start
    def _monitor(self) -> Monitor:
        from .monitoring import Monitor

        return Monitor(self)

    def breakers(self) -> list[BreakerView]:
        """List every circuit breaker that is not closed, with its cell."""
        return self._monitor.breakers()

    def metrics(self) -> dict[str, list[Measure]]:
        """Return each node's metric series as (name, value, label value) (docs/reference/metrics.md)."""
        from ..base.system.forwarding import is_mirror
        from ..telemetry.metrics import Measure
        from .monitoring import database_metrics

        if (problem := problem_of(self.home.root)) and (is_mirror(self.home.root) or find(self.home) is None):
            return database_metrics(problem)
        reports = self._monitor.node_reports()
        return {node: [Measure(*series) for series in report["series"]] for node, report in reports}

    def prometheus_text(self) -> str:
        """Return the metrics in Prometheus' text format, as `aip metrics` prints them. Serve them as `text/plain`."""
        from ..telemetry.metrics import prometheus_text
        from .monitoring import database_metrics

        try:
            nodes = self.metrics()
        except PlatformUnavailable as problem:
            if "age_s" not in problem.details:
                raise
            nodes = database_metrics(problem)
        return "".join(f"{line}\n" for line in prometheus_text(nodes))

    def processes(self) -> list[ProcessRow]:
        """List every node's actors with their memory and CPU time. `status` shows Ray's own processes, on this machine only."""
        reports = self._monitor.node_reports()
        return [{**process, "node": node} for node, report in reports for process in report["processes"]]

    def exporters(self) -> dict[str, str]:
        """Return the `host:port` at which Prometheus scrapes each node."""
        return {node: report["exporter"] for node, report in self._monitor.node_reports()}

    # People ---------------------------------------------------------------------------------------------------------

    def erase(
        self,
        id: UserId,
        *,
        app: str | None = None,
        reason: str = "",
        mentions: bool = False,
        namesakes: bool = False,
        states: Sequence[str] = (),
        dry_run: bool = False,
    ) -> ErasureReport:
        """Erase a person's data in all projects, as `aip erase` does (docs/operate/backup.md).

        This cannot be undone, and is safe to repeat. It is complete only if the report's `kept` is empty. While an
        effect of the person is in doubt, it is only a dry run.

        Args:
            id: The user's id as for `as_user`, or without `app` a whole name such as `user:ada`.
            app: The application that has this user.
            reason: This stays in the audit log, so it should not name the person.
            mentions: Also erase the ended events, messages, conversations and transcripts of others that name the person.
            namesakes: Go on although people whose ids differ only in capitals lose data too.
            states: Also erase the states and results of these agents, by their addresses in `kept`.
            dry_run: Change nothing, and report the runs and states that would go and what would stay.

        Raises:
            Denied: A namesake would lose data. Nothing was erased.
        """
        from .erasure import Erasure, person_to_erase
        from .namesakes import refusal

        person = person_to_erase(id, app)
        self._across_takeover(lambda: self.get(self.orchestrator.status()))
        erasure = Erasure(self, person, whoami(), states)
        if erasure.namesakes and not (namesakes or dry_run):
            raise refusal(erasure.shared, person, "namesakes=True")
        # An erasure would also remove the details by which a person decides whether such an effect has happened.
        return erasure.report(reason, with_mentions=mentions, dry_run=dry_run or erasure.has_doubts)

    # The registry ---------------------------------------------------------------------------------------------------

    def rebuild_reputations(self) -> int:
        """Rebuild reputations from the journals of all finished runs. Returns the number of runs."""
        return self.get(self.registry.rebuild())

    def announce(self, card: Mapping[str, Any]) -> Announced:
        return self.get(self.registry.announce(card=msgspec.json.encode(card), by=whoami()))

    def _newest(self, name: str) -> str:
        """Qualify a type or an address with the code digest of its newest version, unless it already has a digest."""
        from aip.actors.records.name_resolution import resolve

        return escaped(name) if "@" in name.partition("/")[0] else resolve(escaped(name), self.types())

    def _full(self, address: str) -> str:
        """Turn the address `TYPE/KEY` into `TYPE@DIGEST/KEY`, using the code digest of the type's newest version.

        An address keeps its TYPE if it has no KEY, or if the TYPE already has a digest. KEY gets its stored spelling.
        """
        kind, _, key = (address := escaped(address)).partition("/")
        if "@" in kind or not key:
            return address
        from aip.actors.records.name_resolution import resolve

        async def types(reads: Batcher[None, list[TypeRow]]) -> list[TypeRow]:
            return await reads.submit(None)

        return resolve(address, self._across_takeover(lambda: self.get(types(self._type_reads))))

    @per_start
    def _type_reads(self) -> Batcher[None, list[TypeRow]]:
        """Lets the threads that resolve names at the same time share one request to the registry."""
        from ..runtime.batcher import Batcher

        registry = self.registry

        async def read(waiting: list[None]) -> list[list[TypeRow]]:
            return [await registry.types()] * len(waiting)

        return Batcher(read, lambda _: 0)

    # Runs -----------------------------------------------------------------------------------------------------------

    def _spec_of(self, plan: PlanSource, inputs: Json | None, by: str = "", **more: Any) -> RunSpec:
        from .deployment.plan_source import spec_of

        return spec_of(self, plan, inputs, by, **more)

    def _rehearse(self, plan_path: Path, inputs: Json | None, options: Json) -> str:
        from .deployment.rehearsal import rehearsal_of

        spec = self._spec_of(plan_path, inputs, is_confined=not options.get("allow_side_effects"))
        return self.submit_spec(rehearsal_of(self.home, spec, options))

    def _submit(
        self,
        plan_path: PlanSource,
        inputs: Json,
        key: str,
        by: str,
        rank_by: str,
        update: bool,
        force: bool,
        finish_old: bool,
    ) -> str:
        from aip.actors.records.run_spec import for_named_person

        from ..compute.bundle import removed_if_refused
        from .deployment.idempotency import first_run
        from .deployment.unreplicated_data import data_warnings

        options = {"idempotency_key": key, "rank_by": rank_by, "is_update": update, "force": force}
        spec = for_named_person(self._spec_of(plan_path, inputs, by, **options))
        warn(*data_warnings(self.home, spec))
        with removed_if_refused(self.home, spec.bundle):
            if update:
                return self.submit_spec(spec, update=True, force=force, finish_old=finish_old)
            return first_run(self.home, spec, self.submit_spec(spec, force=force))

    def submit_spec(
        self,
        spec: RunSpec,
        *,
        update: bool = False,
        of_others: bool = True,
        force: bool = False,
        finish_old: bool = False,
    ) -> str:
        """Submit a prepared run, and return its id.

        With `update`, the run replaces a running service. If `of_others` is false, both must have the same submitter.
        """
        if update and (self.watches_updates or finish_old):
            spec = self._check_update(spec, force, finish_old)
        elif (
            not (update or spec.rehearsal)
            and spec.serves
            and self.get(self.shard.knows_service(spec.project, spec.plan))
        ):
            from .deployment.update_check import check_release

            subject = "the submission is refused, since it"
            warn(*check_release(self.home, spec, (), subject, force=force).warnings)
        if not spec.rehearsal:
            from .deployment.keyed_agents import continue_keyed_agents

            continue_keyed_agents(self, spec, force=force or not self.watches_updates, is_update=update)
        if not update:
            from ..orchestration.stored_runs import admission_warnings

            run = self.get(self.orchestrator.submit(spec, self.is_bound, not spec.rehearsal))
            warn(*admission_warnings(self.home, run))
            return run
        return self.get(
            self.orchestrator.update(spec, self.is_bound, of_others, is_watched=self.watches_updates)
        )

    def _check_update(self, spec: RunSpec, force: bool, finish_old: bool) -> RunSpec:
        from .deployment.update_check import checked_update

        spec, warnings = checked_update(self.home, spec, force, finish_old)
        warn(*warnings)
        return spec

    @per_start
    def _runs(self) -> LiveRuns:
        from .local_runs import LiveRuns

        return LiveRuns(self, blocks=self._blocks)

    @property
    def _run_list(self) -> RunList:
        """The index that lists runs by page and counts them. Other modules get it through `stored_runs.listing.run_list`."""
        return self._runs._run_list

    watch = forwarded(PlatformAPI.watch, "_runs")
    events = forwarded(PlatformAPI.events, "_runs")
    logs = forwarded(PlatformAPI.logs, "_runs")

    def views(self, run_id: str) -> Iterator[RunView | None]:
        """Yield views of a run like `watch`, but never stop, since the run may wait for a person, or finish and be retried.

        Yields None after a while without changes, so that the reader can stop.
        """
        return self._runs.views(run_id)

    def _act(self, run_id: str, verb: str, by: str, **details: Any) -> None:
        self._runs.act(run_id, verb, by or whoami(), **details)

    def _waits(self, reader: Reader, query: WaitQuery) -> WaitPage:
        if not stores.has_messages(self.home):
            return {"rows": [], "total": 0, "next": ""}
        return self.get(self.broker.waits(reader, query))

    def _budgets(self, project: str | None = None) -> list[BudgetStatus]:
        return self.get(self.orchestrator.budgets(project))

    def _doubts(self, project: str | None = None, with_closed: bool = False) -> list[Doubt]:
        from aip.actors.clients.shard import all_doubts

        return self.get(all_doubts(self.shard, project, with_closed))

    # Schedules ------------------------------------------------------------------------------------------------------

    def create_schedule(
        self, plan_path: Path | str, inputs: Json, schedule: Schedule, *, by: str = ""
    ) -> ScheduleView:
        """Create a schedule that submits a plan.

        The plan is checked and its code shipped now. Raises `PlanInvalid`, `UsageError`.
        """
        from aip.actors.records.run_spec import for_named_person

        from .deployment.build import prepare_schedule
        from .deployment.keyed_agents import continue_keyed_agents

        check_sent(inputs)
        density = self.record.in_force.density
        spec, declared = prepare_schedule(
            self.home, Path(plan_path), inputs, schedule, by or whoami(), density
        )
        continue_keyed_agents(self, spec)
        return self.get(self.orchestrator.schedule_create(declared, for_named_person(spec)))

    def schedule(self, name: str) -> ScheduleView:
        """Return one schedule, with its next run times and its runs."""
        return self.get(self.orchestrator.schedule_show(name))

    def pause_schedule(self, name: str) -> ScheduleView:
        """Pause a schedule, so that it starts no runs until `resume_schedule`. Runs in progress continue."""
        return self.get(self.orchestrator.schedule_pause(name))

    def resume_schedule(self, name: str) -> ScheduleView:
        """Resume a schedule at its next run time. Times that passed during the pause are skipped."""
        return self.get(self.orchestrator.schedule_resume(name))

    def remove_schedule(self, name: str) -> ScheduleView:
        """Remove a schedule. Its runs are kept, and runs in progress continue."""
        return self.get(self.orchestrator.schedule_remove(name))

    def run_schedule(self, name: str) -> str:
        """Start a run of a schedule now, and return the run's id.

        The client may resend the request if the response is lost. The platform still starts only one run.
        """
        return self.get(self.orchestrator.schedule_run(name, round(time.time(), 3)))

    # Published plans ------------------------------------------------------------------------------------------------

    def publish_plan(self, plan_path: Path | str, *, by: str = "") -> PublishedRow:
        """Check a plan, ship its code, and publish it so that clients can call it as an agent.

        Raises `PlanInvalid`, `UsageError`.
        """
        from .deployment.publish import publish

        return publish(self, Path(plan_path), by or whoami(), self.record.in_force.density)

    def unpublish_plan(self, name: str) -> PublishedRow:
        """Withdraw a published plan. Its runs continue."""
        from .deployment.publish import unpublish

        return unpublish(self, name)

    def published_plans(self) -> list[PublishedRow]:
        """List the published plans with the schemas of their inputs."""
        from .deployment.publish import published

        return published(self)

    # Agents ---------------------------------------------------------------------------------------------------------

    @per_start
    def _calls(self) -> Caller:
        from .local_calls import Caller

        start = self._current()
        caller = Caller(self, start.record)
        start.leaving.push_async_callback(caller.leave)
        return caller

    def _prepared(self, call: CallRequest) -> tuple[CallRequest, Callable[[Any], Any]]:
        # If the call must first deploy its agent class, restart its timeout afterwards: deploying may take minutes.
        if call.deploys:
            call, convert = super()._prepared(call)
            return replace(call, began_s=time.monotonic()), convert
        with time_limit(call.remaining_s + GRACE_S):
            self._await_takeover(of_draining=True)  # A platform that is shutting down refuses new calls.
            return super()._prepared(call)

    def _address(self, target: str) -> str:
        return self._full(self.deploy(Path.cwd(), target) if ":" in target.partition("/")[0] else target)

    def _answer(self, call: CallRequest) -> Any:
        return self.get(self._calls.call(call))

    def _parts(self, call: CallRequest) -> Generator[Any]:
        return self._each(self._calls.stream(call))

    # Messages -------------------------------------------------------------------------------------------------------

    @property
    def chat(self) -> ChatAPI:
        from .local_chat import LocalChat

        return LocalChat(self, lambda: self._calls.owners_chat())  # noqa: PLW0108 - `_calls` changes with a restart

    def console_link(
        self, id: UserId, *, app: str, role: StaffRole, reads_conversations: bool = False, mount: str = "/aip"
    ) -> str:
        """Return a link that signs a member of your staff in to the console of `aip.routes(console=True)`.

        The link works once, within a minute, and signs in for an hour. AIP trusts the arguments, so check the login and the
        permission first (docs/operate/console.md).

        Args:
            id: The application's id of the person, as in `as_user`.
            app: The application's name, as in `as_user`.
            role: `approver`, `viewer`, `operator` or `admin`.
            reads_conversations: Let the person read the conversations of this application's users. Each reading is audited.
            mount: The path or the URL at which the browser reaches `aip.routes`.
        """
        from .console_link import console_link

        return console_link(self, id, app, role, reads_conversations, mount)

    def console_sign_out(self, id: UserId, *, app: str) -> None:
        """Sign a member of your staff out of the console in all browsers, and revoke their unused links.

        Call it when the person signs out of your application, or loses their permission. The arguments are those of
        `console_link`. It does nothing for a person who is not signed in.
        """
        from .console_link import console_sign_out

        console_sign_out(self, id, app)

    @per_start
    def _projects(self) -> ProjectStore:
        from ..governance.projects import ProjectStore

        return ProjectStore(self.home)

    def _send(self, sent: Sent) -> str:
        is_repeated = self._follows_takeovers
        if is_repeated and not sent.idempotency_key:
            sent = msgspec.structs.replace(sent, idempotency_key=MADE_UP + os.urandom(16).hex())

        def send() -> str:
            (id,) = self._send_all([sent])
            if isinstance(id, AIPError):
                raise id
            return id

        return self._across_takeover(send) if is_repeated else send()

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        return self._send_all([Sent(**fields) for fields in messages])

    def _send_all(self, messages: list[Sent]) -> list[str | AIPError]:
        if (
            self._databases
        ):  # The messages would otherwise wait behind earlier ones, before the platform could refuse them.
            refuse_if_stalled(self.home.root)
        return self._calls.send(messages)

    def _failures(self, chosen: Selection, project: str | None = None) -> list[FailureRow]:
        if not stores.has_messages(self.home):
            return []
        return self.get(self.broker.failures(chosen, project))

    def _answer_as(self, by: str, id: str, answers: Mapping[str, Any]) -> MessageView:
        return self.get(self.broker.answer(id, answers, by=by))

    def waiting_messages(
        self, by: str = "", role: str = "", project: str | None = None
    ) -> list[WaitingMessage]:
        """List the approvals and questions that messages and calls wait for, oldest first.

        `mine` is true for the items that this person may decide or answer.
        """
        if not stores.has_messages(self.home):
            return []
        return self.get(self.broker.waiting(by or whoami(), role, project))

    def decide_message(
        self,
        id: str,
        approval: str,
        approve: bool = True,
        *,
        comment: str = "",
        by: str = "",
        role: str = "",
        arguments: Json | None = None,
    ) -> MessageDecision:
        """Approve or deny the `approval` that `waiting_messages` names for a message. `role` is as in `decide`.

        Raises `Denied` if the person is not an approver, and `UsageError` if the decision is late or repeated.
        """
        return self.get(
            self.broker.decide(
                id, approval, approve, by or whoami(), role, comment=comment, arguments=arguments
            )
        )

    # Money ----------------------------------------------------------------------------------------------------------

    def transfer(self, source: str, target: str, usd_micro: int, purpose: str = "", id: str = "") -> Receipt:
        """Durably move money between two projects' accounts in the platform's ledger, and return the payer's balance.

        Args:
            source: The project that pays.
            target: The project that is paid.
            usd_micro: The amount in millionths of a dollar.
            purpose: A text that appears in both projects' account statements.
            id: An idempotency key. Pass the same `id` in a retry, so that the payment is made only once.
        """

        async def pay() -> Receipt:
            return await self.bank.pay(source, target, usd_micro, by=whoami(), purpose=purpose, id=id)

        return self.get(pay())

    # Deployment -----------------------------------------------------------------------------------------------------

    def deploy(
        self,
        folder: Path | str | type[Agent],
        target: str | type[Agent] = "",
        isolation: Isolation | str | None = None,
        *,
        force: bool = False,
    ) -> str:
        """Deploy an agent class outside of any plan, and return the address of one instance.

        Args:
            folder: The folder with the class's code, which is shipped as it is now. Or the class itself, also one of a notebook.
                The agents of that class's earlier deployments then move to it, as with `upgrade`.
            target: `module:Class` in that folder, or `module:Class/key`; after a class, only the key. It defaults to `any`.
            isolation: Where the instances run, like `isolation` in a plan. By default they share a cell with other agents.
            force: Move the agents to a class although their stored work, states or keys do not fit it.
        """
        from .deployment.single_class import deploy

        return deploy(self, folder, target, isolation, force=force)

    def upgrade(
        self,
        folder: Path | str,
        entry: str = "",
        *,
        drain: bool = False,
        share: int | None = None,
        watch_s: float = 0.0,
        back: bool = False,
        state: Literal["now", "before"] = "now",
        project: str = "",
        force: bool = False,
    ) -> list[UpgradeRow]:
        """Move deployed agents to the current code in `folder`. Agents that belong to a run are not upgraded.

        Returns one row per class. A row has the class (`agent`), its older versions (`from`), the new version (`to`) and
        `share`. It also has three counts of agents. `moved` agents have moved. `kept` agents already had a state in the new
        version. `at_work` agents will move after their current turn.

        Args:
            folder: The folder with the new code, or the URL of a repository whose current signed release is used.
            entry: The class to upgrade, as `module:Class`; by default every agent class in `folder`.
            drain: Wait until the agents that are in a turn have moved too.
            share: The percentage of the agents that move, as a canary. By default 100, or 10 with `watch_s`.
            watch_s: For how many seconds to compare the canary's turns with the old version's. Afterwards all agents move to
                the new version, or the upgrade is rolled back. The method `trial` reports the outcome.
            back: Roll back the last upgrade.
            state: The agents' state after a rollback: `now` keeps the current state, `before` restores the pre-upgrade state.
            project: Upgrade the agents of this project instead of the platform owner's.
            force: Upgrade although the check finds stored work, states or keys that do not fit.
        """
        from ..governance.projects import DEFAULT
        from .deployment import upgrade
        from .deployment.releases.source import code_of

        if state not in ("now", "before"):
            raise UsageError(f"a rollback has no state {state!r:.40}", hint="use now or before")
        before, project = state == "before", "" if project == DEFAULT else project
        if back:
            return upgrade.take_back(
                self, Path(folder), entry, before=before, drain=drain, project=project, by=whoami()
            )
        if share is None:
            share = upgrade.WATCHED_SHARE if watch_s else 100
        watch = upgrade.WatchFor(watch_s, before) if watch_s else None
        with code_of(self.home, folder) as code:
            return upgrade.upgrade(
                self,
                code,
                entry,
                drain=drain,
                share=share,
                watch=watch,
                project=project,
                by=whoami(),
                force=force,
            )

    def trial(self, version: str) -> TrialView:
        """Return the status of a canary upgrade, which tries a new version on some of the agents first.

        `version` is the `to` field of a row from `upgrade`.

        The result's `state` is `watched` while the canary is observed, which lasts until `until_s`. It then becomes `all` (all
        agents moved), `back` (rolled back) or `stays` (a person must decide). `verdict` says why the observation ended. `new`
        counts the `turns` and `failures` of the new version, and `before` those of the old version.
        """
        return self.get(self.shard.trial(version))

    # Governance -----------------------------------------------------------------------------------------------------

    def kill(
        self, target: str, reason: str = "", by: str = "", level: str = "terminate", rate: float = 0.0
    ) -> OrderView:
        """Issue a kill order, which is durable and in force on return, even if no actor is alive.

        With a database, the result also has `obeyed` and `unsettled`, as that of `aip kill -o json` does.

        Args:
            target: As for `aip kill`.
            level: From mild to strict: `throttle`, `pause`, `quarantine`, `drain`, `terminate`, `revoke`, `lockdown`.
            rate: Turns per second, for `throttle`.
        """
        from .kill_switch import kill_switch

        issued, enforced = kill_switch(self._unloaded_home, by or whoami()).issue(target, reason, level, rate)
        is_local = enforced.keys() == {"unsettled"}
        return cast("OrderView", {**msgspec.to_builtins(issued), **({} if is_local else enforced)})

    def lift(self, target: str, by: str = "") -> OrderView:
        """Revoke a kill order, if one signature is enough. Raises `ResetRefused` if several are needed."""
        from .kill_switch import kill_switch

        operator = (by or whoami()).removeprefix("user:")
        return kill_switch(self._unloaded_home, f"user:{operator}").lift(target, "lifted", operator)

    def submit_reset(self, signed: SignedReset) -> OrderView:
        """Lower or revoke a kill order by submitting a signed reset document."""
        return LocalSession(self).kill_switch().submit_reset(signed)
