"""Starts MCP servers of the tests as forks of one process that has imported the SDK, which takes more than a second.

Each server is still a new process with a state of its own. Its command starts a stand-in, which hands over its standard streams,
and ends when the server does. The server ends with its stand-in. Environment, folder, signals and exit code are not passed on:
tests of those start their servers themselves.
"""

import gc
import os
import socket
import sys
from pathlib import Path

SOCKET = Path(os.environ.get("TMPDIR", "/tmp"), f"aip-forks-{os.getpid()}", "socket")
IMPORTED = ("mcp.server.stdio", "anyio._backends._asyncio", "aip.testing", "aip.protocols.mcp.server")
COMMAND_BYTES_MAX = 4_096


def forked(*words: Path | str) -> list[str]:
    """The command in place of `python SCRIPT` or `python -m MODULE …`, for tests that use the fixture `fork_server`."""
    return [sys.executable, "-I", "-S", __file__, "stand-in", str(SOCKET), *map(str, words)]


def stand_in(address: str, *words: str) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        socket.send_fds(connection, [os.fsencode("\0".join(words))], [0, 1, 2])
        connection.recv(1)


def serve(address: str) -> None:
    """Fork for each stand-in until stdin is closed. Prints a line when it listens."""
    import importlib  # Not at the top: a stand-in needs none of these.
    import runpy
    import select
    import signal
    import threading

    for module in IMPORTED:
        importlib.import_module(module)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the servers.
    with socket.create_server(address, family=socket.AF_UNIX) as listener:
        print(flush=True)
        while True:
            if sys.stdin in select.select([listener, sys.stdin], [], [])[0]:
                return
            connection, _ = listener.accept()
            if os.fork() == 0:
                break
            connection.close()

    def end_with_stand_in() -> None:
        connection.recv(1)
        os._exit(1)

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    words, streams, _, _ = socket.recv_fds(connection, COMMAND_BYTES_MAX, 3)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    threading.Thread(target=end_with_stand_in, daemon=True).start()
    first, *others = os.fsdecode(words).split("\0")
    if first == "-m":
        sys.argv = others
        runpy.run_module(others[0], run_name="__main__")
    else:
        runpy.run_path(first, run_name="__main__")


if __name__ == "__main__":
    {"serve": serve, "stand-in": stand_in}[sys.argv[1]](*sys.argv[2:])
