"""An HTTP sink in a process of its own: notes when the first bytes of each request reached it, and answers 204.

    sink.py PAGE          prints its port, serves until its standard input ends

The page is words of 64 bits in shared memory: the number of requests, then the moment of each, in nanoseconds of
CLOCK_MONOTONIC, which all processes of a machine share. A moment is the kernel's own (SO_TIMESTAMPNS): when the bytes came, not
when this process was given a processor to read them; of bytes that were read together, that of the last. Nothing of AIP is
imported here.
"""

from __future__ import annotations

import mmap
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Iterable
from pathlib import Path

ARRIVALS_MAX = 2_000_000  # 16 MB; a run that sends more is longer than this page was made for.
READ_BYTES = 64 * 2**10
SO_TIMESTAMPNS = 35  # asm-generic/socket.h; the socket module does not name it.
CLOCK_GAP_NS_MAX = 100_000
_TIMESPEC = struct.Struct("@ll")
_ANSWER = b"HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n"
_END_OF_HEAD = b"\r\n\r\n"


def page(path: Path) -> memoryview:
    """The shared counters of the sink and its readers. The first process creates them."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        size = (ARRIVALS_MAX + 1) * 8
        if os.fstat(descriptor).st_size < size:
            os.ftruncate(descriptor, size)
        return memoryview(mmap.mmap(descriptor, size)).cast("Q")
    finally:
        os.close(descriptor)


class Requests:
    """The data of one connection. Requests have a Content-Length."""

    def __init__(self, words: memoryview) -> None:
        self._words = words
        self._buffer = b""

    def received(self, data: bytes, at_ns: int) -> int:
        """The number of requests that these bytes complete."""
        if not self._buffer:
            self._note(at_ns)
        self._buffer += data
        count = 0
        while (whole := self._whole()) is not None:
            count += 1
            self._buffer = self._buffer[whole:]
            if self._buffer:
                self._note(at_ns)
        return count

    def _note(self, at_ns: int) -> None:
        count = self._words[0]
        self._words[count + 1] = at_ns
        self._words[0] = count + 1

    def _whole(self) -> int | None:
        """The length of the first request in the buffer, once all of it is there."""
        head, found, _ = self._buffer.partition(_END_OF_HEAD)
        if not found:
            return None
        length = next(
            (int(line[15:]) for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:")), 0
        )
        end = len(head) + len(_END_OF_HEAD) + length
        return end if len(self._buffer) >= end else None


def moment_ns(ancillary: Iterable[tuple[int, int, bytes]]) -> int:
    """The time at which the kernel received the bytes, from its wall clock; the current time if it has none."""
    for level, kind, data in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, SO_TIMESTAMPNS):
            seconds, rest_ns = _TIMESPEC.unpack(data)
            now_ns, wall_ns = _both_clocks_ns()
            return now_ns - max(0, wall_ns - int(seconds) * 1_000_000_000 - int(rest_ns))
    return time.monotonic_ns()


def _both_clocks_ns() -> tuple[int, int]:
    """Read the monotonic and the wall clock at one moment. A pause between them would make an arrival seem earlier."""
    while True:
        before_ns, wall_ns, after_ns = time.monotonic_ns(), time.time_ns(), time.monotonic_ns()
        if after_ns - before_ns <= CLOCK_GAP_NS_MAX:
            return after_ns, wall_ns


def serve(path: Path) -> None:
    words, connections = page(path), dict[int, tuple[socket.socket, Requests]]()
    listener, poll = socket.create_server(("127.0.0.1", 0), backlog=1_024), select.epoll()
    print(listener.getsockname()[1], flush=True)
    poll.register(listener, select.EPOLLIN)
    poll.register(sys.stdin, select.EPOLLIN)
    while True:
        for file, _ in poll.poll():
            if file == sys.stdin.fileno():
                return
            if file == listener.fileno():
                connection, _ = listener.accept()
                connection.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
                poll.register(connection, select.EPOLLIN)
                connections[connection.fileno()] = connection, Requests(words)
                continue
            connection, requests = connections[file]
            try:
                data, ancillary, _, _ = connection.recvmsg(READ_BYTES, socket.CMSG_SPACE(_TIMESPEC.size))
                if data:
                    connection.sendall(_ANSWER * requests.received(data, moment_ns(ancillary)))
            except ConnectionError:
                data = b""
            if not data:
                del connections[file]
                connection.close()


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
