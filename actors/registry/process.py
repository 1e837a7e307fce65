"""The registry: which agents are running, and what each type of agent can do.

    data     description
    types    the manifest of each deployed type. The orchestrator declares these, and they are journaled
    agents   the running agents, by type. Cells report them every second, and a report expires unless renewed
    names    the names that plans give agents of a type, and which types are sandboxed; read from the orchestrator when needed
    records  the reputation of agents (`reputation_records.py`)
    updates  resources that agents reported as changed
    outside  agents of other platforms that announced themselves (`agent_directory.py`)
    seen     the signatures of past gateway requests, kept to refuse replays

The list of types has a `revision` number. A client that caches the types polls that number, and reloads the `manifests` after
an increase.

`find(capability)` returns the running agents with that capability. It also covers types that were deployed outside a plan and
have no running agent. For each such type it adds one address, since a call starts the agent (semantics A1). The caller chooses
among the results by reputation. A caller finds only agents of its own project. Calls to a known address never need the
registry.

`search` is for people and programs. It ranks this platform's agents and external agents by search words, reputation and
liveness.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from aip.base.ids import ANY, base_type, pool_of, project_of, record_name, type_of
from aip.errors import BulkheadFull, NotFound
from aip.identity.did import ProofRefused
from aip.identity.http_signature import WINDOW_S
from aip.identity.proof import LEEWAY_S
from aip.identity.reputation import Beta, Bounds, Evidence, summary
from aip.results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.delivery.placement import Membership
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.tick import next_tick
from aip.storage import stores

from ..base.process import Process
from ..clients.bank import BankClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.registry import RegistryClient, Updates
from ..clients.run import run_process
from ..ipc.platform_keys import credentials_of
from ..ipc.request import handles
from ..records.deployed_types import FORM, TYPE_DECLARED, TYPE_RETRACTED, DeployedTypes, TypeRecord
from ..records.run_spec import ownership
from ..runs.evidence import all_evidence
from .agent_directory import AgentDirectory
from .reputation_records import ReputationRecords

LEASE_S = 5.0  # Five missed heartbeats.
# `find` returns at most this many running agents, plus at most this many agents that are not running. That is enough for load
# balancing, since callers refresh their list every few seconds.
FOUND_MAX = 64
PLANS_MAX = (
    100  # The registry remembers this many plans of one type, since any number of plans may share a model.
)


class _Lease(msgspec.Struct):
    generation: int
    until: float
    agents: set[str]
    counted: Counter[str] | None = None

    def by_type(self) -> Counter[str]:
        """Count the agents of each type. The counts are kept until the next report, since each call by name asks for them."""
        if self.counted is None:
            self.counted = Counter(address.partition("/")[0] for address in self.agents)
        return self.counted


class Registry(Process):
    role = "registry"

    async def opened(self) -> None:
        self._leases: dict[str, _Lease] = {}
        holder = f"{self.name}#{self.generation}"
        storage = DiskStorage(stores.REGISTRY.at(self.site.home), holder)
        deployed = DeployedTypes()
        self._journal = StateJournal(storage, deployed, form=FORM, start_task=self.task)
        self.task(self._journal.keep_purging())
        self._types = deployed.by_name
        self._membership: Membership | None = None  # The cached table of cells. Deploying a type clears it.
        self._declared = 0
        self._updates = ResourceUpdates()
        self._records = ReputationRecords(self.site.home, holder, self.task, self._types.keys())
        self._directory = AgentDirectory(
            self.site.home, holder, self.task, self._types, self._records.known.subjects(), self.feed.note
        )
        self._signatures = SeenSignatures()
        self._owner = credentials_of(self.site.home).owner
        self.task(self._expire())

    @handles(RegistryClient.declare)
    async def _declare(
        self,
        name: str,
        pool: str,
        manifest: dict[str, Any],
        in_plans_only: bool = True,
        behind: str = "",
        plans: dict[str, list[str]] | None = None,
    ) -> None:
        self._membership = None
        self._declared += 1
        old = self._types.get(name) or TypeRecord(name, "", {}, 0.0)
        wanted = pool, manifest, in_plans_only and old.in_plans_only
        # A further plan does not make the type newer.
        at = old.at if (old.pool, old.manifest, old.in_plans_only) == wanted else time.time()
        record = TypeRecord(
            name, pool, manifest, at, wanted[2], dict([*(old.plans | (plans or {})).items()][:PLANS_MAX])
        )
        if record != old:
            self._journal.append((TYPE_DECLARED, msgspec.msgpack.encode(record)))
            self._types[name] = record
            self._records.declared(name)
        if behind:
            await self._make_newest(behind)

    @handles(RegistryClient.make_newest)
    async def _make_newest(self, name: str) -> None:
        if (record := self._types.get(name)) is None:
            return
        record = msgspec.structs.replace(record, at=time.time())
        self._journal.append((TYPE_RETRACTED, name.encode()), (TYPE_DECLARED, msgspec.msgpack.encode(record)))
        del self._types[name]
        self._types[name] = record

    @handles(RegistryClient.retract)
    async def _retract(self, name: str) -> None:
        if name in self._types:
            self._journal.append((TYPE_RETRACTED, name.encode()))
            del self._types[name]

    @handles(RegistryClient.find)
    async def _find(
        self, capability: str, person: str = "", own: Sequence[str] = ()
    ) -> list[tuple[str, Beta]]:
        project = await self._callers_project()
        kinds = {
            name
            for name, record in self._types.items()
            if capability in record.manifest["capabilities"] and project_of(name) == project
        }
        if not kinds:
            raise NotFound(
                f"no deployed agent has the capability {capability!r}", hint="see `aip agents list`"
            )
        live = sorted(
            address
            for lease in self._leases.values()
            for address in lease.agents
            if address.partition("/")[0] in kinds
        )[:FOUND_MAX]
        running = {base_type(address) for address in live}
        live += [
            address
            for address in own
            if address.partition("/")[0] in kinds and base_type(address) not in running
        ]
        running |= set(map(base_type, live))
        newest = {base_type(name): name for name in sorted(kinds, key=lambda name: self._types[name].at)}
        resting = [
            f"{name}/{ANY}"
            for base, name in newest.items()
            if base not in running and not self._types[name].in_plans_only
        ]
        last = f"{max(kinds, key=lambda name: self._types[name].at)}/{ANY}"
        addresses = [*live, *resting[:FOUND_MAX]] or [last]
        person = self._person(person, project)
        records = {name: self._records.weakest(name, person) for name in {*map(record_name, addresses)}}
        return [(address, records[record_name(address)]) for address in addresses]

    def _person(self, person: str, project: str) -> str:
        """Return the person behind a request. In the default project, an unnamed person is the platform's owner."""
        return person or ("" if project else self._owner)

    async def _callers_project(self) -> str:
        """Return the project of the calling cell or run."""
        peer = PEER.get()
        name = peer.name if peer else ""
        if name.startswith("run-"):
            return (await asyncio.to_thread(ownership, self.site.home, name.removeprefix("run-"))).project
        return pool_of(name).rpartition(".")[0]

    @handles(RegistryClient.beat)
    async def _beat_of(
        self,
        cell: str,
        generation: int,
        started: list[str],
        stopped: list[str],
        whole: bool,
        reputation: int = 0,
    ) -> tuple[bool, Bounds | None]:
        bounds = self._records.bounds()
        is_known = self._renew(cell, generation, started, stopped, whole)
        return is_known, None if bounds.revision == reputation else bounds

    def _renew(self, cell: str, generation: int, started: list[str], stopped: list[str], whole: bool) -> bool:
        until = time.monotonic() + LEASE_S
        lease = self._leases.get(cell)
        if lease is None or lease.generation != generation:
            if lease is not None and lease.generation > generation:
                return True  # The cell has restarted since this report, so the agents that it lists are gone.
            self._leases[cell] = _Lease(generation, until, set(started))
            return whole
        lease.until, lease.counted = until, None
        if whole:
            lease.agents = set(started)
        else:
            lease.agents |= set(started)
            lease.agents -= set(stopped)
        return True

    # Reputation

    @handles(RegistryClient.report)
    async def _report(self, evidence: Evidence) -> None:
        peer = PEER.get()
        if peer is not None and peer.name not in (run_process(evidence.run), BankClient.process):
            raise SenderNotAllowed(f"ratings refused: {peer} may not report for the run {evidence.run}")
        self._records.report([evidence])
        self._directory.rate(evidence.marks)

    @handles(RegistryClient.rebuild)
    async def _rebuild(self) -> int:
        reports = await asyncio.to_thread(lambda: list(all_evidence(self.site.home, self._owner)))
        self._records.report(reports)
        self._directory.rate({agent for report in reports for agent in report.marks})
        return len(reports)

    @handles(RegistryClient.lower_bounds)
    async def _lower_bounds(self, agents: dict[str, str], person: str) -> dict[str, int]:
        weakest = self._records.weakest
        return {name: max(1, round(1000 * weakest(agent, person).lower)) for name, agent in agents.items()}

    @handles(RegistryClient.reputations)
    async def _reputations(self, project: str = "", person: str = "") -> list[ReputationRow]:
        person = self._person(person, project)
        types = (record for record in self._types.values() if project_of(record.name) == project)
        newest = {base_type(kind.name): kind.name for kind in sorted(types, key=lambda kind: kind.at)}
        standing = {
            f"{newest[base_type(agent)]}/{agent.partition('/')[2]}"
            for agent in self._records.agents(project)
            if "/" in agent and base_type(agent) in newest
        }
        return [self._described(name, person) for name in sorted({*newest.values()} | standing)]

    @handles(RegistryClient.reputation)
    async def _reputation(self, agent: str, person: str = "") -> ReputationView:
        person = self._person(person, project_of(agent))
        against = self._records.known.against(agent, time.time(), person)
        return {**self._described(agent, person), "against": against}

    def _described(self, agent: str, person: str) -> ReputationRow:
        record = self._types.get(type_of(agent))
        capabilities = sorted(record.manifest["capabilities"]) if record else []
        scores = summary(self._records.known.marks(agent, time.time(), person))
        return {"agent": agent, **scores, "capabilities": capabilities}

    # Agents of other platforms, and the agent search

    @handles(RegistryClient.announce)
    async def _announce(self, card: bytes, project: str = "", by: str = "", proven: str = "") -> Announced:
        return self._directory.announce(project, card, by, proven)

    @handles(RegistryClient.heartbeat)
    async def _heartbeat(self, agent: str, project: str = "") -> Announced:
        return self._directory.heartbeat(project, agent)

    @handles(RegistryClient.withdraw)
    async def _withdraw(self, agent: str, project: str = "", by: str = "") -> None:
        self._directory.withdraw(project, agent, by)

    @handles(RegistryClient.outside_card)
    async def _outside_card(self, agent: str, project: str = "") -> bytes:
        return self._directory.card(project, agent)

    @handles(RegistryClient.once)
    async def _once(self, name: str, created_s: float) -> None:
        self._signatures.add(name, created_s)

    @handles(RegistryClient.search)
    async def _search(
        self, words: str = "", capability: str = "", limit: int = 10, project: str = "", person: str = ""
    ) -> list[FoundAgent]:
        person = self._person(person, project)
        return self._directory.find(
            project,
            words,
            capability,
            limit,
            await self._revision(),
            lambda record: self._records.weakest(record, person).mean,
        )

    async def _names(self) -> Membership:
        """Fetch the orchestrator's table of pools and cells, which also holds the names that plans give to each agent type.

        The table is empty while the orchestrator is unreachable.
        """
        if self._membership is not None:
            return self._membership
        declared = self._declared
        try:
            membership = await OrchestratorClient(self.peers).membership.once()
        except NotSent, CellLost:
            return Membership(0)
        if declared == self._declared:  # Cache the result only if no type was deployed during the request.
            self._membership = membership
        return membership

    @handles(RegistryClient.types)
    async def _all_types(self, schemas: bool = False) -> list[TypeRow]:
        membership = await self._names()
        live = sum((lease.by_type() for lease in self._leases.values()), Counter[str]())
        rows: list[TypeRow] = []
        for record in self._types.values():
            row: TypeRow = {
                "type": record.name,
                "pool": record.pool,
                "live": live[record.name],
                "doc": record.manifest.get("doc", ""),
                "capabilities": sorted(record.manifest["capabilities"]),
                "names": [*membership.names.get(record.name, ())],
                "contained": record.pool in membership.contained,
                "plans": record.plans,
            }
            rows.append({**row, "schemas": record.manifest["capabilities"]} if schemas else row)
        return rows

    @handles(RegistryClient.revision)
    async def _revision(self) -> int:
        return self._journal.journal.last_index

    @handles(RegistryClient.owner)
    async def _name_owner(self) -> str:
        return self._owner

    @handles(RegistryClient.manifests)
    async def _manifests(self) -> list[TypeRecord]:
        return list(self._types.values())

    @handles(RegistryClient.resource_updated)
    async def _resource_updated(self, uri: str) -> None:
        self._updates.add(await self._callers_project(), uri)

    @handles(RegistryClient.updates)
    async def _updates_after(self, after: int) -> Updates:
        return self._updates.after(after, await self._revision())

    async def _expire(self) -> None:
        while True:
            await next_tick(LEASE_S / 5)
            now = time.monotonic()
            for cell in [cell for cell, lease in self._leases.items() if lease.until < now]:
                lost = self._leases.pop(cell)
                self.feed.note("registry.lease_expired", cell, {"agents": len(lost.agents)})

    async def closing(self) -> None:
        await self._journal.close()
        await self._records.close()
        await self._directory.close()


# Tracks resources that agents report as changed (`ctx.resource_updated`), for the MCP clients that subscribe to them.
#
# The registry keeps the newest updates in memory, each with a sequence number that keeps increasing across restarts. A server
# with subscribers polls once a second. It tells them only that a resource changed, not its content, so no data is lost if a
# registry crash drops an update.


KEPT_MAX = 10_000  # The maximum number of updates kept (about 2 MB). They need to last only a second or two.


class ResourceUpdates:
    def __init__(self) -> None:
        self._last = time.time_ns()
        self._numbers: OrderedDict[tuple[str, str], int] = OrderedDict()

    def add(self, project: str, uri: str) -> None:
        self._last += 1
        self._numbers[project, uri] = self._last
        self._numbers.move_to_end((project, uri))
        if len(self._numbers) > KEPT_MAX:
            self._numbers.popitem(last=False)

    def after(self, number: int, revision: int) -> Updates:
        """Return the updates after sequence number `number`, or none if it is negative (a first poll).

        `revision`, the version of the deployed types, is passed through to the result.
        """
        changed: list[tuple[str, str]] = []
        if number >= 0:
            for key in reversed(self._numbers):
                if self._numbers[key] <= number:
                    break
                changed.append(key)
        return Updates(revision, self._last, changed[::-1])


# Remembers the signatures of incoming HTTP requests, so that no gateway replica accepts a signature twice (B10).
#
# The registry keeps each signature in memory for as long as it could be replayed. It refuses requests that were signed before it
# started, because an earlier registry may have seen them. Their clients must sign again.


KEPT_S = WINDOW_S + 2 * LEEWAY_S
SEEN_MAX = 100_000  # The most signatures remembered: 15 MB, enough for 240 signed requests a second.


class SeenSignatures:
    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._since_s = int(clock())  # Signatures have timestamps in whole seconds.
        self._seen: dict[str, float] = {}  # The expiry time of each signature, oldest first.

    def add(self, name: str, created_s: float) -> None:
        """Record a signature. Raises `ProofRefused` if it was, or may have been, used before."""
        now = self._clock()
        while self._seen and self._seen[oldest := next(iter(self._seen))] < now:
            del self._seen[oldest]
        if name in self._seen:
            raise ProofRefused(
                "this signature was used before", reason="replay", hint="sign each request anew"
            )
        if created_s < self._since_s:
            raise ProofRefused(
                "the request was signed before this platform started, so a replay cannot be ruled out",
                reason="expired",
                hint="sign again",
            )
        if len(self._seen) >= SEEN_MAX:
            raise BulkheadFull(
                f"too many signed requests: the limit is {SEEN_MAX} within {KEPT_S:g} s",
                hint="use the access token instead of signing each request",
            )
        self._seen[name] = now + KEPT_S
