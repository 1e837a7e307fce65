"""Runs additional Ray nodes as processes on this machine, which gives a cluster without a second computer.

Each is a `ray start --address` with its own session, folder, sockets, logs and `agent_slots`, on loopback like the head. To Ray
and to the platform it is a node like any other, and it can fail like one (`kill`).

    <temp_dir>/r      Ray's folder of the head
    <temp_dir>/1      node 1: `pid`, `node.log`, `notes.json`, and Ray's session
    <temp_dir>/2      ...

The number of a node is the name of its folder, which is made atomically: two programs that add nodes at once get two numbers.
`records/processes.py` reads the sessions of all nodes from these folders, so that a node ends with its platform, whichever
program started it. A node has no AIP_HOME: that folder belongs to the head, and a node on another machine would not have it
either.

Sources: `ray start` of Ray 2.61 (scripts.py, node.py, services.py).
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from aip.errors import PlatformUnavailable

from ..ipc.paths import NODE_ROOT
from ..records.platform import LOOPBACK, POLL_S, LocalNode, PlatformRecord, autoscaler_file, nodes_of
from ..records.processes import KILL_WAIT_S, SWEEPS_MAX, of_node, signal_all, wait_until_gone
from ..records.running import leader_is_alive
from .ray_head import (
    LOG_TAIL_LINES,
    NODES_MAX,
    LaunchOptions,
    Progress,
    agent_ports,
    fork_server_socket,
    node_environment,
    own_address,
    prepare_node,
    ray_start_command,
)
from .worker import FORK_SERVER

NOTES = "notes.json"
OBJECT_STORE_BYTES = 80 * 2**20  # Near Ray's minimum (75 MiB), since AIP keeps large values on disk.


def start(
    platform: PlatformRecord,
    options: LaunchOptions,
    count: int = 1,
    on_progress: Progress = lambda _: None,
    resources: Mapping[str, float] | None = None,
    environment: Mapping[str, str] | None = None,
) -> list[LocalNode]:
    """Start nodes in parallel, and wait until each accepts actors. If any fails, kill them all.

    `resources` are offered in addition to `agent_slots`; `environment` is for all processes of the nodes.
    """
    begun: list[tuple[subprocess.Popen[bytes], LocalNode]] = []
    try:
        for _ in range(count):
            begun.append(begin(platform, options, resources, environment))
        ready = []
        for process, node in begun:
            ready.append(_wait_until_ready(platform, process, node, options.start_timeout_s))
            on_progress(f"node {node.number} is ready")
        return ready
    except BaseException:
        for _, node in begun:
            kill(platform, node)
        raise


def kill(platform: PlatformRecord, node: LocalNode) -> None:
    """Kill all processes of a node at once, like a power cut."""
    end(platform, node, grace_s=0.0)


def end(platform: PlatformRecord, node: LocalNode, grace_s: float) -> None:
    """Stop a node and remove its folder. Processes get `grace_s` to exit before they are killed. Idempotent."""
    if grace_s:
        top = [process for process in of_node(platform, node) if process.pid == node.pid]
        signal_all(top, "terminate")
        wait_until_gone(of_node(platform, node), time.monotonic() + grace_s)
    for _ in range(SWEEPS_MAX):
        processes = of_node(platform, node)
        if not processes:
            # Any remaining files are removed with the platform's folder.
            shutil.rmtree(node.folder, ignore_errors=True)
            return
        signal_all(processes, "kill")
        wait_until_gone(processes, time.monotonic() + KILL_WAIT_S)
    raise PlatformUnavailable(f"node {node.number} does not stop", hint="see `aip doctor`")


def begin(
    platform: PlatformRecord,
    options: LaunchOptions,
    resources: Mapping[str, float] | None = None,
    environment: Mapping[str, str] | None = None,
    notes: Mapping[str, Any] | None = None,
) -> tuple[subprocess.Popen[bytes], LocalNode]:
    """Start one node without waiting for it. `notes` are kept in its folder."""
    number, folder = _new_folder(platform)
    (folder / NOTES).write_text(json.dumps(notes or {}))
    with (folder / "node.log").open("wb") as log:
        process = subprocess.Popen(  # noqa: S603  # our own interpreter and arguments
            node_command(platform, folder, options, resources or {}),
            env={
                **node_environment(platform, options, os.environ, number),
                NODE_ROOT: str(folder),
                FORK_SERVER: fork_server_socket(str(folder)),
                **(environment or {}),
            },
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    while process.poll() is None and not leader_is_alive(process.pid, platform.platform_id):
        time.sleep(0.001)  # The kernel shows a new program's environment a moment after it started.
    (folder / "pid").write_text(str(process.pid))
    # A daemon thread reaps the node's process, so that a long-lived caller keeps no zombie.
    threading.Thread(target=process.wait, name="aip-node-reaper", daemon=True).start()
    return process, LocalNode(number, process.pid, "", str(folder))


def _new_folder(platform: PlatformRecord) -> tuple[int, Path]:
    for number in range(1, NODES_MAX + 1):
        folder = Path(platform.temp_dir) / str(number)
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
            return number, folder
    raise PlatformUnavailable(f"too many nodes on one machine: the limit is {NODES_MAX}")


def node_command(
    platform: PlatformRecord, folder: Path, options: LaunchOptions, resources: Mapping[str, float]
) -> list[str]:
    offered = {"agent_slots": options.slots_per_node, **resources}
    return [
        *ray_start_command(),
        "--block",
        *("--include-log-monitor=false", "--disable-usage-stats", "--log-color=false"),
        f"--address={platform.address}",
        f"--temp-dir={folder}",  # In a common folder, two nodes that start together would use the same socket.
        f"--num-cpus={options.cpus}",
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        f"--resources={json.dumps({name: amount for name, amount in offered.items() if amount})}",
        *agent_ports(),
        *own_address(platform),
    ]


def prepare_joining(ray_params: Any, head: bool) -> None:
    """Prepare a node that joins a head on another machine. Ray calls this through RAY_START_HOOK."""
    prepare_node(ray_params)


def keep_on_loopback(ray_params: Any, head: bool) -> None:
    """Bind a local node to loopback. Ray calls this through RAY_START_HOOK before it starts anything.

    The setting that keeps a platform on loopback (`connect_environment`) also makes `ray start` refuse a second node, because
    Ray assumes that it is on another machine. This hook lifts the refusal and keeps the loopback address.
    """
    from ray._private import ray_constants, services

    ray_constants.ENABLE_RAY_CLUSTER = True
    services.get_node_ip_address = lambda address=None: LOOPBACK
    ray_params.node_ip_address = LOOPBACK
    prepare_node(ray_params)


def _wait_until_ready(
    platform: PlatformRecord, process: subprocess.Popen[bytes], node: LocalNode, timeout_s: float
) -> LocalNode:
    """Wait until the node's raylet is listening. The raylet registers the node immediately afterwards."""
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        if process.poll() is not None:
            raise _failed(f"node {node.number} ended with exit code {process.returncode}", node)
        for ready in nodes_of(platform):
            if ready.number == node.number and ready.node_id:
                return ready
        time.sleep(POLL_S)
    raise _failed(f"node {node.number} was not ready after {timeout_s:g} s", node)


def log_tail(node: LocalNode) -> list[str]:
    return (Path(node.folder) / "node.log").read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]


def _failed(text: str, node: LocalNode) -> PlatformUnavailable:
    lines = log_tail(node)
    return PlatformUnavailable("\n".join([text, *lines]), hint="run `aip doctor`", log_tail=lines)


HEAD, NODE = "head", "node"  # Ray's node type names. `HEAD` is also the head's instance id.
UNUSED_AUTOSCALER_SETTINGS = {  # Ray requires these, but uses them only for machines set up over ssh.
    "cluster_synced_files": [],
    "file_mounts": {},
    "file_mounts_sync_continuously": False,
    "initialization_commands": [],
    "setup_commands": [],
    "head_setup_commands": [],
    "worker_setup_commands": [],
    "head_start_ray_commands": [],
    "worker_start_ray_commands": [],
    "auth": {},
    "docker": {},
}
AUTOSCALER_LOOK_EVERY_S = 1  # Ray's default of 5 s is meant for machines that take minutes to start.


def write_autoscaler_config(platform: PlatformRecord, options: LaunchOptions) -> None:
    """Configure Ray's autoscaler to start and end nodes as processes of this machine (`aip up --nodes 0..5`).

    Ray sees the demand (cells that wait for `agent_slots`) and drains idle nodes. `node_provider.py` starts and stops the
    nodes. Sources: autoscaler v2 of Ray 2.61 (config.py, reconciler.py); ray-schema.json.
    """
    nodes_max = options.nodes_max
    config = {
        "cluster_name": f"aip-{platform.platform_id[:8]}",
        "max_workers": nodes_max,
        "upscaling_speed": options.upscaling_speed,
        "idle_timeout_minutes": options.node_idle_s / 60,
        "provider": {
            "type": "external",
            "module": "aip.actors.launch.node_provider.ProcessNodes",
            "disable_node_updaters": True,  # Node updaters need ssh.
            "platform": asdict(platform),
            "options": asdict(options),
        },
        **UNUSED_AUTOSCALER_SETTINGS,
        "head_node_type": HEAD,
        "available_node_types": {
            HEAD: {"node_config": {}, "resources": {}, "min_workers": 0, "max_workers": 0},
            NODE: {
                "node_config": {},
                "resources": {"CPU": options.cpus, "agent_slots": options.slots_per_node},
                "min_workers": options.nodes,
                "max_workers": nodes_max,
            },
        },
    }
    Path(autoscaler_file(platform)).write_text(json.dumps(config, indent=1))


def autoscaled_head_settings() -> Mapping[str, str]:
    return {
        "RAY_enable_autoscaler_v2": "1",  # In trials, v1 ignored half the node requests and removed no node.
        "AUTOSCALER_UPDATE_INTERVAL_S": str(AUTOSCALER_LOOK_EVERY_S),
        **instance_settings(HEAD, HEAD),
    }


def instance_settings(instance: str, node_type: str) -> dict[str, str]:
    """Return the environment variables that identify a Ray node as one of the provider's instances."""
    return {"RAY_CLOUD_INSTANCE_ID": instance, "RAY_NODE_TYPE_NAME": node_type}
