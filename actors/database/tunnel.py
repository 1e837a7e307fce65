"""Joins the sockets of two machines, by carrying the bytes of their connections in frames.

Each end names its sockets to the other. For each name, the other end makes a symbolic link to its one listening socket, and a
program that connects through such a link first sends the name (`ipc/link.py`). All else passes unchanged, so a client proves
its identity to the process itself. A tunnel that ends closes its connections, as the death of a process does.

Frames are numbered. A repeated frame is dropped, and a missing one ends the tunnel. An empty frame every `BEAT_EVERY_S` shows
that the last one has arrived, and that its sender lives.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import re
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import cast

import msgspec

BEAT_EVERY_S = 3.0
FRAME_BYTES = 2**20  # A frame takes no further bytes once it has this many.
WAITING_BYTES_MAX = 512 * 2**20  # A tunnel ends if more than this waits to be sent.
OPEN, DATA, CLOSE = range(3)
# A gateway's replicas speak HTTP to each other, and cannot begin with a name. So their sockets stay on their machine.
_NAME = re.compile(r"(?!gateway-[0-9a-f]{12}\.)[a-z][\w.-]{0,127}\.s", re.ASCII)


class Facts(msgspec.Struct, frozen=True):
    """The holder's platform record and small runtime files, which a follower needs beside the stored files."""

    record: bytes  # The holder's `PlatformRecord`, as JSON.
    files: dict[str, bytes]  # The small files among the sockets, such as the clients' key.
    code: bytes = b""  # The `HeldCode` of an embedded platform, as JSON.


class Frame(msgspec.Struct, frozen=True, omit_defaults=True):
    number: int  # Frames count from 1. The number 0 ends the tunnel.
    events: list[tuple[int, int, bytes]] = []  # Each has a connection's number, a verb and its bytes.
    added: list[str] = []
    removed: list[str] = []
    facts: Facts | None = None  # The holder sends these when they have changed.


encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Frame).decode
END = encode(Frame(0))


class _Channel(asyncio.Protocol):
    """A connection to a program on this machine. Without a `number`, the program has opened it, and begins with a name."""

    def __init__(self, tunnel: Tunnel, number: int | None = None) -> None:
        self._tunnel, self._number, self._name = tunnel, number, b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._number is not None:
            self._tunnel.channels[self._number] = self._transport

    def data_received(self, data: bytes) -> None:
        tunnel = self._tunnel
        if tunnel.has_ended:
            return self._transport.abort()
        if self._number is None:
            self._name, end, data = (self._name + data).partition(b"\n")
            if not end:
                return None
            self._number = next(tunnel.numbers)
            tunnel.channels[self._number] = self._transport
            tunnel.queue(self._number, OPEN, self._name)
        return tunnel.queue(self._number, DATA, data) if data else None

    def connection_lost(self, exc: Exception | None) -> None:
        if self._number is not None and self._tunnel.channels.pop(self._number, None) is not None:
            self._tunnel.queue(self._number, CLOSE, b"")


class Tunnel:
    """One end of a tunnel, for the folder `sockets`. `facts` is given at the holder's end."""

    def __init__(self, sockets: Path, name: str, facts: Callable[[], Facts] | None = None) -> None:
        self._sockets, self._listener, self._facts = sockets, f"tunnel-{name[:12]}", facts
        self.numbers = itertools.count(0 if facts else 1, 2)
        self.channels: dict[int, asyncio.Transport] = {}
        self.has_ended = False
        self.heard_at_s = asyncio.get_running_loop().time()
        self.active_at_s = self.heard_at_s  # The time of the last request or answer, in either direction.
        self._received = 0
        self._events: deque[tuple[int, int, bytes]] = deque()
        self._waiting_bytes = 0
        self._woken = asyncio.Event()
        self._links: set[str] = set()
        self._server: asyncio.AbstractServer | None = None

    async def open(self) -> None:
        self._server = await asyncio.get_running_loop().create_unix_server(
            lambda: _Channel(self), str(self._sockets / self._listener)
        )

    def queue(self, number: int, verb: int, data: bytes) -> None:
        self._events.append((number, verb, data))
        self._waiting_bytes += len(data)
        self.active_at_s = asyncio.get_running_loop().time()
        self._woken.set()
        if self._waiting_bytes > WAITING_BYTES_MAX:
            self.end()

    def wake(self) -> None:
        """Send a frame now, even if no connection has bytes for it."""
        self._woken.set()

    async def run(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send frames until the tunnel ends."""
        loop, named, told = asyncio.get_running_loop(), set[str](), None
        for number in itertools.count(1):
            self._woken.clear()
            events, size_bytes = [], 0
            while self._events and size_bytes < FRAME_BYTES:
                events.append(self._events.popleft())
                size_bytes += len(events[-1][2])
            self._waiting_bytes -= size_bytes
            # The names are read after the bytes, which may refer to a new socket.
            names, facts = self._names(), self._facts and self._facts()
            frame = Frame(
                number, events, [*names - named], [*named - names], None if facts == told else facts
            )
            named, told = names, facts
            await send(encode(frame))
            if not self._events:
                timer = loop.call_later(BEAT_EVERY_S, self._woken.set)
                await self._woken.wait()
                timer.cancel()
            if self.has_ended:
                break
        await send(END)

    def _names(self) -> set[str]:
        with suppress(FileNotFoundError), os.scandir(self._sockets) as entries:
            return {entry.name for entry in entries if _NAME.fullmatch(entry.name) and not entry.is_symlink()}
        return set()

    async def receive(self, frame: Frame) -> bool:
        """Carry out a frame. Return False if it is a repetition, or ends the tunnel."""
        if not 0 < frame.number <= self._received + 1:
            self.end()
        if self.has_ended or frame.number <= self._received:
            return False
        self._received, self.heard_at_s = frame.number, asyncio.get_running_loop().time()
        for name in frame.removed:
            self._unlink(name)
        for name in filter(_NAME.fullmatch, frame.added):
            if (self._sockets / name).is_symlink():  # An earlier tunnel from that machine has not ended yet.
                (self._sockets / name).unlink(missing_ok=True)
            with suppress(FileExistsError):
                (self._sockets / name).symlink_to(self._listener)
                self._links.add(name)
        for number, verb, data in frame.events:
            self.active_at_s = self.heard_at_s
            if verb == OPEN:
                await self._connect(number, data.decode("ascii", "replace"))
            elif (transport := self.channels.get(number)) is None or transport.is_closing():
                continue
            elif verb == DATA:
                transport.write(data)
            else:
                self.channels.pop(number).close()
        return True

    async def _connect(self, number: int, name: str) -> None:
        with suppress(OSError):
            if _NAME.fullmatch(name) and not (path := self._sockets / name).is_symlink():
                await asyncio.get_running_loop().create_unix_connection(
                    lambda: _Channel(self, number), str(path)
                )
                return
        self.queue(number, CLOSE, b"")

    def _unlink(self, name: str) -> None:
        self._links.discard(name)
        with suppress(OSError):
            if os.readlink(self._sockets / name) == self._listener:
                (self._sockets / name).unlink()

    def end(self) -> None:
        self.has_ended = True
        self._woken.set()
        if self._server is not None:
            self._server.close()
        (self._sockets / self._listener).unlink(missing_ok=True)
        for name in [*self._links]:
            self._unlink(name)
        while self.channels:
            self.channels.popitem()[1].close()
        self._events.clear()
