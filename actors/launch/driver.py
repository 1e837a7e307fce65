"""Runs a module that connects to Ray in a separate process, forked from the platform's fork server if there is one."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from aip.errors import PlatformUnavailable

from ..records.platform import PlatformRecord, head_log_path
from ..records.running import head_is_alive
from . import ray_head, worker

ERROR_TAIL_LINES = 15
LOOK_EVERY_S = 0.5


class DriverResult(NamedTuple):
    code: int
    output: bytes
    error_tail: str


def run_driver(
    platform: PlatformRecord,
    module: str,
    arguments: list[str],
    environment: Mapping[str, str],
    timeout_s: float,
) -> DriverResult:
    """Run the module until it exits.

    Raises `TimeoutError` on timeout, and `PlatformUnavailable` if Ray ends first. In both cases a forked process keeps running.
    """
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        server = ray_head.fork_server_socket(platform.temp_dir)
        files = [output.fileno(), output.fileno(), errors.fileno()]
        if (forked := worker.fork(server, module, arguments, environment, files)) is not None:
            with forked:
                forked.settimeout(LOOK_EVERY_S)
                code = _exit_code(platform, lambda: ord(forked.recv(1) or b"\1"), timeout_s)
        else:
            with subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [sys.executable, "-P", "-m", module, *arguments],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
            ) as process:
                try:
                    code = _exit_code(platform, lambda: process.wait(LOOK_EVERY_S), timeout_s)
                finally:
                    process.kill()
        output.seek(0)
        errors.seek(0)
        lines = errors.read().decode(errors="replace").strip().splitlines()
        return DriverResult(code, output.read(), "\n".join(lines[-ERROR_TAIL_LINES:]))


def _exit_code(platform: PlatformRecord, wait: Callable[[], int], timeout_s: float) -> int:
    """Repeat `wait` until it returns. A driver does not notice that Ray has ended, so check that between the calls."""
    until_s = time.monotonic() + timeout_s
    while time.monotonic() < until_s:
        with contextlib.suppress(TimeoutError, subprocess.TimeoutExpired):
            return wait()
        if not head_is_alive(platform):
            text, log_path = "Ray ended before the start was complete", head_log_path(platform.home)
            if platform.is_guest or not log_path.exists():
                raise PlatformUnavailable(text, hint="see `aip doctor`")
            raise ray_head.failure_with_log(text, log_path)
    raise TimeoutError
