"""The floor of effects: the same HTTP posts by a bare client, without AIP."""

from __future__ import annotations

import select
import socket
import time
from dataclasses import dataclass

CONNECTIONS = 256  # As many as the platform's connector has.
SECONDS = 2.0
READ_BYTES = 4_096


@dataclass(frozen=True, slots=True)
class Posted:
    per_s: float
    cpu_us: float  # Of this client, for one post.


def post(port: int, seconds: float = SECONDS) -> Posted:
    """On each connection the next request goes out when the last one was answered."""
    poll, connections = select.epoll(), dict[int, socket.socket]()
    count = 0
    for _ in range(CONNECTIONS):
        connection = socket.create_connection(("127.0.0.1", port))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connections[connection.fileno()] = connection
        poll.register(connection, select.EPOLLIN)
        connection.sendall(_request(port, count))
    began, cpu_s = time.monotonic(), time.process_time()
    while not count or time.monotonic() - began < seconds:
        for file, _ in poll.poll():
            if not connections[file].recv(READ_BYTES).startswith(b"HTTP/1.1 204 "):
                raise RuntimeError("the sink does not answer as it should")
            count += 1
            connections[file].sendall(_request(port, count))
    took_s, cpu_s = time.monotonic() - began, time.process_time() - cpu_s
    for connection in connections.values():
        connection.close()
    return Posted(count / took_s, cpu_s / count * 1e6)


def _request(port: int, number: int) -> bytes:
    key = b"%064x" % number
    head = b"POST / HTTP/1.1\r\nHost: 127.0.0.1:%d\r\nUser-Agent: aip-effects\r\nAccept: */*\r\n" % port
    return b"%sIdempotency-Key: %s\r\nContent-Length: %d\r\n\r\n%s" % (head, key, 12, key[-12:])
