"""Clients of the gateway that remember what was acknowledged, and an outside system that counts the effects it receives."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from k8s_node import ADDRESS
from lab import Refused
from load import LATE_S, TIMEOUT_S

CONNECT_TIMEOUT_S = 2.0  # A lost pod does not refuse a connection: it is silent.
EFFECT_S = 0.3  # Long enough that a fault usually finds an effect in progress.


@dataclass(frozen=True, slots=True)
class Gateway:
    """A client with a new connection for each request, so that the Service chooses a pod each time."""

    address: str  # HOST:PORT
    key: str

    def request(self, path: str, body: Any = None, key: str = "", timeout_s: float = TIMEOUT_S) -> Any:
        """GET, or POST with a body. Raises `Refused`."""
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        headers |= {"Idempotency-Key": key} if key else {}
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        try:
            with contextlib.closing(
                http.client.HTTPConnection(self.address, timeout=CONNECT_TIMEOUT_S)
            ) as to:
                to.connect()
                to.sock.settimeout(timeout_s + LATE_S)
                to.request(method, f"/v1{path}", data, headers)
                response = to.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Refused(type(error).__name__, str(error)) from None
        if response.status >= 300:
            is_typed = "problem+json" in response.getheader("Content-Type", "")
            raise Refused(json.loads(text)["code"] if is_typed else f"HTTP {response.status}", text)
        return json.loads(text)

    def call(self, target: str, capability: str, timeout_s: float = TIMEOUT_S, **arguments: Any) -> Any:
        path = f"/agents/{target}/{capability}?timeout_s={timeout_s:.0f}"
        return self.request(path, arguments, timeout_s=timeout_s)


class Writer:
    """Sends entries one after the other, and repeats each until it is acknowledged."""

    def __init__(self, prefix: str, send: Callable[[str], Any], pause_s: float) -> None:
        self.acknowledged: dict[str, Any] = {}  # The answer to each entry.
        self.last_s = 0.0  # When the last acknowledged request began.
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(prefix, send, pause_s), daemon=True)
        self._thread.start()

    def _run(self, prefix: str, send: Callable[[str], Any], pause_s: float) -> None:
        for number in itertools.count():
            entry = f"{prefix}-{number}"
            while entry not in self.acknowledged:
                if self._ends.wait(pause_s):
                    return
                with contextlib.suppress(Refused):
                    began_s = time.monotonic()
                    self.acknowledged[entry] = send(entry)
                    self.last_s = began_s

    def end(self) -> None:
        self._ends.set()
        self._thread.join()


class Books:
    """An HTTP server on the node that does not deduplicate: a repeated effect counts twice."""

    def __init__(self) -> None:
        received: list[str] = []

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                received.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
                time.sleep(EFFECT_S)
                with contextlib.suppress(OSError):  # The sender's pod is gone.
                    self.send_response_only(204)
                    self.end_headers()

        self._received = received
        server = ThreadingHTTPServer((ADDRESS, 0), Handler)
        self.url = f"http://{ADDRESS}:{server.server_port}/entries"
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def entries(self) -> Counter[str]:
        return Counter(self._received[:])
