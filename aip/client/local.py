"""The client on the platform's own machine: `connect()` starts or finds the platform, `Platform` talks to it.

The methods are synchronous. An event loop in a thread of its own sends the requests, over the platform's Unix sockets, so a
client does not import Ray. `Platform.call` sends messages as the principal `client/…`, which pass the same guard as an agent's.

Finished runs are read from their files (`StoredRuns`) and need no platform.

Every command waits for the imports of this module. So methods import what only they need: the start of a platform, the check
and the code of plans, and the cell with which a client calls agents.
"""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import os
import random
import threading
import time
from collections.abc import (
    AsyncGenerator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import cached_property
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar

import msgspec

from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.ipc.peers import Peers
from aip.actors.records.platform import PlatformRecord, check_client_version
from aip.actors.records.running import find, sockets_of

from ..errors import AIPError, NotFound, PlatformUnavailable, UsageError
from ..governance.kill import Fence, KillOrder, Level
from ..ids import is_channel, project_of
from ..orchestration.run_lifecycle import ENDED
from ..settings import Home
from ..stored_runs import (
    has_begun,
    last_view,
    last_view_changed,
    log_lines,
    stored_events,
    stored_files,
    stored_logs,
    stored_run,
)
from .interface import OnQuestion, PlatformAPI, Sent, TaskReader, answering, answering_parts

if TYPE_CHECKING:
    from aip.actors.clients.bank import BankClient
    from aip.actors.clients.broker import BrokerClient
    from aip.actors.clients.client_cell import ClientCell
    from aip.actors.clients.registry import RegistryClient
    from aip.actors.clients.shard import ShardClient
    from aip.actors.launch.ray_head import LaunchOptions
    from aip.actors.records.run_spec import RunSpec

    from ..orchestration.plan import Isolation
    from ..orchestration.schedules import Schedule
    from ..runtime.credential import Claims
    from ..runtime.transcript_reader import TranscriptReader
    from ..stored_runs.index import RunIndex
    from ..stored_runs.listing import RunList
    from ..telemetry.metrics import Measure
    from .chat import ChatAPI

T = TypeVar("T")

LONG_POLL_S = 10.0
LINE_TIMEOUT_S = 30.0
# Of a request to an actor. Calls to agents are messages, with deadlines of their own.
ANSWER_TIMEOUT_S = 120.0
NODE_TIMEOUT_S = 5.0  # A busy node answers within it; a frozen or unreachable one delays an answer no longer.
FOLLOW_EVERY_S = 0.2
STARTING_POLL_S = 0.02  # Until a run's process has a socket. Each poll looks for two files.
VIEWS_PAUSE_S = 0.05
CHANGES_PAUSE_S = 0.25  # A person reads no faster.
LEAVE_S = 1.0  # A reader of `views` who has left is noticed after it.
# These wait for a person or for calls; after a while such a run has no process.
WAITING = frozenset({"held", "paused", "serving"})

_encode = msgspec.msgpack.Encoder().encode


def connect(
    home: Home | Path | str | None = None,
    *,
    start: bool = False,
    on_progress: Callable[[str], None] | None = None,
    options: LaunchOptions | None = None,
    idle_stop_s: float | None = None,
) -> Platform:
    """Connect to the platform of this data directory. With `start`, start one if none runs. Raises `PlatformUnavailable`."""
    home = Home.find(home)
    say = on_progress or (lambda _: None)
    home.make()
    record = find(home)
    is_new = record is None
    if record is None:
        if not start:
            raise PlatformUnavailable(f"no platform runs in {home.root}")
        from aip.actors.launch import launcher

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
        platform.ask("orchestrator", "expect")  # Restarts its idle timer, which may be about to expire.
    if start:
        _await_audit_log(platform, is_new=is_new)
    return platform


def _await_audit_log(platform: Platform, *, is_new: bool) -> None:
    """Raise `PlatformUnavailable` if the audit log cannot start. A platform that was started for this is ended again."""
    try:
        platform.ask("orchestrator", "audited")
    except PlatformUnavailable:
        platform.close()
        if is_new:
            from aip.actors.launch import launcher

            launcher.stop(platform.home)
        raise


class _ProgramPeers(Peers):
    """A program's connections: it waits neither for a process that hangs, nor for a platform that has ended."""

    def __init__(self, home: Home, sockets: Path) -> None:
        super().__init__(sockets)
        self._home = home

    async def request(self, name: str, method: str, payload: bytes = b"") -> bytes:
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return await super().request(name, method, payload)
        except TimeoutError:
            raise PlatformUnavailable(f"{name} received {method} and did not answer in time") from None

    def _give_up(self, name: str, timeout_s: float, is_late: bool) -> PlatformUnavailable | None:
        if is_late or find(self._home) is None:
            return PlatformUnavailable(f"{name} of the platform in {self._home.root} does not answer")
        return None


class Platform(PlatformAPI):
    """The running platform of this machine. Use it as a context manager, or `close()` it; the platform itself stays up."""

    def __init__(self, home: Home, record: PlatformRecord) -> None:
        self.home = home
        self.record = record
        self.is_bound = False  # Whether quotas of projects apply: to a gateway, which acts for others.
        self._sockets = sockets_of(record)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="aip-client", daemon=True)
        self._thread.start()
        self.peers: Peers = _ProgramPeers(home, self._sockets)
        self.orchestrator = OrchestratorClient(self.peers)
        self._cell: ClientCell | None = None
        self._joining = asyncio.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        if self._loop.is_running():
            self.get(self._leave())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(5.0)
            self._loop.close()

    async def _leave(self) -> None:
        if self._cell is not None:
            await self._cell.leave()
        # Other threads may wait for answers, and would wait for ever for those of a loop that has stopped.
        waiting = asyncio.all_tasks() - {asyncio.current_task()}
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        self.peers.close()

    # Requests -------------------------------------------------------------------------------------------------------

    def get(self, request: Coroutine[Any, Any, T]) -> T:
        """Wait for a request of one of the clients below: `platform.get(platform.broker.cancel(id))`."""
        future = asyncio.run_coroutine_threadsafe(request, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @cached_property
    def broker(self) -> BrokerClient:
        from aip.actors.clients.broker import BrokerClient

        return BrokerClient(self.peers)

    @cached_property
    def registry(self) -> RegistryClient:
        from aip.actors.clients.registry import RegistryClient

        return RegistryClient(self.peers)

    @cached_property
    def shard(self) -> ShardClient:
        from aip.actors.clients.shard import ShardClient

        return ShardClient(self.peers)

    def ask(self, name: str, method: str, timeout_s: float = LINE_TIMEOUT_S, /, **arguments: Any) -> Any:
        """Call a method of one of the platform's own actors by name, unchecked. For earlier programs: AIP uses `get`."""
        answer = self.get(self.peers.request_with_retry(name, method, _encode(arguments), timeout_s))
        return msgspec.msgpack.decode(answer or b"\xc0")

    def answers(self) -> bool:
        """Whether the orchestrator responds."""
        try:
            self.ask("orchestrator", "ping", 0.0)
        except PlatformUnavailable:
            return False
        return True

    # State ----------------------------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        from aip.actors.records.processes import process_costs

        from ..governance.kill.nodes import NodeReports, node_states

        status: dict[str, Any] = self.ask("orchestrator", "status")
        processes = [
            {
                "role": use.role,
                "pid": use.pid,
                "rss_bytes": use.rss_bytes,
                "pss_bytes": use.pss_bytes,
                "cpu_s": use.cpu_s,
                "ray": use.is_ray,
            }
            for use in process_costs(self.home)
        ]
        record = self.record
        last_reports = NodeReports(self.home.state / "kill").nodes()
        return {
            **status,
            "nodes": node_states(last_reports, status["nodes"]),
            "address": record.address,
            "is_guest": record.is_guest,
            "dashboard_url": record.dashboard_url,
            "processes": processes,
            "runs": self._run_list.counts(),
        }

    def agents(self, run: str | None = None) -> list[dict[str, Any]]:
        return [agent for found in self._each_cell("agents", run=run or "") for agent in found]

    def agent(self, address: str) -> dict[str, Any]:
        try:
            full = self._full(address)
        except NotFound:
            full = address  # A client's own agent has no deployed type.
        full = (
            self.ask("checkpoint-0", "successor", agent=full) or full
        )  # It may be on trial with a newer version.
        for found in self._each_cell("agent", address=full):
            if found is not None:
                answer: dict[str, Any] = found
                return answer
        raise NotFound(
            f"{address} is not in memory",
            hint="the first message to an agent activates it; see `aip agents list`",
        )

    def card(self, address: str) -> dict[str, Any]:
        from aip.actors.serving.issuer import issuer_of

        return issuer_of(self.home).card(address)

    def _each_cell(self, method: str, **arguments: Any) -> Iterator[Any]:
        """The answers of all cells, and of clients that host agents."""
        membership = self.ask("orchestrator", "membership")
        members = [cell["cell_id"] for pool in membership["pools"].values() for cell in pool]
        cells = [name for name in members if name.startswith("cell-")]  # Not the runs that serve calls.
        for cell in (*cells, *self.ask("orchestrator", "client_cells")):
            with contextlib.suppress(PlatformUnavailable):
                yield self.ask(cell, method, 2.0, **arguments)

    def breakers(self) -> list[dict[str, Any]]:
        """Every circuit breaker that is not closed, with its cell."""
        return [circuit for found in self._each_cell("breakers") for circuit in found]

    def metrics(self) -> dict[str, list[Measure]]:
        """Every metric series, by node (`aip.telemetry.metrics`)."""
        from ..telemetry.metrics import Measure

        return {node: [Measure(*one) for one in report["series"]] for node, report in self._each_node()}

    def processes(self) -> list[dict[str, Any]]:
        """The actors of every node, with their memory and CPU time. `status` has Ray's own processes, of this machine only."""
        return [{**one, "node": node} for node, report in self._each_node() for one in report["processes"]]

    def exporters(self) -> dict[str, str]:
        """The `host:port` at which Prometheus scrapes each node."""
        return {node: report["exporter"] for node, report in self._each_node()}

    def _each_node(self) -> Iterator[tuple[str, dict[str, Any]]]:
        supervisors = self.ask("orchestrator", "status")["tree"]["children"]
        names = [node["name"] for one in supervisors if one["name"] == "nodes" for node in one["children"]]
        reports = self.get(self._reports_of(names))
        return ((name, report) for name, report in zip(names, reports, strict=True) if report is not None)

    async def _reports_of(self, nodes: list[str]) -> list[Any]:
        """Ask all nodes at once; None for each that does not answer."""

        async def one(name: str) -> Any:
            try:
                async with asyncio.timeout(NODE_TIMEOUT_S):
                    return msgspec.msgpack.decode(
                        await self.peers.request_with_retry(name, "metrics", b"", NODE_TIMEOUT_S)
                    )
            except (TimeoutError, PlatformUnavailable):
                return None

        return await asyncio.gather(*map(one, nodes))

    def types(self, *, schemas: bool = False) -> list[dict[str, Any]]:
        types: list[dict[str, Any]] = self.ask("registry", "types", schemas=schemas)
        return types

    def reputations(self, project: str = "", person: str = "") -> list[dict[str, Any]]:
        """The reputations of agents as seen by one person, by default the platform's owner."""
        found: list[dict[str, Any]] = self.ask("registry", "reputations", project=project, person=person)
        return found

    def reputation(self, name: str, person: str = "") -> dict[str, Any]:
        found: dict[str, Any] = self.ask("registry", "reputation", agent=self._named(name), person=person)
        return found

    def rebuild_reputations(self) -> int:
        """Read the evidence of all ended runs again from their journals. Returns their number."""
        count: int = self.ask("registry", "rebuild")
        return count

    # The project and the person are those for whom a gateway asks.

    def find_agents(
        self, words: str = "", capability: str = "", limit: int = 10, project: str = "", person: str = ""
    ) -> list[dict[str, Any]]:
        wanted = {"words": words, "capability": capability, "limit": limit}
        found: list[dict[str, Any]] = self.ask("registry", "search", **wanted, project=project, person=person)
        return found

    def announce(self, card: Mapping[str, Any]) -> dict[str, Any]:
        known: dict[str, Any] = self.ask("registry", "announce", card=msgspec.json.encode(card), by=whoami())
        return known

    def heartbeat(self, agent: str) -> dict[str, Any]:
        known: dict[str, Any] = self.ask("registry", "heartbeat", agent=agent)
        return known

    def withdraw(self, agent: str) -> None:
        self.ask("registry", "withdraw", agent=agent, by=whoami())

    def outside_card(self, agent: str) -> dict[str, Any]:
        card: dict[str, Any] = msgspec.json.decode(self.ask("registry", "outside_card", agent=agent))
        return card

    # Runs -----------------------------------------------------------------------------------------------------------

    def submit(
        self,
        plan_path: Path | str,
        inputs: dict[str, Any],
        *,
        idempotency_key: str = "",
        by: str = "",
        rank_by: str = "measured",
        update: bool = False,
    ) -> str:
        from ..deployment.build import prepare, read_plan
        from ..deployment.idempotency import first_run

        plan_path = Path(plan_path)
        folder = plan_path.resolve().parent
        source = read_plan(plan_path)
        spec = prepare(
            self.home,
            source,
            str(plan_path),
            folder,
            inputs,
            idempotency_key=idempotency_key,
            by=by or whoami(),
            rank_by=rank_by,
            density=self.record.in_force.density,
        )
        if update:
            return self.submit_spec(spec, update=True)
        return first_run(self.home, spec, self.submit_spec(spec))

    def submit_spec(self, spec: RunSpec, *, update: bool = False, of_others: bool = True) -> str:
        """Submit a prepared run. Without `of_others`, an update is limited to services of the same person."""
        if spec.plans or any(not use.spec.code_root for use in spec.pools):
            from ..deployment.own_agents import continue_own_agents

            continue_own_agents(self, spec)
        plain = msgspec.to_builtins(spec, builtin_types=(bytes,))
        method, more = ("update", {"of_others": of_others}) if update else ("submit", {})
        run: str = self.ask("orchestrator", method, spec=plain, is_bound=self.is_bound, **more)
        return run

    def run(self, run_id: str) -> dict[str, Any]:
        view = self._live(run_id, -1, 0.0)
        if view is None:
            view = stored_run(self.home, run_id)
        slots = None if view["state"] in ENDED else self._slots_of(run_id)
        return {**view, "slots": slots} if slots else view

    def _slots_of(self, run_id: str) -> dict[str, Any] | None:
        """What a run waits for or pays on nodes of a kind; None for most runs."""
        from aip.actors.records.run_spec import ownership

        if not ownership(self.home, run_id).demand.kinds:
            return None
        found: dict[str, Any] | None = self.ask("orchestrator", "slots_of", run=run_id)
        return found

    def _live(self, run_id: str, after: int, wait_s: float) -> dict[str, Any] | None:
        """The view that the run's own process gives; None if it has no process."""
        return self._ask_run(run_id, "view", after=after, wait_s=wait_s)

    def _ask_run(self, run_id: str, method: str, /, **arguments: Any) -> dict[str, Any] | None:
        """The answer of the run's own process; None if it has no process."""
        if not self.peers.socket(f"run-{run_id}").exists():
            return None
        try:
            answer: dict[str, Any] = self.ask(f"run-{run_id}", method, 0.0, **arguments)
        except PlatformUnavailable:
            return None
        return answer

    def runs(self, only: Callable[[str], bool] = lambda run: True) -> list[dict[str, Any]]:
        """A short view of each run, newest first. An active run's comes from its process."""
        return self._run_index.rows(only, self._short_views())

    @property
    def _run_list(self) -> RunList:
        """Pages and counts of runs, which do not read them all. Others get it by `aip.stored_runs.listing.run_list`."""
        from ..stored_runs.listing import RunList

        return RunList(self.runs, self.home, lambda runs: self._run_index.rows_of(runs, self._short_views()))

    def _short_views(self) -> Callable[[str], dict[str, Any] | None]:
        active = set(self.ask("orchestrator", "status")["active_runs"])
        return lambda run: self._ask_run(run, "short") if run in active else None

    @cached_property
    def _run_index(self) -> RunIndex:
        from ..stored_runs.index import RunIndex

        return RunIndex(self.home, keeps=True)

    def watch(self, run_id: str) -> Iterator[dict[str, Any]]:
        version, began, waiting_since, is_asleep = -1, 0.0, time.monotonic(), False
        while True:
            view = self._live(run_id, version, LONG_POLL_S)
            now = time.monotonic()
            if view is None:
                last = last_view(self.home, run_id)
                if last is not None and last["state"] in ENDED | WAITING:
                    yield last
                    return
                if find(self.home) is None:
                    raise PlatformUnavailable(
                        f"the platform in {self.home.root} has ended",
                        hint=f"run {run_id} continues when it starts again: aip up",
                    )
                if last is not None and last.get("wakes_at_s") is not None:  # It sleeps, without a process.
                    if not is_asleep:
                        yield last
                    version, waiting_since, is_asleep = -1, now, True
                    self.ask("orchestrator", "expect")  # Keeps the platform up for a waiting program.
                    time.sleep(CHANGES_PAUSE_S)
                    continue
                if not has_begun(self.home, run_id) and self._is_queued(run_id):
                    waiting_since = now
                if now - waiting_since > LINE_TIMEOUT_S * 2:
                    raise PlatformUnavailable(f"the process of run {run_id} did not restart")
                time.sleep(STARTING_POLL_S)
                continue
            waiting_since, began, is_asleep = now, began or now, False
            if view["version"] != version:
                version = view["version"]
                yield view
            if view["state"] in ENDED | WAITING:
                return
            # A short run is over before a pause would be; a long one has about ten views a second.
            time.sleep(min(VIEWS_PAUSE_S, (now - began) / 10))

    def views(self, run_id: str) -> Iterator[dict[str, Any] | None]:
        """Like `watch`, but never ends by itself: the run may wait for a person, or end and be retried.

        Yields None after a while without changes, so that the reader can stop.
        """
        version, written = -1, -1  # Of the process's view, and of the last view that it left.
        while True:
            view = self._live(run_id, version, LEAVE_S)
            if view is not None:
                is_new, version, written = view["version"] != version, view["version"], -1
            else:
                at = last_view_changed(self.home, run_id)
                is_new, version, written = at != written, -1, at
                if is_new:
                    view = self.run(run_id)
                elif find(self.home) is None:
                    raise PlatformUnavailable(f"the platform in {self.home.root} has ended")
            yield view if is_new else None
            time.sleep(CHANGES_PAUSE_S)

    def _is_queued(self, run_id: str) -> bool:
        """Whether a run without a process may be waiting for slots (`actors/root/run_queue.py`)."""
        from aip.actors.records.run_spec import ownership

        return bool(ownership(self.home, run_id).demand.slots)

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[dict[str, Any]]:
        while True:
            last = after
            for event in stored_events(self.home, run_id, after):
                after = event["index"]
                yield event
            if not follow or (after == last and self.run(run_id)["state"] in ENDED):
                return
            time.sleep(FOLLOW_EVERY_S)

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[dict[str, Any]]:
        place = None
        while True:
            ended = follow and self.run(run_id)["state"] in ENDED
            for end, line in log_lines(self.home, run_id, place):
                place = end
                if task is None or line["task"] == task:
                    yield line
            if not follow or ended:
                return
            time.sleep(FOLLOW_EVERY_S)

    def files(self, run_id: str) -> dict[str, str]:
        return stored_files(self.home, run_id)

    def task(self, run_id: str, task: str, unit: int | None = None) -> dict[str, Any]:
        return StoredRuns(self.home).task(run_id, task, unit)

    def transcripts(
        self, *, run: str = "", task: str = "", agent: str = "", limit: int = 50, before: str = ""
    ) -> dict[str, Any]:
        """A page of the transcripts of durable work, the latest first (docs/guides/transcripts.md)."""
        return _transcripts(self.home).transcripts(
            run=run, task=task, agent=agent, limit=limit, before=before
        )

    def transcript(self, id: str, *, whole: bool = False) -> dict[str, Any]:
        """The attempts and steps of a piece of work."""
        return _transcripts(self.home).transcript(id, whole=whole)

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None:
        self._act(run_id, "cancel", by, reason=reason)

    def pause(self, run_id: str, by: str = "") -> None:
        self._act(run_id, "pause", by)

    def resume(
        self,
        run_id: str,
        budget: dict[str, int] | None = None,
        by: str = "",
        *,
        current_code: bool = False,
    ) -> None:
        """Continue a paused run. With `current_code` its agents use the code that is in the plan's folder now."""
        self._act(run_id, "resume", by, current_code=current_code, budget=budget or {})

    def decide(
        self,
        run_id: str,
        task: str,
        approve: bool,
        by: str = "",
        comment: str = "",
        role: str = "",
        *,
        answer: Any = None,
    ) -> None:
        """Decide a gate, or give the `answer` to a question of an agent.

        `role` is the person's role in the run's project; without it, it is looked up.
        """
        self._act(run_id, "decide", by, task=task, approve=approve, comment=comment, role=role, answer=answer)

    def approvals(self, *, all: bool = False) -> list[dict[str, Any]]:
        """This person's open approvals and questions, in runs and messages; with `all` also those of others."""
        from . import approvals

        found = approvals.waiting(self.home, self._run_list.unfinished(), self.waiting_messages(), whoami())
        return [row for row in found if all or row["mine"]]

    def decide_approval(
        self, id: str, approve: bool = True, *, comment: str = "", answer: Any = None
    ) -> dict[str, Any]:
        """Approve or deny what waits under an id of `approvals`, or give the `answer` to its question."""
        from . import approvals

        return approvals.decide(self, id, approve, comment=comment, answer=answer, by=whoami())

    def retry(
        self, run_id: str, task: str, by: str = "", *, all: bool = False, current_code: bool = False
    ) -> None:
        """Run a task again, and all tasks that depend on it; `current_code` as in `resume`.

        In a `for_each` task, only unfinished items run again. With `all`, or if all have finished, every item does.
        """
        self._act(run_id, "retry", by, current_code=current_code, task=task, all=all)

    def _act(
        self, run_id: str, verb: str, by: str = "", *, current_code: bool = False, **details: Any
    ) -> None:
        """Send a person's action to the run's process, which is started again if the run has ended."""
        stored_run(self.home, run_id)  # Raises `NotFound`.
        view = self.run(run_id)
        state = view["state"]
        if state in ENDED and verb != "retry":
            raise UsageError(
                f"run {run_id} has ended: {state}", hint=f"run a task again: aip retry {run_id}/TASK"
            )
        fresh = None
        if current_code:
            from ..deployment.upgrade import with_current_code

            fresh = with_current_code(self.home, view, details.get("task", ""), self.record.in_force.density)
        usd_micro = (details.get("budget") or {}).get("usd_micro")
        self._revive(run_id, verb, usd_micro)
        if fresh is not None:
            spec = msgspec.to_builtins(fresh, builtin_types=(bytes,))
            self.ask("orchestrator", "recode", spec=spec, by=by or whoami())
            self._revive(run_id, verb, usd_micro)  # `recode` replaced the run's process.
        self.ask(f"run-{run_id}", "act", verb=verb, by=by or whoami(), **details)

    def _revive(self, run_id: str, verb: str, usd_micro: int | None) -> None:
        """Start the run's process if it has none. It may have to wait in the queue for slots."""
        from ..projects import RunQueued

        deadline = time.monotonic() + LINE_TIMEOUT_S
        asked = {"run": run_id, "verb": verb, "is_bound": self.is_bound, "usd_micro": usd_micro}
        while True:
            try:
                self.ask("orchestrator", "revive", **asked)
                return
            except RunQueued:
                if self.is_bound or time.monotonic() > deadline:
                    raise  # A gateway must not block a thread: its caller can try again.
            time.sleep(1.0)

    # Schedules ------------------------------------------------------------------------------------------------------

    def create_schedule(
        self, plan_path: Path | str, inputs: dict[str, Any], schedule: Schedule, *, by: str = ""
    ) -> dict[str, Any]:
        """Check a plan and ship its code now; the schedule submits it. Raises `PlanInvalid`, `UsageError`."""
        from ..deployment.schedule import prepare_schedule

        density = self.record.in_force.density
        spec, declared = prepare_schedule(
            self.home, Path(plan_path), inputs, schedule, by or whoami(), density
        )
        return self._schedule(
            "create",
            schedule=msgspec.to_builtins(declared),
            template=msgspec.to_builtins(spec, builtin_types=(bytes,)),
        )

    def schedules(self) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.ask("orchestrator", "schedules")
        return found

    def schedule(self, name: str) -> dict[str, Any]:
        return self._schedule("show", name=name)

    def pause_schedule(self, name: str) -> dict[str, Any]:
        return self._schedule("pause", name=name)

    def resume_schedule(self, name: str) -> dict[str, Any]:
        return self._schedule("resume", name=name)

    def remove_schedule(self, name: str) -> dict[str, Any]:
        return self._schedule("remove", name=name)

    def run_schedule(self, name: str) -> str:
        """Start one run of a schedule now; the run's id. A request that is repeated after a lost answer starts no second run."""
        run: str = self.ask("orchestrator", "schedule_run", name=name, at=round(time.time(), 3))
        return run

    def _schedule(self, verb: str, **arguments: Any) -> dict[str, Any]:
        shown: dict[str, Any] = self.ask("orchestrator", f"schedule_{verb}", **arguments)
        return shown

    # Published plans ------------------------------------------------------------------------------------------------

    def publish_plan(self, plan_path: Path | str, *, by: str = "") -> dict[str, Any]:
        """Check a plan and ship its code now; clients call it as an agent. Raises `PlanInvalid`, `UsageError`."""
        from ..deployment.publish import publish

        return publish(self, Path(plan_path), by or whoami(), self.record.in_force.density)

    def unpublish_plan(self, name: str) -> dict[str, Any]:
        """Withdraw a published plan. Its runs continue."""
        from ..deployment.publish import unpublish

        return unpublish(self, name)

    def published_plans(self) -> list[dict[str, Any]]:
        from ..deployment.publish import published

        return published(self)

    # Agents ---------------------------------------------------------------------------------------------------------

    def call(
        self,
        target: str,
        capability: str,
        arguments: dict[str, Any] | None = None,
        *,
        timeout_s: float = 60.0,
        idempotency_key: str = "",
        answers: Mapping[str, Any] | None = None,
        on_question: OnQuestion | None = None,
    ) -> Any:
        """Call an agent: `type/key`, or `module:Class[/key]` of the current folder, which is deployed first.

        `on_question` answers what the agent asks (`ctx.question`); None declines. Without it the call raises `InputNeeded`, and
        can be repeated with the `answers` by the questions' ids, and with the same `idempotency_key`.

        Work that needs an approval, or sleeps, raises `ApprovalNeeded` or `Sleeping`, and continues as the message
        `details["message_id"]`. The same call under `details["idempotency_key"]` gets its outcome.
        """
        if ":" in target.partition("/")[0]:
            target = self.deploy(Path.cwd(), target)

        def once(key: str, given: Mapping[str, Any]) -> Any:
            return self.get(
                self._call(self._full(target), capability, arguments or {}, timeout_s, key, given)
            )

        return answering(once, on_question, idempotency_key, answers)

    def stream(
        self,
        target: str,
        capability: str,
        arguments: dict[str, Any] | None = None,
        *,
        timeout_s: float = 60.0,
        idempotency_key: str = "",
        answers: Mapping[str, Any] | None = None,
        on_question: OnQuestion | None = None,
    ) -> Generator[Any, None, None]:
        """The parts of an agent's answer as they come, otherwise as `call`. Closing the generator cancels the call."""
        if ":" in target.partition("/")[0]:
            target = self.deploy(Path.cwd(), target)

        def once(key: str, given: Mapping[str, Any]) -> Iterator[Any]:
            address = self._full(target)
            tenant = project_of(address)
            fields: dict[str, Any] = {"person": _owner_in(tenant), "tenant": tenant, "idempotency_key": key}
            cell = self.get(self._joined())
            return self._each(
                cell.stream(address, capability, arguments or {}, timeout_s, answers=given, **fields)
            )

        return answering_parts(once, on_question, idempotency_key, answers)

    def _each(self, parts: AsyncGenerator[Any, None]) -> Iterator[Any]:
        async def take() -> list[Any]:
            async for part in parts:
                return [part]
            return []

        async def close() -> None:
            with contextlib.suppress(RuntimeError):  # It still runs if Ctrl-C has just cancelled it.
                await parts.aclose()

        try:
            while taken := self.get(take()):
                yield taken[0]
        finally:
            if self._loop.is_running():
                self.get(close())

    async def _call(
        self,
        target: str,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float,
        key: str,
        answers: Mapping[str, Any],
    ) -> Any:
        tenant = project_of(target)
        return await (await self._joined()).call(
            target,
            capability,
            arguments,
            timeout_s,
            person=_owner_in(tenant),
            tenant=tenant,
            idempotency_key=key,
            answers=answers,
        )

    async def _joined(self) -> ClientCell:
        """The cell with which this client sends messages, from the first one on."""
        from aip.actors.clients.client_cell import ClientCell
        from aip.actors.ipc.platform_keys import credentials_of

        async with self._joining:  # Several threads may make the first call.
            if self._cell is None:
                name = f"client-{os.getpid()}-{random.getrandbits(24):06x}"
                cell = ClientCell(
                    self._sockets,
                    name,
                    Fence(self.home.state / "kill"),
                    self.record.in_force,
                    credentials_of(self.home),
                )
                await cell.join()
                self._cell = cell
            return self._cell

    # Messages -------------------------------------------------------------------------------------------------------

    @property
    def chat(self) -> ChatAPI:
        from .chat_client import LocalChat

        return LocalChat(self.get(self._joined()), whoami(), self.get, self._each)

    def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
    ) -> str:
        """Send a durable message to an agent, and return its id once it is on disk."""
        (id,) = self._send([Sent(target, message, capability, idempotency_key)])
        if isinstance(id, AIPError):
            raise id
        return id

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        """Send messages together, each a map with the arguments of `send`: their ids, or the errors that refuse them.

        That is many times faster than one after the other. They are accepted in their order.
        """
        return self._send([Sent(**one) for one in messages])

    def _send(self, messages: Sequence[Sent]) -> list[str | AIPError]:
        fields: dict[str, dict[str, Any] | AIPError] = {}  # By target.
        for target in dict.fromkeys(one.target for one in messages):
            try:
                found = self.deploy(Path.cwd(), target) if ":" in target.partition("/")[0] else target
                address = found if is_channel(found) else self._full(found)
                tenant = project_of(address)
                fields[target] = {
                    "target": address,
                    "person": _owner_in(tenant),
                    "tenant": tenant,
                    "by": whoami(),
                }
            except AIPError as error:
                fields[target] = error
        given = [
            known
            if isinstance(known := fields[one.target], AIPError)
            else {
                **known,
                "message": one.message,
                "capability": one.capability,
                "key": one.idempotency_key,
            }
            for one in messages
        ]

        async def send() -> list[str | AIPError]:
            return await (await self._joined()).send_all(given)

        return self.get(send())

    def messages(self, state: str = "") -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self._ask_broker("messages", state=state)
        return found

    def message(self, id: str) -> dict[str, Any]:
        return self._message("message", id)

    def cancel_message(self, id: str) -> dict[str, Any]:
        return self._message("cancel", id)

    def retry_message(self, id: str) -> dict[str, Any]:
        return self._message("retry", id)

    def answer_message(self, id: str, answers: Mapping[str, Any]) -> dict[str, Any]:
        return self._message("answer", id, answers=answers)

    def waiting_messages(
        self, by: str = "", role: str = "", project: str | None = None
    ) -> list[dict[str, Any]]:
        """The approvals and questions for which messages and calls wait, the oldest first. `mine`: this person is asked."""
        if not (self.home.state / "broker").exists():
            return []
        found: list[dict[str, Any]] = self._ask_broker(
            "waiting", by=by or whoami(), role=role, tenant=project
        )
        return found

    def decide_message(
        self, id: str, approval: str, approve: bool = True, *, comment: str = "", by: str = "", role: str = ""
    ) -> dict[str, Any]:
        """Approve or deny the `approval` that `waiting_messages` names for a message. `role` is as in `decide`.

        Raises `Denied` for a person who is no approver, and `UsageError` for a decision that is late or repeated.
        """
        decision = {"approve": approve, "comment": comment, "by": by or whoami(), "role": role}
        return self._message("decide", id, approval=approval, **decision)

    def take_messages(self, queue: str, count: int = 1, lease_s: float = 60.0) -> list[dict[str, Any]]:
        taken: list[dict[str, Any]] = self._ask_broker("take", queue=queue, count=count, lease_s=lease_s)
        return taken

    def settle_message(self, id: str, lease: str, error: str = "") -> dict[str, Any]:
        return self._message("settle", id, lease=lease, error=error)

    def subscribe(self, topic: str, to: str, capability: str = "") -> dict[str, Any]:
        to = to if is_channel(to) or "://" in to else self._full(to)
        made: dict[str, Any] = self._ask_broker(
            "subscribe", topic=topic, to=to, capability=capability, by=whoami()
        )
        return made

    def unsubscribe(self, topic: str, to: str) -> None:
        to = to if is_channel(to) or "://" in to else self._full(to)
        self._ask_broker("unsubscribe", topic=topic, to=to)

    def subscriptions(self, topic: str = "") -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self._ask_broker("subscriptions", topic=topic)
        return found

    def _message(self, method: str, id: str, **arguments: Any) -> dict[str, Any]:
        shown: dict[str, Any] = self._ask_broker(method, id=id, **arguments)
        return shown

    def _ask_broker(self, method: str, /, **arguments: Any) -> Any:
        """Call a method of the broker, which is started by its first use."""
        self.ask("orchestrator", "want_broker")
        return self.ask("broker", method, **arguments)

    def transfer(
        self, source: str, target: str, usd_micro: int, purpose: str = "", id: str = ""
    ) -> dict[str, Any]:
        """Move money between accounts of the bank, durably: the payer's balance. The same `id` is the same payment."""

        async def pay() -> dict[str, Any]:
            return await self._bank.transfer(source, target, usd_micro, by=whoami(), purpose=purpose, id=id)

        return self.get(pay())

    @cached_property
    def _bank(self) -> BankClient:
        from aip.actors.clients.bank import BankClient

        return BankClient(self.peers)

    def councils(self) -> list[dict[str, Any]]:
        from ..council.store import CouncilStore

        return [msgspec.to_builtins(one) for one in CouncilStore(self.home).all()]

    def council(self, name: str) -> dict[str, Any]:
        found: dict[str, Any] = self.ask("orchestrator", "council_show", council=name)
        return found

    def council_vote(
        self, name: str, number: int, approve: bool, *, comment: str = "", member: str = "", by: str = ""
    ) -> dict[str, Any]:
        vote = {"approve": approve, "by": by or whoami(), "comment": comment}
        found: dict[str, Any] = self.ask(
            "orchestrator", "council_vote", council=name, number=number, member=member or "default", vote=vote
        )
        return found

    def council_decision(self, name: str, number: int) -> dict[str, Any]:
        found: dict[str, Any] = self.ask("orchestrator", "council_decision", council=name, number=number)
        return found

    def statement(self, project: str = "", since: float = 0.0, until: float = 0.0) -> dict[str, Any]:
        self.ask("orchestrator", "want_bank")
        found: dict[str, Any] = self.ask(
            "bank", "statement", project=project or "default", since=since, until=until
        )
        return found

    def deploy(self, folder: Path | str, target: str, isolation: Isolation | None = None) -> str:
        """Deploy `module:Class` of a folder; the address of one of its agents."""
        from ..deployment.build import single
        from ..orchestration.plan import Isolation

        entry, _, key = target.partition("/")
        spec, manifests = single(self.home, Path(folder), entry, isolation or Isolation.CELL)
        self.ask("orchestrator", "declare_pool", spec=msgspec.to_builtins(spec), manifests=manifests)
        return f"{next(iter(spec.types))}/{key or 'any'}"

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
    ) -> list[dict[str, Any]]:
        """Move agents outside of runs to the code that is in a folder now: those of `module:Class`, or of every class there.
        Instead of a folder, the URL of a repository gives its current signed release.

        `share` makes a canary of that percentage of them. With `watch_s` that is 10 by default, and for so many seconds their
        turns are compared with those of the others: then the version gets all agents, or is rolled back (`trial`). `back` rolls
        back the last upgrade. After a rollback the agents keep their current `state`, or get the one from before the upgrade.

        `project` has its agents upgraded instead of the platform owner's.

        One row for each class: `agent`, `from` (older versions), `to`, `share`, `moved` (agents), `kept` (agents that already
        had a state in the new version), `at_work` (agents that move after their turn; `drain` waits for them).
        """
        from ..deployment import upgrade
        from ..deployment.releases import code_of
        from ..projects import DEFAULT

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
                self, code, entry, drain=drain, share=share, watch=watch, project=project, by=whoami()
            )

    def trial(self, version: str) -> dict[str, Any]:
        """The status of a canary (`to` of an upgrade).

        `state`: `watched` (`until_s`), `all` if it got all agents, `back` if it was rolled back, `stays` if a person decides.
        `new` and `before` have the `turns` and `failures` of both versions, `verdict` the reason for the end.
        """
        found: dict[str, Any] = self.ask("checkpoint-0", "trial", successor=version)
        return found

    def _named(self, name: str) -> str:
        """The newest version of a type, or of one of its standing agents."""
        from aip.actors.records.name_resolution import resolve

        return name if "@" in name else resolve(name, self.types())

    def _full(self, address: str) -> str:
        """The address with its code digest: that of the newest version, if none was given."""
        kind, _, key = address.partition("/")
        if "@" in kind or not key:
            return address
        from aip.actors.records.name_resolution import resolve

        return resolve(address, self.types())

    # Governance -----------------------------------------------------------------------------------------------------

    def kill(
        self, target: str, reason: str = "", by: str = "", level: Level = Level.TERMINATE, rate: float = 0.0
    ) -> dict[str, Any]:
        """Issue a kill order, which is durable and in force on return, even if no actor is alive.

        `target` is written as for `aip kill`.
        """
        from ..governance.kill import operations

        meant = operations.meant(self.home, target)
        order = operations.raise_order(self.home, meant, reason, by or whoami(), time.time(), level, rate)
        return plain_order(order)

    def lift(self, target: str, by: str = "") -> dict[str, Any]:
        """Revoke a kill order, if one signature is enough. Raises `ResetRefused` if several are needed."""
        from ..governance.kill import operations

        operator = (by or whoami()).removeprefix("user:")
        meant = operations.meant(self.home, target)
        return plain_order(operations.lift_alone(self.home, meant, "lifted", operator, time.time()))

    def orders(self) -> list[dict[str, Any]]:
        """The kill orders in force."""
        return [plain_order(order) for order in Fence(self.home.state / "kill").orders().standing.values()]


class StoredRuns(TaskReader):
    """The runs of a home, read from their files. Nothing is followed: without a platform no run goes on."""

    def __init__(self, home: Home) -> None:
        self._home = home

    def runs(self) -> list[dict[str, Any]]:
        from ..stored_runs.index import RunIndex

        return RunIndex(self._home).rows()

    @property
    def _run_list(self) -> RunList:
        from ..stored_runs.index import RunIndex
        from ..stored_runs.listing import RunList

        return RunList(self.runs, self._home, RunIndex(self._home).rows_of)

    def run(self, run_id: str) -> dict[str, Any]:
        return stored_run(self._home, run_id)

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[dict[str, Any]]:
        return stored_events(self._home, run_id, after)

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[dict[str, Any]]:
        return stored_logs(self._home, run_id, task)

    def files(self, run_id: str) -> dict[str, str]:
        return stored_files(self._home, run_id)

    def task(self, run_id: str, task: str, unit: int | None = None) -> dict[str, Any]:
        from .stored_task import stored_task

        return stored_task(self._home, run_id, task, unit)

    def transcripts(
        self, *, run: str = "", task: str = "", agent: str = "", limit: int = 50, before: str = ""
    ) -> dict[str, Any]:
        """A page of the transcripts of durable work, the latest first (docs/guides/transcripts.md)."""
        return _transcripts(self._home).transcripts(
            run=run, task=task, agent=agent, limit=limit, before=before
        )

    def transcript(self, id: str, *, whole: bool = False) -> dict[str, Any]:
        """The attempts and steps of a piece of work."""
        return _transcripts(self._home).transcript(id, whole=whole)


def _transcripts(home: Home) -> TranscriptReader:
    from ..runtime.transcript_reader import TranscriptReader

    return TranscriptReader(home.state)


def _owner_in(tenant: str) -> Claims | None:
    """The owner of the home acts as an owner of each of its projects. In the home's own one no claims are needed."""
    from ..runtime.credential import OWNER_ROLE, Claims

    return Claims(whoami(), (OWNER_ROLE,), project=tenant) if tenant else None


def whoami() -> str:
    """The person who acts, by the name of the operating system's account."""
    return f"user:{getpass.getuser()}"


def plain_order(order: KillOrder) -> dict[str, Any]:
    plain: dict[str, Any] = msgspec.to_builtins(order)
    return plain
