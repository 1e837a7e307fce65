"""The node agent runs on each node. It kills processes that hang or ignore kill orders, and links its node to the platform.

Each cell has a watchdog thread. It identifies an agent that blocks the event loop, and ends the cell after `loop_fatal_s`. But
code that holds the interpreter lock stops that thread too. So the node agent, a separate process, checks the heartbeat of every
process on its node. It kills a process whose heartbeat has stopped for too long (`records/frozen.py`). A supervisor then starts
a replacement.

The node agent also enforces kill orders. A turn can outlive a kill order by catching its cancellation, using a thread, or
blocking the loop. The node agent asks each cell for such turns. If one persists for the grace period `END_GRACE_S`, the node
agent kills the cell. The cell's other agents continue from their checkpoints.

    the cell's response while a kill order is in force                 consequence
    reports no targeted turn and no thread running                     not asked again until the next order
    reports a targeted turn or a thread running                        SIGKILL after the grace period
    does not answer, and a targeted agent blocks the cell's loop       SIGKILL after the grace period
    does not answer, and the order covers all its agents               SIGKILL after the grace period
    does not answer, has no heartbeat, and may host a targeted agent   SIGKILL after the grace period
    does not answer, in any other case                                 SIGKILL after `loop_fatal_s`, as always

SIGKILL also ends a suspended process. But a process may survive SIGKILL, for example in an uninterruptible wait or if Ray has
lost it. The node agent reports a survivor to the audit log and the orchestrator. The orchestrator then uses `ray.kill`
(`kill/enforcement.py`).

On the control node, the node agent relays requests for clients (`ipc/peers.py`). It also serves policies, code (`sync.py`) and
secrets (`secrets.py`) to the other nodes.

On any other node, the node agent is the first process to start. It receives the platform's root key from the orchestrator
(`admission.py`), and creates the node's folder. It synchronises files and the clock (`base/clock.py`) with the control node. It
also renews the node's lease, a short-lived permission to perform effects.

Every node agent cosigns the audit log's checkpoints as a witness (`witnesses.py`). It suits that role because it is separate
from the log's process, and outlives it. It also stores its node's key shares, if there are any (`keys/holders.py`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import psutil

from aip.base.ids import name_in_plan, plain_type, pool_of, type_of
from aip.base.system import resident_bytes
from aip.compute.attestation.evidence import Evidence, ask_kernel
from aip.errors import AIPError, Denied
from aip.governance.kill import PLATFORM, Treatment, lease
from aip.governance.kill.lease import WAIT_S, Grant, NodeReport, Renewal, boot_ns
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.orders import names_of
from aip.governance.kill.renewal import LeaseHolder
from aip.governance.session_labels import Fact
from aip.runtime.delivery import platform_time
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.tick import next_tick
from aip.telemetry.metrics import Measure

from ..base.clock import ClockSync
from ..base.metrics import MetricsCollector, keep_scraping
from ..base.process import Process
from ..clients.audit import AuditClient
from ..clients.cell import CellClient
from ..clients.keys import HolderClient
from ..clients.kill import KillClient
from ..clients.node import ControlClient, NodeClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.paths import CONTROL, NodePaths, node_name
from ..ipc.peers import RELAY, NotOpen, relay
from ..ipc.platform_keys import forget_key, link_key, link_key_of, store_key
from ..ipc.request import handlers_of, handles
from ..records.frozen import SIGKILL_GRACE_S, end_frozen, keep_watching, patience_with
from ..records.health import Health, HealthPage, MappedPages, Pulse, read_page
from . import secrets
from .admission import JoiningNode, signed_data
from .sync import NodeSyncClient, NodeSyncServer
from .witnesses import NodeWitness

if TYPE_CHECKING:
    from ..keys.holders import NodeHolder

LOOK_EVERY_S = 1.0
END_GRACE_S = 5.0  # Enough time for a turn to clean up after its cancellation.
ASK_TIMEOUT_S = 1.0
LOST_AFTER_S_MIN = 5.0  # Ray gives up no node whose connection has been down for less than this.
AGENTS_NAMED_MAX = 20  # The maximum number of agents that one audit entry lists.


class NodeAgent(Process):
    role = "node"

    def __init__(self, site: NodePaths, name: str, generation: int) -> None:
        super().__init__(site, name, generation)
        self._joining = JoiningNode()
        self._control_home = site.root
        self._holder: NodeHolder | None = None
        self._clock_sync: ClockSync | None = None  # This stays None on the control node.
        self._leased_ns = boot_ns()  # This is the time of the latest lease, or else of the start.

    async def introduce(self) -> bytes:
        """Return the public key for which the orchestrator encrypts the platform's key."""
        return self._joining.public

    async def attest(self, challenge: bytes) -> Evidence:
        """Return this machine's attestation evidence. Raises `Unavailable` if it is not a confidential guest."""
        return await asyncio.to_thread(ask_kernel, signed_data(challenge, self._joining.public))

    async def admit(self, box: bytes) -> None:
        """Decrypt and store the platform's key, without which no platform process starts on this node. Raises `Denied`."""
        key = self._joining.opened(box)
        await asyncio.to_thread(self.site.make)
        self._clock_sync = ClockSync(self.site, link_key_of(key))
        await self._clock_sync.begin()
        await asyncio.to_thread(store_key, self.site.home, key)

    async def tell_time(self, question: bytes) -> bytes:
        """Return the platform's current time, signed, to another node's agent."""
        if not self._opened:
            raise NotOpen(f"{self.name} is not open yet: it is still starting")
        return platform_time.signed_time(self._links, question, time.time_ns())

    def measures(self) -> Iterable[Measure]:
        return (Measure("aip_clock_ahead_seconds", self._ahead_s()),)

    def _ahead_s(self) -> float:
        """Return how many seconds this node's wall clock is ahead of the platform's time."""
        return 0.0 if self._clock_sync is None else self._clock_sync.ahead_s()

    async def opened(self) -> None:
        self._links = link_key(self.site.home)
        metrics = MetricsCollector(
            self.name, collect=self.host.collect_metrics if self.host.is_embedded else None
        )
        self._pages = MappedPages(self.site.health)
        self.methods |= handlers_of(metrics, NodeWitness(self.site.home, self.name))
        # When each (cell, generation) began to violate an order.
        self._overrun_since: dict[tuple[str, int], float] = {}
        # The (cell, generation) pairs that obey all current orders.
        self._obeys: set[tuple[str, int]] = set()
        if not self.host.is_embedded:
            self.task(metrics.export())
            self.task(keep_scraping())
            self.task(keep_trimming())
            self.task(self._watch_processes())
        self.task(self._enforce())
        self.fence.allocate_ahead()
        if self.name == CONTROL:
            # This is the control node, whose kill orders are always current, so it needs no lease to prove that.
            self.fence.lease.waive()
            self.methods |= handlers_of(NodeSyncServer(self.site.home))
            may_read = OrchestratorClient(self.peers).may_read
            self.methods |= ControlClient.secret.by(partial(secrets.answer, self.site.home, may_read))
            self.methods[RELAY] = partial(relay, self.peers, self.label_sync)
            self.task(self._report_node())
        else:
            if self._clock_sync is not None:
                self.task(self._clock_sync.run(self.feed.note))
            holder = LeaseHolder(self.name, self.fence, self.fence.lease)
            renewer = LeaseRenewer(self.name, holder, self._ask_switch, self.feed.note, self._count)
            self._lease_renewal = self.task(renewer.run())
            self._file_sync = NodeSyncClient(
                self.name,
                self.site.home,
                ControlClient(self.peers),
                on_spawns=self._spawned_elsewhere,
                note=self.feed.note,
            )
            self.methods |= handlers_of(self._file_sync)
            self.task(self._file_sync.run())

    async def closing(self) -> None:
        """On a worker node, send the last logs and delete the local copy of the platform's key before this agent exits."""
        if self.name != CONTROL:
            await asyncio.to_thread(forget_key, self.site.home)
            await self._file_sync.leave()
            self._lease_renewal.cancel()
            # Announce this node's shutdown. If that fails, the kill switch reports the node as missing for a day.
            with suppress(TimeoutError, AIPError, NotSent, CellLost):
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    await KillClient(self.peers).good_bye.once(self.name)

    @handles(NodeClient.sightings)
    async def _sightings(self, known: int, /) -> list[Fact]:
        return self.label_sync.labels.since(known)

    @handles(HolderClient.holder)
    async def _ask_holder(self, payload: bytes, /) -> bytes:
        if (peer := PEER.get()) is None or peer.name != AuditClient.process:
            raise Denied(f"{peer} may not use shares of keys", hint="see `aip keys --help`")
        if self._holder is None:
            from ..keys.holders import NodeHolder

            self._holder = NodeHolder(self._control_home, self.clock)
        return await self._holder.answer(payload)

    # The state of this node

    def _count(self) -> NodeReport:
        pages, epoch = self._pages.read(HealthPage.read), self.kill_check.epoch()
        return count_agents(pages, epoch, has_lease=self.name != CONTROL, ahead_s=self._ahead_s())

    async def _report_node(self) -> None:
        """Periodically store the control node's status report. Other nodes send theirs to the kill switch."""
        reports = NodeReports(self.site.fence)
        while True:
            await asyncio.to_thread(reports.store, self.name, self._count())
            await next_tick(LOOK_EVERY_S if self.host.is_embedded else WAIT_S)

    def _spawned_elsewhere(self) -> None:
        if self.kill_check.orders.inheritable:
            self.fence.invalidate()

    async def _ask_switch(self, renewal: Renewal) -> Grant:
        try:
            grant = await KillClient(self.peers).lease.once(renewal)
        except NotSent:
            # A request with an outdated timestamp is refused. The control node's clock may have changed, so synchronise this
            # node's clock again.
            if self._clock_sync is not None:
                await self._clock_sync.sync()
            raise
        if boot_ns() - self._leased_ns > LOST_AFTER_S_MIN * 1e9:
            if await self._is_given_up():
                raise Denied("Ray has given this node up, so it gets no further lease")
            # A change of the policy has not waited for this node, so the node takes only the kill orders until it has caught up.
            if not self._file_sync.has_current_policy():
                return msgspec.structs.replace(grant, life_s=0.0)
        self._leased_ns = boot_ns()
        return grant

    async def _is_given_up(self) -> bool:
        """Return whether Ray lists this node as dead. Its agents then run elsewhere, and Ray is about to end its cells."""
        # Ray's errors have no common class. After one, the node gets its lease, which still carries the kill orders.
        with suppress(Exception):
            nodes, _ = await asyncio.to_thread(self.host.nodes)
            return any(node_name(node["NodeID"]) == self.name and not node["Alive"] for node in nodes)
        return False

    async def _watch_processes(self) -> None:
        patience = partial(patience_with, limits=self.site.limits)
        await keep_watching(partial(self._pages.read, HealthPage.pulse), patience, self._end_frozen)

    def _end_frozen(self, pulse: Pulse, silent_s: float) -> None:
        page = read_page(self.site.health, pulse.name)
        end_frozen(pulse, silent_s, self.feed.note)
        if page is not None and page.pid == pulse.pid:
            self.task(self._check_it_ended(page))

    # Kill orders

    async def _enforce(self) -> None:
        revision = -1
        while True:
            await next_tick(LOOK_EVERY_S)
            if self.fence.revision() != revision:
                revision = self.fence.revision()
                self._obeys.clear()
                self.task(asyncio.to_thread(self.fence.allocate_ahead))
            if not self.kill_check.standing:
                self._overrun_since.clear()
                continue
            cells = [page for page in self._pages.read(HealthPage.read) if page.name.startswith("cell-")]
            await asyncio.gather(*(self._enforce_on(page) for page in cells if psutil.pid_exists(page.pid)))

    async def _enforce_on(self, page: Health) -> None:
        cell = page.name, page.generation
        if cell in self._obeys:
            return
        working = await self._overrun(page)
        if working is None:
            working = self._covered_by_page(page) or await self._orders_in_question(page)
        elif not working:
            self._obeys.add(cell)
        if not working:
            self._overrun_since.pop(cell, None)
            return
        now = asyncio.get_running_loop().time()
        if now - self._overrun_since.setdefault(cell, now) >= END_GRACE_S:
            del self._overrun_since[cell]
            self._end_by_order(page, working[:AGENTS_NAMED_MAX])

    async def _overrun(self, page: Health) -> list[str] | None:
        """Ask a cell which of its agents still work despite a kill order. Return None if it does not answer."""
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                return await CellClient(self.peers, page.name).overrun.once()
        except TimeoutError, AIPError, NotSent, CellLost:
            return None

    def _covered_by_page(self, page: Health) -> list[str]:
        """Identify who violates a kill order, judging only by the cell's health record `page`.

        Return [] if the cell is responsive, or if no kill order stops it. Otherwise return a list of one name. That name is the
        agent that blocks the cell's loop, if known, and otherwise the cell's pool.
        """
        pool = pool_of(page.name)
        names = [f"pool:{pool}"]
        if page.blocked_by:
            names.append(page.blocked_by.partition(" ")[0])
        silent = not page.ok or bool(page.blocked_by)
        return names[-1:] if silent and self.kill_check.rules(*names).turns >= Treatment.STOPPED else []

    async def _orders_in_question(self, page: Health) -> list[str]:
        """Return the kill order targets that may be running in the cell of `page`. Return [] if that cell has a heartbeat."""
        if page.ok:
            return []
        pool = pool_of(page.name)
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                members = await OrchestratorClient(self.peers).membership.once()
        except TimeoutError, AIPError, NotSent, CellLost:
            members = None  # With None, `may_host` assumes that the cell may host any kill order's target.
        return [target for target in self.kill_check.standing if may_host(pool, target, members)]

    def _end_by_order(self, page: Health, agents: list[str]) -> None:
        """Kill a cell whose `agents` ignore a kill order. Only SIGKILL ends a process that is stuck in native code."""
        detail = {"pid": page.pid, "silent_s": round(page.beat_age_s, 1), "blocked_by": page.blocked_by}
        # In an embedded platform, SIGKILL would end the whole application. So report the cell instead of killing it. The guard
        # still refuses the calls of the targeted agents.
        if self.host.is_embedded:
            self._obeys.add((page.name, page.generation))
            self.feed.note("cell.outlived_order", page.name, detail | {"agents": agents})
            logging.getLogger("aip.embedded").error(
                "%s still runs after a kill order: restart this process to end it", ", ".join(agents)
            )
            return
        self.feed.note("cell.killed_by_order", page.name, detail | {"agents": agents})
        try:
            os.kill(page.pid, signal.SIGKILL)
        except ProcessLookupError:
            return
        self.task(self._check_it_ended(page))

    async def _check_it_ended(self, page: Health) -> None:
        await asyncio.sleep(SIGKILL_GRACE_S)
        if not psutil.pid_exists(page.pid):
            return
        self.feed.note("cell.outlived_sigkill", page.name, {"pid": page.pid, "generation": page.generation})
        # If the orchestrator is down, it checks its child processes anyway when it restarts.
        with suppress(AIPError):
            await OrchestratorClient(self.peers).outlived(page.name, page.generation)


def may_host(pool: str, target: str, members: Membership | None) -> bool:
    """Return whether `pool` may host a kill order's `target`, by the table of cells `members`. Return True when in doubt."""
    kind, colon, name = target.partition(":")
    if members is None or target == PLATFORM or target.startswith("run/"):
        return True
    if colon:
        return name == pool if kind == "pool" else True
    hosted = (kind for kind, home in members.types.items() if home == pool)
    return any(type_of(target) in (*names_of(kind), *members.names.get(kind, ())) for kind in hosted)


RENEW_AGAIN_S = 0.1  # The retry delay after a failed renewal. A lease lasts for several retries.


class LeaseRenewer:
    """Keeps a node's kill orders in sync with the kill switch, and renews the lease that lets the node perform effects.

    The node sends requests in a loop, as long polls. The kill switch answers at once if its orders have changed, and otherwise
    after a delay. So an order from the kill switch takes effect on this node a moment later. An order issued on this node
    reaches the kill switch with the next request, half a second later. The kill switch shortens its delay if the connection is
    slow. The lease rules are in `aip.governance.kill.lease`.
    """

    def __init__(
        self,
        node: str,
        holder: LeaseHolder,
        ask: Callable[[Renewal], Awaitable[Grant]],
        note: Callable[[str, str, Mapping[str, Any]], None],
        count: Callable[[], NodeReport],
    ) -> None:
        self._node = node
        self._holder = holder
        self._ask = ask
        self._note = note
        self._count = count

    async def run(self) -> None:
        was_failing = False
        while True:
            # Read the clock before the request, because the lease counts from that moment.
            asked_ns, why = boot_ns(), ""
            try:
                await self._renew(asked_ns)
            except (TimeoutError, AIPError, NotSent, CellLost, OSError) as error:
                why = f"{type(error).__name__}: {error}"[:500]
            if bool(why) != was_failing:  # Report only changes, since retries happen ten times a second.
                was_failing = bool(why)
                self._note("lease.not_renewed" if why else "lease.renewed", self._node, {"error": why})
            if why:
                # Set the estimated round-trip time to its maximum. The next request then asks the kill switch to answer at
                # once, instead of long polling.
                self._holder.way_s = lease.ASK_TIMEOUT_S
                await asyncio.sleep(RENEW_AGAIN_S)

    async def _renew(self, asked_ns: int) -> None:
        renewal = await asyncio.to_thread(self._holder.renewal)
        renewal = msgspec.structs.replace(renewal, census=self._count())
        async with asyncio.timeout(lease.ASK_TIMEOUT_S):
            grant = await self._ask(renewal)
        self._holder.way_s = (boot_ns() - asked_ns) / 1e9 - grant.waited_s
        await asyncio.to_thread(self._holder.accept, grant, renewal, asked_ns)


BLOCKED_AFTER_S = 3.0  # A cell that is blocked for this long is reported, which costs a new membership.
SILENT_NAMED_MAX = 100  # The maximum number of unresponsive processes that a node report lists.


def count_agents(pages: Iterable[Health], epoch: int, *, has_lease: bool, ahead_s: float = 0.0) -> NodeReport:
    """Build a node's status report from `pages`, which describe the health of its processes.

    `epoch` is the node's kill order epoch, and `ahead_s` how far its clock is ahead of the platform's.
    """
    pages = list(pages)
    cells = [page for page in pages if page.name.startswith("cell-")]
    return NodeReport(
        epoch,
        processes=len(pages),
        cells=len(cells),
        agents=sum(page.agents for page in cells),
        mail=sum(page.waiting for page in cells),
        memory_bytes=sum(map(resident_bytes, {page.pid for page in pages})),
        silent=tuple(page.name for page in pages if not page.ok)[:SILENT_NAMED_MAX],
        has_lease=has_lease,
        ahead_s=ahead_s,
        blocked={
            page.name: _without_key(page.blocked_by)
            for page in cells
            if page.blocked_by and page.beat_age_s >= BLOCKED_AFTER_S
        },
    )


def _without_key(blocked_by: str) -> str:
    """Shorten the address that begins the text to its agent's name. Every caller reads the text, and a key may name a person."""
    agent, _, rest = blocked_by.partition(" ")
    return f"{name_in_plan(agent) or plain_type(agent)} {rest}"


# Deletes the Ray logs of the platform's exited processes, except for the newest. Ray itself never deletes them.
#
# Ray names the files of a worker by its id and its pid, and writes the actor's `repr` to the beginning of its output. Workers of
# other programs on the same Ray are left alone. Source: `get_worker_log_file_name` and `default_worker.py` of Ray 2.61.


EVERY_S = 60.0
ENDED_KEPT_MAX = 100  # The number of exited processes whose logs, about 30 KB each, are kept.
HEAD_BYTES = 4_096
OURS = b":actor_name:aip:"  # Marks the logs of our workers: Ray writes `Process.__repr__` into them.

_OUTPUT = re.compile(r"worker-([0-9a-f]{56})-(?:[0-9a-f]+-)?([0-9]+)\.out\Z")
_WORKER = re.compile(r"[0-9a-f]{56}")


async def keep_trimming() -> None:
    """Trim the logs of this node, after log collectors have had time to read them."""
    seen: set[str] = set()
    while True:
        await asyncio.sleep(EVERY_S)
        with suppress(OSError):  # The next round retries.
            seen = await asyncio.to_thread(trim, await asyncio.to_thread(_folder), seen)


def _folder() -> Path:
    import ray

    here = ray.get_runtime_context().get_node_id()
    node = next(node for node in ray.nodes() if node["NodeID"] == here)
    return Path(node["RayletSocketName"]).parent.parent / "logs"


def trim(folder: Path, seen: set[str], is_alive: Callable[[int], bool] = psutil.pid_exists) -> set[str]:
    """Delete the logs of exited Ray workers, except for the newest `ENDED_KEPT_MAX`. Return the ids of all exited workers.

    `seen` is the result of the previous call. Only workers in `seen` lose their logs, so log collectors have time to read them.
    """
    names = os.listdir(folder)
    outputs = (found for name in names if (found := _OUTPUT.match(name)) and not is_alive(int(found[2])))
    ended = sorted(
        ((at_s, found[1], found[2]) for found in outputs if (at_s := _ours_since(folder / found[0]))),
        reverse=True,
    )
    expired = {worker: pid for _, worker, pid in ended[ENDED_KEPT_MAX:] if worker in seen}
    for pid in expired.values():
        for events in (f"events/event_CORE_WORKER_{pid}.log", f"export_events/event_EXPORT_TASK_{pid}.log"):
            (folder / events).unlink(missing_ok=True)
    for name in names:
        if (found := _WORKER.search(name)) and found[0] in expired:
            (folder / name).unlink(missing_ok=True)
    return {worker for _, worker, _ in ended}


def _ours_since(output: Path) -> float:
    """Return when the Ray worker with the stdout file `output` last wrote to stdout or stderr.

    Return 0 if the worker belongs to another program.
    """
    with suppress(FileNotFoundError), output.open("rb") as file:
        if OURS in file.read(HEAD_BYTES):
            return max(path.stat().st_mtime for path in (output, output.with_suffix(".err")) if path.exists())
    return 0.0
