"""A long-lived process that inspects code for `aip dev`: `python -m aip.compute.inspection_server`.

Most of an inspection's time goes into importing AIP itself. The server imports it once and forks a child for each request, so
no plan's code runs in the server. A request is a JSON line with the arguments of `inspection.main`, and the response is the
child's exit code. The server exits when its input closes.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence

from ..base.system import is_linux
from . import inspection

IMPORTED = (
    "aip.agent",
    "aip.compute.copy_guard",
    "aip.runtime.turns.activation",
    "aip.models.llm_agent",
    "pydantic.json_schema",
)


@contextlib.contextmanager
def serving() -> Iterator[None]:
    """Start an inspection server, which handles this process's inspections, one at a time, until the block ends."""
    if not is_linux():  # On macOS the imports of a plan may crash in a forked child.
        yield
        return
    server = subprocess.Popen(
        [sys.executable, "-P", "-m", "aip.compute.inspection_server"],
        env=inspection.environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        bufsize=0,
        start_new_session=True,  # Its own process group lets us also kill a child that hangs in an import.
    )

    def inspect(arguments: Sequence[str]) -> None:
        assert server.stdin is not None
        assert server.stdout is not None
        # If the server has died, the caller falls back to a new interpreter.
        with contextlib.suppress(BrokenPipeError):
            server.stdin.write(json.dumps(arguments).encode() + b"\n")
            if server.stdout.readline().strip() == b"%d" % -signal.SIGALRM:
                raise subprocess.TimeoutExpired(server.args, inspection.TIMEOUT_S)

    token = inspection.SERVER.set(inspect)
    with server:
        try:
            yield
        finally:
            inspection.SERVER.reset(token)
            with contextlib.suppress(ProcessLookupError, PermissionError):  # The server has already exited.
                os.killpg(server.pid, signal.SIGKILL)


def inspect_in_child(arguments: list[str]) -> None:
    os.chdir(arguments[0])
    nowhere = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1):
        os.dup2(nowhere, stream)
    signal.setitimer(signal.ITIMER_REAL, inspection.TIMEOUT_S)
    sys.argv[1:] = arguments
    inspection.main()


def main() -> None:
    for module in IMPORTED:
        importlib.import_module(module)
    gc.freeze()
    for line in sys.stdin:
        if (child := os.fork()) == 0:
            try:
                inspect_in_child(json.loads(line))
            finally:
                os._exit(0)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    main()
