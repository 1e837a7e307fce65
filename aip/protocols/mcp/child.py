"""Starts an MCP server's process, without a shell and in its own process group, and later ends that entire group.

    normal shutdown     stdin is closed, then the group gets SIGTERM and SIGKILL, with a wait between the steps
    if we are killed    the kernel kills the server (`exit_with_parent.py`)

A grandchild process that left the group cannot be ended.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ...base.system.ownership import kill_group, owned_client
from .lines import MESSAGE_BYTES_MAX

POLL_S = 0.02

_EXIT_WITH_PARENT = Path(__file__).with_name("exit_with_parent.py")


async def start_child(
    program: str,
    arguments: Sequence[str],
    env: Mapping[str, str],
    cwd: Path | None,
    stderr: int | None,
    stdout: int = asyncio.subprocess.PIPE,
) -> asyncio.subprocess.Process:
    """Start a program with a pipe as stdin. `stdout` and `stderr` work as in `subprocess`; None inherits our stderr."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-I",
        "-S",
        str(_EXIT_WITH_PARENT),
        str(os.getpid()),
        program,
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=stdout,
        stderr=stderr,
        env=env,
        cwd=cwd,
        limit=MESSAGE_BYTES_MAX,
        start_new_session=True,
    )
    return owned_client(process, kill_group)


async def end_child(process: asyncio.subprocess.Process, wait_s: float) -> None:
    """End the process group: close stdin, then send SIGTERM, then SIGKILL, waiting up to `wait_s` after each step."""
    assert process.stdin is not None
    process.stdin.close()
    for step in (None, signal.SIGTERM, signal.SIGKILL):
        if step is not None:
            signal_group(process.pid, step)
        if await _has_ended(process, wait_s):
            break


async def _has_ended(process: asyncio.subprocess.Process, wait_s: float) -> bool:
    """Poll for up to `wait_s`, and return whether the group has ended. `wait()` is unsuitable: it also waits for the pipes."""
    deadline = asyncio.get_running_loop().time() + wait_s
    while process.returncode is None or signal_group(process.pid, 0):
        if asyncio.get_running_loop().time() >= deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Return whether the group still has processes that we can signal."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:
        # The remaining processes changed their privileges, so we can neither signal nor wait for them.
        return False
    return True
