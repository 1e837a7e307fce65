"""Runs a module that connects to Ray in a separate process, forked from the platform's fork server if there is one."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import NamedTuple

from ..records.platform import PlatformRecord
from . import ray_head, worker

ERROR_TAIL_LINES = 15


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
    """Run the module until it exits. Raises `TimeoutError` on timeout, in which case a forked process keeps running."""
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        server = ray_head.fork_server_socket(platform.temp_dir)
        files = [output.fileno(), output.fileno(), errors.fileno()]
        if (forked := worker.fork(server, module, arguments, environment, files)) is not None:
            with forked:
                forked.settimeout(timeout_s)
                code = ord(forked.recv(1) or b"\1")
        else:
            try:
                code = subprocess.run(  # noqa: S603 - our own interpreter and module
                    [sys.executable, "-P", "-m", module, *arguments],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=errors,
                    timeout=timeout_s,
                    check=False,
                ).returncode
            except subprocess.TimeoutExpired:
                raise TimeoutError from None
        output.seek(0)
        errors.seek(0)
        lines = errors.read().decode(errors="replace").strip().splitlines()
        return DriverResult(code, output.read(), "\n".join(lines[-ERROR_TAIL_LINES:]))
