"""Sends requests to other processes by name: over a Unix socket within a node, and through Ray between nodes.

Every actor has a name (`checkpoint-0`, `cell-3f2a-1`, `run-r-…`), which is also its Ray actor name in the namespace `aip`. It
serves the same methods over its socket and through Ray. A restarted actor keeps its name, and opens the same socket. A run in a
shared process has its own socket too, but Ray calls go to the shared process (`host_of`).

    process                          the node on which it is assumed to run
    cells                            the node in the orchestrator's list. Until the list arrives, a local socket means this node
    node agents                      the node that they manage
    clients, and all others          the control node

Concurrent requests to one process on another node share their Ray calls (`shared_calls.py`).

Clients do not connect to Ray. The control node's agent forwards the requests between clients and other nodes (`relay`).

The receiver always knows which process sent a request (`aip/runtime/delivery/peer_identity.py`). A socket connection
authenticates when it opens, and a call through Ray carries a signature (`seal`). A relay can neither alter a signed request nor
send a request under another name.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
import zlib
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import msgspec

from aip.base.shield import shield
from aip.errors import AIPError, PlatformUnavailable, UsageError, from_record, to_record
from aip.runtime.backoff import Backoff
from aip.runtime.delivery.peer_identity import PeerNotAuthenticated, PeerProver
from aip.runtime.ports import CellLost, Clock, NotSent
from aip.storage.settings import DEFAULT_LIMITS

from .link import Connection, client_prover
from .paths import CONTROL

if TYPE_CHECKING:
    from .label_sync import LabelSync
    from .shared_calls import Answered, Call, OnAnswer, SharedCalls

# The names of two node agent methods: one forwards a request, and the other returns the node's data labels.
RELAY, SIGHTINGS = "relay", "sightings"
BATCH = "batch"  # The method under which a batch of requests is signed.
NAMESPACE = "aip"
CLIENT = "client-"
RUN, RUN_HOST = "run-", "runs-"
REPLICATOR = "replicator"
BACKOFF = Backoff(initial_s=0.01, max_s=0.5)
NONCE_BYTES = 16
HANDLES_MAX = 10_000
RAY_ALIVE = 2  # `ActorTableData.ActorState` of Ray's gcs.proto.
_NAME = re.compile(r"[a-z][\w.-]{0,127}\Z", re.ASCII)  # A process name is used as a socket's file name.
# Ray's error texts for a call that never began: after `exit_actor`, and when gRPC had no connection on which to send it.
_NOT_BEGUN = re.compile(
    r"INTENDED_USER_EXIT.*(exit the actor|exit_actor)|RPC error: failed to connect to all addresses"
)

Position = tuple[str, int]  # A node, and the number of data label records that it has (`label_sync.py`).
NodeOf = Callable[[str], str | None]


class NotOpen(PlatformUnavailable):
    """A platform process has not restored its state yet, or is stopping. It did not handle the request."""

    code = "platform.unavailable.not_open"


class Relayed(msgspec.Struct, frozen=True, array_like=True):
    """A signed request that a relay forwards."""

    name: str
    method: str
    payload: bytes
    seal: bytes


class Carried(msgspec.Struct, frozen=True, array_like=True):
    """The answer to a relayed request. If there is no answer, `sent` tells whether the request may have been handled."""

    answer: bytes | None
    sent: bool = True


_encode = msgspec.msgpack.Encoder().encode
_relayed = msgspec.msgpack.Decoder(Relayed)
_carried = msgspec.msgpack.Decoder(Carried)
_served = msgspec.msgpack.Decoder(tuple[bytes, Position])
# Actor handles by name, cached because creating one is a large part of a call's cost. As in Ray's own name cache, a handle
# stays until its actor is known to be dead.
_handles: dict[str, Any] = {}


def host_of(name: str, hosts: int) -> str:
    """Return the name of the shared process for the run `name` (`run-ID`). `hosts` is the number of shared processes.

    The result does not apply to a run that has a dedicated process.
    """
    return f"{RUN_HOST}{zlib.crc32(name.encode()) % hosts}"


class Peers:
    """Connections to other processes. `request` tries once, `request_with_retry` until a deadline.

    Without a `prover`, the connections authenticate as a client. `clock` returns platform time.
    """

    def __init__(
        self, sockets: Path, prover: PeerProver | None = None, node: str = CONTROL, clock: Clock = time.time
    ) -> None:
        self._sockets = sockets
        self._prover = prover
        self._node = node
        self._clock = clock
        # This callback returns a cell's node, or None if unknown. Processes that know where the cells run assign their own.
        self.where: NodeOf = lambda cell: None
        self.run_hosts = DEFAULT_LIMITS.run_hosts
        self.label_sync: LabelSync | None = None
        self.has_ray = (
            # Whether the platform runs on Ray. An embedded platform does not, so all its processes count as local, even exited
            # ones.
            True
        )
        self._is_abandoned = False
        self._connections: dict[str, Connection] = {}
        self._opening: dict[str, asyncio.Future[Connection]] = {}
        # The references are weak, so that the entry of a process disappears with its last open request.
        self._shared: WeakValueDictionary[str, SharedCalls] = WeakValueDictionary()

    async def request(self, name: str, method: str, payload: bytes = b"") -> bytes:
        """Send a request once and return the answer. Raises `NotSent`, `CellLost`, or the peer's own typed error."""
        connection = self._connections.get(name)
        if connection is None or connection.closed:
            if not self.is_local(name):
                return await self._request_remote(name, method, payload)
            connection = await self._open(name)
        return await connection.exchange(method, payload)

    def is_connected(self, name: str) -> bool:
        """Return whether a connection to this process is open. The connection closes when the process exits."""
        connection = self._connections.get(name)
        return connection is not None and not connection.closed

    def has_platform_ended(self) -> bool:
        """Return whether the platform has exited, so that callers can stop waiting for it.

        This is always False in the platform's own processes. The subclass for external programs overrides it.
        """
        return False

    def is_local(self, name: str) -> bool:
        """Return whether the process `name` runs on this node. A local process is called by socket, even while it restarts."""
        if not self.has_ray:
            return True
        if name.startswith("cell-"):
            node = self.where(name)
            return self.socket(name).exists() if node is None else node == self._node
        return self._node == (name if name.startswith("node-") else CONTROL)

    async def request_with_retry(
        self, name: str, method: str, payload: bytes = b"", timeout_s: float = 30.0
    ) -> bytes:
        """Send an idempotent request, and retry it until the timeout while its receiver is being restarted."""
        return await self._try(name, method, payload, timeout_s, (NotSent, CellLost))

    async def request_at_most_once(
        self, name: str, method: str, payload: bytes = b"", timeout_s: float = 30.0
    ) -> bytes:
        """Send a request that must not arrive twice: try again only while nothing was sent."""
        try:
            return await self._try(name, method, payload, timeout_s, (NotSent,))
        except CellLost as error:
            raise PlatformUnavailable(
                f"{name} exited while it was handling the request", peer=name
            ) from error

    async def flush_replicas(self) -> None:
        """Wait without limit until a majority of replicas has everything written to the data directory."""
        while True:
            try:
                await self.request_with_retry(REPLICATOR, "flush")
            except AIPError:
                await asyncio.sleep(BACKOFF.max_s)
            else:
                return

    async def _try(
        self, name: str, method: str, payload: bytes, timeout_s: float, again: tuple[type[Exception], ...]
    ) -> bytes:
        deadline, failures = 0.0, 0
        while True:
            try:
                return await self.request(name, method, payload)
            except again as error:
                # Start the timeout only at the first failure. The first attempt may wait on a frozen process for longer than
                # `timeout_s`, which would leave no time to retry.
                if not failures:
                    deadline = time.monotonic() + timeout_s
                failures += 1
                pause_s = BACKOFF.plain_s(failures)
                if failure := self._give_up(name, timeout_s, is_late=time.monotonic() + pause_s > deadline):
                    raise failure from error
            await asyncio.sleep(pause_s)

    def _give_up(self, name: str, timeout_s: float, is_late: bool) -> PlatformUnavailable | None:
        """Return the error to raise after a failed attempt, or None to retry."""
        return (
            PlatformUnavailable(f"{name} did not answer for {timeout_s:g} s", peer=name) if is_late else None
        )

    async def _open(self, name: str) -> Connection:
        self._check_not_abandoned()
        opening = self._opening.get(name)
        if opening is None:
            # Drop closed connections. Most names never recur, since each run and each client has its own.
            self._connections = {peer: conn for peer, conn in self._connections.items() if not conn.closed}
            # Use an empty `contextvars` context, because a connection holds a reference to its context. A turn's context would
            # prevent the turn's agent from being garbage collected.
            opening = self._opening[name] = asyncio.create_task(
                Connection.connect(self.socket(name), self._prover), context=Context()
            )
            opening.add_done_callback(lambda opened: self._keep(name, opened))
        connection = await shield(opening)
        self._connections[name] = connection
        self._check_not_abandoned()
        return connection

    def _keep(self, name: str, opened: asyncio.Future[Connection]) -> None:
        """Store the connection to `name` once the future `opened` has finished.

        This is a done callback, because all callers of `_open` may have been cancelled. An unstored connection would never be
        closed.
        """
        self._opening.pop(name, None)
        if not opened.cancelled() and opened.exception() is None:
            self._connections[name] = opened.result()
            if self._is_abandoned:
                self.close()

    def socket(self, name: str) -> Path:
        return self._sockets / f"{name}.s"

    def clients(self) -> list[str]:
        """Return the clients that have a socket on this node. Some may have been killed."""
        return [path.stem for path in self._sockets.glob(f"{CLIENT}*.s")]

    # Another node ---------------------------------------------------------------------------------------------------

    async def _request_remote(self, name: str, method: str, payload: bytes) -> bytes:
        prover = self._prover or client_prover(self._sockets)
        if prover is None:
            raise NotSent(name)
        if self._prover is not None and self.label_sync is not None and not name.startswith(CLIENT):
            if method == SIGHTINGS:  # Batches wait for the answer to this request.
                return await self._send_one(name, method, payload)
            if (calls := self._shared.get(name)) is None:
                from .shared_calls import SharedCalls  # Imported late: a client uses only sockets.

                calls = self._shared[name] = SharedCalls(
                    name, partial(self._send_one, name), partial(self._send_many, name)
                )
            return await calls.request(method, payload)
        seal = prover.seal(name, method, payload, self._clock(), os.urandom(NONCE_BYTES))
        relayed = _encode(Relayed(name, method, payload, seal))
        carried = _carried.decode(await self.request(CONTROL, RELAY, relayed))
        if carried.answer is not None:
            return carried.answer
        raise CellLost(name) if carried.sent else NotSent(name)

    async def _send_one(self, name: str, method: str, payload: bytes) -> bytes:
        assert self.label_sync is not None
        answer, position = await through_ray(name, method, payload, *self._signed(name, method, payload))
        if method != SIGHTINGS:
            await self.label_sync.catch_up(position)
        return answer

    async def _send_many(self, name: str, calls: list[Call], on_answer: OnAnswer) -> None:
        from .shared_calls import outcome_of

        async def receive(group: list[Answered], position: Position) -> None:
            assert self.label_sync is not None
            await self.label_sync.catch_up(position)
            for answered in group:
                if isinstance(outcome := outcome_of(answered, name), NotOpen):
                    _handles.pop(name, None)  # A run may have left the process that hosted it.
                    outcome = NotSent(name)
                on_answer(answered.place, outcome)

        payload = _encode(calls)
        await batch_through_ray(name, payload, *self._signed(name, BATCH, payload), receive)

    def _signed(self, name: str, method: str, payload: bytes) -> tuple[bytes, Position, str]:
        """Return the `seal`, `position` and `host` of a call through Ray."""
        assert self._prover is not None
        assert self.label_sync is not None
        seal = self._prover.seal(name, method, payload, self._clock(), os.urandom(NONCE_BYTES))
        return seal, self.label_sync.position(), host_of(name, self.run_hosts) if name.startswith(RUN) else ""

    def forget(self, name: str) -> None:
        connection = self._connections.pop(name, None)
        if connection is not None:
            connection.close()

    def close(self) -> None:
        for name in list(self._connections):
            self.forget(name)

    def abandon(self) -> None:
        """Close permanently, as a killed process does. Any task that sends a further request is cancelled."""
        self._is_abandoned = True
        self.close()

    def _check_not_abandoned(self) -> None:
        if self._is_abandoned:
            self.close()
            raise asyncio.CancelledError


async def through_ray(
    name: str, method: str, payload: bytes, seal: bytes, position: Position, host: str = ""
) -> tuple[bytes, Position]:
    """Call the Ray actor `name` once. Return its answer and its `Position`: its node, and that node's number of data labels.

    `seal` is the request's signature, and `position` the caller's `Position`. `host` is the actor to call if none is named
    `name`. Raises `NotSent`, `CellLost`, or the actor's typed error.
    """
    request = _encode((method, payload, seal, position, *([name] if host else [])))
    return _served.decode(await by_name(name, lambda actor: actor.serve_encoded.remote(request), host))


async def batch_through_ray(
    name: str,
    payload: bytes,
    seal: bytes,
    position: Position,
    host: str,
    receive: Callable[[list[Answered], Position], Awaitable[None]],
) -> None:
    """Like `through_ray`, for a batch of requests. Call `receive` with each group of answers."""
    from .shared_calls import decode_answers

    request = _encode((BATCH, payload, seal, position, name))

    async def ask(actor: Any) -> None:
        async for item in actor.serve_batch.remote(request):
            await receive(*decode_answers(await item))

    await by_name(name, ask, host)


async def by_name(name: str, ask: Callable[[Any], Awaitable[Any]], host: str = "") -> Any:
    """Call the named Ray actor, or `host` if no actor has that name, and return its answer. Raises like `through_ray`."""
    import ray  # Imported late: a client uses only sockets, and starts ten times faster without Ray.

    handle = _handles.get(name)
    if handle is None or handle._get_local_state() != RAY_ALIVE:
        if len(_handles) >= HANDLES_MAX:
            _handles.clear()
        try:
            handle = _handles[name] = await asyncio.to_thread(_find_actor, name, host)
        except ValueError as error:
            _handles.pop(name, None)
            raise NotSent(name) from error
    try:
        return await ask(handle)
    except ray.exceptions.RayActorError as error:
        _handles.pop(name, None)
        # An actor that exits voluntarily finishes all calls in progress. So if it exited that way, it never began this call.
        # Ray sends a call only once, and one whose connection breaks afterwards fails with another text ("Socket closed").
        raise (NotSent if _NOT_BEGUN.search(str(error)) else CellLost)(name) from error
    except ray.exceptions.RayTaskError as error:
        cause = error.cause
        if isinstance(cause, NotOpen) or (
            isinstance(cause, PeerNotAuthenticated) and cause.details.get("untimely")
        ):
            # The actor did not handle the request, so raise `NotSent` to allow a retry. Either the actor was not ready, or the
            # request's signature had expired. A busy machine or a clock change can make a signature expire.
            if host:
                _handles.pop(name, None)  # Drop the cached actor: the run may have left `host`.
            raise NotSent(name) from error
        raise cause if isinstance(cause, AIPError) else from_record(to_record(cause)) from None


def _find_actor(name: str, host: str) -> Any:
    import ray

    try:
        return ray.get_actor(name, NAMESPACE)
    except ValueError:
        if not host:
            raise
    return ray.get_actor(host, NAMESPACE)


async def relay(peers: Peers, label_sync: LabelSync, payload: bytes) -> bytes:
    """Forward a request between a client and a process on another node. This runs in the control node's agent."""
    request = _relayed.decode(payload)
    if not _NAME.match(request.name):
        raise UsageError(f"{request.name!r} is not a process of this platform")
    try:
        if not peers.has_ray:
            raise NotSent(request.name)
        if request.name.startswith(CLIENT):
            answer = await peers.request(request.name, request.method, request.payload)
        else:
            answer, position = await through_ray(
                request.name, request.method, request.payload, request.seal, label_sync.position()
            )
            await label_sync.catch_up(position)
    except NotSent:
        return _encode(Carried(None, sent=False))
    except CellLost:
        return _encode(Carried(None))
    return _encode(Carried(answer))
