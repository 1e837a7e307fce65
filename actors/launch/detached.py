"""Starts a platform from a program that may end at any moment, such as an MCP server whose client closes.

`aip up` runs to completion in a separate process, so a half-started platform is never left behind. The calling program's
environment (such as an MCP server's keys) is not passed to the platform.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from aip.base.system.private_file import try_lock
from aip.errors import PlatformUnavailable
from aip.storage.at_rest import sealing_of
from aip.storage.settings import Home

from ..records.platform import refuse_implicit_start

POLL_S = 0.1
# The error of a failed start includes this many characters from the end of its output.
OUTPUT_CHARS_MAX = 1_000
# The environment variables that the platform inherits from the program that starts it.
ENVIRONMENT = frozenset({"HOME", "LANG", "LOGNAME", "PATH", "SHELL", "TMPDIR", "TZ", "USER"})
ENVIRONMENT_PREFIXES = ("LC_", "XDG_")


async def start_detached(home: Home, runs: Callable[[], Awaitable[bool]]) -> None:
    """Start the data directory's platform unless `runs`, which is called under the start lock, reports that it is running.

    The output of the start goes to stderr, and is included in `PlatformUnavailable` if the start fails.
    """
    async with _only_starter(home):
        if not await runs():
            refuse_implicit_start(home)
            await _aip_up(home)


@asynccontextmanager
async def _only_starter(home: Home) -> AsyncIterator[None]:
    """Hold a lock while starting the platform.

    An MCP client starts all its servers at once, and only one of them needs to run `aip up`.
    """
    home.make()
    home.platform.mkdir(mode=0o700, exist_ok=True)
    with (home.platform / "start.lock").open("ab") as lock:
        while not try_lock(lock):  # noqa: ASYNC110 - a file lock must be polled
            await asyncio.sleep(POLL_S)
        yield


def platform_environment(home: Home) -> dict[str, str]:
    sealing = sealing_of(home)
    needed = ENVIRONMENT if sealing is None else ENVIRONMENT | {sealing.key}
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in needed or name.startswith(ENVIRONMENT_PREFIXES)
    }
    return environment | {
        "AIP_HOME": str(home.root),
        "AIP_CONTEXT": "local",
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
    }


async def _aip_up(home: Home) -> None:
    # Use a file and `Popen`: when this program exits, a pipe would break and an asyncio subprocess would be killed.
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(  # noqa: ASYNC220  # our own interpreter and module; it is waited for below
            [sys.executable, "-P", "-m", "aip.cli", "up"],
            env=platform_environment(home),
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=output,
            start_new_session=True,
        )
        while process.poll() is None:  # noqa: ASYNC110  # asyncio cannot await a `Popen` process
            await asyncio.sleep(POLL_S)
        output.seek(0)
        text = output.read().decode(errors="replace").strip()
    print(text, file=sys.stderr, flush=True)
    if process.returncode:
        raise PlatformUnavailable(
            f"no platform runs, and none could be started: {text[-OUTPUT_CHARS_MAX:]}",
            hint="see `aip doctor`",
        )
