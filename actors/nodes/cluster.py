"""Tracks the cluster's nodes for the orchestrator, and runs a node agent on each node that has a cell.

A new cell cannot start until its node has a node agent. So the orchestrator finds out where Ray placed the cell, and starts a
node agent there. The node agent exits some seconds after the node's last cell, because Ray's autoscaler removes only nodes
without actors. On a node that holds a key share, the node agent keeps running.

Ray marks a node as draining when the node is about to shut down. This happens on `ray drain-node`, and when `ray start --block`
receives SIGTERM. Kubernetes sends that signal to every pod that it deletes. Ray places no new actors on a draining node, and
ends the node once it is empty. So the node's cells are replaced elsewhere (`Pool.replace_cells_on`), and its node agent exits
right after the last cell.

On a Ray that AIP has joined, a node that declares no slots of any kind gets `SLOTS_PER_PROCESSOR` for each of its processors.
Ray does not know these slots, so the orchestrator counts them, and names the node of each cell (`root/pools.py`). Such a cell
reserves no processor, and so neither waits for Ray Data or Serve, nor makes them wait. The head gets no slots in this way if the
cluster declares slots anywhere, since its administrator has then chosen where agents run.

A node is refused if its hardware attestation fails the configured rules (`admission.py`). Its cells then wait, and `aip status`
shows the reason. The check is repeated from time to time, because the rules or the vendor's verification data may be updated.

A supervisor always restarts the control node's agent. This module restarts the other node agents itself. Once a second it
starts each one that is needed, however often that one has died.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from aip.compute.attestation.settings import rules_of
from aip.errors import AIPError, Unavailable
from aip.governance.kill import KillCheck
from aip.runtime.supervision.supervisor import ChildSpec, ChildState, Restart
from aip.runtime.tick import next_tick

from ..base.host import SLOTS as SLOTS, on_node
from ..base.process import ADMITTED_WITHIN_S, host_for
from ..base.supervisor import Branch, Child
from ..ipc.paths import CONTROL, NodePaths, node_name
from ..ipc.platform_keys import platform_key
from .admission import CHALLENGE_BYTES, seal_for_node, signed_data
from .agent import NodeAgent

if TYPE_CHECKING:
    from aip.compute.attestation.claims import Claims
    from aip.compute.attestation.evidence import Evidence

LOOK_EVERY_S = 1.0
LINGER_S = 15.0  # How long a node agent outlives its last cell, in case another cell follows soon.
LEAVE_S = 16.0  # Cells are stopped this long before their node shuts down: the time they need, plus 1 s.
# The timeout for a node's hardware attestation report. Its kernel retries for a minute if the security processor is busy.
EVIDENCE_WITHIN_S = 90.0
REFUSED_AGAIN_S = 30.0  # Retry slowly: a person has to act first, and each attempt starts a process.
ENDED_ON_PURPOSE = frozenset({1, 3, 4})  # `NodeDeathInfo` reasons: shut down, drained, and drained as idle.
SLOTS_PER_PROCESSOR = 2_000  # 2,000 agents need about one core and 400 MB.
BY_PROCESSORS = (
    "SlotsByProcessors"  # This key is true in the description of a node whose slots Ray does not know.
)


def slots_of(kind: str) -> str:
    """Return the name of the Ray resource that counts agent slots on nodes of `kind`, such as `gpu`.

    Each kind has its own resource, so that Ray places no ordinary agents on special nodes.
    """
    return f"{kind}_slots" if kind else SLOTS


def kinds_of(resources: Iterable[str]) -> set[str]:
    """Return a node's kinds, derived from its slot resources. An ordinary node has the kind `agent`."""
    return {name.removesuffix("_slots") for name in resources if name.endswith("_slots")}


def with_slots(resources: Mapping[str, float]) -> Mapping[str, float]:
    """Return a node's resources, with slots for its processors if it declares no slots of any kind."""
    slots = 0 if kinds_of(resources) else int(resources.get("CPU", 0) * SLOTS_PER_PROCESSOR)
    return {**resources, SLOTS: slots} if slots else resources


def is_ordinary(node: Mapping[str, Any]) -> bool:
    """Return whether a node may hold replicas and key shares.

    Special nodes, such as `edge` or `gpu`, may not, since they are remote or expensive.
    """
    return kinds_of(node["Resources"]) <= {"agent"}


class ClusterNodes:
    def __init__(
        self,
        site: NodePaths,
        supervisor: Branch,
        note: Callable[[str, str, Mapping[str, Any]], None],
        nodes_with_cells: Callable[[], Collection[str]],
        orders: KillCheck | None = None,
    ) -> None:
        self._orders = orders
        self._site = site
        self._supervisor = supervisor
        self._note = note
        self._nodes_with_cells = nodes_with_cells
        self._starting_until: dict[str, float] = {}  # Node -> deadline of a cell that is starting there.
        self._needed_at: dict[str, float] = {}  # Node -> when it last had a cell.
        self._holding: list[str] = []  # Nodes that must keep a node agent running, to store key shares.
        self.living: dict[str, dict[str, Any]] = {}  # Name -> Ray's description of the node.
        self._reading = asyncio.Lock()  # This keeps an older node list from overwriting a newer one.
        self.refused: dict[str, str] = {}  # Node -> why it does not get the platform's key.
        self._refused_until: dict[str, float] = {}
        self.leaving: dict[str, float] = {}  # Draining node -> deadline for replacing its cells.
        self.is_guest = False  # Whether another program has started Ray.
        # Whether a node declares `agent_slots`, has done so, or will. Its workers may all be gone for a while.
        self.declares_slots = False

    async def keep(self) -> None:
        await self.now()
        while not self._site.is_embedded:  # The one node of an embedded platform never changes.
            await next_tick(LOOK_EVERY_S)
            await self.now()

    async def now(self) -> Mapping[str, Mapping[str, Any]]:
        """Refresh the node list from Ray, and return the running nodes that are not draining."""
        async with self._reading:
            self.update(*await asyncio.to_thread(host_for(self._site).nodes))
        return {name: node for name, node in self.living.items() if name not in self.leaving}

    def update(self, found: list[dict[str, Any]], draining: Mapping[str, int] = MappingProxyType({})) -> None:
        """Apply Ray's node list. `draining` maps a Ray node id to the time in ms at which the node ends, or 0 if unknown."""
        living = {self.name(node["NodeID"]): node for node in found if node["Alive"]}
        if self.is_guest:
            living = self._with_slots(living)
        for name in self.living.keys() - living.keys():
            if self._has_left_in_order(name, found):
                self._note("node.left", name, {})
            else:
                self._note("node.lost", name, {})
            self.refused.pop(name, None)
            self._supervisor.remove(name)
        for name in living.keys() - self.living.keys():
            self._note("node.joined", name, {"host": str(living[name].get("NodeManagerHostname", ""))})
            self._inherit_orders(living[name], found)
        self.living = living
        now = time.monotonic()
        self._update_leaving(
            {name: draining[node["NodeID"]] for name, node in living.items() if node["NodeID"] in draining},
            now,
        )
        for name in self._nodes_with_cells():
            self._starting_until.pop(name, None)
            self._needed_at[name] = now
        self._needed_at |= {name: now for name, until in self._starting_until.items() if until > now}
        self._needed_at |= dict.fromkeys(self._holding, now)
        for name, node in living.items():
            if name == CONTROL:
                continue
            state = self._supervisor.state(name)
            linger_s = LOOK_EVERY_S if name in self.leaving else LINGER_S
            if now - self._needed_at.get(name, -LINGER_S) >= linger_s:
                if state is not None:
                    self._supervisor.remove(name)
            elif state in (None, ChildState.FINISHED) and now >= self._refused_until.get(name, now):
                self._supervisor.remove(name)
                self._supervisor.add(self._agent(name, node["NodeID"]))

    def _with_slots(self, living: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        # A head from `aip cluster` has the resource `control`, and all its workers declare slots.
        self.declares_slots |= any(node["Resources"].keys() & {SLOTS, "control"} for node in living.values())
        return living | {
            name: {**node, "Resources": resources, BY_PROCESSORS: True}
            for name, node in living.items()
            if (resources := with_slots(node["Resources"])) != node["Resources"]
            and not (name == CONTROL and self.declares_slots)
        }

    def _inherit_orders(self, joined: Mapping[str, Any], found: list[dict[str, Any]]) -> None:
        """Extend the kill orders on a host's dead nodes to the node that has joined. Ray names a host anew at each start."""
        for node in (node for node in found if not node["Alive"]):
            dead = f"node:{self.name(node['NodeID'])}"
            is_same_host = all(
                node.get(key) == joined.get(key) for key in ("NodeManagerHostname", "NodeManagerAddress")
            )
            if is_same_host and self._orders is not None and dead in self._orders.orders.standing:
                self._orders.record_spawn(dead, f"node:{self.name(joined['NodeID'])}")

    def has_order(self, name: str) -> bool:
        """Return whether a kill order covers this node."""
        return self._orders is not None and any(self._orders.orders.covering([f"node:{name}"]))

    def is_avoided(self, name: str) -> bool:
        """Return whether new cells should start elsewhere: a kill order covers the node, or it may be dead.

        Ray lists a dead node for some 20 s. The loss of its node agent is known much sooner.
        """
        agents = self._supervisor
        is_silent = name in agents.restarts and name not in agents.living and agents.state(name) is not None
        return is_silent or self.has_order(name)

    def _has_left_in_order(self, name: str, found: list[dict[str, Any]]) -> bool:
        """Return whether node `name` was shut down on purpose, and its node agent had already exited.

        `found` is Ray's node list.
        """
        reasons = {node.get("DeathReason") for node in found if self.name(node["NodeID"]) == name}
        return bool(reasons & ENDED_ON_PURPOSE) and self._supervisor.state(name) is None

    def _update_leaving(self, draining: Mapping[str, int], now: float) -> None:
        for name in draining.keys() - self.leaving.keys() - {CONTROL}:
            grace_s = draining[name] / 1_000 - time.time() if draining[name] else math.inf
            self.leaving[name] = now + grace_s - LEAVE_S
            self._note("node.leaving", name, {"grace_s": round(grace_s) if draining[name] else None})
        for name in self.leaving.keys() - draining.keys():
            del self.leaving[name]

    async def admit_cell(self, cell: Any) -> None:
        """Request a node agent on the node where Ray placed the new actor `cell`. A cell cannot start without a node agent."""
        self._keep_nodes([await cell.node_name.remote()])

    async def keep_agents(self, nodes: list[str], everywhere: bool) -> tuple[list[str], list[str]]:
        """Keep a node agent running on each of `nodes` until the next call. `everywhere` adds all general-purpose nodes.

        Returns two lists: the requested nodes that are running and were not refused admission, and all draining nodes.
        """
        if everywhere:
            staying = (await self.now()).items()
            nodes += [name for name, node in staying if name == CONTROL or is_ordinary(node)]
        self._holding = [name for name in dict.fromkeys(nodes) if name in self.living]
        return [name for name in self._holding if name not in self.refused], list(self.leaving)

    def adopt(self, actors: Iterable[str]) -> None:
        """Adopt the node agents among the previous orchestrator's actors. They are stopped later if they are not needed."""
        self._keep_nodes(name for name in actors if name.startswith("node-"))

    def _keep_nodes(self, nodes: Iterable[str]) -> None:
        """Mark `nodes` as needing a node agent for the next `ADMITTED_WITHIN_S`, which gives a new cell time to start there."""
        self._starting_until |= dict.fromkeys(nodes, time.monotonic() + ADMITTED_WITHIN_S)

    def room(self) -> int:
        """Return how many agents the nodes can host in total, not counting nodes that are about to shut down."""
        staying = (node for name, node in self.living.items() if name not in self.leaving)
        return int(sum(node["Resources"].get(SLOTS, 0) for node in staying))

    def room_by_processors(self) -> int:
        """Return the part of `room` that Ray does not know."""
        staying = (node for name, node in self.living.items() if name not in self.leaving)
        return int(sum(node["Resources"][SLOTS] for node in staying if BY_PROCESSORS in node))

    @property
    def has_room_here(self) -> bool:
        """Whether the control node is meant to host the agents. If it is not, agents need other nodes."""
        head = self.living.get(CONTROL)
        return head is None or (
            len(self.living) == 1 if BY_PROCESSORS in head else SLOTS in head["Resources"]
        )

    def name(self, ray_node: str) -> str:
        return CONTROL if ray_node == self._site.control else node_name(ray_node)

    def _agent(self, name: str, ray_node: str) -> Child:
        return Child(
            ChildSpec(name, restart=Restart.TEMPORARY),
            NodeAgent,
            options=on_node(ray_node),
            welcome=partial(self.admit, name),
        )

    async def admit(self, name: str, agent: Any) -> None:
        """Send the platform's key to a new actor on this node, if the node satisfies its attestation rules."""
        public = await agent.introduce.remote()
        try:
            await self._verify(name, agent, public)
        except AIPError as error:
            self.refused[name] = error.message
            self._refused_until[name] = time.monotonic() + REFUSED_AGAIN_S
            self._note("node.refused", name, {"why": error.message, "hint": error.hint})
            raise
        self.refused.pop(name, None)
        key = await asyncio.to_thread(platform_key, self._site.home)
        await agent.admit.remote(seal_for_node(public, key))

    async def _verify(self, name: str, agent: Any, public: bytes) -> None:
        """Verify the attestation evidence of node `name`, if aip.yaml has attestation rules for its kind of node.

        The evidence must cover `public`, the public key of the node's `agent`. Raises `NotAttested`, or the node's own error.
        """
        kinds = kinds_of(self.living[name]["Resources"])
        wanted = await asyncio.to_thread(rules_of, self._site.home, kinds)
        if not wanted or name == CONTROL:
            return
        challenge = os.urandom(CHALLENGE_BYTES)
        try:
            evidence = await asyncio.wait_for(agent.attest.remote(challenge), EVIDENCE_WITHIN_S)
        except TimeoutError:
            raise Unavailable(
                f"the node sent no attestation report in {EVIDENCE_WITHIN_S:g} s", hint="see its `dmesg`"
            ) from None
        for path in wanted:
            data = signed_data(challenge, public)
            claims = await asyncio.to_thread(_claims, evidence, path, data)
            self._note("node.attested", name, {"kind": claims.kind, "rules": path.name, **claims.image})


def _claims(evidence: Evidence, path: Path, data: bytes) -> Claims:
    # Imported late: most platforms need neither this module's parser nor its cryptography.
    from aip.compute.attestation import rules

    return rules.verify(evidence, rules.load(path), time.time(), data)
