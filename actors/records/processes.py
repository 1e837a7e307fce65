"""Finds the processes of a platform, measures their memory and CPU use, and stops them.

Every process inherits the environment variable AIP_PLATFORM_ID from Ray's head, as a marker. But the marker is unreadable in
Ray's workers and agents: they call setproctitle, which overwrites /proc/PID/environ. So a process belongs to the platform if
one of these is true:

    - its marker is readable, and has the platform's id
    - it is in the session of a running head with that marker
    - it is in the session of an ended head, and its working folder or an open file is in the platform's temporary folder. (The
      session id is still reliable: the kernel does not reuse the head's pid while its session exists.)
    - its parent belongs to the platform

A person's shell meets none of these conditions, even if its working folder is the platform's temporary folder. Each further
node on this machine leads its own session, and is treated like the head (`launch/local_nodes.py`).

The rules differ if another program started Ray (`launch/external_ray.py`). A Ray worker then belongs to the platform if it
holds a socket in the platform's private folder. So do the worker's children. Ray's own processes do not.

Sources: credentials(7) for sessions, proc(5).
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import psutil

from aip.base.system import all_processes, process_errors, proportional_bytes, shared_memory_files
from aip.storage.settings import Home

from ..ipc.paths import NODE_NUMBER
from .platform import MARKER, POLL_S, LocalNode, PlatformRecord, nodes_of, read_record, record_path
from .running import head_is_alive, leader_is_alive

# How long to wait after SIGKILL. It normally takes effect at once, but later for a process waiting for the disk.
KILL_WAIT_S = 5.0
# The maximum number of kill rounds, since a process can fork before it is killed. Survivors are reported.
SWEEPS_MAX = 20
RAY_COMMANDS = (
    ("aip: fork server", "fork server"),
    ("launch.fork_server start --head", "head"),
    ("launch.fork_server start", "node"),
    ("ray.scripts.scripts start --head", "head"),
    ("ray.scripts.scripts start", "node"),
    ("gcs/gcs_server", "control store"),
    ("raylet/raylet", "raylet"),
    ("autoscaler/v2/monitor.py", "autoscaler"),
    ("launch.dashboard", "dashboard"),
    ("dashboard/dashboard.py", "dashboard"),
    ("ray-dashboard-", "dashboard"),
    ("dashboard/agent.py", "dashboard agent"),
    ("runtime_env/agent/main.py", "runtime-env agent"),
    ("workers/default_worker.py", "idle worker"),
    ("workers/setup_worker.py", "idle worker"),
)


@dataclass(frozen=True, slots=True)
class Stopped:
    """The result of a stop. `left` names what could not be ended or removed, and is normally empty."""

    platform_id: str | None
    ended: tuple[str, ...] = ()
    killed: tuple[str, ...] = ()  # The processes in `ended` that ignored SIGTERM.
    left: tuple[str, ...] = ()
    took_s: float = 0.0
    # Why the last entries of the audit log could not be signed, or "" if they were signed.
    unsigned: str = ""


@dataclass(frozen=True, slots=True)
class ProcessCost:
    """The memory and CPU time of one process.

    `pss_bytes` counts shared pages proportionally, and is None if it cannot be read.
    """

    pid: int
    role: str
    is_ray: bool  # False for actors and their child processes.
    rss_bytes: int
    pss_bytes: int | None
    cpu_s: float


def process_costs(home: Home) -> list[ProcessCost]:
    """Return the memory and CPU usage of all the platform's processes, the head first."""
    record = read_record(home)
    if record is None:
        return []
    return [use for process in owned_processes(record) if (use := _use(process, record)) is not None]


def carries_marker(process: psutil.Process, value: str, marker: str = MARKER) -> bool:
    try:
        return process.environ().get(marker) == value
    except process_errors():  # The process has exited, or belongs to another user.
        return False


def owned_processes(record: PlatformRecord) -> list[psutil.Process]:
    """Return all running processes that provably descend from the record's head, the head first, except this process."""
    if record.is_embedded:
        return []  # An embedded platform owns no process: its host application must never be killed.
    if record.is_guest:
        return _guests(record)
    candidates = [process for process in all_processes() if process.pid != os.getpid()]
    sessions = {pid: leader_is_alive(pid, record.platform_id) for pid in _leaders(record)}
    ours = {
        process.pid: process
        for process in candidates
        if carries_marker(process, record.platform_id) or _in_session(process, record, sessions)
    }
    owned = _with_children(ours, candidates).values()
    return sorted(owned, key=lambda process: (process.pid != record.pid, process.pid))


def _guests(record: PlatformRecord) -> list[psutil.Process]:
    """Return our actors among an external raylet's workers, and their children, except this process."""
    if not head_is_alive(record):
        return []
    try:
        workers = psutil.Process(record.pid).children(recursive=True)
    except psutil.Error:
        return []
    ours = {process.pid: process for process in workers if _holds_socket(process, record.temp_dir + os.sep)}
    return [process for process in _with_children(ours, workers).values() if process.pid != os.getpid()]


def _holds_socket(process: psutil.Process, folder: str) -> bool:
    try:
        return any(str(line.laddr).startswith(folder) for line in process.net_connections("unix"))
    except psutil.Error:
        return False


def _leaders(record: PlatformRecord) -> set[int]:
    """Return the session leader pids of the head and the local nodes, running or not. An external Ray has none."""
    if record.is_guest:
        return set()
    return {record.pid, *(node.pid for node in nodes_of(record))} - {0}


def of_node(record: PlatformRecord, node: LocalNode) -> list[psutil.Process]:
    """Return the platform's processes that belong to this local node."""
    owned = owned_processes(record)
    on_node = {
        process.pid: process
        for process in owned
        if _session(process) == node.pid or carries_marker(process, str(node.number), NODE_NUMBER)
    }
    return list(_with_children(on_node, owned).values())


def _with_children(ours: dict[int, psutil.Process], every: list[psutil.Process]) -> dict[int, psutil.Process]:
    parents = {process.pid: _parent_pid(process) for process in every}
    grown = True
    while grown:
        more = {p.pid: p for p in every if p.pid not in ours and parents[p.pid] in ours and is_alive(p)}
        ours |= more
        grown = bool(more)
    return ours


def _session(process: psutil.Process) -> int | None:
    try:
        return os.getsid(process.pid)
    except OSError:
        return None


def _in_session(process: psutil.Process, record: PlatformRecord, sessions: Mapping[int, bool]) -> bool:
    """Return whether the process's session shows that it belongs to the platform.

    `sessions` maps each session id to whether its leader is running.
    """
    session = _session(process)
    if session is None or session not in sessions or not is_alive(process):
        return False
    if sessions[session]:
        return True
    if process.pid == session:
        return False  # The pid was reused by a foreign process.
    folder = os.path.realpath(record.temp_dir)  # The kernel reports real paths, and a Mac's /tmp is a link.
    try:
        paths = [process.cwd(), *(file.path for file in process.open_files())]
        return any(path.startswith(folder + os.sep) or path == folder for path in paths)
    except psutil.Error, OSError:
        return False


def is_alive(process: psutil.Process) -> bool:
    """Return whether the process is running. Zombies count as dead, since a parent in a container may never reap them."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def _parent_pid(process: psutil.Process) -> int:
    try:
        return process.ppid()
    except psutil.Error:
        return 0


def role(command: list[str]) -> tuple[str, bool]:
    """Return a process's role from its command line, and whether it is part of Ray. Ray's titles are `ray::Actor.method`."""
    line = " ".join(command).strip()
    if line.startswith("ray::"):
        name = line[5:].split("(")[0].split(".")[0].split(":")[0].strip()
        ray_roles = {
            "DashboardAgent": "dashboard agent",
            "RuntimeEnvAgent": "runtime-env agent",
            "IDLE": "idle worker",
        }
        return ray_roles.get(name, _spaced(name)), name in ray_roles
    for part, name in RAY_COMMANDS:
        if part in line:
            return name, True
    program = os.path.basename(command[0]) if command else "?"
    return f"tool {program}", False


def _spaced(name: str) -> str:
    """Convert a name such as `ConsensusNode` to `consensus node`."""
    return "".join(f" {c.lower()}" if c.isupper() and i else c.lower() for i, c in enumerate(name))


def _use(process: psutil.Process, record: PlatformRecord) -> ProcessCost | None:
    try:
        with process.oneshot():
            times = process.cpu_times()
            name, is_ray = role(_command(process))
            rss_bytes = process.memory_info().rss
    except process_errors():
        return None  # The process has just exited.
    pss_bytes = proportional_bytes(process)
    if process.pid == record.pid:
        name, is_ray = "head", True
    return ProcessCost(process.pid, name, is_ray, rss_bytes, pss_bytes, times.user + times.system)


def end(home: Home, record: PlatformRecord, grace_s: float) -> Stopped:
    """End all processes of the record, then remove its files.

    Each node's session leader gets SIGTERM first, so that it can shut down the other processes cleanly.
    """
    began_s = time.monotonic()
    names: dict[int, str] = {}
    killed: dict[int, str] = {}
    # List the shared memory files now, to report any that remain after the stop. Ray's object store never remains, because Ray
    # unlinks its file right after creating it.
    shared = {path for process in owned_processes(record) for path in shared_memory_files(process)}
    for sweep in range(SWEEPS_MAX):
        ours = owned_processes(record)
        if not ours:
            break
        names |= {process.pid: f"{role(_command(process))[0]} {process.pid}" for process in ours}
        first = _leaders(record)
        if sweep == 0 and (leaders := [process for process in ours if process.pid in first]):
            signal_all(leaders, "terminate")
            ours = wait_until_gone(ours, began_s + grace_s / 2)
        signal_all(ours, "terminate")
        stubborn = wait_until_gone(ours, began_s + grace_s)
        killed |= {process.pid: names[process.pid] for process in stubborn}
        signal_all(stubborn, "kill")
        wait_until_gone(stubborn, time.monotonic() + KILL_WAIT_S)
    left = [names.get(process.pid, str(process.pid)) for process in owned_processes(record)]
    if not left:
        _remove_files(home, record)
        left = [path for path in (record.temp_dir, str(record_path(home))) if os.path.exists(path)]
    left += sorted(path for path in shared if os.path.exists(path))
    return Stopped(
        record.platform_id,
        tuple(names.values()),
        tuple(killed.values()),
        tuple(left),
        time.monotonic() - began_s,
    )


def _command(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except process_errors():
        return []


def signal_all(targets: Iterable[psutil.Process], verb: str) -> None:
    for process in targets:
        # psutil compares start times, so a reused pid is not signalled. Survivors are reported later, in `Stopped.left`.
        with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            getattr(process, verb)()


def wait_until_gone(targets: list[psutil.Process], deadline_s: float) -> list[psutil.Process]:
    """Wait for the processes to exit, and return those still running at the deadline. Their parents reap them."""
    while (alive := [process for process in targets if is_alive(process)]) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
    return alive


def _remove_files(home: Home, record: PlatformRecord) -> None:
    """Remove the platform's temporary folder, token and record. The record goes last, so that a retry finds the rest."""
    shutil.rmtree(record.temp_dir, ignore_errors=True)  # `end` reports any files that could not be removed.
    # Do not use `record.token_path`: in a copied data directory it names the original's token.
    (home.platform / "token").unlink(missing_ok=True)
    record_path(home).unlink(missing_ok=True)


def stop_from_inside(home: Home, grace_s: float = 10.0) -> None:
    """Stop the platform from one of its own processes. This returns at once, and a detached process does the work."""
    environment = {
        key: value for key, value in os.environ.items() if key != MARKER and not key.startswith("RAY_")
    }
    launcher = [sys.executable, "-P", "-m", "aip.actors.launch.launcher"]
    with subprocess.Popen(  # noqa: S603  # our own interpreter and module
        [*launcher, "--stop", str(home.root), "--grace", str(grace_s)],
        env=environment,
        cwd="/",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as first:
        # The child forks and exits at once. Its fork performs the stop, and no longer counts as a descendant of the platform.
        first.wait()
