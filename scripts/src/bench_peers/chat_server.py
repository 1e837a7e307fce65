"""How `bench_rows/steady.py` controls a chat server. Uses only the standard library.

The server prints one line of JSON with its port and its API keys. It then answers each line of its standard input with the
processor time that it has used, and ends with that input.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from collections.abc import Callable, Sequence


def listening_socket() -> socket.socket:
    return socket.create_server(("127.0.0.1", 0), backlog=4_096)


def report(port: int, keys: Sequence[str] = ("",), cpu_s: Callable[[], float] = time.process_time) -> None:
    """Announce the server, and report its processor time until the standard input ends. This blocks."""
    print(json.dumps({"port": port, "keys": keys}), flush=True)
    for _ in sys.stdin:
        print(cpu_s(), flush=True)
