"""Connections between processes of one node: requests and answers over Unix sockets.

A Ray call takes about a millisecond. The same request takes some tens of microseconds over a Unix socket. So every actor also
serves its methods on a socket, through an `Endpoint`. `Peers` uses that socket if the caller is on the same node. Only the
platform's user can open the sockets' folder (0700).

A packet is `length u32 | request u64 | verb u8 | method length u8 | method | payload`, little endian. A connection carries many
requests at once, which are answered in any order. If it breaks, its open requests fail with `CellLost`, since they may have
been handled. If it cannot be opened, requests fail with `NotSent`, which means that nothing was handled.

    verb           from        payload
    0 REQUEST      client      the method's arguments
    1 ANSWER       server      the result of the request with this number
    2 FAIL         server      an `ErrorRecord`
    3 CHALLENGE    server      random bytes, sent first; empty if the server does not authenticate its peers
    4 PROOF        client      the peer's identity (`delivery/peer_identity.py`); requests follow without waiting for a verdict
    5 GOAWAY       server      the number of the last request that it has read, u64

An endpoint sends GOAWAY when it shuts down cleanly, as in HTTP/2 (RFC 9113, 6.8). Later requests fail with `NotSent`. The
caller can then safely resend them to the process that replaces this one. A write to a closed socket makes asyncio discard what
it has not read yet, including the GOAWAY. So a process's endpoint lingers until its clients have closed their connections.

An endpoint with a verifier requires each client to prove its identity. It fails all requests of a client without a valid proof.
It also fails the requests of an old process that a restart has replaced. Handlers read the client's identity from `PEER`.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import cast

import msgspec

from aip.base.shield import shield
from aip.errors import ErrorRecord, NotFound, from_record, to_record
from aip.runtime.delivery.peer_identity import (
    CHALLENGE_BYTES,
    PEER,
    VISITOR,
    PeerIdentity,
    PeerNotAuthenticated,
    PeerProver,
    PeerVerifier,
)
from aip.runtime.ports import CellLost, NotSent

Handler = Callable[[bytes], Awaitable[bytes]]
OnRefusal = Callable[[PeerNotAuthenticated], None]

_HEAD = struct.Struct("<IQBB")
REQUEST, ANSWER, FAIL, CHALLENGE, PROOF, GOAWAY = range(6)
# A larger packet is invalid. A frame of messages has up to 16 MiB, and a page of a transcript with a step's result up to 80.
PACKET_BYTES_MAX = 96 * 2**20
# How long running requests may continue after the endpoint starts to close. That is enough to acknowledge received messages,
# but not to finish a long poll.
LAST_ANSWERS_S = 0.05
LINGER_S = 1.0  # How long a closing endpoint waits for its clients to read the GOAWAY. Only a blocked client needs it.

_records = msgspec.msgpack.Encoder()
_record = msgspec.msgpack.Decoder(ErrorRecord)
VISITOR_FILE = "visitor.key"


class _PacketProtocol(asyncio.Protocol):
    """Frames packets on a byte stream. Packets written in one iteration of the loop are sent in one system call."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._outgoing: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        start, size = 0, len(buffer)
        while size - start >= _HEAD.size:
            length, request, verb, name_size = _HEAD.unpack_from(buffer, start)
            if length > PACKET_BYTES_MAX:
                self._abort()
                return
            end = start + _HEAD.size + length
            if size < end:
                break
            body = start + _HEAD.size
            method = buffer[body : body + name_size].decode("ascii", "replace")
            self.packet(request, verb, method, bytes(memoryview(buffer)[body + name_size : end]))
            start = end
        if start:
            del buffer[:start]

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def write(self, request: int, verb: int, method: bytes, payload: bytes, is_alone: bool = False) -> None:
        """Send a packet.

        With `is_alone`, the connection has no other traffic, so the packet is sent at once instead of being batched.
        """
        if self.transport is not None and not self.transport.is_closing():
            head = _HEAD.pack(len(method) + len(payload), request, verb, len(method))
            if not self._outgoing:
                if is_alone:
                    self.transport.write(head + method + payload)
                    return
                self._loop.call_soon(self.flush)
            self._outgoing += (head, method, payload)

    def flush(self) -> None:
        outgoing, self._outgoing = self._outgoing, []
        if outgoing and self.transport is not None and not self.transport.is_closing():
            self.transport.write(b"".join(outgoing))

    def close(self) -> None:
        self.flush()
        if self.transport is not None:
            self.transport.close()

    def packet(self, request: int, verb: int, method: str, payload: bytes) -> None:
        raise NotImplementedError


class _ServerConnection(_PacketProtocol):
    """The server's end of a connection."""

    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__()
        self._endpoint = endpoint
        self._handlers = endpoint.handlers
        self._tasks = endpoint._tasks
        self._connections = endpoint._connections
        self._last_request = 0
        self.unanswered = 0
        self._has_gone_away = False
        self.lost: asyncio.Future[None] = self._loop.create_future()
        self._verifier = endpoint.verifier
        self._on_refusal = endpoint._on_refusal
        self._challenge = b"" if self._verifier is None else os.urandom(CHALLENGE_BYTES)
        self._peer: PeerIdentity | None = None
        self._refusal = PeerNotAuthenticated("a request without a proof of identity", reason="unproven")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._endpoint._has_ended:  # The endpoint ended while asyncio was accepting this connection.
            self._abort()
            return
        self._connections.add(self)
        self.write(0, CHALLENGE, b"", self._challenge)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
        self.lost.set_result(None)

    def go_away(self) -> None:
        """Read no more requests, and tell the client so at once."""
        self._has_gone_away = True
        self.write(0, GOAWAY, b"", self._last_request.to_bytes(8, "little"))
        self.flush()

    def packet(self, request: int, verb: int, method: str, payload: bytes) -> None:
        if self._has_gone_away:
            return
        if verb == REQUEST:
            self._last_request = request
            verifier = self._verifier
            if verifier is not None and not (self._peer is not None and verifier.is_current(self._peer)):
                self._fail(request)
                return
            PEER.set(self._peer)  # The task below inherits this context variable.
            self.unanswered += 1
            # Bypass the loop's task factory, which is meant for agents' tasks (`context_propagation.py`).
            self._tasks.add(asyncio.Task(self._handle(request, method, payload), loop=self._loop))
        elif verb == PROOF and self._verifier is not None and self._challenge:
            challenge, self._challenge = self._challenge, b""  # A challenge is valid for one proof only.
            try:
                self._peer = self._verifier.enter(challenge, payload)
            except PeerNotAuthenticated as refusal:
                self._refusal = refusal

    def _fail(self, request: int) -> None:
        if self._peer is not None:
            self._refusal = PeerNotAuthenticated(f"{self._peer} was replaced", reason="stale")
            self._peer = None
        self._on_refusal(self._refusal)
        self.write(request, FAIL, b"", _records.encode(to_record(self._refusal)))

    async def _handle(self, request: int, method: str, payload: bytes) -> None:
        try:
            answer = await handler_of(self._handlers, method)(payload)
        except Exception as error:  # noqa: BLE001 - every handler error is sent to the caller
            self.write(request, FAIL, b"", _records.encode(record_of(error)))
        else:
            self.write(request, ANSWER, b"", answer, self.unanswered == 1)
        finally:
            self.unanswered -= 1
            self._tasks.discard(asyncio.current_task(self._loop))


def handler_of(handlers: Mapping[str, Handler], method: str) -> Handler:
    if (handler := handlers.get(method)) is None:
        raise NotFound(f"no method {method!r} here: this process has no handler of that name")
    return handler


def record_of(error: Exception) -> ErrorRecord:
    """Return a handler's error as it is sent to the caller."""
    if isinstance(error, OSError):
        from aip.runtime.journal.disk_space import typed  # Imported late: every command imports this module.

        error = typed(error)
    return to_record(error)


class Endpoint:
    """A server for named methods on a Unix socket. Opening it again at the same path takes the path over.

    With a `verifier`, peers must prove their identity, and `on_refusal` is called for each request refused for lack of proof.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        verifier: PeerVerifier | None = None,
        on_refusal: OnRefusal = lambda _: None,
    ) -> None:
        self.handlers = handlers
        self.verifier = verifier
        self._on_refusal = on_refusal
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections: set[_ServerConnection] = set()
        self._server: asyncio.AbstractServer | None = None
        self._has_ended = False
        self.path: Path | None = None

    async def open(self, path: Path) -> None:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fresh = path.with_name(f"{path.name}.{os.getpid()}")
        fresh.unlink(missing_ok=True)
        loop = asyncio.get_running_loop()
        self._has_ended = False
        self._server = await loop.create_unix_server(self._accept, str(fresh))
        os.replace(fresh, path)  # The atomic rename ensures that there is always a listener, old or new.
        self.path = path

    def _accept(self) -> _ServerConnection:
        if self._has_ended:
            # This error makes asyncio drop the socket. Otherwise asyncio would fail to attach it to the closed server, and
            # the client would wait until the next garbage collection.
            raise ConnectionAbortedError
        return _ServerConnection(self)

    def _stop_listening(self) -> None:
        self._has_ended = True
        if self._server is not None:
            self._server.close()

    def abort(self) -> None:
        """Drop all connections without an answer, as a killed process does."""
        self._stop_listening()
        for connection in list(self._connections):
            connection._abort()

    async def close(self) -> None:
        """Stop accepting requests. Running requests get `LAST_ANSWERS_S` to finish, and are then cancelled.

        The clients of a platform process, which has a verifier, get `LINGER_S` to learn which requests were not read.
        """
        self._stop_listening()
        if self.path is not None:
            self.path.unlink(missing_ok=True)
        connections = list(self._connections)
        for connection in connections:
            connection.go_away()
        try:
            if others := self._tasks - {asyncio.current_task()}:
                await asyncio.wait(others, timeout=LAST_ANSWERS_S)
            # A connection with an unanswered request would stay open, and its client has to learn that no answer comes.
            if self.verifier and (idle := [known.lost for known in connections if not known.unanswered]):
                await asyncio.wait(idle, timeout=LINGER_S)
        finally:
            for task in list(self._tasks):
                task.cancel()
            for connection in connections:
                # Otherwise callers of cancelled requests would wait until this process exits.
                connection.close()


class Connection(_PacketProtocol):
    """The client's end of a connection. `exchange` may run concurrently. Without a `prover` it authenticates as a client."""

    def __init__(self, path: Path, prover: PeerProver | None) -> None:
        super().__init__()
        self.path = str(path)
        self._receiver = path.stem
        self._prover = prover
        self._open: dict[int, asyncio.Future[bytes]] = {}
        self._count = 0
        self.closed = False
        self._challenged: asyncio.Future[None] | None = self._loop.create_future()

    @classmethod
    async def connect(cls, path: Path, prover: PeerProver | None = None) -> Connection:
        prover = prover or client_prover(path.parent)
        try:
            transport, connection = await asyncio.get_running_loop().create_unix_connection(
                lambda: cls(path, prover), str(path)
            )
        except OSError as error:
            raise NotSent(f"cannot connect to the socket {path.name}: {error.strerror or error}") from None
        if os.path.islink(path):  # noqa: ASYNC240 - the link leads to another machine's socket (`database/tunnel.py`)
            transport.write(f"{path.name}\n".encode())
        return connection

    async def exchange(self, method: str, payload: bytes) -> bytes:
        if self._challenged is not None:
            # Shielded, since any of the waiting callers may be cancelled.
            await shield(self._challenged)
        if self.closed:
            raise NotSent(self.path)
        self._count += 1
        request = self._count
        future: asyncio.Future[bytes] = self._loop.create_future()
        self.write(request, REQUEST, method.encode("ascii"), payload, not self._open)
        self._open[request] = future
        try:
            return await future
        finally:
            del self._open[request]
            self._close_if_drained()

    def packet(self, request: int, verb: int, method: str, payload: bytes) -> None:
        if verb == CHALLENGE:
            if payload and self._prover is not None:
                self.write(0, PROOF, b"", self._prover.prove(self._receiver, payload))
            self._begin()
            return
        if verb == GOAWAY:
            self._refuse_after(int.from_bytes(payload, "little"))
            return
        future = self._open.get(request)
        if future is None or future.done():
            return
        if verb == ANSWER:
            future.set_result(payload)
        else:
            future.set_exception(from_record(_record.decode(payload)))

    def _refuse_after(self, last_request: int) -> None:
        """Stop sending requests, because the server reads none after the number `last_request`.

        Later requests fail with `NotSent`. The connection stays open until the earlier requests are answered.
        """
        self.closed = True
        for request, future in self._open.items():
            if request > last_request and not future.done():
                future.set_exception(NotSent(self.path))
        self._close_if_drained()

    def _close_if_drained(self) -> None:
        if self.closed and not self._open:
            self.close()

    def _begin(self) -> None:
        """Wake the requests that are waiting for the server's authentication challenge.

        Call this when the challenge arrives, or when it can no longer arrive.
        """
        challenged, self._challenged = self._challenged, None
        if challenged is not None and not challenged.done():
            challenged.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self._begin()
        for request, future in self._open.items():
            if not future.done():
                # The write that has failed held at least the end of the last request.
                is_unsent = isinstance(exc, BrokenPipeError) and request == self._count
                future.set_exception((NotSent if is_unsent else CellLost)(self.path))


def client_prover(sockets: Path) -> PeerProver | None:
    """Return the prover that authenticates a client, or None if no platform has written the clients' key."""
    try:
        key = (sockets / VISITOR_FILE).read_bytes()
    except FileNotFoundError:
        return None
    return PeerProver(lambda: VISITOR, lambda _: key)
