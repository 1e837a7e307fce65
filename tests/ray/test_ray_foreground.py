"""`aip up --foreground` as a process manager runs it, and the gateway's return with the platform."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import psutil
import pytest
from ray_kit import CommandLine, kill9, pids, until
from test_ray_down import AGENTS

from aip.actors.launch import launcher
from aip.actors.launch.drain import was_asked
from aip.actors.launch.ray_head import free_port
from aip.actors.records.platform import PlatformRecord
from aip.actors.records.processes import owned_processes
from aip.client import connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

PATIENCE_S = 300


class Manager:
    """Starts the command as systemd does with `Type=notify`."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.home, self._log, self._stack = Home(folder / "home"), folder / "stderr", stack
        self._address = f"aip-test-{os.urandom(8).hex()}"
        self._socket = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._socket.bind(f"\0{self._address}")
        self._socket.settimeout(PATIENCE_S)
        stack.callback(launcher.stop, self.home)

    def spawn(self, *options: str) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "AIP_HOME": str(self.home.root), "NOTIFY_SOCKET": f"@{self._address}"}
        with self._log.open("ab") as log:
            command = [sys.executable, "-m", "aip.cli", "up", "--foreground", *options]
            process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def start(self, *options: str) -> subprocess.Popen[bytes]:
        process = self.spawn(*options)
        while self._socket.recv(100) != b"READY=1":
            pass
        return process

    @property
    def log(self) -> str:
        return self._log.read_text()

    @property
    def record(self) -> PlatformRecord:
        found = launcher.find(self.home)
        assert found is not None, self.log
        return found


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    with ExitStack() as stack:
        yield Manager(tmp_path, stack)


def control_store(record: PlatformRecord) -> psutil.Process:
    (store,) = [one for one in psutil.Process(record.pid).children() if one.name() == "gcs_server"]
    return store


def test_sigterm_lets_a_call_finish_and_ends_every_process(manager: Manager, tmp_path: Path) -> None:
    (code := tmp_path / "code").mkdir()
    (code / "agents.py").write_text(AGENTS.format(here=str(tmp_path)))
    process, record = manager.start("--drain", "5m"), manager.record
    with connect(manager.home) as platform, ThreadPoolExecutor(1) as thread:
        assert platform.status()["idle_stop_s"] == 0
        kind = platform.deploy(code, "agents:Tally/a").partition("/")[0]
        call = thread.submit(platform.call, f"{kind}/a", "hold", {"name": "call"}, timeout_s=PATIENCE_S)
        until((tmp_path / "call").exists)
        process.terminate()
        until(lambda: was_asked(record))
        process.terminate()  # Some managers repeat it.
        (tmp_path / "go-call").touch()
        assert call.result() == "call"
    assert process.wait(PATIENCE_S) == 0, manager.log
    assert "SIGTERM: stopping" in manager.log
    assert owned_processes(record) == []


@pytest.mark.nightly
def test_a_dead_platform_ends_the_command_and_its_gateway_returns_until_it_is_closed(
    manager: Manager,
) -> None:
    aip, port = CommandLine(manager.home), free_port()

    def is_open() -> bool:
        try:
            return httpx.get(f"http://127.0.0.1:{port}/v1/health", timeout=60).is_success
        except httpx.ConnectError:
            return False

    process, record = manager.start("--gateway", f"127.0.0.1:{port}"), manager.record
    assert is_open()
    with connect(manager.home) as platform:
        kill9(pids(platform)["registry"])
    until(lambda: "process.ended registry" in manager.log)
    control_store(record).kill()
    assert process.wait(PATIENCE_S) == 7
    assert "the platform has died" in manager.log
    assert owned_processes(record) == []

    process = manager.start()
    assert is_open()
    aip("down")
    assert process.wait(PATIENCE_S) == 0, manager.log
    aip("up")
    assert is_open()
    aip("down")
    assert aip.json("gateway", "down") == {"closed": True}
    aip("up")
    assert not is_open()


@pytest.mark.nightly
def test_one_command_at_a_time_takes_over_a_running_platform(manager: Manager) -> None:
    CommandLine(manager.home)("up")
    idling = manager.record
    first, own = manager.start(), manager.record
    assert own != idling
    assert manager.spawn().wait(PATIENCE_S) == 2
    first.kill()
    first.wait()
    second = manager.start()
    assert manager.record == own
    second.send_signal(signal.SIGINT)
    assert second.wait(PATIENCE_S) == 0
    assert owned_processes(own) == []


@pytest.mark.nightly
def test_a_signal_during_the_start_leaves_no_process(manager: Manager) -> None:
    process = manager.spawn()
    record = until(lambda: launcher.find(manager.home))
    process.terminate()
    assert process.wait(PATIENCE_S) == 0, manager.log
    assert owned_processes(record) == []


@pytest.mark.nightly
def test_a_frozen_control_store_ends_the_command(manager: Manager) -> None:
    process, record = manager.start(), manager.record
    control_store(record).suspend()
    assert process.wait(PATIENCE_S) == 7
    assert "control store has been stopped" in manager.log
    assert owned_processes(record) == []
