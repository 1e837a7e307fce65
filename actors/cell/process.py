"""The process of a cell (`aip/runtime/hosting/cell.py`), with the agents of one pool.

It implements the cell's ports: frames over `Peers`, checkpoints in the shard, and the registry behind a short-lived cache. All
agents of one process come from one version of one code folder, which is on the import path.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any, cast

from aip.agent.resources import RESOURCES_CLOSED_WITHIN_S, close_loop_resources, close_process_resources
from aip.base.ids import node_of_cell, plain_type, project_of_pool
from aip.base.system import runnable_s
from aip.base.system.ownership import OWNER, owned
from aip.compute.environment import Environment
from aip.compute.working_copy import kept_copy
from aip.errors import AIPError, NotFound
from aip.models.routing.model_calls import ModelCalls
from aip.orchestration.breaker import BreakerCheck, BreakerConfig, Breakers, BreakerState
from aip.orchestration.budget import BudgetCheck
from aip.results.agents import AgentView, BreakerView
from aip.results.status import SlowStep
from aip.runtime.agent_error import FAILURES
from aip.runtime.delivery.peer_identity import PeerIdentity
from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.executor import executor_of
from aip.runtime.guard.checks import Check, Guard, Permit
from aip.runtime.hosting.cell import Cell
from aip.runtime.hosting.drain import CellDrain, Step, Work
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state.canary import Tally
from aip.runtime.state.update_verdict import OutcomeCounter, Outcomes, blame
from aip.runtime.tick import next_tick, until_tick_s
from aip.runtime.turns.activation import Activation
from aip.runtime.turns.agent_type import AgentType
from aip.runtime.turns.planned_tools import TOOL_SERVER
from aip.runtime.turns.turn import CURRENT
from aip.telemetry.metrics import Measure

from ..base.metrics import cell_measures
from ..base.process import Process, only_clients
from ..clients.cell import CellClient, PeerTransport
from ..clients.checkpoints import NodeCellCheckpoints, ShardCheckpoints
from ..clients.effects import StampedEffects
from ..clients.ledger import LedgerClient
from ..clients.node import ControlClient, NodeClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.quota import AgentQuota
from ..clients.registry import RegistryClient
from ..clients.resolver import RegistryResolver
from ..clients.rule_memory import RuleMemoryClient
from ..clients.shard import ShardClient
from ..clients.steps import ShardSteps
from ..clients.worker import WorkerClient
from ..guard.local_policy import LocalPolicy
from ..guard.principal import PrincipalCheck
from ..ipc.request import handlers_of, handles
from ..records.health import BEAT_S
from ..records.membership import adopt
from ..records.pool import PoolSpec, is_sandboxed
from .long_turns import LongTurnLog, describe
from .watchdog import LOOK_EVERY_S, Watchdog

# The class is named by a string, because importing it would load the plan parser into every cell.
REPORT_EVERY_S = 1.0
REPORTED_WITHIN_S = 2.0  # The timeout for the final canary report. The supervisor gives a cell 15 s to exit.
# The time allowed for final answers and hand-overs: the first frame to another node can take more than a second.
FLUSH_S = 4.0
LISTED_MAX = 10_000
TURNS_LISTED_MAX = 10  # The most turns that are described for one agent.
# With at least `MANY_TURNS` running turns, a cell on a worker node collects its requests for `GATHER_S` and sends them
# together. For the control node, the overhead of one Ray call costs more than handling a few requests.
MANY_TURNS, GATHER_S = 100, 0.05
# A cell whose threads are all blocked reports at least this load, to encourage starting another cell with more threads.
BUSY_WITHOUT_THREADS = 0.75


def guard_of(process: Process, policy: LocalPolicy, ledger: LedgerClient) -> tuple[Guard, Breakers]:
    """Build a cell's guard, with its checks in this order: kill, principal, breaker, policy, budget.

    The principal and policy checks are repeated for messages from other cells, whose guards may have been tampered with.
    """
    # Slow answers do not trip a breaker: models, and the agents that call them, take minutes.
    breakers = Breakers(BreakerConfig(slow_s=float("inf")), process.rng)
    principal = PrincipalCheck(policy.credentials, process.kill_check.credential)
    checks: list[Check | Permit] = [
        principal,
        BreakerCheck(breakers),
        policy.check,
        BudgetCheck(ledger.leases),
    ]
    return Guard(process.kill_check, checks, again=(principal, policy.check)), breakers


def _holds(condition: str, arguments: Any) -> bool:
    from aip.orchestration.expressions.conditions import holds  # Imported late: few agents have conditions.

    return holds(condition, arguments)


class CellProcess(Process):
    role = "cell"
    waits_for_replicas = False

    def __init__(self, site: Any, name: str, generation: int, pool: PoolSpec, agents: str = "") -> None:
        """`agents` names the pool's agents in Ray's dashboard."""
        super().__init__(site, name, generation)
        self._agent_names = agents
        self.pool = pool
        self._joined = asyncio.Event()
        self._takes_frames = False
        self._folders: dict[str, str] = {}  # Local code folders by digest.
        self._environment = Environment(**(pool.environment or {}))
        # The pool's environment variables are set at first use. So the cell starts even if a secret is missing, and each call
        # fails with an error that names the secret.
        self._enter_environment = cache(self._environment.enter)

    def __repr__(self) -> str:
        return f"{super().__repr__()} {self._agent_names}".rstrip()

    async def opened(self) -> None:
        if not self.site.is_control:
            self._ask_control_for_secrets()
        self._code_root = await self._here(self.pool.code_root)
        self.host.opening_cell(self.site, self.pool, self._code_root)
        limits = self.site.limits
        is_node_cell = bool(node_of_cell(self.name))
        self.placement = Placement(Membership(epoch=0), self.site.node)
        self.peers.where = self.placement.node
        self.ledger = LedgerClient(self.peers, f"{self.name}#{self.generation}")
        self.steps = ShardSteps(self.peers)
        self.steps.has_database = self.site.has_database
        self.policy = LocalPolicy(
            self.site.home,
            self.feed.note,
            self.placement.isolation,
            known=self.placement.known,
            budget=self.ledger.left,
            level=self.kill_check.level,
            epoch=self.kill_check.epoch,
            clock=self.clock,
        )
        self.policy.rules.memory = memory = RuleMemoryClient(self.peers)
        self.policy.rules.plans.fetch = memory.plan_rules
        await self.policy.open()
        guard, self.breakers = guard_of(self, self.policy, self.ledger)
        self.quota = (
            AgentQuota(self.peers, self.name, lambda: self.cell.host.agents)
            if project_of_pool(self.pool.pool) and not is_node_cell
            else None
        )
        resolver = RegistryResolver(self.peers, self.rng)
        checkpoints = (NodeCellCheckpoints if is_node_cell else ShardCheckpoints)(
            self.peers, has_database=self.site.has_database
        )
        self.cell = Cell(
            self.name,
            self.generation,
            types=await self._made(self.pool.types, self.pool.configs),
            locator=self.placement,
            transport=PeerTransport(self.peers),
            checkpoints=checkpoints,
            backlog=lambda: checkpoints.backlog() + self.steps.backlog(),
            audit=self.feed,
            guard=guard,
            clock=self.clock,
            rng=self.rng,
            executor=owned(executor_of(limits), lambda threads: threads.shutdown(wait=False)),
            resolver=resolver,
            budgets=self.ledger,
            effects=StampedEffects(
                self.peers,
                self.site.home,
                self.name,
                self.generation,
                self.kill_check.epoch,
                self.kill_check,
                self.clock,
                names=lambda agent: self.placement.known(agent).names,
                left=self.policy.left,
                reputation=self.policy.reputation_of,
            ),
            credentials=self.policy.credentials,
            labels=self.policy,
            steps=self.steps,
            holds=_holds,
            quota=self.quota,
            wake=OrchestratorClient(self.peers).wake,
            successors=ShardClient(self.peers).successors,
            extension=ModelCalls(partial(OrchestratorClient(self.peers).vendor_shares.once, self.name)),
            limits=limits,
        )
        if self.pool.rehearses:
            from .rehearsal import Confinement

            # Set the pool's environment variables now, for the sandboxes to inherit.
            self._enter_environment()
            self._confinement = Confinement(
                self, self.pool, self.cell, self.policy, self.placement, self.ledger, self.steps
            )
        if is_node_cell:
            self.cell.services.keep_at_control = partial(
                OrchestratorClient(self.peers).keep_at_control, self.name
            )
        self._outcomes = owned(CellOutcomes(self.cell), CellOutcomes.close)
        self.methods |= handlers_of(self._outcomes)
        if not self.site.is_control:  # Batch streamed text, since the control node must relay each frame.
            self.cell.router.frames.text_gather_s = GATHER_S
        self.cell.start()
        self._cell_drain = CellDrain(self.cell)
        fatal_s = None if self.host.is_embedded else limits.loop_fatal_s
        self.watchdog = owned(Watchdog(self.page, limits.loop_warn_s, fatal_s, self._blocked), Watchdog.leave)
        self.cell.ticker.on_wake = (
            self.watchdog.beat
        )  # The first turn after a pause may block the loop at once.
        self.methods |= CellClient.forget_plan.by(resolver.forget_plan)
        self.task(self._report())
        self.task(self.policy.follow())
        if self.quota is not None:
            self.task(self.quota.keep())

    def _ask_control_for_secrets(self) -> None:
        # Imported late: most platforms have one node, and their cells need no cryptography.
        from aip import secret

        from ..ipc.platform_keys import prover_of
        from ..nodes.secrets import ControlSecrets

        identity = PeerIdentity(self.name, self.generation)
        secret.elsewhere = ControlSecrets(prover_of(self.site.home, identity), self.clock)

    def places(self) -> tuple[str, ...]:
        return (*super().places(), f"pool:{self.pool.pool}")

    async def next_beat(self) -> None:
        """Wait for the next heartbeat. The watchdog measures stalls from the last one, so a busy cell beats more often."""
        self.watchdog.beat(0.0 if self.cell.is_busy() else until_tick_s(BEAT_S))
        await self.cell.ticker.next(self.cell.is_busy, LOOK_EVERY_S, BEAT_S)

    def counts(self) -> tuple[int, int, int, int]:
        host = self.cell.host
        waiting = sum(host.waiting_mail().values())
        return len(host.agents), len(host.turns), waiting, len(self.cell.calls)

    def measures(self) -> Iterable[Measure]:
        return cell_measures(self.cell, self.breakers)

    @handles(CellClient.deliver)
    async def _deliver(self, frame: bytes) -> bytes:
        if not self._takes_frames:
            # Wait for the orchestrator's list of cells, without which this cell does not know which agents it owns.
            await self._joined.wait()
            await self.host.until_deployed()
            self._takes_frames = True
        return await self.cell.receive(frame)

    @handles(CellClient.membership)
    async def _membership(self, membership: bytes) -> None:
        self._adopt(membership)

    def _adopt(self, membership: Membership | bytes) -> None:
        if adopt(self.placement, self.cell, membership):
            self._joined.set()

    def _blocked(self, agent: str, where: str, silent_s: float) -> None:
        self.feed.note("agent.blocked_loop", agent, {"where": where, "seconds": round(silent_s, 2)})

    async def _report(self) -> None:
        """Send heartbeats that renew this cell's leases in the registry and report its load to the orchestrator."""
        registry, orchestrator = RegistryClient(self.peers), OrchestratorClient(self.peers)
        reported: set[str] = set()
        reputation = 0  # The revision number of the reputation scores that this cell has.
        at, used_s = time.monotonic(), runnable_s()
        # An application's own log gets no warning for each long answer of a model.
        level = logging.INFO if self.host.is_embedded else logging.WARNING
        long_turns = LongTurnLog((self.pool.step_limits_s or (0, 0))[0], level, self.clock())
        while True:
            long_turns.look(self.cell.host.turns.values(), self.clock())
            before, at, used_before_s, used_s = at, time.monotonic(), used_s, runnable_s()
            busy = (used_s - used_before_s) / max(at - before, REPORT_EVERY_S)
            has_threads = len(self.cell.threads) < self.cell.limits.threads_max
            if not has_threads:
                busy = max(busy, BUSY_WITHOUT_THREADS)
            gathers = not self.site.is_control and len(self.cell.host.turns) >= MANY_TURNS
            gather_s = GATHER_S if gathers else 0.0
            self.steps.gather_s = self.ledger.gather_s = self.cell.router.frames.gather_s = gather_s
            live = set(self.cell.host.agents)
            started, stopped = sorted(live - reported)[:LISTED_MAX], sorted(reported - live)[:LISTED_MAX]
            try:
                is_known, bounds = await registry.beat.once(
                    self.name, self.generation, started, stopped, whole=not reported, reputation=reputation
                )
                reported = reported.union(started).difference(stopped) if is_known else set()
                if bounds is not None:
                    reputation = bounds.revision
                    self.placement.rate(bounds.table)
                # Read these together, with no `await` between them: a drained cell is ended once they say that it is empty.
                host, own = self.cell.host, self.placement.cell(self.name)
                is_accepting = own is None or own.slots > 0
                # Unsent answers, and calls that the cell passes on, keep it alive like an agent.
                agents = len(host.agents) or int(not is_accepting and self.cell.router.has_undelivered)
                epoch = await orchestrator.load.once(
                    self.name, agents, len(host.turns), busy, is_accepting, has_threads
                )
                if epoch > self.placement.epoch:
                    self._adopt(await orchestrator.membership.once())
            except AIPError, NotSent, CellLost:
                reported = set()  # A restarted registry knows nothing, so report all agents again.
            await next_tick(REPORT_EVERY_S)

    @handles(CellClient.types)
    async def _types(self, types: Mapping[str, str], configs: Mapping[str, dict[str, Any]]) -> None:
        for name, kind in (await self._made(types, configs)).items():
            self.cell.host.types.setdefault(name, kind)

    async def _made(
        self, types: Mapping[str, str], configs: Mapping[str, dict[str, Any]]
    ) -> dict[str, AgentType]:
        kinds, data_dir = {}, self._data_dir if self.pool.data else None
        for name, entry in types.items():
            config = dict(configs.get(name, {}))
            if is_sandboxed(entry):
                config["code_root"] = await self._here(config["code_root"])
            if entry == TOOL_SERVER and not self.site.is_control:
                await self._fetch_server_folder(config)
            kind = AgentType(
                name,
                entry,
                self._code_root,
                config=config,
                data_dir=data_dir,
                refuses_ungoverned=bool(self.pool.refuses_ungoverned),
                has_plan_rules=bool(self.pool.has_plan_rules),
                repeated_tools=self.pool.tools_to_repeat,
                step_limits_s=self.pool.step_limits_s or (0, 0),
                release=Path(config["code_root"] if is_sandboxed(entry) else self._code_root).name,
                before_import=self._enter_environment,
                reproduction="aip plan check --clean-env plan.yaml"
                if self._code_root and self.pool.names
                else "",
            )
            kinds[name] = self.host.agent_type(self.pool, kind)
        return kinds

    async def _fetch_server_folder(self, config: Mapping[str, Any]) -> None:
        """Fetch a tool server's bundle if this node lacks its plan's folder (`ServerConfig.working_folder`)."""
        if config.get("packed") and not await asyncio.to_thread(os.path.isdir, config["folder"]):
            with contextlib.suppress(NotFound):  # The tool server reports a missing folder when it starts.
                await self._here(Path(config["packed"]).parts[0])

    def _data_dir(self) -> Path:
        folder = self.site.home.data(project_of_pool(self.pool.pool), self.pool.data or "")
        return self._confinement.copy_of(folder) if self.pool.rehearses else folder

    async def _here(self, code_root: str) -> str:
        """Return this node's path for the code folder `code_root`, which is stored on the control node.

        On first use, a worker node fetches the code and the document files that come with it.
        """
        if not code_root:
            return ""
        if (digest := Path(code_root).name) not in self._folders:
            if self.site.is_control:
                # Prefer the current data directory to the stored `code_root`, since the directory may have moved.
                copied, documents = self.site.home.code / digest, None
                bundle = copied if copied.is_dir() else Path(code_root)
            else:
                bundle = Path(await NodeClient(self.peers, self.site.node).code(digest))
                documents = await ControlClient(self.peers).documents(digest)
            self._folders[digest] = str(await asyncio.to_thread(kept_copy, bundle, documents))
        return self._folders[digest]

    @handles(CellClient.release_run)
    async def _release_run(self, run: str) -> None:
        self.cell.host.release_run(run)

    @handles(CellClient.retire)
    async def _retire(self, agents: list[str]) -> list[str]:
        host = self.cell.host
        for address in agents:
            if (activation := host.agents.get(address)) is not None and activation.is_idle:
                self.cell.tasks.start(host.stop(activation))
        return [address for address in agents if address not in host.agents]

    @handles(CellClient.erase_receipts)
    async def _erase_receipts(self, classes: list[str], receipts: dict[str, str]) -> tuple[int, list[str]]:
        from aip.agent.transactions import erase_receipts

        only_clients("erase receipts")
        for kind in list(self.cell.host.types.values()):
            if kind.cls is None and plain_type(kind.name) in classes:
                await self.cell.host.starts.load(kind)
        return await erase_receipts(receipts)

    @handles(CellClient.count)
    async def _count(self, kind: str, since_s: float) -> Tally | None:
        return self.cell.host.count(kind, since_s)

    @handles(CellClient.agents)
    async def _agents(self, run: str = "", limit: int = LISTED_MAX) -> list[AgentView]:
        agents = (agent for agent in self.cell.host.agents.values() if not run or agent.run == run)
        return [self._describe(agent) for agent in islice(agents, limit)]

    def _describe(self, agent: Activation) -> AgentView:
        turns = [describe(cast("Any", turn), self.clock()) for turn in islice(agent.turns, TURNS_LISTED_MAX)]
        return {**agent.describe(self.name), "turns": turns}

    @handles(CellClient.agent)
    async def _agent(self, address: str) -> AgentView | None:
        activation = self.cell.host.agents.get(address)
        return None if activation is None else self._describe(activation)

    @handles(CellClient.slow_steps)
    async def _slow_steps(self, limit: int, message: str = "") -> list[SlowStep]:
        steps = (view() for view in self.cell.services.slow_steps.values())
        return list(islice((step for step in steps if message in ("", step["message"])), limit))

    @handles(CellClient.overrun)
    async def _overrun(self) -> list[str]:
        return self.cell.host.overrun(self.clock())

    @handles(CellClient.passage)
    async def _passage(self, ticket: str, is_last: bool) -> str:
        return self.cell.live_text.read(ticket, is_last)

    @handles(CellClient.breakers)
    async def _open_circuits(self) -> list[BreakerView]:
        now = self.clock()
        return [
            {
                "name": breaker.name,
                "state": str(breaker.state),
                "cell": self.name,
                "failure_percent": breaker.failure_percent,
                "refused": breaker.refused,
                "due_in_s": None if breaker.due_at is None else max(0.0, breaker.due_at - now),
            }
            for breaker in self.breakers
            if breaker.state is not BreakerState.CLOSED
        ]

    @handles(WorkerClient.drain)
    async def _drain(self, step: Step) -> Work:
        work = await self._cell_drain.take(step)
        if step == Step.FLUSH:
            await asyncio.gather(self._report_trials(), self.feed.flush())
        return work

    async def closing(self) -> None:
        self.cell.router.frames.flush_s = FLUSH_S
        await self.cell.stop()
        self._outcomes.close()
        await self.ledger.flush(FLUSH_S)
        await self._report_trials()
        self.watchdog.leave()
        if OWNER.get() is None:  # An embedded cell shares its process and its loop with others.
            await close_loop_resources()
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(close_process_resources), RESOURCES_CLOSED_WITHIN_S)
        if self.pool.rehearses:
            await self._confinement.close()

    async def _report_trials(self) -> None:
        if on_trial := self.cell.host.on_trial:
            shard = ShardClient(self.peers, timeout_s=REPORTED_WITHIN_S)
            with contextlib.suppress(AIPError):  # Without this report the exit counts as a crash.
                await shard.counted(self.name, self.generation, on_trial)


# Counts the outcomes of agents' work in a cell, to judge canary updates (`aip/runtime/state/update_verdict.py`).


class CellOutcomes:
    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._counter = OutcomeCounter()
        cell.router.on_answer = self._counter.answered
        logging.getLogger(FAILURES).addFilter(self._logged)

    def close(self) -> None:
        logging.getLogger(FAILURES).removeFilter(self._logged)

    def _logged(self, record: logging.LogRecord) -> bool:
        """Count a tool's exception. It does not end the turn, since the model receives it as a result."""
        error, turn = getattr(record, "error", None), CURRENT.get()
        if error is not None and turn is not None and turn.cell is self._cell:
            self._counter.failed(turn.reported, blame(error, is_of_tool=True))
        return True

    @handles(CellClient.outcomes)
    async def _outcomes(self, kinds: list[str], restart: bool = False) -> dict[str, Outcomes]:
        return self._counter.read(kinds, restart=restart)
