"""Builds the command and environment of `ray start --head` for the platform's own Ray, and waits until it is ready.

Parts of Ray that the platform does not need are left out: autoscaler monitor, log monitor, client server, API server (unless a
dashboard is requested) and prestarted idle workers. That makes 5 processes instead of 9, and 0.2 GiB instead of 0.5. A driver
can connect before Ray's agents have started.

Sources: `ray start` of Ray 2.61 (scripts.py, node.py), unix(7).
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from aip import errors
from aip.base.system import SOCKET_PATH_BYTES_MAX, ephemeral_port_min, usable_cpus
from aip.errors import PlatformUnavailable
from aip.storage.settings import Home

from ..ipc.paths import NODE_NUMBER
from ..records.platform import (
    LOOPBACK,
    MARKER,
    POLL_S,
    PORT_FILE,
    PlatformRecord,
    autoscaler_file,
    connect_environment,
)
from . import dashboard, worker

# This example has the largest possible pid, so it is the longest socket path.
SESSION_EXAMPLE = "session_2026-01-01_00-00-00_000000_4194304/sockets/plasma_store"
HEAD_SLOTS = 100_000  # At 5 KB per agent, this is half a gigabyte. More agents need a second node.
# Each local node takes 0.25 GiB before its first agent, and two-digit folder names keep socket paths short.
NODES_MAX = 99
AGENT_PORTS = (
    "dashboard-agent-grpc-port",
    "dashboard-agent-listen-port",
    "metrics-export-port",
    "runtime-env-agent-port",
)
AGENT_PORT_MIN = 20_000  # Ray assigns the ports below this one to its workers.
RESERVE_TIMEOUT_S = 1.0  # A firewall may drop connections on loopback. The port then stays unreserved.
# The reporting interval of Ray's agent (default 5,000). Each report reads every process's memory maps, and Prometheus scrapes
# less often than the default.
REPORT_EVERY_MS = 15_000
# The raylet runs these jobs five or ten times a second by default. None of them detects a dead process or node.
HOUSEKEEPING_PERIODS = {
    "RAY_raylet_check_gc_period_milliseconds": "1000",
    "RAY_kill_idle_workers_interval_ms": "1000",
    "RAY_local_fs_monitor_interval_ms": "1000",
}
EVENTS_SCAN_S = 3_600  # Without a dashboard, nothing receives the events that Ray's agent scans for.
# Only a dashboard shows Ray's task events and event loop statistics, which each process would otherwise report every second.
WITHOUT_DASHBOARD = {
    "REPORTER_UPDATE_INTERVAL_MS": str(REPORT_EVERY_MS),
    "SCAN_EVENT_DIR_INTERVAL_SECONDS": str(EVENTS_SCAN_S),
    "RAY_task_events_report_interval_ms": "0",
    "RAY_ray_events_report_interval_ms": "0",
    "RAY_enable_task_events_to_dashboard_head": "0",
    "RAY_event_stats": "0",
}
ENDED_KEPT_MAX = 100  # The number of dead actors and workers that Ray keeps for its dashboard.
# The size limit of each of a Ray agent's three log files. Without a dashboard, that agent logs the same traceback every second.
AGENT_LOG_BYTES_MAX = 128 * 2**10
# The exit codes that `ray start --block` ignores.
GRACEFUL_EXIT_CODES = (0, signal.SIGTERM, -signal.SIGTERM, 128 + signal.SIGTERM)
LOG_TAIL_LINES = 30  # Errors include about one screenful of the log.

Progress = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class LaunchOptions:
    """Options for starting a platform. They do not affect a platform that is already running."""

    # The address of a running Ray to join: HOST:PORT or `auto`. The options below apply only to a new Ray.
    address: str = ""
    dashboard: bool = False
    dashboard_port: int = 0  # 0 picks a free port.
    port: int = 0  # The port of Ray's control store. With 0 the kernel picks a free port, without a race.
    num_cpus: int | None = None  # None means all CPUs that this process may use.
    # The head's slots. None means `HEAD_SLOTS`, or 0 if there are other nodes.
    agent_slots: int | None = None
    nodes: int = 0  # The number of additional local Ray nodes. With `nodes_max`, this is the minimum.
    # The maximum number of nodes that Ray's autoscaler may start. 0 disables the autoscaler.
    nodes_max: int = 0
    node_idle_s: float = 60.0  # The autoscaler ends a node that had no actor for this long.
    # The maximum number of nodes that the autoscaler starts at once, as a multiple of the running nodes. Five are always
    # allowed.
    upscaling_speed: float = 1.0
    slots_per_node: int = 2_000  # A slot holds one agent. 2,000 agents need about one core and 400 MB.
    # This is small, since large values are stored as artifacts on disk. Ray's minimum is 75 MiB.
    object_store_bytes: int = 128 * 2**20
    start_timeout_s: float = 60.0
    # Additional RAY_… environment variables. Inherited ones are dropped.
    ray_environment: Mapping[str, str] = field(default_factory=dict)
    # A non-loopback address lets nodes on other machines join if they have `token`. No local nodes are started in that case.
    node_ip: str = LOOPBACK
    token: str = field(default="", repr=False)  # Ray's auth token. If empty, a new token is generated.
    # Unlike the Ray options above, the replica options below also apply when joining a running Ray (`replicas.py`).
    replicas: int = 0  # 0 uses the number in aip.yaml, or else that of the last start.
    restore: bool = False  # Restore the data directory from the replicas before starting.
    restore_if_lost: bool = False  # Restore only if the data directory is empty and the nodes have replicas.
    # If true, restore the data directory as soon as a majority of its replicas is reachable. If no replicas exist, create them.
    take_over: bool = False

    @property
    def has_other_machines(self) -> bool:
        return bool(self.address) or self.node_ip != LOOPBACK

    @property
    def head_slots(self) -> int:
        if self.agent_slots is not None:
            return self.agent_slots
        return 0 if self.nodes or self.nodes_max else HEAD_SLOTS

    @property
    def cpus(self) -> int:
        return self.num_cpus or usable_cpus()


def temp_root(candidates: Iterable[str] | None = None) -> str:
    """Return the first writable temporary folder whose path is short enough for Ray's Unix sockets."""
    tried = list(candidates if candidates is not None else (tempfile.gettempdir(), "/tmp", "/var/tmp"))  # noqa: S108
    for root in tried:
        longest = os.path.join(root, "aip-12345678", str(NODES_MAX), SESSION_EXAMPLE)
        if len(os.fsencode(longest)) <= SOCKET_PATH_BYTES_MAX and os.access(root, os.W_OK | os.X_OK):
            return root
    raise PlatformUnavailable(
        f"no usable folder for Ray's sockets among {', '.join(tried)}",
        hint=f"set TMPDIR to a writable folder with a path of at most {temp_root_bytes_max()} bytes",
    )


def temp_root_bytes_max() -> int:
    return SOCKET_PATH_BYTES_MAX - len(f"/aip-12345678/{NODES_MAX}/{SESSION_EXAMPLE}")


def fork_server_socket(folder: str) -> str:
    """Return the path of the fork server's socket in the folder of the head or of a local node."""
    return os.path.join(folder, "fork.s")


def ray_start_command() -> list[str]:
    """Return the `ray start` command for this interpreter, so that the platform and its drivers share one installation."""
    return [sys.executable, "-P", "-m", "aip.actors.launch.fork_server", "start"]


def head_command(platform: PlatformRecord, options: LaunchOptions) -> list[str]:
    command = [*ray_start_command(), "--head", "--block"]
    command += [f"--autoscaling-config={autoscaler_file(platform)}" if options.nodes_max else "--no-monitor"]
    command += ["--include-log-monitor=false", "--disable-usage-stats", "--log-color=false"]
    command += [f"--temp-dir={os.path.join(platform.temp_dir, 'r')}", f"--port={options.port}"]
    command += [f"--num-cpus={options.cpus}"]
    command += [f"--object-store-memory={options.object_store_bytes}"]
    if options.head_slots:  # Ray refuses a resource of amount 0.
        command += [f"--resources={json.dumps({'agent_slots': options.head_slots})}"]
    command += [*agent_ports(), *own_address(platform)]
    if platform.dashboard_url is None:
        return [*command, "--include-dashboard=false"]
    port = platform.dashboard_url.rpartition(":")[2]
    return [*command, "--include-dashboard=true", f"--dashboard-host={LOOPBACK}", f"--dashboard-port={port}"]


def own_address(platform: PlatformRecord) -> list[str]:
    """Return the `ray start` option that sets a non-loopback node's IP.

    Ray would otherwise derive it from the route to 8.8.8.8.
    """
    return [] if platform.node_ip == LOOPBACK else [f"--node-ip-address={platform.node_ip}"]


def agent_ports() -> list[str]:
    """Return the `ray start` options that assign free ports to Ray's agents, which are Python programs.

    Without these options the raylet waits for its agents to finish importing and choose their ports, and fails after 15 s.
    """
    # Stay below the ephemeral range: Ray opens many ephemeral ports before its agents bind theirs.
    end = max(ephemeral_port_min(), AGENT_PORT_MIN + 1_000)
    free = filter(reserve_port, random.sample(range(AGENT_PORT_MIN, end), 100))
    return [f"--{name}={port}" for name, port in zip(AGENT_PORTS, free, strict=False)]


def free_port() -> int:
    """Return a port that the kernel chooses, reserved as `reserve_port` describes."""
    return reserve_port(0)


def reserve_port(port: int) -> int:
    """Reserve a free port for a server that starts soon. Return the port, or 0 if it is in use.

    Seconds pass until the server binds the port, and a platform that starts meanwhile could choose it too. So this function
    closes a connection on the port, which then stays in the state TIME_WAIT for about a minute. In that state only a socket
    with SO_REUSEADDR can bind it. Servers set that option, and this function's own `bind` does not (socket(7)).
    """
    with socket.socket() as listener:
        try:
            listener.bind((LOOPBACK, port))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # The connection inherits it.
            listener.listen()
        except OSError:
            return 0
        address = listener.getsockname()
        with contextlib.suppress(OSError), socket.create_connection(address, RESERVE_TIMEOUT_S):
            listener.accept()[0].close()  # The side that closes first enters TIME_WAIT.
        return int(address[1])


def head_environment(
    home: Home, platform: PlatformRecord, options: LaunchOptions, inherited: Mapping[str, str]
) -> dict[str, str]:
    environment = _environment(platform, options, inherited)
    # With glibc's default of one heap per thread, the orchestrator's memory grows three times as fast (`root/cleanup.py`).
    environment.setdefault("MALLOC_ARENA_MAX", "1")
    return environment | {
        "RAY_START_HOOK": "aip.actors.launch.ray_head.trim_head",
        "AIP_HOME": str(home.root),
        "AIP_INTERPRETER": sys.executable,  # `aip` needs this in a Ray job, which has the caller's PATH.
        worker.FORK_SERVER: fork_server_socket(platform.temp_dir),
    }


def node_environment(
    platform: PlatformRecord, options: LaunchOptions, inherited: Mapping[str, str], number: int
) -> dict[str, str]:
    """Return a local node's environment. It lacks AIP_HOME, since a node on another machine would not have that folder."""
    environment = _environment(platform, options, inherited)
    environment.pop("AIP_HOME", None)
    hook = "keep_on_loopback" if platform.node_ip == LOOPBACK else "prepare_joining"
    return environment | {
        "RAY_START_HOOK": f"aip.actors.launch.local_nodes.{hook}",
        NODE_NUMBER: str(number),
    }


def _environment(
    platform: PlatformRecord, options: LaunchOptions, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the caller's environment plus our settings.

    Inherited RAY_… variables are dropped, since RAY_ADDRESS would join another cluster.
    """
    environment = {key: value for key, value in inherited.items() if not key.startswith("RAY_")}
    # Otherwise Prometheus would need Ray's token, which also allows running code on every node.
    environment["RAY_AUTH_SKIP_METRICS"] = "1"
    # Otherwise the control store, the raylet and the orchestrator log 12 KB for each run.
    environment["RAY_BACKEND_LOG_LEVEL"] = "warning"
    environment |= HOUSEKEEPING_PERIODS
    environment |= options.ray_environment
    environment |= connect_environment(platform)
    environment |= {
        # An idle worker takes 50 MB, and the platform runs no Ray tasks.
        "RAY_prestart_worker_first_driver": "0",
        # Ray's default niceness of 15 gives an actor a thirtieth of the CPU time that a competing busy program gets.
        "RAY_worker_niceness": "0",
        "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",  # Otherwise SIGTERM waits 30 s for actors, which never finish.
        "RAY_ROTATION_MAX_BYTES": str(16 * 2**20),  # Ray's default is 512 MiB for each log.
        "RUNTIME_ENV_RETRY_TIMES": "1",  # Each try copies the whole Python environment, and pip retries by itself.
        "BAD_RUNTIME_ENV_CACHE_TTL_SECONDS": "0",  # Otherwise a failed install stays cached for ten minutes.
        "RAY_ROTATION_BACKUP_COUNT": "2",
        # By default Ray's control store remembers 100,000 dead actors and workers, and each run adds to them.
        "RAY_maximum_gcs_destroyed_actor_cached_count": str(ENDED_KEPT_MAX),
        "RAY_maximum_gcs_dead_worker_cached_count": str(ENDED_KEPT_MAX),
        MARKER: platform.platform_id,
    }
    if platform.dashboard_url is None:
        environment = WITHOUT_DASHBOARD | environment
    path = import_path(inherited.get("PYTHONPATH", ""))
    return environment | ({"PYTHONPATH": path} if path else {})


def import_path(inherited: str) -> str:
    """Return the PYTHONPATH with which workers import the same `aip` as this process.

    It never adds site-packages, because PYTHONPATH would put that ahead of the standard library.
    """
    root = str(Path(errors.__file__).resolve().parent.parent)
    installed = {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}
    parts = [] if root in installed else [root]
    parts += [part for part in inherited.split(os.pathsep) if part and part not in parts]
    return os.pathsep.join(parts)


def trim_head(ray_params: Any, head: bool) -> None:
    """Leave out parts of Ray that no flag disables.

    Ray calls this in the head before it starts anything (RAY_START_HOOK).
    """
    if not head:
        return
    from ray._private import utils
    from ray._private.node import Node

    ray_params.ray_client_server_port = None
    # Otherwise Ray imports the dashboard's libraries just to check that they exist. `ray[default]` includes them.
    utils.get_dashboard_dependency_error = lambda: None
    prepare_node(ray_params)
    _end_with_raylet()
    dashboard.keep_private(ray_params, head)
    if not ray_params.include_dashboard:
        # With `--include-dashboard=false`, Ray still starts the dashboard process to report usage, and waits 2 s for it. This
        # patch prevents that. If Ray renames `start_api_server`, the patch has no effect, and startup is merely slower.
        Node.start_api_server = lambda self, **kwargs: None


def _end_with_raylet() -> None:
    """Make `ray start --block` end the head when its raylet has ended, whatever the exit code.

    A raylet exits with 0 when one of Ray's agents dies, and Ray ignores that code. The platform would then count as running,
    although no actor can run on it.
    """
    from ray._private.node import Node

    dead_processes = Node.dead_processes

    def with_failed_raylet(node: Any) -> Any:
        dead = dead_processes(node)
        for kind, process in dead:
            if kind == "raylet" and process.returncode in GRACEFUL_EXIT_CODES:
                process.returncode = 1
        return dead

    Node.dead_processes = with_failed_raylet


def prepare_node(ray_params: Any) -> None:
    """Make the fork server create Ray's workers, and let the raylet start without waiting for Ray's helper processes.

    Ray calls these helpers agents, and `agent_ports` has already chosen their ports. But Ray does not pass the dashboard
    agent's listening port to the raylet. The raylet waits for a file with that port instead, so this function writes the file
    in advance.
    """
    from ray._private.node import Node
    from ray._raylet import persist_port  # type: ignore[attr-defined]  # Written in Cython.

    ray_params.worker_path = worker.__file__
    start_raylet, port = Node.start_raylet, ray_params.dashboard_agent_listen_port

    def start_at_once(node: Any, *arguments: Any, **options: Any) -> None:
        persist_port(node.get_session_dir_path(), node.node_id, PORT_FILE, port)
        node.max_bytes = AGENT_LOG_BYTES_MAX
        start_raylet(node, *arguments, **options)

    Node.start_raylet = start_at_once


def wait_until_ready(
    head: subprocess.Popen[bytes],
    starting: PlatformRecord,
    log_path: Path,
    timeout_s: float,
    on_progress: Progress,
) -> PlatformRecord:
    """Wait until the head's raylet listens, and return the record `starting` with Ray's address added.

    The node may not be registered yet, but Ray drivers wait for that themselves.
    """
    began_s = time.monotonic()
    address = ""
    while time.monotonic() - began_s < timeout_s:
        if head.poll() is not None:
            raise failure_with_log(
                f"Ray ended with exit code {head.returncode} while it was starting", log_path
            )
        port = session_port(starting.temp_dir, "gcs_server_port")
        if port and not address:
            address = f"{starting.node_ip}:{port}"
            on_progress(f"the control store answers at {address}")
        if address and any(Path(starting.temp_dir).glob("r/session_2*/sockets/raylet")):
            return replace(starting, address=address)
        time.sleep(POLL_S)
    raise failure_with_log(f"Ray was not ready after {timeout_s:g} s", log_path)


def session_port(temp_dir: str, name: str) -> int | None:
    """Return a port that Ray recorded in its session folder, or None if it is not written yet."""
    for path in Path(temp_dir).glob(f"r/session_2*/{name}_*"):
        with contextlib.suppress(FileNotFoundError, ValueError):
            return int(path.read_text())
    return None


def failure_with_log(text: str, log_path: Path) -> PlatformUnavailable:
    """Return an error with `text` and the end of the head's log."""
    lines = log_path.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
    return PlatformUnavailable(
        "\n".join([text, *lines]), hint=f"run `aip doctor`; the whole log is {log_path}", log_tail=lines
    )
