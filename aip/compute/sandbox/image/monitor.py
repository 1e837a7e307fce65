"""The monitor of a container: the process between a cell and podman, as `launcher.py` is between a cell and a sandbox.

It gets a `ContainerSpec` and reports the same events:

    `ready`     the image's Python has `aip`, and every limit was verified from outside; no agent code has run
    `failed`    at the step `podman` (with its output), `python` (unsuitable Python) or `walls` (with the missing limits)
    `ended`     the container has exited, with an exit code or a signal

Its input closes when the cell has exited or finished. It then stops the pause process, and the kernel kills the container.

podman may drop a limit that the machine cannot enforce, with only a warning. `missing` therefore checks the limits of the
running process in /proc and in its control groups. A limit is in force if the process's control group or an ancestor has it.
"""

from __future__ import annotations

import fcntl
import os
import resource
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import msgspec

from ..kernel import machine, memfd_create, pidfd_open
from ..launcher import NICE, SPEC_BYTES_MAX, Event
from ..limits import IMAGE_CORES, IMAGE_PROCESSES_MAX, SandboxLimits
from ..seccomp import container_profile
from . import pause
from .podman import CONTROL_GROUPS, CONTROLLERS, PRESERVED, ContainerSpec, process_id, run_command

BOOT = "import sys; sys.path[:] = sys.argv[1:]; from aip.compute.sandbox.image.monitor import main; main()"
STATUS_BYTES_MAX = 4_096
# How long to wait for podman after the container is gone. Without conmon, podman would wait forever.
END_S = 5.0
STARVED = "it was killed, probably for using more memory or processor time than allowed"
_CREDENTIALS = struct.Struct("=iII")  # The kernel's pid, uid and gid of a message's sender.
_TALK, _FREE = 3, 64
_FILTERED = "2"  # SECCOMP_MODE_FILTER


def main() -> None:
    if sys.platform != "linux":
        raise OSError("containers can run on Linux only")
    spec = msgspec.json.decode(sys.stdin.buffer.readline(SPEC_BYTES_MAX), type=ContainerSpec)
    os.nice(NICE)
    reports, reporter = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    reports.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    reports = socket.socket(fileno=_moved(reports.detach()))
    _place(spec.socket, reporter.detach())
    paused = _start_pause(spec)
    assert paused.stdin is not None
    assert paused.stdout is not None
    if first := paused.stdout.readline():
        podman = _start_podman(spec, int(first))
        for descriptor in range(_TALK, _TALK + PRESERVED):
            os.close(descriptor)
        event = _follow(podman, reports, _Container(paused.stdin), spec.limits)
    else:
        event = Event("failed", "podman")  # podman has written the reason to our stderr.
    os.write(1, msgspec.json.encode(event) + b"\n")


def _moved(descriptor: int) -> int:
    """Renumber a descriptor, so that it is not among the low numbers that podman passes to the container."""
    free = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _FREE)
    os.close(descriptor)
    return free


def _place(*descriptors: int) -> None:
    high = [_moved(descriptor) for descriptor in descriptors]
    for place, descriptor in enumerate(high, _TALK):
        os.dup2(descriptor, place)
        os.close(descriptor)


def _start_pause(spec: ContainerSpec) -> subprocess.Popen[bytes]:
    """Start the pause process. For rootless podman, start it in podman's user namespace, which must own the pid namespace."""
    within = [] if os.geteuid() == 0 else [spec.podman, "unshare"]
    return subprocess.Popen(  # noqa: S603 - our own interpreter and module
        [*within, sys.executable, "-I", "-S", "-B", pause.__file__],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=spec.environment,
    )


def _start_podman(spec: ContainerSpec, first: int) -> subprocess.Popen[bytes]:
    if sys.platform != "linux":
        raise OSError("containers can run on Linux only")
    filter_ = memfd_create("profile")
    os.write(filter_, container_profile(machine()))
    command = run_command(
        spec,
        monitor=process_id(os.getpid()),
        pause=first,
        profile=f"/proc/self/fd/{filter_}",
        files_hard_max=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
    )
    return subprocess.Popen(  # noqa: S603 - the command of `podman.py`
        command,
        stdin=subprocess.DEVNULL,
        stdout=2,
        env=spec.environment,
        pass_fds=(*range(_TALK, _TALK + PRESERVED), filter_),
    )


class _Container:
    """A handle on one container. Closing `lifeline`, the input of the container's PID 1, kills the container."""

    def __init__(self, lifeline: IO[bytes]) -> None:
        self._lifeline = lifeline
        self._process: int | None = None  # A pidfd of the process that reported `ready`.
        self.is_ended_by_us = False
        self.patience_ms: float | None = None  # How long to wait for podman.

    def began(self, process: int) -> None:
        self._process = process

    def end(self) -> None:
        had_ended = self._process is not None and bool(select.select([self._process], [], [], 0)[0])
        self.is_ended_by_us = self.is_ended_by_us or not had_ended
        self.patience_ms = END_S * 1_000
        self._lifeline.close()


def _follow(
    podman: subprocess.Popen[bytes], reports: socket.socket, container: _Container, limits: SandboxLimits
) -> Event:
    """Report `ready`, then wait until the container exits or is stopped, and return the final event."""
    if sys.platform != "linux":
        raise OSError("containers can run on Linux only")
    over = pidfd_open(podman.pid)
    waiting = select.poll()
    for descriptor in (0, over, reports.fileno()):
        waiting.register(descriptor, select.POLLIN)
    failed: Event | None = Event("failed", "podman")
    while woken := {descriptor for descriptor, _ in waiting.poll(container.patience_ms)}:
        if reports.fileno() in woken:
            waiting.unregister(reports)
            event = _read_status(reports, container, limits)
            if event.event == "ready":
                failed = None
                os.write(1, msgspec.json.encode(event) + b"\n")
            elif event.event == "failed":
                failed = event
                container.end()
        elif over in woken:
            break
        elif not os.read(0, 4_096):
            waiting.unregister(0)
            container.end()
    else:
        podman.kill()
    status = podman.wait()
    if failed is not None:
        return failed
    ended_by = status - 128 if status > 128 else -status if status < 0 else 0
    if ended_by == signal.SIGKILL and not container.is_ended_by_us:
        return Event("ended", signal=ended_by, error=STARVED)
    return Event("ended", signal=ended_by) if ended_by else Event("ended", exit=status)


def _read_status(reports: socket.socket, container: _Container, limits: SandboxLimits) -> Event:
    """Read the first message from the image's Python, and check that process's limits.

    Return a `gone` event if the process exited without a message.
    """
    if sys.platform != "linux":
        raise OSError("containers can run on Linux only")
    data, about, _, _ = reports.recvmsg(STATUS_BYTES_MAX, socket.CMSG_SPACE(_CREDENTIALS.size))
    if not data:
        return Event("gone")
    try:
        event = msgspec.json.decode(data, type=Event)
    except msgspec.DecodeError as error:
        return Event("failed", "python", f"its first message is invalid: {error}")
    if event.event != "ready":
        return Event("failed", "python", event.error)
    pid, _, _ = _CREDENTIALS.unpack(about[0][2])
    try:
        container.began(pidfd_open(pid))
        absent = missing(read(pid), limits, os.geteuid())
    except OSError as error:
        absent = [f"a readable state ({error})"]
    return Event("failed", "walls", f"it does not have {', '.join(absent)}") if absent else Event("ready")


# Limits, seen from outside ----------------------------------------------------------------------------------------------


class Seen(msgspec.Struct, frozen=True):
    status: dict[str, str]  # /proc/PID/status
    limits: dict[str, float]  # Limits by controller, in cores for `cpu`. A missing controller has no limit.


def missing(seen: Seen, limits: SandboxLimits, monitor_uid: int) -> list[str]:
    """Return the required limits and restrictions that are not in force."""
    status = seen.status
    uids = {int(word) for word in status["Uid"].split()}
    capabilities = (status[f"Cap{name}"] for name in ("Inh", "Prm", "Eff", "Bnd", "Amb"))
    wanted = {"memory": limits.memory_bytes, "pids": IMAGE_PROCESSES_MAX, "cpu": IMAGE_CORES}
    checks = {
        "a user of its own": not uids & {0, monitor_uid},
        "no capabilities": not any(int(mask, 16) for mask in capabilities),
        "no new privileges": status["NoNewPrivs"] == "1",
        "a filter of system calls": status["Seccomp"] == _FILTERED,
    }
    for name, most in wanted.items():
        checks[f"a limit of {name}"] = seen.limits.get(name, float("inf")) <= most
    return [limit for limit, holds in checks.items() if not holds]


def read(pid: int, root: Path = CONTROL_GROUPS) -> Seen:
    process = Path(f"/proc/{pid}")
    lines = (line.partition(":") for line in (process / "status").read_text().splitlines())
    groups = (process / "cgroup").read_text()
    limits = {
        name: least for name in CONTROLLERS if (least := min(limits_of(name, groups, root), default=None))
    }
    return Seen({name: value.strip() for name, _, value in lines}, limits)


def limits_of(controller: str, groups: str, root: Path) -> Iterator[float]:
    """Yield the limits that `controller`, such as "memory", sets in a process's control group and in that group's ancestors.

    `groups` is the text of /proc/PID/cgroup, with lines such as `0::/path` (cgroup v2) or `4:memory:/path` (v1).
    """
    for line in groups.splitlines():
        _, names, path = line.split(":", 2)
        if names and controller not in names.split(","):
            continue
        tree = (
            root / names
            if names
            else next(
                (place for place in (root, root / "unified") if (place / "cgroup.controllers").exists()), root
            )
        )
        group = tree / path.lstrip("/")
        while group.is_relative_to(tree):
            file = group / CONTROLLERS[controller][bool(names)]
            if file.exists():
                yield _number(controller, file)
            group = group.parent


def _number(controller: str, file: Path) -> float:
    quota, *period = file.read_text().split()
    if quota in ("max", "-1"):
        return float("inf")
    if controller != "cpu":
        return float(quota)
    return int(quota) / int(period[0] if period else file.with_name("cpu.cfs_period_us").read_text())
