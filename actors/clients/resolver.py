"""Finds agents by capability in the registry, and by name in the plan of a run."""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from cachetools import FIFOCache

from aip.base.ids import ANY, type_of
from aip.base.shield import shield
from aip.base.system.extras import require
from aip.errors import AIPError, NotFound, from_record, to_record
from aip.identity.reputation import Beta
from aip.runtime import codec
from aip.runtime.envelope import Envelope
from aip.runtime.new_message import NewMessage
from aip.runtime.ports import PlanKeys, PlannedTools, Workspaces

from ..ipc.peers import Peers
from .broker import BrokerClient
from .orchestrator import OrchestratorClient
from .registry import RegistryClient
from .run import RunClient

RESOLVED_FOR_S = 5.0
RESOLVED_MAX = 10_000  # The maximum number of cached (capability, person) pairs.
PLANS_MAX = 256  # The maximum number of runs whose agent names a cell caches.

Names = dict[str, tuple[str, int]]


def choose(candidates: Mapping[Beta, list[str]], rng: random.Random) -> list[str]:
    """Return the agents with the highest reputation sample (Thompson sampling). Agents with equal evidence share a sample."""
    if len(candidates) == 1:
        return next(iter(candidates.values()))
    return candidates[max(candidates, key=lambda evidence: evidence.sample(rng))]


def without(candidates: Mapping[Beta, list[str]], waiting: Sequence[str]) -> Mapping[Beta, list[str]]:
    """Leave out the agents that wait for the call. If no other agent is running, offer `type/any` in their place."""
    others = {
        evidence: free
        for evidence, addresses in candidates.items()
        if (free := [address for address in addresses if address not in waiting])
    }
    return others or {
        evidence: [f"{type_of(address)}/{ANY}" for address in addresses]
        for evidence, addresses in candidates.items()
    }


class RegistryResolver:
    """Implements `Resolver`. Registry answers are cached for a few seconds, and a run's addresses until the run is updated."""

    def __init__(self, peers: Peers, rng: random.Random) -> None:
        self._peers = peers
        self._rng = rng
        self._registry = RegistryClient(peers)
        self._broker = BrokerClient(peers)
        self.workspaces: Workspaces = self._broker
        # (capability, person) -> (expiry time, candidate addresses grouped by their reputation evidence)
        self._known: dict[tuple[str, str], tuple[float, dict[Beta, list[str]]]] = {}
        self._plans: FIFOCache[str, Names] = FIFOCache(PLANS_MAX)  # By run.
        self._names: FIFOCache[str, str] = FIFOCache(PLANS_MAX)  # The name of each run's plan.
        # By run and by its method.
        self._answers: FIFOCache[str, dict[str, asyncio.Task[Any]]] = FIFOCache(PLANS_MAX)
        self._asking: dict[
            str, asyncio.Task[Names | AIPError]
        ] = {}  # The request in flight for each run's agent addresses, which all agents of the cell share.

    async def resolve(
        self,
        capability: str,
        person: str = "",
        waiting: Sequence[str] = (),
        own: Callable[[], list[str]] = list,
    ) -> str:
        cached = self._known.get((capability, person))
        if cached is None or cached[0] < time.monotonic():
            candidates: dict[Beta, list[str]] = {}
            for address, evidence in await self._registry.find(capability, person, own()):
                candidates.setdefault(evidence, []).append(address)
            if len(self._known) >= RESOLVED_MAX:
                self._known.clear()
            cached = self._known[capability, person] = (time.monotonic() + RESOLVED_FOR_S, candidates)
        return self._rng.choice(choose(without(cached[1], waiting), self._rng))

    async def named(self, run: str, name: str, key: str = "") -> str:
        plan = self._plans.get(run)
        if plan is None or name not in plan:  # An update may have just added the agent.
            if run not in self._asking:
                self._asking[run] = asyncio.create_task(self._ask(run))
            result = await shield(self._asking[run])
            if isinstance(result, AIPError):
                raise from_record(to_record(result))
            plan = result
        if name not in plan:
            raise NotFound(
                f"the plan of this run has no agent {name!r}", hint=f"it has: {', '.join(sorted(plan))}"
            )
        first, replicas = plan[name]
        if replicas == 1:
            return first
        number = (
            int.from_bytes(hashlib.sha256(key.encode(errors="replace")).digest()[:8])
            if key
            else self._rng.getrandbits(64)
        )
        return f"{first.rpartition('.')[0]}.{number % replicas}"

    async def plan_name(self, run: str) -> str:
        if (name := self._names.get(run)) is None:
            try:
                name = (await RunClient(self._peers, run, brings_back=True).short())["plan"]
            except NotFound:  # The messages of a run's agents may outlast it.
                name, _ = await OrchestratorClient(self._peers).stored_keys(run)
            self._names[run] = name
        return name

    async def plan_keys(self, run: str) -> PlanKeys:
        keys: PlanKeys | None = await self._of_plan(run, "plan_keys", None)
        return keys if keys is not None else (await OrchestratorClient(self._peers).stored_keys(run))[1]

    async def planned_tools(self, run: str) -> PlannedTools:
        terms: PlannedTools = await self._of_plan(run, "planned_tools", {})
        return terms

    async def is_open(self, tenant: str, root: str, asker: str = "") -> bool | None:
        if "/" not in root:
            return await self._broker.is_open(tenant, root, asker)
        run, task, unit, _ = root.split("/")
        if asker.startswith(f"{run}/{task}/{unit}/"):  # A retry of the item must not wait for itself.
            return None
        try:
            return await RunClient(self._peers, run, brings_back=True).is_open(task, int(unit))
        except AIPError as error:  # A run that cannot answer may go on later.
            return not isinstance(error, NotFound)

    async def _ask(self, run: str) -> Names | AIPError:
        """Fetch a run's agent addresses. An error is returned instead of raised, since all callers may have been cancelled."""
        try:
            plan = await RunClient(self._peers, run, brings_back=True).addresses()
        except AIPError as error:
            return error
        finally:
            if is_current := self._asking.get(run) is asyncio.current_task():
                del self._asking[run]
        if is_current:
            self._plans[run] = plan
        return plan

    async def models(self, run: str) -> list[Any]:
        models: list[Any] = await self._of_plan(run, "models", [])
        return models

    async def _of_plan(self, run: str, method: str, after_end: Any) -> Any:
        """Return a run's answer to `method`, which is kept until its plan is updated, or `after_end` if the run has ended."""
        if (asking := self._answers.get(run, {}).get(method)) is None:
            asking = self._answers.setdefault(run, {})[method] = asyncio.create_task(
                self._ask_run(run, method)
            )
        result = await shield(asking)
        if isinstance(result, NotFound):
            return after_end
        if isinstance(result, AIPError):
            raise from_record(to_record(result))
        return result

    async def _ask_run(self, run: str, method: str) -> Any:
        try:
            return await getattr(RunClient(self._peers, run, brings_back=True), method)()
        except AIPError as error:
            self._answers.pop(run, None)
            return error

    async def forget_plan(self, run: str) -> None:
        self._answers.pop(run, None)
        self._plans.pop(run, None)
        self._asking.pop(run, None)

    async def store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None:
        await self._broker.store_file(work, name, data, is_read)

    async def read_file(self, work: Envelope, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        return await self._broker.read_file(work, link, is_whole)

    async def view_file(self, work: Envelope, link: str, page: int) -> bytes:
        return await self._broker.view_file(work, link, page)

    async def read_files(self, work: Envelope, call: bytes) -> Any:
        require("memory", "a model's search in an attached file")
        # Imported late: this module's libraries are needed only when a model reads more of a file.
        from aip.memory.linked_files import answer

        return await answer(call, lambda link: self.view_file(work, link, 0))

    async def resource_updated(self, uri: str) -> None:
        await self._registry.resource_updated(uri)

    async def send(self, message: NewMessage) -> str:
        return await self._broker.submit(message)

    async def note_charge(self, work: Envelope, id: str, usage: dict[str, int]) -> None:
        await self._broker.chat_charge(work, id, usage)

    async def note_effect(self, work: Envelope, id: str, name: str) -> None:
        await self._broker.chat_effect(work, id, name)

    async def claim_event(
        self, work: Envelope, name: str, wait: str, until_s: float
    ) -> tuple[bytes, float] | None:
        return await self._broker.claim_event(work, name, wait, until_s)

    async def release_events(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        await self._broker.release_events(work, waits)

    async def add_tasks(
        self, run: str, attempt: str, tasks: Mapping[str, Any], may: Sequence[Sequence[str]], account: str
    ) -> None:
        # The tasks come from an agent, so they must satisfy the same type and size limits as a message payload.
        plain = codec.decode(codec.encode({"tasks": tasks}))["tasks"]
        await RunClient(self._peers, run, brings_back=True).add_tasks(
            attempt, plain, [*map(list, may)], account
        )
