"""A client of Ray's job server: uploads a folder, runs one command on the head of a cluster, reads its output, stops it.

The server is part of Ray's dashboard (`--dashboard`, port 8265). It stores a folder under its content digest, so the same
folder is uploaded only once. Requests need Ray's token, which gives access to everything that runs on the cluster.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Self

from aip.errors import NotFound, PlatformUnavailable

RECONNECTS_MAX = 30  # This tolerates about a minute without a network.
RECONNECT_EVERY_S = 2.0
SUBMIT_AGAIN_S = 0.5
READY_TIMEOUT_S = 60.0  # How long to wait for a new head, which responds to requests before it accepts jobs.
STOP_WAIT_S = 3600  # A cancelled run undoes its work first, which may take long.
VERBOSE_MODULES = (  # These modules log each upload and socket, and set their own log level.
    "ray.dashboard.modules.dashboard_sdk",
    "ray.dashboard.modules.job.sdk",
    "ray._private.runtime_env.packaging",
)


def token_of(environment: dict[str, str] | os._Environ[str]) -> str:
    """Return Ray's token from RAY_AUTH_TOKEN or RAY_AUTH_TOKEN_PATH, or "" if neither is set."""
    if environment.get("RAY_AUTH_TOKEN"):
        return environment["RAY_AUTH_TOKEN"]
    path = environment.get("RAY_AUTH_TOKEN_PATH")
    if not path:
        return ""
    try:
        return Path(path).expanduser().read_text(encoding="ascii").strip()
    except OSError as error:
        raise NotFound(f"cannot read Ray's token: {error}", hint="see RAY_AUTH_TOKEN_PATH") from None


class Job:
    """A command that runs on the head of a cluster."""

    def __init__(self, client: Any, name: str) -> None:
        self._client = client
        self.name = name

    @classmethod
    def submit(cls, address: str, token: str, folder: Path, command: str, metadata: dict[str, str]) -> Self:
        """Upload `folder`, and run `command` in it as a Ray job.

        Raises `PlatformUnavailable` if the job server at `address` does not answer, or refuses `token`.
        """
        # Disable Ray's own handling of auth tokens before importing Ray. We add the token to our requests ourselves, so that
        # only this cluster receives it.
        os.environ |= {"RAY_AUTH_MODE": "disabled", "RAY_USAGE_STATS_ENABLED": "0"}
        from ray.job_submission import JobSubmissionClient

        for module in VERBOSE_MODULES:
            logging.getLogger(module).setLevel(logging.WARNING)
        environment = {"RAY_JOB_STOP_WAIT_TIME_S": str(STOP_WAIT_S)}
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while True:
            try:
                client = JobSubmissionClient(
                    address, headers={"Authorization": f"Bearer {token}"} if token else None
                )
                name = client.submit_job(
                    entrypoint=command,
                    runtime_env={"working_dir": str(folder), "env_vars": environment},
                    metadata=metadata,
                )
                return cls(client, name)
            except Exception as error:  # Ray raises errors of `requests`, its own, and RuntimeError.
                if "try again later" not in str(error) or time.monotonic() > deadline_s:
                    raise _unavailable(address, error) from error
            time.sleep(SUBMIT_AGAIN_S)

    def stop(self) -> None:
        """Ask the command to end (SIGTERM)."""
        self._client.stop_job(self.name)

    def output(self) -> Iterator[str]:
        """Yield the output in chunks until the command exits. After a lost connection, resume at the same position."""
        seen, broken = 0, 0
        with asyncio.Runner() as runner:
            while True:
                passed = 0
                chunks = self._client.tail_job_logs(self.name)
                try:
                    while chunk := runner.run(_next(chunks)):
                        passed += len(chunk)
                        if passed > seen:
                            yield chunk[-(passed - seen) :]
                            seen = passed
                    if self.ended():
                        return
                except Exception as error:
                    broken += 1
                    if broken > RECONNECTS_MAX:
                        raise PlatformUnavailable(
                            f"job {self.name} cannot be watched any more: {error}",
                            hint="only the connection was lost: the job continues on the cluster",
                        ) from error
                time.sleep(RECONNECT_EVERY_S)

    def ended(self) -> bool:
        return bool(self._client.get_job_status(self.name).is_terminal())

    def trouble(self, wait_s: float = 10.0) -> str:
        """Return Ray's message about why the job failed, waiting up to `wait_s` for the job to end."""
        deadline_s = time.monotonic() + wait_s
        while not self.ended() and time.monotonic() < deadline_s:
            time.sleep(0.2)
        return str(self._client.get_job_info(self.name).message or "")


async def _next(chunks: AsyncIterator[str]) -> str:
    """Return the next chunk, or "" at the end."""
    return await anext(chunks, "")


def _unavailable(address: str, error: Exception) -> PlatformUnavailable:
    message = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
    if "401" in message or "403" in message or "uthenticat" in message:
        return PlatformUnavailable(
            f"{address} does not know us", hint="say where the cluster's token is: RAY_AUTH_TOKEN_PATH=FILE"
        )
    return PlatformUnavailable(
        f"no job server of Ray answers at {address}: {message}",
        hint="it is the dashboard's: `aip up --dashboard`, or `ray dashboard CLUSTER.yaml` to bring its port here",
    )
