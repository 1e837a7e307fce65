"""The launcher of a sandbox creates the namespaces, forks the agent's process into them, and reports how that process exited.

The launcher reads a `LaunchSpec` from its standard input, and writes each `Event` to its standard output as a JSON line. The
input stays open until the launcher's parent exits or is done with the sandbox. The launcher then kills the agent's process.

If the launcher dies, the kernel kills the agent's process. That process requests this itself, before any untrusted code runs.
Its seccomp filter keeps it from revoking the request.

The agent's process is a fork without an `exec`, because a confined process cannot run programs.
"""

from __future__ import annotations

import fcntl
import gc
import os
import select
import signal
import sys
from collections.abc import Callable
from typing import NoReturn

import msgspec

from . import confinement, guest, kernel
from .host_features import HostFeature

SPEC_BYTES_MAX = 2**20
# The descriptor numbers in the agent's process. Only SOCKET stays open once the agent runs.
SOCKET, STATUS, _REQUESTED, _CONFIRMED = 3, 4, 5, 6
_FREE = 64  # Descriptors are first moved above this number, so that renumbering them cannot overwrite one.
NICE = 5  # Sandboxes run at a lower priority than cells and guards.

# Disable garbage collection during the imports. It would free little memory, and take a sixth of the startup time.
BOOT = "import gc, sys; gc.disable(); sys.path[:] = sys.argv[1:]; from aip.compute.sandbox.launcher import main; main()"


class Event(msgspec.Struct, frozen=True):
    """A status report of a sandbox: `ready`, `failed` at a step of `confinement.py`, or `ended` with an exit code or a signal."""

    event: str
    step: str = ""
    error: str = ""
    exit: int = 0
    signal: int = 0
    cpu_s: float = 0.0


def _report(descriptor: int, event: Event) -> None:
    os.write(descriptor, msgspec.json.encode(event) + b"\n")


def main() -> None:
    spec = msgspec.json.decode(sys.stdin.buffer.readline(SPEC_BYTES_MAX), type=confinement.LaunchSpec)
    gc.freeze()
    gc.enable()
    os.nice(NICE)
    try:
        confinement.enter(spec)
    except OSError as error:
        _report(1, Event("failed", "enter", str(error)))
        sys.exit(1)
    request, requested = os.pipe()
    confirmed, confirm = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(request)
        os.close(confirm)
        _become(spec, requested, confirmed)
    os.close(requested)
    os.close(confirmed)
    os.close(spec.socket)
    if os.read(request, 1):  # The child has asked the kernel to kill it when this process dies.
        os.write(confirm, b"g")
    os.close(confirm)
    _report(1, _waited(pid))


def _waited(pid: int) -> Event:
    """Wait for the child to exit, and kill it first if the parent closes this process's input."""
    if sys.platform != "linux":
        raise OSError("sandboxes can run on Linux only")
    child = kernel.pidfd_open(pid)
    both = select.poll()
    both.register(child, select.POLLIN)
    both.register(0, select.POLLIN)
    while not any(descriptor == child for descriptor, _ in both.poll()):
        if not os.read(0, 4_096):
            both.unregister(0)
            os.kill(pid, signal.SIGKILL)
    _, status, used = os.wait4(pid, 0)
    spent_s = used.ru_utime + used.ru_stime
    if os.WIFSIGNALED(status):
        return Event("ended", signal=os.WTERMSIG(status), cpu_s=spent_s)
    return Event("ended", exit=os.waitstatus_to_exitcode(status), cpu_s=spent_s)


def _become(spec: confinement.LaunchSpec, requested: int, confirmed: int) -> NoReturn:
    """Confine this forked process, run the agent, and exit. Returning would run the launcher's remaining code in the fork."""
    status = 1
    try:
        _arrange(spec.socket, 1, requested, confirmed)
        if _confined(spec):
            _report(STATUS, Event("ready"))
            os.close(STATUS)
            sys.path[:] = [confinement.CODE, *spec.imports]
            guest.run(SOCKET, spec.playback)
            status = 0
    except BaseException:  # noqa: BLE001 - the traceback goes to the output, whose end the parent shows
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stderr.flush()
        os._exit(status)


def _arrange(*kept: int) -> None:
    """Redirect stdin to /dev/null and stdout to stderr, renumber the `kept` descriptors from 3, and close all others."""
    high = [fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _FREE) for descriptor in kept]
    os.dup2(os.open("/dev/null", os.O_RDONLY), 0)
    os.dup2(2, 1)
    for place, descriptor in enumerate(high, SOCKET):
        os.dup2(descriptor, place)
    os.closerange(SOCKET + len(kept), os.sysconf("SC_OPEN_MAX"))


def _confined(spec: confinement.LaunchSpec) -> bool:
    """Run the confinement steps and return whether all succeeded. A failed step is reported to the parent."""
    for name, feature, step in _STEPS:
        if feature is None or feature.value in spec.features:
            try:
                step(spec)
            except (OSError, ValueError, KeyError) as error:
                _report(STATUS, Event("failed", name, f"{type(error).__name__}: {error}"))
                return False
    return True


def _tied(_: confinement.LaunchSpec) -> None:
    """Ask the kernel to kill this process when the launcher dies.

    Then check that the launcher is still alive, since it may have died before the request.
    """
    kernel.die_with_parent(signal.SIGKILL)
    os.write(_REQUESTED, b"w")
    alive = os.read(_CONFIRMED, 1)
    os.close(_REQUESTED)
    os.close(_CONFIRMED)
    if not alive:
        os._exit(1)


_STEPS: tuple[tuple[str, HostFeature | None, Callable[[confinement.LaunchSpec], None]], ...] = (
    ("root", HostFeature.MOUNTS, confinement.root),
    ("identity", HostFeature.USER, confinement.identity),
    # `_tied` makes this process die with the launcher. It must follow `identity`, because changing the uid undoes that setting.
    ("tied", None, _tied),
    ("privileges", HostFeature.NO_NEW_PRIVS, lambda _: kernel.no_new_privs()),
    ("limits", HostFeature.LIMITS, confinement.limit),
    ("files", HostFeature.LANDLOCK, confinement.files),
    ("calls", HostFeature.SECCOMP, confinement.calls),
)
