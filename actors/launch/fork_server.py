"""Starts a Ray node together with a fork server: `python -m aip.actors.launch.fork_server start …`.

Each Ray actor is a process that needs a second of CPU time to import Ray and our modules. The fork server imports them once,
while Ray starts, and forks each worker from itself. So a process starts in a tenth of the time, and shares the memory of the
imported modules.

    ray start ─ fork ─ fork server ─ fork ─ worker            the raylet runs `worker.py`, which requests this fork
                                   └ fork ─ boot              `boot.py` creates the orchestrator, and ends

Guarantees
    - No code of a plan runs in the fork server, since only the forked child reads what it must run.
    - The fork server analyses the policy rules, but does not load them. Each process verifies and loads them itself.
    - The fork server has no second thread when it forks, so that no lock is copied while it is held.
    - The fork server is optional. Without it, and always on macOS, Ray starts workers in its usual, slower way.
    - The fork server exits with `ray start`, even after SIGKILL, because a pipe between them closes.

Source: ray_config_def.h of Ray 2.61. Ray reads the settings in that file only once, during `import ray`.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import threading
import traceback
from pathlib import Path
from typing import NoReturn

from aip.base.system import is_linux, raise_open_files
from aip.errors import AIPError
from aip.storage.settings import Home

from .worker import FORK_SERVER, TAKEN, WORKER

# Other commands of `ray`. Their imports take three times as long as those of `ray start`.
UNUSED_COMMANDS = ("ray.serve.scripts", "ray.dashboard.modules.job.cli", "ray.util.state.state_cli")
# The actor modules that the fork server preloads, since most processes need them. The others are left out: they import
# libraries that a cell does not need, and that could conflict with the versions that a plan's code requires.
ACTORS = (
    "base.ray_host",
    "cell.process",
    "runs.host",
    "audit.process",
    "registry.process",
    "nodes.agent",
    "shard.process",
)
INSPECTION = (
    "aip.compute.copy_guard",
    "aip.compute.inspection_server",
    "pydantic.main",
)  # The modules that `forked_inspection.py` needs.
# Ray imports these in each worker before its first task (AIP imports the last ones before its first agent). They take a fifth
# of the start time.
LATE_IMPORTS = (
    "ray._common.pydantic_compat",
    "ray._common.usage.usage_lib",
    "ray._private.arrow_serialization",
    "pydantic.v1",
    "starlette.datastructures",
    "pydantic.type_adapter",
    "concurrent.futures.process",
    "multiprocessing.pool",
)
# The raylet needs 3 open files per worker. The usual limit is 1,024 on Linux and 256 on macOS.
OPEN_FILES_WANTED = 65_536
TITLE = "aip: fork server"
PAGE = "fork-server"
REQUESTS_MAX = 128  # The backlog of waiting fork requests. A fork takes a millisecond.
# This `oom_score_adj` makes the kernel kill workers before Ray itself when memory is short. Ray sets it on the workers that it
# starts, so forked workers must set it themselves.
OOM_SCORE = "1000"
# A Ray worker exits when the process with the pid in this environment variable exits. We store the pid of `ray start` there,
# since `ray start` exits together with its raylet.
RAYLET_PID = "RAY_RAYLET_PID"
JOB = "RAY_JOB_ID"
NO_JOB = "ffffffff"  # Ray's nil job id. A worker that starts with it takes its job id from its first task.


def serve(listener: socket.socket, parent: int) -> NoReturn:
    """Fork a process for each request, until the other end of the pipe `parent` closes."""
    import ray

    from aip.governance.policy.engine import rego_library

    ray._raylet.setproctitle(TITLE)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the processes.
    for module in (*(f"aip.actors.{name}" for name in ACTORS), *INSPECTION, WORKER):
        importlib.import_module(module)
    rego_library()
    for module in LATE_IMPORTS:
        with contextlib.suppress(ImportError):  # Another version of Ray may not have this module.
            importlib.import_module(module)
    if "AIP_HOME" in os.environ:
        _analyse_policy(Home.find())
    if "AIP_HOME" in os.environ and "--head" in sys.argv:
        _claim_page(Home.find())
    del sys.modules[WORKER]  # Only its imports were needed: each forked worker runs it as `__main__`.
    gc.collect()
    # Otherwise the garbage collector would write to the memory pages that all processes share, which copies them.
    gc.freeze()
    waiting = select.poll()  # Not `select`, which refuses file descriptors from 1,024 on.
    waiting.register(listener, select.POLLIN)
    waiting.register(parent, select.POLLIN)
    while True:
        if parent in dict(waiting.poll()):
            os._exit(0)
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            os.close(parent)
            _run(connection)
        connection.close()


def _claim_page(home: Home) -> None:
    """Claim a health page, so that the node agent kills this process if it stays suspended.

    A suspended fork server blocks all new processes.
    """
    from ..records.health import HealthPage

    with contextlib.suppress(OSError), contextlib.closing(HealthPage(home.platform / "health", PAGE)) as page:
        page.claim()  # This fails on a full disk, but the platform must still start.


def _analyse_policy(home: Home) -> None:
    """Cache the input fields that the policy rules read, and the rules' line numbers, so that forked processes inherit them."""
    from aip.governance.policy import rollout
    from aip.governance.policy.decision_cache import input_fields_read

    with contextlib.suppress(AIPError, OSError):  # The processes that load the policy report its errors.
        bundle = rollout.active_bundle(home) or rollout.read(rollout.shipped())
        input_fields_read(bundle)
        bundle.place_of("")


def _run(connection: socket.socket) -> NoReturn:
    """Run the requested module in this forked child, then exit."""
    code = 1
    try:
        _, files, _, _ = socket.recv_fds(connection, 1, 3)
        module, arguments, environment = json.loads(b"".join(iter(lambda: connection.recv(1 << 16), b"")))
        for number, file in enumerate(files):
            os.dup2(file, number)
            os.close(file)
        os.environ.clear()
        os.environ.update(environment)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.setpgid(0, 0)  # Leave the fork server's process group, since Ray kills a worker's whole group.
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE)
        connection.send(TAKEN)
        sys.argv = [module, *arguments]
        runpy.run_module(module, run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
    except BaseException:  # noqa: BLE001 - this is the process's last frame
        traceback.print_exc()
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    with contextlib.suppress(OSError):
        connection.send(bytes([code & 0xFF]))
    threading._shutdown()  # type: ignore[attr-defined]  # Join threads, as a normal interpreter exit would.
    atexit._run_exitfuncs()
    os._exit(code)


def _drain(home: Home) -> None:
    """Let the agents finish their work and stop, as `aip down` does."""
    from ..records.running import find
    from .drain import DRAIN_S, drain, was_asked

    if (platform := find(home)) is not None and platform.pid == os.getpid() and not was_asked(platform):
        drain(platform, DRAIN_S, print)


def _fork_server() -> None:
    os.environ |= {RAYLET_PID: str(os.getpid()), JOB: NO_JOB}
    import ray  # noqa: F401

    del os.environ[RAYLET_PID], os.environ[JOB]
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(os.environ[FORK_SERVER])
    listener.listen(REQUESTS_MAX)
    ended, alive = os.pipe()
    if os.fork() == 0:
        os.close(alive)
        serve(listener, ended)
    listener.close()
    os.close(ended)


def main() -> None:
    """Fork the fork server, then run Ray's command line in this process."""
    raise_open_files(OPEN_FILES_WANTED)
    if is_linux():  # On macOS Ray loads Apple's frameworks, which may crash in a forked child.
        _fork_server()
    # A None entry makes the import fail, as if these optional parts of Ray were not installed.
    sys.modules |= dict.fromkeys(UNUSED_COMMANDS)  # type: ignore[arg-type]
    from ray.scripts import scripts  # Imported after the fork: workers need none of its libraries.

    if "--head" in sys.argv and "AIP_HOME" in os.environ:
        from ray._private.node import Node

        from aip.base.system.record_locks import lock_own_byte

        from ..records.platform import processes_lock_path

        lock_own_byte(processes_lock_path(Home.find()))
        # Ray calls this on SIGTERM, before it stops its processes. Ray's own drain wait is turned off (`ray_head.py`).
        Node._drain_node_before_shutdown = lambda self: _drain(Home.find())
    sys.argv[0] = "ray"
    scripts.main()


if __name__ == "__main__":
    main()
