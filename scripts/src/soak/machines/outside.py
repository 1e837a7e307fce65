"""The servers around the shop: the bank, whose ledger no fault reaches, and the balancer."""

from __future__ import annotations

import random
import select
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, BaseServer, StreamRequestHandler, ThreadingTCPServer
from typing import TypeVar

from ..plans.payer import CONFIRMATION_S

CONNECTED_WITHIN_S = 1.0


class _Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 1_024


S = TypeVar("S", bound=BaseServer)


@contextmanager
def running(server: S) -> Iterator[S]:
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


class Bank(_Server):
    """Takes a line with an invoice's name, and pays it as often as it comes."""

    def __init__(self, host: str) -> None:
        super().__init__((host, 0), _Payment)
        self.payments = defaultdict[str, list[float]](list)  # The times, by invoice.
        self.is_paying = threading.Event()  # Set by each payment, before its confirmation.
        self.confirms = threading.Event()  # While this is clear, payments wait for their confirmations.
        self.confirms.set()


class _Payment(StreamRequestHandler):
    server: Bank

    def handle(self) -> None:
        with suppress(OSError):
            if invoice := self.rfile.readline().decode().strip():
                self.server.payments[invoice].append(time.time())
                self.server.is_paying.set()
                self.server.confirms.wait()
                time.sleep(CONFIRMATION_S)
                self.wfile.write(b"transferred\n")


class Balancer(_Server):
    """Passes each connection to one of `backends`. It repeats no request, and does not notice a frozen worker."""

    def __init__(self, host: str) -> None:
        super().__init__((host, 0), _Connection)
        self.url = f"http://{host}:{self.server_address[1]}"
        self.backends: set[tuple[str, int]] = set()
        self.lost: set[tuple[str, int]] = set()  # The connections of these former backends are closed.


class _Connection(BaseRequestHandler):
    server: Balancer

    def handle(self) -> None:
        with suppress(OSError, IndexError):
            backend = random.choice([*self.server.backends])
            with socket.create_connection(backend, CONNECTED_WITHIN_S) as worker:
                worker.settimeout(None)
                ends = {
                    self.request.fileno(): (self.request, worker),
                    worker.fileno(): (worker, self.request),
                }
                readable = select.poll()
                for descriptor in ends:
                    readable.register(descriptor, select.POLLIN)
                while backend not in self.server.lost:
                    for source, sink in (ends[descriptor] for descriptor, _ in readable.poll(500)):
                        if not (data := source.recv(2**16)):
                            return
                        sink.sendall(data)
