"""A platform on a Ray of several hosts (`hosts.py`), and their faults.

Ray is started on each host as `ray up` would, with the settings of `aip/operations/cluster/node.py`; the platform joins it on
`head`. Whoever asks does so through a client there (`client_on_head.py`), as every client of a cluster does.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import psutil
from hosts import HOME, Host, Hosts

from aip.operations.cluster.node import NO_REPORTS, PORT, SILENCE

ROOT = Path(__file__).resolve().parents[2]
TOKEN = "a-token-for-hosts-that-nobody-else-reaches"
CLOCK = f"{HOME}/clock"  # How far the clock of a host is set ahead, where it is.
START_TIMEOUT_S = 120.0
OBJECT_STORE_BYTES = 100 * 2**20


class Broken(Exception):
    """A condition of the checks was not met in time."""


class Refused(Exception):
    """The typed error that a call ended in."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(f"{code}: {text}")
        self.code = code


class Client:
    """Sends requests on the head, many at a time."""

    def __init__(self, head: Host, environment: Mapping[str, str]) -> None:
        program = [sys.executable, str(ROOT / "scripts" / "cluster" / "client_on_head.py")]
        self._process = subprocess.Popen(
            head.command(program),
            env=head.environment(environment),
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._lock = threading.Lock()
        self._open: dict[int, Future[Any]] = {}
        self._asked = 0
        threading.Thread(target=self._listen, daemon=True).start()

    def ask(self, method: str, *args: Any, **more: Any) -> Future[Any]:
        assert self._process.stdin is not None
        answer: Future[Any] = Future()
        with self._lock:
            self._asked += 1
            self._open[self._asked] = answer
            line = {"id": self._asked, "method": method, "args": args, "more": more}
            try:
                self._process.stdin.write(json.dumps(line) + "\n")
                self._process.stdin.flush()
            except BrokenPipeError:
                raise Broken("the client on the head has ended") from None
        return answer

    def call(self, target: str, capability: str, timeout_s: float = 10.0, **arguments: Any) -> Any:
        return self.ask("call", target, capability, arguments, timeout_s=timeout_s).result()

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            told = json.loads(line)
            answer = self._open.pop(told["id"])
            if "error" in told:
                answer.set_exception(Refused(told["error"], told["text"]))
            else:
                answer.set_result(told["answer"])
        for answer in list(self._open.values()):
            answer.set_exception(Broken("the client on the head has ended"))


class Lab:
    """The hosts `head` and workers, with Ray on them and the platform on `head`."""

    def __init__(
        self, hosts: Hosts, say: Callable[[str], None], ray: Mapping[str, str] | None = None
    ) -> None:
        self.say = say
        self.hosts = hosts
        self._ray: dict[str, subprocess.Popen[str]] = {}
        self.workers: dict[str, Host] = {}
        self.head = hosts.add("head")
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": f"{HOME}/token",
            **NO_REPORTS,
            **SILENCE,
        }

    def start(self, *options: str) -> Client:
        """Ray's head, and the platform on it."""
        self.start_ray(self.head, "--head", f"--port={PORT}", "--no-monitor", "--include-dashboard=false")
        self.up(*options)
        return self.client()

    def client(self) -> Client:
        return Client(self.head, self.environment)

    def up(self, *options: str) -> None:
        """`aip up`, once Ray is ready for it."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        words = (sys.executable, "-m", "aip.cli", "up", "--address", f"{self.head.address}:{PORT}", *options)
        while (
            done := self.head.run(*words, env=self.environment, check=False, capture_output=True)
        ).returncode:
            if time.monotonic() > deadline_s:
                raise Broken(f"the platform did not start: {done.stdout[-2000:]}{done.stderr[-2000:]}")
            time.sleep(1.0)
        self.say(done.stdout.strip().splitlines()[-1])

    def aip(self, *words: str) -> Any:
        """The JSON that a command prints on the head, whatever its exit code."""
        command = (sys.executable, "-m", "aip.cli", *words, "-o", "json")
        return json.loads(
            self.head.run(*command, env=self.environment, check=False, capture_output=True).stdout
        )

    def host(self, name: str) -> Host:
        if name not in self.workers:
            self.workers[name] = self.hosts.add(name)
        return self.workers[name]

    def add(self, name: str, slots: int, more: Mapping[str, str] | None = None) -> Host:
        host = self.host(name)
        resources = json.dumps({"agent_slots": slots})
        self.start_ray(host, f"--address={self.head.address}:{PORT}", f"--resources={resources}", more=more)
        return host

    def start_ray(self, host: Host, *flags: str, more: Mapping[str, str] | None = None) -> None:
        (host.root / HOME[1:] / "token").write_text(TOKEN)
        (host.root / HOME[1:] / "token").chmod(0o600)
        if "LAB_CLOCK" in self.environment:
            module = Path(__file__).parent / "clock" / "sitecustomize.py"
            shutil.copy(module, host.root / sysconfig.get_path("purelib")[1:])
        command = [sys.executable, "-m", "ray.scripts.scripts", "start", "--num-cpus=0"]
        command += [
            f"--node-ip-address={host.address}",
            f"--object-store-memory={OBJECT_STORE_BYTES}",
            *flags,
        ]
        if (
            host is not self.head
        ):  # There it would end all of Ray when the control store ends; `ray up` has none either.
            command.append("--block")
        with (host.root / HOME[1:] / "ray.log").open("a") as log:
            self._ray[host.name] = host.start(*command, env={**self.environment, **(more or {})}, output=log)

    def have_clocks(self) -> None:
        """Each host that starts Ray from now on has a wall clock of its own, as far as its Python programs see."""
        self.environment["LAB_CLOCK"] = CLOCK

    def set_clock(self, host: Host, ahead_s: int) -> float:
        """Set how far the clock is ahead of the true time, and return when."""
        draft = host.root / f"{CLOCK[1:]}.new"
        draft.write_text(f"{ahead_s:+d}\n")
        draft.replace(host.root / CLOCK[1:])
        return time.monotonic()

    def link(self, host: Host, state: str) -> float:
        """Disconnect or connect a host at the switch, and return when."""
        self.hosts.link(host, state)
        return time.monotonic()

    def kill_all(self, host: Host) -> int:
        """Send SIGKILL to all processes of a host except its sshd, and return their number."""
        killed = 0
        while found := _inside(host):
            for process in found:
                killed += 1
                process.send_signal(signal.SIGKILL)
            time.sleep(0.1)
        self._ray[host.name].wait()
        return killed

    def kill_control_store(self) -> Callable[[], None]:
        """Send SIGKILL to Ray's control store alone, and return a function that restarts it."""
        (store,) = (process for process in _inside(self.head) if process.name() == "gcs_server")
        words, environment = store.cmdline(), store.environ()
        store.kill()
        return lambda: self._again(words, environment)

    def _again(self, words: list[str], environment: dict[str, str]) -> None:
        with (self.head.root / HOME[1:] / "ray.log").open("a") as log:
            self.head.start(*words, env=environment, output=log)

    def agent_log(self, host: Host) -> list[dict[str, Any]]:
        """The logs of a host's agents, read without the network."""
        text = host.run("sh", "-c", "cat /tmp/diary 2>/dev/null || true", capture_output=True).stdout
        return [json.loads(line) for line in text.splitlines()]


def _inside(host: Host) -> list[psutil.Process]:
    """The processes of the host's process namespace, except the first."""
    namespace = os.readlink(f"/proc/{host.pid}/ns/pid")
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):  # It has ended meanwhile.
            is_there = os.readlink(f"/proc/{process.pid}/ns/pid") == namespace
            if is_there and process.pid != host.pid and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def until(holds: Callable[[], Any], timeout_s: float, what: str) -> Any:
    deadline_s = time.monotonic() + timeout_s
    while not (found := holds()):
        if time.monotonic() > deadline_s:
            raise Broken(f"it did not come true within {timeout_s:g} s that {what}")
        time.sleep(0.5)
    return found
