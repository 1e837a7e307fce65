"""Runs `aip up --foreground` as configs/systemd/aip.service does. Nothing else starts the platform during a soak test."""

from __future__ import annotations

import contextlib
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import httpx2
import psutil
from acceptance.user import OUTPUT_SHOWN_CHARS, User

RESTART_S = 2.0
STOP_S = 90.0
EMBEDDED = Path(__file__).with_name("embedded.py")


class Manager:
    """`restarts` has the exit code of each command that failed."""

    def __init__(self, user: User, port: int, is_embedded: bool = False) -> None:
        self._user = user
        self._port = port
        self.is_embedded = is_embedded
        self._stopped = threading.Event()
        self._starting = threading.Lock()
        self._thread = threading.Thread(target=self._keep, daemon=True)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Else each request would load all certificates.
        self.url = f"http://127.0.0.1:{port}"
        self.log: Path = user.folder / "platform.log"
        self.restarts: list[int] = []

    def __enter__(self) -> Manager:
        self._command = self._start()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop_restarting()
        self._command.terminate()
        self._thread.join(STOP_S)
        self._command.kill()

    def stop_restarting(self) -> None:
        with self._starting:
            self._stopped.set()

    def process(self) -> psutil.Process:
        return psutil.Process(self._command.pid)

    def await_start(self, within_s: float) -> None:
        """Wait for the gateway. Raises `Failed`, also if the platform's command fails."""
        self._user.until(
            lambda: bool(self.restarts) or self.is_ready(), "the platform is not ready", within_s
        )
        said = self.log.read_text(encoding="utf-8")[-OUTPUT_SHOWN_CHARS:]
        self._user.expect(not self.restarts, f"the platform has not started:\n{said}")

    def is_ready(self) -> bool:
        with contextlib.suppress(httpx2.TransportError):
            return httpx2.get(f"{self.url}/v1/ready", trust_env=False, verify=self._tls).is_success
        return False

    def _start(self) -> subprocess.Popen[bytes]:
        command = self._user.command("up", "--foreground", "--gateway", f"127.0.0.1:{self._port}")
        if self.is_embedded:
            command = [sys.executable, str(EMBEDDED), str(self._user.folder / "plans"), str(self._port)]
        with self.log.open("ab") as log:
            return subprocess.Popen(command, env=self._user.environment, stdout=log, stderr=log)

    def _keep(self) -> None:
        while (code := self._command.wait()) and not self._stopped.wait(RESTART_S):
            with self._starting:
                if not self._stopped.is_set():
                    self.restarts.append(code)
                    self._command = self._start()
