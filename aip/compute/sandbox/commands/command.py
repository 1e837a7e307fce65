"""Runs one shell command of a workspace, enforces the command's limits, and kills all of its processes afterwards.

Most users cannot use control groups. The kernel therefore limits each process, and the command's parent (the *keeper*) sums the
memory and threads of all processes ten times a second.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import time
from typing import NoReturn

from .. import kernel
from . import root
from .wire import Ended, Limit, Open, Run

LOOK_EVERY_S = 0.1
WRITTEN_BYTES_MAX = 64 * 2**20  # A command that writes more output is assumed to be in an endless loop.
_READ_BYTES = 2**16


class Output:
    """Keeps the beginning and the end of what a command writes."""

    def __init__(self, bytes_max: int) -> None:
        self._half = bytes_max // 2
        self._head, self._tail = b"", b""
        self.size_bytes = 0

    def add(self, data: bytes) -> None:
        room = self._half - len(self._head)
        self._head += data[:room]
        self._tail = (self._tail + data[room:])[-self._half :]
        self.size_bytes += len(data)

    @property
    def cut_bytes(self) -> int:
        return self.size_bytes - len(self._head) - len(self._tail)

    def kept(self) -> bytes:
        return (
            self._head
            + (b"\n[%d bytes are left out]\n" % self.cut_bytes if self.cut_bytes else b"")
            + self._tail
        )


class Usage:
    """Measures the resource usage of this process's descendants. `proc` is an open descriptor of the host's /proc."""

    def __init__(self, proc: int) -> None:
        self._proc = proc
        self._keeper = os.readlink("self", dir_fd=proc)
        # Caches, by process id, whether each process descends from this one.
        self._known: dict[str, bool] = {}

    def passed(self, run: Run) -> Limit:
        """Return the limit that the command's processes exceed, or "" if they exceed none."""
        listed = [name for name in os.listdir(self._proc) if name.isdigit()]
        self._known = {name: self._known[name] for name in listed if name in self._known}
        statuses = [self._status(name) for name in listed if name != self._keeper and self._is_below(name)]
        if sum(status.get(b"Threads", 0) for status in statuses) > run.processes_max:
            return "processes"
        kib = sum(status.get(name, 0) for status in statuses for name in (b"RssAnon", b"RssShmem", b"VmSwap"))
        return "memory" if kib * 1_024 > run.memory_bytes else ""

    def _is_below(self, pid: str) -> bool:
        chain = []
        while pid not in self._known and pid not in ("0", self._keeper):
            if (parent := self._status(pid).get(b"PPid")) is None or pid in chain:
                return False  # The process or an ancestor has just exited; the next check tries again.
            chain.append(pid)
            pid = str(parent)
        is_descendant = self._known.get(pid, pid == self._keeper)
        self._known |= dict.fromkeys(chain, is_descendant)
        return is_descendant

    def _status(self, pid: str) -> dict[bytes, int]:
        try:
            with open(os.open(f"{pid}/status", os.O_RDONLY, dir_fd=self._proc), "rb") as file:
                lines = [line.split() for line in file.read().split(b"\n")]
        except OSError:
            return {}
        return {
            words[0].rstrip(b":"): int(words[1]) for words in lines if len(words) > 1 and words[1].isdigit()
        }


def run_command(spec: Open, run: Run, calls: bytes, proc: int, cell: int) -> Ended:
    """Run a command and return its result. This process exits if the socket `cell` closes in the meantime."""
    if sys.platform != "linux":
        raise OSError("workspace commands can run on Linux only")
    reader, writer = os.pipe()
    # The command must own the pipe in order to open /dev/stdout.
    os.fchown(writer, spec.launch.uid, spec.launch.uid)
    failure, failed = os.pipe()
    if (pid := os.fork()) == 0:
        _become_shell(spec, run, calls, writer, failed)
    os.close(writer)
    os.close(failed)
    with open(failure, "rb") as errors, open(reader, "rb", buffering=0) as pipe:
        output, why = Output(run.output_bytes_max), errors.read()
        limit: Limit = "start" if why else _watch(run, pid, reader, output, Usage(proc), cell)
        status, left_running = _end_all(pid)
        output.add(why + pipe.read())
    code = os.waitstatus_to_exitcode(status)
    return Ended(code if code >= 0 else 128 - code, output.kept(), output.cut_bytes, limit, left_running)


def _become_shell(spec: Open, run: Run, calls: bytes, output: int, failed: int) -> NoReturn:
    """Confine this forked process and replace it with the shell. An error is written to the descriptor `failed`."""
    try:
        # A program that reads input gets end of file instead of blocking.
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        root.confine(spec, run, calls)
        shell = "/bin/bash" if os.path.exists("/bin/bash") else "/bin/sh"
        os.execve(shell, [os.path.basename(shell), "-c", "--", run.command], spec.environment)  # noqa: S606
    except BaseException as error:  # noqa: BLE001 - the keeper's code must not go on in this process
        os.write(failed, f"{type(error).__name__}: {error}".encode(errors="replace"))
    finally:
        os._exit(1)


def _watch(run: Run, pid: int, pipe: int, output: Output, usage: Usage, cell: int) -> Limit:
    """Read the command's output until the shell exits or exceeds a limit. Return that limit's name, or "" after an exit."""
    if sys.platform != "linux":
        raise OSError("workspace commands can run on Linux only")
    shell, events, now = kernel.pidfd_open(pid), select.poll(), time.monotonic()
    ends_at, looks_at = now + run.time_s, now + LOOK_EVERY_S
    for descriptor in (shell, pipe, cell):
        events.register(descriptor, select.POLLIN)
    try:
        while (now := time.monotonic()) < ends_at:
            if now >= looks_at:
                _reap_orphans(pid)
                if limit := usage.passed(run):
                    return limit
                looks_at = time.monotonic() + LOOK_EVERY_S
            ready = dict(events.poll(max(0.0, min(ends_at, looks_at) - now) * 1_000))
            if cell in ready:
                os._exit(0)
            if shell in ready:
                return ""
            if pipe in ready:
                output.add(data := os.read(pipe, _READ_BYTES))
                if not data:
                    events.unregister(pipe)
                if output.size_bytes > WRITTEN_BYTES_MAX:
                    return "output"
        return "time"
    finally:
        os.close(shell)


def _reap_orphans(shell: int) -> None:
    if sys.platform == "linux":
        while (
            child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        ) and child.si_pid != shell:
            os.waitpid(child.si_pid, 0)


def _end_all(shell: int) -> tuple[int, int]:
    """Kill every other process of the namespace. Returns the shell's status, and how many others were still running."""
    assert os.getpid() == 1, "elsewhere this would kill all processes of the user"
    status = killed = 0
    with contextlib.suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, ended = os.wait()
            status = ended if pid == shell else status
            killed += pid != shell and os.waitstatus_to_exitcode(ended) == -signal.SIGKILL
    return status, killed
