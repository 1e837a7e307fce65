"""The launcher process. For each socket received on its stdin, it forks a *keeper*, which runs one workspace's commands."""

from __future__ import annotations

import gc
import os
import signal
import socket
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from .. import confinement, kernel, seccomp
from ..launcher import NICE
from . import root
from .command import run_command
from .folder import Folder, TooLarge
from .wire import LENGTH, Get, Open, Put, Run, frame

BOOT = "import gc, sys; gc.disable(); sys.path[:] = sys.argv[1:]; from aip.compute.sandbox.commands.launcher import main; main()"

_OPEN, _REQUEST = msgspec.msgpack.Decoder(Open), msgspec.msgpack.Decoder(Put | Get | Run)


def main() -> None:
    gc.freeze()
    gc.enable()
    os.nice(NICE)
    os.umask(0o022)
    signal.signal(
        signal.SIGINT, signal.SIG_DFL
    )  # PID 1 of a namespace receives only signals that it has a handler for, so remove Python's handler.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # With SIGCHLD ignored, the kernel reaps exited children.
    kernel.adopt_orphans()
    calls = seccomp.packed(seccomp.compiled_for_programs(kernel.machine()))
    requests = socket.socket(fileno=0)
    while descriptors := socket.recv_fds(requests, 1, 1)[1]:
        with socket.socket(fileno=descriptors[0]) as cell:
            if os.fork() == 0:
                os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
                _become_keeper(cell, calls)


def _become_keeper(cell: socket.socket, calls: bytes) -> NoReturn:
    try:
        cell.set_inheritable(False)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        spec = _OPEN.decode(_receive(cell))
        Path("/proc/self/oom_score_adj").write_text(
            "1000"
        )  # If the machine runs out of memory, the kernel kills commands first.
        proc = os.open("/proc", os.O_RDONLY | os.O_DIRECTORY)
        confinement.enter(spec.launch)
        if os.fork() == 0:  # Fork again, since only child processes enter a new PID namespace.
            folder = Folder(spec, root.build(spec))
            kernel.not_dumpable()
            cell.sendall(frame(""))
            while request := _receive(cell):
                cell.sendall(frame(_answer(_REQUEST.decode(request), spec, folder, calls, proc, cell)))
    except Exception as error:  # noqa: BLE001 - the cell raises it, in place of the answer that it waits for
        cell.sendall(frame(f"{type(error).__name__}: {error}"))
    finally:
        os._exit(0)


def _answer(request: Any, spec: Open, folder: Folder, calls: bytes, proc: int, cell: socket.socket) -> Any:
    if isinstance(request, Put):
        return folder.put(request)
    if isinstance(request, Get):
        return folder.get(request)
    folder.stamp()
    ended = run_command(spec, request, calls, proc, cell.fileno())
    if not ended.limit:
        root.clear(spec.launch.uid)
        try:
            folder.scan(ended)
        except TooLarge as error:
            ended.limit = error.limit
    return ended


def _receive(cell: socket.socket) -> bytes:
    """Return the next message from the cell, or empty bytes once the cell has closed its socket."""
    if len(head := cell.recv(LENGTH.size, socket.MSG_WAITALL)) < LENGTH.size:
        return b""
    data, (size_bytes,) = bytearray(), LENGTH.unpack(head)
    while len(data) < size_bytes and (more := cell.recv(size_bytes - len(data), socket.MSG_WAITALL)):
        data += more
    return bytes(data)
