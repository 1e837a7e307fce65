"""Runs `aip up --foreground` as configs/systemd/aip.service does. Nothing else starts the platform during a soak test."""

from __future__ import annotations

import contextlib
import subprocess
import threading
from pathlib import Path

import httpx2
import psutil
from acceptance_checks.user import User

RESTART_S = 2.0
STOP_S = 90.0


class Manager:
    """`restarts` has the exit code of each command that failed."""

    def __init__(self, user: User, port: int) -> None:
        self._user = user
        self._port = port
        self._stopped = threading.Event()
        self._starting = threading.Lock()
        self._thread = threading.Thread(target=self._keep, daemon=True)
        self.url = f"http://127.0.0.1:{port}"
        self.log: Path = user.folder / "platform.log"
        self.restarts: list[int] = []

    def __enter__(self) -> Manager:
        self._command = self._start()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._starting:
            self._stopped.set()
        self._command.terminate()
        self._thread.join(STOP_S)
        self._command.kill()

    def process(self) -> psutil.Process:
        return psutil.Process(self._command.pid)

    def is_ready(self) -> bool:
        with contextlib.suppress(httpx2.TransportError):
            return httpx2.get(f"{self.url}/v1/ready", trust_env=False).is_success
        return False

    def _start(self) -> subprocess.Popen[bytes]:
        command = self._user.command("up", "--foreground", "--gateway", f"127.0.0.1:{self._port}")
        with self.log.open("ab") as log:
            return subprocess.Popen(command, env=self._user.environment, stdout=log, stderr=log)

    def _keep(self) -> None:
        while (code := self._command.wait()) and not self._stopped.wait(RESTART_S):
            with self._starting:
                if not self._stopped.is_set():
                    self.restarts.append(code)
                    self._command = self._start()
