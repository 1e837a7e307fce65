"""Starts the tests' child processes as forks of one process that has imported AIP, which saves each a second or two.

Write `WARM_PYTHON` in place of `sys.executable` in a command for `subprocess`. The process is a real child with its own pid, so
signals, waiting and exit codes work as usual. A test of what a start imports, or in which order, keeps `sys.executable`.

The command starts cold if a fork could not behave like it: on macOS, with other options of Python than -B and -P, with a session
or further descriptors of its own, and where it would import another copy of AIP.

This module is a plugin of pytest. As a program, it is the warm process.
"""

import ctypes
import gc
import importlib
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import types
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# These modules import most of what an embedded platform and a command need.
PRELOADED = (
    "aip.cli.main",
    "aip.client.embedded.worker",
    "aip.actors.launch.embedded",
    "aip.actors.root.orchestrator",
    *(f"aip.actors.{name}.process" for name in ("audit", "broker", "cell", "kill", "registry", "shard")),
    "aip.actors.nodes.agent",
    "aip.actors.runs.host",
    "aip.compute.inspection",
    "pydantic.main",
    "pydantic.type_adapter",
    "regopy",
    "uvloop",
)
OPTIONS = ("-B", "-P")
REQUEST_BYTES_MAX = 2**17
PR_SET_CHILD_SUBREAPER = 36


class WarmPython(str):
    """The path of this interpreter, as a mark on a command."""


WARM_PYTHON = WarmPython(sys.executable)
_servers: dict[tuple, tuple[subprocess.Popen, socket.socket]] = {}
_lock = threading.Lock()
_fork_exec_cold = subprocess._fork_exec


def pytest_configure() -> None:
    if sys.platform == "linux":
        subprocess._fork_exec, subprocess._USE_POSIX_SPAWN = _fork_exec, False


def pytest_unconfigure() -> None:
    for server, connection in _servers.values():
        connection.close()
        server.kill()
        server.wait()


def _fork_exec(*parameters) -> int:
    """Take the place of the function by which `Popen` starts a process, and return the pid."""
    args, _, _, kept, cwd, variables, *pipes, _, _, _, new_session, group, gid, gids, uid, umask, preexec = (
        parameters
    )
    # `Popen` always keeps one descriptor, for errors of the start.
    is_plain = len(kept) == 1 and not new_session and umask == group == -1
    if not (isinstance(args[0], WarmPython) and is_plain and gid is gids is uid is preexec is None):
        return _fork_exec_cold(*parameters)
    env = os.environ if variables is None else dict(os.fsdecode(line).split("=", 1) for line in variables)
    if (request := _request(args, cwd, dict(env))) is None:
        return _fork_exec_cold(*parameters)
    streams = [number if pipes[place] == -1 else pipes[place] for number, place in enumerate((0, 3, 5))]
    with _lock:
        connection = _server(request["environment"])
        # The warm process forks twice, and the kernel hands the orphan to this process while it is a subreaper.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(connection, [json.dumps(request).encode()], streams)
            return int(connection.recv(32))
        finally:
            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _request(args, cwd, environment: dict[str, str]) -> dict | None:
    """Describe the process for the fork, or return None if it must start cold."""
    words, options = [os.fsdecode(word) for word in args[1:]], []
    while words[0] in OPTIONS:
        options.append(words.pop(0))
    folder = Path(cwd or ".").resolve()
    first = {"-c": "", "-m": str(folder)}.get(words[0], str((folder / words[0]).resolve().parent))
    path = [] if "-P" in options else [first]
    path += [str(folder / part) for part in environment.get("PYTHONPATH", "").split(os.pathsep) if part]
    copies = {(folder / part / "aip/__init__.py").resolve() for part in path} - {ROOT / "aip/__init__.py"}
    if (words[0].startswith("-") and words[0] not in ("-c", "-m")) or any(map(os.path.exists, copies)):
        return None
    request = {"words": words, "options": options, "folder": str(folder), "path": path}
    request["environment"] = environment
    return request if len(json.dumps(request)) < REQUEST_BYTES_MAX else None


def _server(environment: dict[str, str]) -> socket.socket:
    """Return the connection to a warm process that has started with the same variables of Python and the same time scale."""
    read_at_start = {
        name: value
        for name, value in environment.items()
        if name.startswith(("PYTHON", "AIP_TIME_SCALE", "COVERAGE_", "LANG", "LC_", "TZ"))
        and name != "PYTHONPATH"
    }
    if (key := tuple(sorted(read_at_start.items()))) not in _servers:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", __file__, str(theirs.fileno())]
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
            _servers[key] = (
                subprocess.Popen(command, env=read_at_start, pass_fds=[theirs.fileno()], **streams),
                ours,
            )
    return _servers[key][1]


def _serve(connection: socket.socket) -> tuple[dict, list[int]]:
    """Fork for each request. Only the forks return, with their request and standard streams."""
    sys.path.insert(0, str(ROOT))  # In a second worktree, the environment's own AIP is that of the first.
    for module in PRELOADED:
        importlib.import_module(module)
    del sys.path[0]
    gc.freeze()
    while True:
        request, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
        if not request:
            os._exit(0)
        reader, writer = os.pipe()
        if not (between := os.fork()):
            between = os.getpid()
            if pid := os.fork():
                os.write(writer, b"%d" % pid)
                os._exit(0)
            while os.getppid() == between:
                os.sched_yield()
            os.close(writer)
            os.close(reader)
            connection.close()
            return json.loads(request), streams
        os.waitpid(between, 0)
        connection.send(os.read(reader, 32))
        for descriptor in (reader, writer, *streams):
            os.close(descriptor)


def _become(request: dict, streams: list[int]) -> None:
    """Run the requested program as `__main__`. The interpreter then ends in its usual way."""
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    for number, (name, stream) in enumerate(zip(("stdin", "stdout", "stderr"), streams, strict=True)):
        os.dup2(stream, number)
        os.close(stream)
        old = getattr(sys, name)  # It remembers whether the earlier file could seek.
        new = open(number, old.mode, encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
        new.reconfigure(line_buffering=old.line_buffering or old.write_through)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    sys.dont_write_bytecode |= "-B" in request["options"]
    sys.path[:0] = request["path"]
    sys.orig_argv = [sys.executable, *request["options"], *request["words"]]
    sys.modules["warm_python"] = sys.modules["__main__"]  # The program may import a module of the tests.
    sys.modules["__main__"] = main = types.ModuleType("__main__")
    match request["words"]:
        case ["-m", module, *arguments]:
            sys.argv = ["-m", *arguments]
            runpy._run_module_as_main(module)
        case ["-c", source, *arguments]:
            sys.argv = ["-c", *arguments]
            exec(compile(source, "<string>", "exec"), vars(main))
        case words:
            sys.argv, main.__file__ = words, os.path.abspath(words[0])
            exec(compile(Path(words[0]).read_bytes(), main.__file__, "exec"), vars(main))


if __name__ == "__main__":
    _become(*_serve(socket.socket(fileno=int(sys.argv[1]))))
