"""Machines as Linux namespaces (namespaces(7)), or as plain processes where those cannot be made.

The whole soak first moves into namespaces of its own, so it changes nothing on this machine, reaches no other, and leaves
nothing behind. Each machine then has its own network, mounts, process ids and name. Its /tmp is an empty tmpfs, which is also
its disk. It has two links, each with a single address at the other end, so it has no route to another machine:

    front   the balancer, the bank and the model
    back    the database
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parents[4]
INSIDE = "AIP_SOAK_IN_NAMESPACES"
UNSHARE = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
FRONT, BACK = "front", "back"
_HUBS = {FRONT: "10.78.0.1", BACK: "10.79.0.1"}
# A packet for this hardware address leaves without an error, and the other end of the link ignores it.
_NOBODY = "02:00:00:00:00:01"


def isolate() -> bool:
    """Start this program again in namespaces of its own. Return False if they cannot be made."""
    if INSIDE in os.environ:
        _ip(
            None,
            "link set lo up",
            *(f"address add {address}/32 dev lo" for address in _HUBS.values()),
        )
        return True
    trial = [
        *UNSHARE,
        "sh",
        "-c",
        "mount -t tmpfs trial /tmp && ip link add name near type veth peer name far",
    ]
    if not (shutil.which("unshare") and shutil.which("nsenter")):
        return False
    if subprocess.run(trial, capture_output=True, check=False).returncode:
        return False
    with subprocess.Popen([*UNSHARE, *sys.orig_argv], env={**os.environ, INSIDE: "1"}) as inner:
        try:
            sys.exit(inner.wait())
        finally:
            with suppress(psutil.NoSuchProcess):  # `unshare` passes no signal on.
                for program in psutil.Process(inner.pid).children():
                    program.terminate()


def hub(link: str) -> str:
    """Return the address at which the machines reach the servers of a link."""
    return _HUBS[link] if INSIDE in os.environ else "127.0.0.1"


def _ip(pid: int | None, *commands: str) -> None:
    inside = ["nsenter", f"--target={pid}", "--net"] if pid else []
    subprocess.run([*inside, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Machine:
    """Runs one command with the files of `code`, with an empty disk. `place` is a new folder, which gets its log."""

    def __init__(
        self, number: int, place: Path, code: Path, command: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self.number, self.name, self.log = number, place.name, place / "log"
        self._disk, self._is_isolated = place / "disk", INSIDE in os.environ
        self._disk.mkdir(parents=True)
        self._cuts: list[tuple[int | None, str]] = []
        top = Path("/tmp") if self._is_isolated else self._disk
        # The path of the code is part of a release, so plain processes share its folder.
        app = top / "app" if self._is_isolated else code
        steps = [*self._mounts(code), ["cp", "-r", code, app]] if self._is_isolated else []
        steps += [["cd", app], ["read", "_"], ["exec", *command]]
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        self._environment = {**environment, "AIP_HOME": str(top / "aip"), "HOME": str(top)}
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*(UNSHARE if self._is_isolated else []), "sh", "-c", script],
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        self._pid = self._connect() if self._is_isolated else self.process.pid
        assert self.process.stdin is not None
        with self.process.stdin as go:
            go.write(b"\n")
        # The database's lease names its holder like this.
        self.holder = (
            f"process 1 on {self.name}" if self._is_isolated else f"process {self._pid} on {os.uname()[1]}"
        )

    def _mounts(self, code: Path) -> list[list[object]]:
        """Return the commands that give a machine its /tmp. Of the old one it keeps only the programs, and cannot write them."""
        steps: list[list[object]] = [["hostname", self.name], ["mount", "-t", "tmpfs", "shm", "/dev/shm"]]
        steps.append(["mount", "-t", "tmpfs", "disk", self._disk])
        for folder in sorted({ROOT, code, Path(sys.prefix), Path(sys.base_prefix)}):
            if folder.is_relative_to("/tmp"):
                inner = self._disk / folder.relative_to("/tmp")
                steps += [["mkdir", "-p", inner], ["mount", "--bind", "-o", "ro", folder, inner]]
        return [*steps, ["mount", "--rbind", self._disk, "/tmp"]]

    def _connect(self) -> int:
        while not (children := psutil.Process(self.process.pid).children()):
            if self.process.poll() is not None:
                raise OSError(f"{self.name} has no namespaces: {self.log.read_text()}")
            time.sleep(0.01)
        pid = int(children[0].pid)
        for link, other in _HUBS.items():
            near, own = f"{link}{self.number}", self.address(link)
            _ip(
                None,
                f"link add name {near} type veth peer name {link} netns {pid}",
                f"address add {other} peer {own} dev {near}",
                f"link set {near} up",
            )
            _ip(
                pid, "link set lo up", f"address add {own} peer {other} dev {link}", f"link set dev {link} up"
            )
        return pid

    def run(
        self, arguments: Sequence[str], variables: Mapping[str, str], within_s: float
    ) -> tuple[int | None, str]:
        """Run Python on this machine too, and return its exit code and output. If it hangs, these are None and its stacks."""
        inside = ["nsenter", f"--target={self._pid}", "--net", "--mount", "--uts", "--pid"]
        # A program may leave a process behind that keeps a pipe open, so the output goes to a file.
        with (
            tempfile.TemporaryFile("w+") as output,
            subprocess.Popen(
                [*inside * self._is_isolated, sys.executable, "-X", "faulthandler", *arguments],
                env={**self._environment, **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            ) as process,
        ):
            try:
                code: int | None = process.wait(within_s)
            except subprocess.TimeoutExpired:
                # `nsenter` must live to reap its child, or the machine could never end.
                started = psutil.Process(process.pid)
                with suppress(psutil.NoSuchProcess):
                    for program in started.children() if self._is_isolated else [started]:
                        program.send_signal(signal.SIGABRT)
                code = None
                process.wait()
            output.seek(0)
            return code, output.read()

    def address(self, link: str = FRONT) -> str:
        return str(IPv4Address(_HUBS[link]) + self.number) if self._is_isolated else "127.0.0.1"

    def cut(self, link: str, *, sent: bool = True, received: bool = True) -> None:
        """Drop the packets that the machine sends on a link, or those that it would receive. Neither end is told."""
        cuts: list[tuple[int | None, str]] = [(self._pid, f"{_HUBS[link]} dev {link}")] if sent else []
        cuts += [(None, f"{self.address(link)} dev {link}{self.number}")] if received else []
        for pid, neighbour in cuts:
            _ip(pid, f"neighbour replace {neighbour} lladdr {_NOBODY} nud permanent")
        self._cuts += cuts

    def heal(self) -> None:
        """Mend the links, and let a frozen machine go on."""
        while self._cuts:
            pid, neighbour = self._cuts.pop()
            _ip(pid, f"neighbour delete {neighbour}")
        self.signal(signal.SIGCONT)

    def signal(self, number: signal.Signals) -> None:
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self._pid, number)

    def destroy(self) -> None:
        """Kill the machine's process, and lose its disk."""
        self.signal(signal.SIGKILL)
        self.process.wait()
        shutil.rmtree(self._disk, ignore_errors=True)
