"""The base class of all actors.

It provides a name, a generation, an endpoint, a health page, an audit feed and exit monitoring.

open()    prepares the process; called once by its supervisor
serve()   answers requests through Ray, which carry a signature; the Unix socket has the same methods
watch()   returns only on an orderly exit; on any other exit the call fails, which alerts the supervisor within about 10 ms
leave()   shuts the process down gracefully
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from aip.base.system.ownership import owned
from aip.base.system.record_locks import lock_own_byte
from aip.errors import AIPError, NotFound, PlatformUnavailable, Refused
from aip.governance.audit import Batch
from aip.governance.audit.feed import AuditFeed
from aip.governance.kill import Fence, KillCheck
from aip.governance.session_labels import Fact, SessionLabels
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import (
    PEER,
    VISITOR,
    PeerIdentity,
    PeerNotAuthenticated,
    PeerProver,
    PeerVerifier,
    peer_key,
)
from aip.runtime.journal.replicated import Replicas, use_replicas, within_patience
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.tick import next_tick
from aip.storage import stores
from aip.telemetry.metrics import Measure

from ..clients.audit import APPEND_WITHIN_S, AuditClient
from ..clients.node import NodeClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.label_sync import LabelSync
from ..ipc.link import Endpoint, Handler, handler_of
from ..ipc.paths import NodePaths
from ..ipc.peers import BATCH, NotOpen, Peers, Position
from ..ipc.platform_keys import credentials_of, is_admitted, link_key, write_client_key
from ..ipc.request import Client, handlers_of, handles
from ..ipc.shared_calls import Call, answer_all
from ..records.frozen import Patience, end_frozen, keep_watching, succeed
from ..records.health import BEAT_S, HealthPage, Pulse, read_pulses
from ..records.platform import processes_lock_path
from .host import EMBEDDED, ProcessHost
from .metrics import MetricsReporter

# How long to wait for the node agent, since a process may start on a new node before that agent does.
ADMITTED_WITHIN_S = 120.0
# While a kill order is in force, an unresponsive node agent counts as frozen after this time at the latest.
ENFORCER_FROZEN_S = 10.0
# Unauthenticated requests are audited at most this often, so that they cannot fill the log.
REFUSALS_NOTED_EVERY_S = 1.0
REASONS_NOTED_MAX = 16  # The maximum number of distinct reasons in one audit entry about refused requests.


class _RayRequest(NamedTuple):
    method: str
    payload: bytes
    seal: bytes
    position: Position
    name: str = ""  # The name of the addressed run, if it shares a host process.


_request = msgspec.msgpack.Decoder(_RayRequest)
_calls = msgspec.msgpack.Decoder(list[Call])

P = TypeVar("P")


def _keep_unwrapped(cls: type[P]) -> type[P]:
    """Stop Ray from adding its tracing wrapper to private and synchronous methods, which are never called through Ray.

    The wrapper takes as long as a short method. Ray skips methods with this mark (`ray/util/tracing/tracing_helper.py`).
    """
    for name, method in vars(cls).items():
        is_inner = name.startswith("_") or not inspect.iscoroutinefunction(method)
        if is_inner and not name.endswith("__") and inspect.isfunction(method):
            vars(method)["__ray_tracing_wrapped__"] = True
    return cls


def host_for(site: NodePaths) -> ProcessHost:
    if site.is_embedded:
        return EMBEDDED[site.platform_id]
    from .ray_host import RAY  # Imported late, so that an application that embeds AIP never imports Ray.

    return RAY


@_keep_unwrapped
class Process:
    """The base class of all platform processes.

    Subclasses mark handlers with `@handles`, add their components' handlers to `methods`, and override `opened` and `closing`.
    """

    role = "process"
    # Whether requests may wait for a majority of replicas, and so need a time limit.
    waits_for_replicas = True
    # The node agent watches all other processes, and this flag makes a process watch the node agent too. The flag matters only
    # on the control node: on other nodes, every process watches the node agent.
    watches_node_agent = False

    def __init_subclass__(cls) -> None:
        _keep_unwrapped(cls)

    def __init__(self, site: NodePaths, name: str, generation: int) -> None:
        self.host = host_for(site)
        self.site = site.on(self.host.node_id())
        self.name = name
        self.generation = generation
        self.rng = random.Random(os.urandom(16))
        self.methods = handlers_of(self)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._opened = False
        self._opening = asyncio.Lock()
        self._has_gone_away = False
        self._left = asyncio.Event()
        self._refused: Counter[str] = Counter()  # Refused requests by reason, not yet in the audit log.
        self._noting = False
        self.replicas: Replicas | None = None

    def __repr__(self) -> str:
        return f"aip:{self.name}#{self.generation}"

    @property
    def is_open(self) -> bool:
        return self._opened

    async def open(self) -> dict[str, Any]:
        """Prepare the process, once.

        A restarted supervisor calls this again to adopt the process, perhaps while the call of its predecessor is still running.
        """
        async with self._opening:
            if not self._opened:
                await self._open()
        return {"pid": os.getpid(), "generation": self.generation, "node": self.site.node}

    async def _open(self) -> None:
        if not self.site.is_control:
            await self._admitted()
        sockets = Path(self.site.sockets)
        self._link_key = link_key(self.site.home)
        write_client_key(sockets, self._link_key)
        self.clock = self.host.clock(self.site)
        self.label_sync = LabelSync(
            SessionLabels(stores.LABELS.at(self.site.home)), self.site.node, self._ask_labels, sockets
        )
        self.peers = self.peers_as(lambda: PeerIdentity(self.name, self.generation))
        self.fence = Fence(self.site.fence, self.name)
        self.kill_check = KillCheck.at(self.fence, self.places(), has_database=self.site.has_database)
        self.feed = AuditFeed(
            f"{self.name}#{self.generation}",
            self._send_audit,
            self.clock,
            credentials_of(self.site.home).salt,
        )
        self.meter = MetricsReporter(self)
        self.host.opening(self)
        self.page = HealthPage(self.site.health, self.name)
        if self.site.is_control and not self.site.is_embedded:
            lock_own_byte(processes_lock_path(self.site.home))
        await succeed(self.page)
        self.page.blocked("")
        if (self.site.is_replicated or self.site.has_database) and self.site.is_control:
            self.replicas = self.host.replicas or Replicas(self.peers.flush_replicas)
            self.replicas.needs_disk = not self.site.has_database
            use_replicas(self.replicas)
        await self.opened()
        self.endpoint = await self._listen(self.name, self.methods)
        self.begin()
        self.task(self._beat())
        watches = self.watches_node_agent or not (self.site.is_control or self.name == self.site.node)
        if watches and not self.host.is_embedded:
            self.task(self._watch_node_agent())
        self.task(self.meter.run())
        if self.name != AuditClient.process:
            self.task(self.feed.run())
        self._opened = True

    def peers_as(self, identity: Callable[[], PeerIdentity]) -> Peers:
        """Return connections that authenticate as this process, or as a run that it hosts."""
        prover = PeerProver(identity, partial(peer_key, self._link_key))
        peers = Peers(Path(self.site.sockets), prover, self.site.node, self.clock)
        peers.label_sync, peers.run_hosts = self.label_sync, self.site.limits.run_hosts
        peers.has_ray = not self.site.is_embedded
        return owned(peers, Peers.abandon)

    async def _listen(self, name: str, methods: dict[str, Handler]) -> Endpoint:
        """Open an endpoint under the name of this process, or of a run that it hosts."""
        # A request that waits for a database needs no limit here: its client gives up (`database_health.py`).
        if self.replicas is not None and self.waits_for_replicas and not self.site.has_database:
            methods.update({method: partial(_limit_waiting, handler) for method, handler in methods.items()})
        endpoint = owned(Endpoint(methods, PeerVerifier(name, self._link_key), self._refuse), Endpoint.abort)
        await endpoint.open(self.peers.socket(name))
        return endpoint

    def endpoint_of(self, name: str) -> Endpoint:
        """Return the endpoint that serves a call through Ray. Raises `NotOpen`."""
        return self.endpoint

    async def node_name(self) -> str:
        """Return the node on which Ray has placed this process. This works before `open`."""
        return self.site.node

    async def _admitted(self) -> None:
        """Wait until the agent of this worker node has received the platform's key and the policy."""
        deadline = time.monotonic() + ADMITTED_WITHIN_S
        while not is_admitted(self.site.home):
            if time.monotonic() > deadline:
                raise PlatformUnavailable(f"{self.site.node} has no node agent to admit {self.name}")
            await asyncio.sleep(0.05)

    async def _ask_labels(self, node: str, known: int) -> list[Fact]:
        return await NodeClient(self.peers, node, timeout_s=10.0).sightings(known)

    async def opened(self) -> None:
        """Restore the process's state. This hook runs before the endpoint opens."""

    def begin(self) -> None:
        """Start background work, before the first request is handled."""

    async def closing(self) -> None:
        """Finish pending work while the endpoint is still open."""

    def places(self) -> tuple[str, ...]:
        """Return the kill order targets that name where this process runs, such as `node:NAME`."""
        return (f"node:{self.site.node}",)

    def counts(self) -> tuple[int, int, int, int]:
        """Return the numbers of agents, turns, waiting messages and calls, for the health page."""
        return 0, 0, 0, 0

    def measures(self) -> Iterable[Measure]:
        """Return the metrics specific to this kind of process. Called once a second."""
        return ()

    async def serve(
        self, method: str, payload: bytes, seal: bytes = b"", position: Position | None = None, name: str = ""
    ) -> tuple[bytes, Position]:
        endpoint = await self._enter(method, payload, seal, position, name)
        return await handler_of(endpoint.handlers, method)(payload), self.label_sync.position()

    async def serve_batch(self, request: bytes) -> AsyncIterator[bytes]:
        """Handle the requests that share one call through Ray, and yield groups of their answers (`ipc/shared_calls.py`)."""
        batch = _request.decode(request)
        endpoint = await self._enter(*batch)
        if batch.method != BATCH:
            raise NotFound(f"{batch.method!r} is not a batch of requests")
        async for group in answer_all(endpoint.handlers, _calls.decode(batch.payload)):
            yield msgspec.msgpack.encode((group, self.label_sync.position()))

    async def _enter(
        self, method: str, payload: bytes, seal: bytes, position: Position | None, name: str
    ) -> Endpoint:
        """Authenticate a call through Ray, fetch its sender's data labels, and return the endpoint that serves it."""
        if not self._opened:
            raise NotOpen(f"{self.name} is not open yet")
        # `NotOpen` tells the sender to retry with the process that replaces this one, as GOAWAY does on a socket
        # (`ipc/link.py`).
        if self._has_gone_away:
            raise NotOpen(f"{self.name} is shutting down")
        endpoint = self.endpoint_of(name or self.name)
        assert endpoint.verifier is not None
        try:
            PEER.set(endpoint.verifier.open(seal, method, payload, self.clock()))
        except PeerNotAuthenticated as refusal:
            self._refuse(refusal)
            raise
        if position is not None and method != NodeClient.sightings.name:
            try:
                await self.label_sync.catch_up(position)
            except (AIPError, NotSent, CellLost) as error:
                raise NotOpen(f"{self.name} cannot fetch the data labels of {position[0]}") from error
            if self.endpoint_of(name or self.name) is not endpoint:
                raise NotOpen(f"{name} shut down while the request was waiting")
        return endpoint

    async def serve_encoded(self, request: bytes) -> bytes:
        """Call `serve` with an encoded request, and return the encoded reply.

        Ray passes bytes unchanged, whereas it would serialise other arguments one by one.
        """
        return msgspec.msgpack.encode(await self.serve(*_request.decode(request)))

    def _refuse(self, refusal: Refused) -> None:
        """Count a request that was refused because its sender was not authenticated."""
        if len(self._refused) < REASONS_NOTED_MAX or refusal.message in self._refused:
            self._refused[refusal.message] += 1
        if not self._noting:
            self._note_refusals()

    def _note_refusals(self) -> None:
        """Audit the refusals since the last entry, and reschedule this method while there are any."""
        self._noting = bool(self._refused)
        if self._noting:
            self.feed.note(
                "speaker.refused", self.name, {"code": PeerNotAuthenticated.code, "why": dict(self._refused)}
            )
            self._refused.clear()
            asyncio.get_running_loop().call_later(REFUSALS_NOTED_EVERY_S, self._note_refusals)

    async def watch(self) -> None:
        await self._left.wait()

    def depart(self) -> None:
        """Shut this process down on its own initiative."""
        self.host.depart(self.name)

    async def leave(self) -> None:
        await self.closing()
        self._has_gone_away = True
        await self.feed.flush()
        await self.meter.tell()
        await self.endpoint.close()
        with contextlib.suppress(OSError):
            self.page.path.unlink()
        # This makes `watch` return, since Ray ends an actor only when none of its calls is running.
        self._left.set()
        self.host.exit()

    def task(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.report_failure(self.name, error)

    def report_failure(self, name: str, error: BaseException) -> None:
        """Log and audit the failure of a task of this process, or of a run in it."""
        self.feed.note("process.task_failed", name, {"error": f"{type(error).__name__}: {error}"[:2000]})
        asyncio.get_running_loop().call_exception_handler(
            {"message": f"{name}: a task failed", "exception": error}
        )

    @handles(Client.ping)
    async def _ping(self, payload: bytes) -> bytes:
        return payload

    async def _beat(self) -> None:
        while True:
            self.page.write(self.generation, *self.counts())
            await self.next_beat()

    async def next_beat(self) -> None:
        await next_tick(BEAT_S)

    async def _watch_node_agent(self) -> None:
        """Kill the node agent if it freezes, and on the control node also the orchestrator.

        Normally the node agent kills a frozen orchestrator. But if both freeze, neither can replace the other.
        """
        node, frozen_s = self.site.node, self.site.limits.frozen_s

        def patience(pulse: Pulse) -> Patience:
            is_urgent = pulse.name == node and self.kill_check.standing
            return Patience(min(frozen_s, ENFORCER_FROZEN_S) if is_urgent else frozen_s)

        names = [node, OrchestratorClient.process] if self.site.is_control else [node]
        pulses = partial(read_pulses, self.site.health, names)
        await keep_watching(pulses, patience, partial(end_frozen, note=self.feed.note))

    async def _send_audit(self, batch: Batch) -> None:
        await AuditClient(self.peers, timeout_s=APPEND_WITHIN_S).append(batch)


def _limit_waiting(handler: Handler, payload: bytes) -> Awaitable[bytes]:
    """Call a handler, limiting how long a client waits for a majority of replicas. Platform processes wait without limit."""
    return within_patience(handler, payload) if PEER.get() == VISITOR else handler(payload)


def only_clients(what: str, besides: str | None = None) -> None:
    """Raise `SenderNotAllowed` if the request comes from a platform process, such as a cell, other than `besides`."""
    peer = PEER.get()
    if peer is not None and peer != VISITOR and peer.name != besides:
        raise SenderNotAllowed(f"{peer.name} may not {what}")


def check_sender(*allowed: str) -> None:
    """Raise `SenderNotAllowed` unless the request comes from one of the `allowed` processes."""
    peer = PEER.get()
    if peer is not None and peer.name not in allowed:
        raise SenderNotAllowed(f"{peer.name} may not make this request")
