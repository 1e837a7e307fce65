"""Requests from one process to another by name: over the node's socket where both are on one node, through Ray elsewhere.

Every actor has a name (`checkpoint-0`, `cell-3f2a-1`, `run-r-…`), is the Ray actor of that name in namespace `aip`, and answers
the same methods on both ways. A name outlives its process: the next incarnation of an actor opens the same socket. A
run that shares a process has a socket too, and is reached through Ray at its host (`host_of`).

    process                          node
    cells                            as the membership says; before there is one, here if their socket is here
    node agents                      their own
    clients, and all others          the control node

Clients have no Ray. Their requests to other nodes, and requests from there to them, go through the agent of the control node
(`relay`).

Either way the peer knows which process sends the request (`aip/runtime/delivery/peer_identity.py`): a connection proves it when
it opens, a call through Ray carries a seal. A relay can neither alter a sealed request nor send one in another name.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
import zlib
from collections.abc import Awaitable, Callable
from contextvars import Context
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from aip.errors import AIPError, PlatformUnavailable, UsageError, from_record, to_record
from aip.runtime.backoff import Backoff
from aip.runtime.delivery.peer_identity import PeerNotAuthenticated, PeerProver
from aip.runtime.ports import CellLost, Clock, NotSent
from aip.storage.settings import DEFAULT_LIMITS

from .link import Connection, client_prover
from .paths import CONTROL

if TYPE_CHECKING:
    from .label_sync import LabelSync

RELAY, SIGHTINGS = "relay", "sightings"  # Of node agents.
NAMESPACE = "aip"
CLIENT = "client-"
RUN, RUN_HOST = "run-", "runs-"
REPLICATOR = "replicator"
BACKOFF = Backoff(initial_s=0.01, max_s=0.5)
NONCE_BYTES = 16
HANDLES_MAX = 10_000
RAY_ALIVE = 2  # `ActorTableData.ActorState` of Ray's gcs.proto.
_NAME = re.compile(r"[a-z][\w.-]{0,127}\Z", re.ASCII)  # It becomes the name of a socket.
_EXITED = re.compile(r"INTENDED_USER_EXIT.*(exit the actor|exit_actor)")  # Ray's words after `exit_actor`.

Position = tuple[str, int]  # A node, and how many facts it knows (`label_sync.py`).
NodeOf = Callable[[str], str | None]


class NotOpen(PlatformUnavailable):
    """A platform process has not restored its state yet, or is stopping. It did not handle the request."""

    code = "platform.unavailable.not_open"


class Relayed(msgspec.Struct, frozen=True, array_like=True):
    """A request for a relay to carry."""

    name: str
    method: str
    payload: bytes
    seal: bytes


class Carried(msgspec.Struct, frozen=True, array_like=True):
    """The answer to a relayed request. Without one: whether the request was sent, and may have been handled."""

    answer: bytes | None
    sent: bool = True


_encode = msgspec.msgpack.Encoder().encode
_relayed = msgspec.msgpack.Decoder(Relayed)
_carried = msgspec.msgpack.Decoder(Carried)
_served = msgspec.msgpack.Decoder(tuple[bytes, Position])
# By name: making one is a large part of a call. As in Ray's own cache of names, each lasts until its actor's end is known.
_handles: dict[str, Any] = {}


def host_of(name: str, hosts: int) -> str:
    """The host of the run `run-RUN`, unless that has a process of its own."""
    return f"{RUN_HOST}{zlib.crc32(name.encode()) % hosts}"


class Peers:
    """Connections to other processes. `request` tries once, `request_with_retry` until a deadline.

    Without a `prover` the identity is a client's. `clock` has the platform's time.
    """

    def __init__(
        self, sockets: Path, prover: PeerProver | None = None, node: str = CONTROL, clock: Clock = time.time
    ) -> None:
        self._sockets = sockets
        self._prover = prover
        self._node = node
        self._clock = clock
        # The node of a cell, as far as it is known; set by the owner of a membership.
        self.where: NodeOf = lambda cell: None
        self.run_hosts = DEFAULT_LIMITS.run_hosts
        self.label_sync: LabelSync | None = None
        self.has_ray = (
            True  # Inside an application every process is on this node, also one that has just ended.
        )
        self._is_abandoned = False
        self._connections: dict[str, Connection] = {}
        self._opening: dict[str, asyncio.Future[Connection]] = {}

    async def request(self, name: str, method: str, payload: bytes = b"") -> bytes:
        """Raises `NotSent`, `CellLost`, or the peer's own typed error."""
        connection = self._connections.get(name)
        if connection is None or connection.closed:
            if not self.is_local(name):
                return await self._request_remote(name, method, payload)
            connection = await self._open(name)
        return await connection.exchange(method, payload)

    def is_connected(self, name: str) -> bool:
        """Whether a connection to this process is open: it ends with the process."""
        connection = self._connections.get(name)
        return connection is not None and not connection.closed

    def has_platform_ended(self) -> bool:
        """Tell whether waiting is useless. Only a program outside of the platform outlives it."""
        return False

    def is_local(self, name: str) -> bool:
        """Whether the process is on this node: then it is reached by its socket, also while it is being restarted."""
        if not self.has_ray:
            return True
        if name.startswith("cell-"):
            node = self.where(name)
            return self.socket(name).exists() if node is None else node == self._node
        return self._node == (name if name.startswith("node-") else CONTROL)

    async def request_with_retry(
        self, name: str, method: str, payload: bytes = b"", timeout_s: float = 30.0
    ) -> bytes:
        """Send an idempotent request, again and again while its receiver is being restarted, until the time is up."""
        return await self._try(name, method, payload, timeout_s, (NotSent, CellLost))

    async def request_at_most_once(
        self, name: str, method: str, payload: bytes = b"", timeout_s: float = 30.0
    ) -> bytes:
        """Send a request that must not arrive twice: try again only while nothing was sent."""
        try:
            return await self._try(name, method, payload, timeout_s, (NotSent,))
        except CellLost as error:
            raise PlatformUnavailable(f"{name} ended while it had the request", peer=name) from error

    async def flush_replicas(self) -> None:
        """Return when a majority of the replicas has all that was written to the home, however long that takes."""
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
                if not failures:  # The wait for a frozen process must leave time for its successor to start.
                    deadline = time.monotonic() + timeout_s
                failures += 1
                pause_s = BACKOFF.plain_s(failures)
                if failure := self._give_up(name, timeout_s, is_late=time.monotonic() + pause_s > deadline):
                    raise failure from error
            await asyncio.sleep(pause_s)

    def _give_up(self, name: str, timeout_s: float, is_late: bool) -> PlatformUnavailable | None:
        """The error after a failed attempt, or None to try again."""
        return (
            PlatformUnavailable(f"{name} did not answer for {timeout_s:g} s", peer=name) if is_late else None
        )

    async def _open(self, name: str) -> Connection:
        self._check_not_abandoned()
        opening = self._opening.get(name)
        if opening is None:
            # Most names never come again: each run and each client has its own.
            self._connections = {known: one for known, one in self._connections.items() if not one.closed}
            # A connection keeps its context, and that of a turn would keep the agent in memory.
            opening = self._opening[name] = asyncio.create_task(
                Connection.connect(self.socket(name), self._prover), context=Context()
            )
            opening.add_done_callback(lambda opened: self._keep(name, opened))
        connection = await asyncio.shield(opening)
        self._connections[name] = connection
        self._check_not_abandoned()
        return connection

    def _keep(self, name: str, opened: asyncio.Future[Connection]) -> None:
        """Register a new connection. Its callers may have been cancelled, and it would then never be closed."""
        self._opening.pop(name, None)
        if not opened.cancelled() and opened.exception() is None:
            self._connections[name] = opened.result()
            if self._is_abandoned:
                self.close()

    def socket(self, name: str) -> Path:
        return self._sockets / f"{name}.s"

    def clients(self) -> list[str]:
        """The clients that have a socket on this node. Some may have been killed."""
        return [path.stem for path in self._sockets.glob(f"{CLIENT}*.s")]

    # Another node ---------------------------------------------------------------------------------------------------

    async def _request_remote(self, name: str, method: str, payload: bytes) -> bytes:
        prover = self._prover or client_prover(self._sockets)
        if prover is None:
            raise NotSent(name)
        seal = prover.seal(name, method, payload, self._clock(), os.urandom(NONCE_BYTES))
        if self._prover is not None and self.label_sync is not None and not name.startswith(CLIENT):
            host = host_of(name, self.run_hosts) if name.startswith(RUN) else ""
            answer, position = await through_ray(
                name, method, payload, seal, self.label_sync.position(), host
            )
            if method != SIGHTINGS:
                await self.label_sync.catch_up(position)
            return answer
        relayed = _encode(Relayed(name, method, payload, seal))
        carried = _carried.decode(await self.request(CONTROL, RELAY, relayed))
        if carried.answer is not None:
            return carried.answer
        raise CellLost(name) if carried.sent else NotSent(name)

    def forget(self, name: str) -> None:
        connection = self._connections.pop(name, None)
        if connection is not None:
            connection.close()

    def close(self) -> None:
        for name in list(self._connections):
            self.forget(name)

    def abandon(self) -> None:
        """Close for good, as a killed process does. A task of it that tries a further request is cancelled."""
        self._is_abandoned = True
        self.close()

    def _check_not_abandoned(self) -> None:
        if self._is_abandoned:
            self.close()
            raise asyncio.CancelledError


async def through_ray(
    name: str, method: str, payload: bytes, seal: bytes, position: Position, host: str = ""
) -> tuple[bytes, Position]:
    """One sealed call of an actor by name, wherever it lives. Raises `NotSent`, `CellLost`, or its own typed error."""
    request = _encode((method, payload, seal, position, *([name] if host else [])))
    return _served.decode(await by_name(name, lambda actor: actor.serve_encoded.remote(request), host))


async def by_name(name: str, ask: Callable[[Any], Awaitable[Any]], host: str = "") -> Any:
    """The answer of an actor through Ray, or of `host` if there is none of that name. Raises as `through_ray` does."""
    import ray  # Not at the top: a client speaks over sockets only and starts ten times faster without.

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
        # An actor that exits by itself first finishes the calls that it has begun. So it has never seen this one.
        raise (NotSent if _EXITED.search(str(error)) else CellLost)(name) from error
    except ray.exceptions.RayTaskError as error:
        cause = error.cause
        if isinstance(cause, NotOpen) or (
            isinstance(cause, PeerNotAuthenticated) and cause.details.get("untimely")
        ):
            # The seal grew old on a busy machine, or a clock was set. The next attempt has a new one.
            if host:
                _handles.pop(name, None)  # The run may have got a process of its own.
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
    """Carry a request between a client and another node: a method of the control node's agent."""
    request = _relayed.decode(payload)
    if not _NAME.match(request.name):
        raise UsageError(f"{request.name!r} is no process of this platform")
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
