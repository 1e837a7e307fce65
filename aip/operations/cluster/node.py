"""Ray nodes of a cluster: their environment, their resources and their `ray start`, for every launcher.

Three rules, each from a cluster that did not come up:

- Everything stands in `~/.aip/cluster.env`, which `~/.bashrc` reads. `ray up`, `ray exec` and `ray down` come in by ssh through a
  login shell that knows nothing else; without Ray on its PATH, `ray down` would end nothing and report success.
- No `ray stop` before a start: it ends every Ray of that machine. Where this cluster's head runs already, it keeps running, and
  the autoscaler takes the new sizes from the file that `ray up` has just copied.
- A node is given its own address. Ray finds out by a route to 8.8.8.8, and without one it takes 127.0.0.1.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from .spec import ClusterSpec

PORT = 6379  # The usual port of Ray's control store, which `ray` and KubeRay expect.
DASHBOARD_PORT = 8265
OPEN_FILES = 65_536  # A worker process costs the raylet 3; the usual 1,024 are used up by some 330 workers.
OBJECT_STORE_BYTES = 512 * 2**20  # Large results are artifacts on disk; Ray would take 30 % of the memory.
ORPHAN_S = 20  # How long a worker waits for a head that is gone, where no Redis can bring it back.
# How soon Ray gives up a node that does not answer: after 4 checks of 3 s, 2 s apart. Its own defaults take more than a minute.
# Only then do the node's agents start elsewhere.
SILENCE = {
    "RAY_health_check_timeout_ms": "3000",
    "RAY_health_check_period_ms": "2000",
    "RAY_health_check_failure_threshold": "4",
}
# Otherwise Prometheus needs Ray's token, which is also the right to run code on every node, and sends it without TLS.
OPEN_METRICS = {"RAY_AUTH_SKIP_METRICS": "1"}
# Ray's control store keeps 100,000 actors and workers that have ended, and each run is one.
ENDED_KEPT = {
    "RAY_maximum_gcs_destroyed_actor_cached_count": "100",
    "RAY_maximum_gcs_dead_worker_cached_count": "100",
}
_LISTENS = f"(exec 3<>/dev/tcp/127.0.0.1/{PORT}) 2>/dev/null"
_FILES = f"ulimit -n {OPEN_FILES} || true"  # Refused where the hard limit is lower; Ray starts all the same.
# `ray start --block` ends if its raylet fails, and stays forever after one that has ended in order.
_UNTIL_RAYLET_ENDS = (
    'until raylet=$(grep -ls "(raylet) . $! " /proc/[0-9]*/stat) || [ ! -d /proc/$! ]; do sleep 1; done; '
    'while [ -e "$raylet" -a -d /proc/$! ]; do sleep 1; done'
)
SECRETS = "~/.aip/ray"  # On the nodes: token and certificates, brought by rsync over ssh.
REDIS_PASSWORD = "redis_password"  # noqa: S105  # A file among them, where Redis asks for one.


def environment(spec: ClusterSpec) -> dict[str, str]:
    """Variables of every process of Ray on a node. `$HOME` is the node's."""
    secrets = SECRETS.replace("~", "$HOME")
    found = {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": f"{secrets}/token",
        "RAY_USAGE_STATS_ENABLED": "0",
        **SILENCE,
        **OPEN_METRICS,
        **ENDED_KEPT,
    }
    if spec.environment:
        found["PATH"] = f"{spec.environment.replace('~', '$HOME')}/bin:$PATH"
    if spec.tls:
        found |= {
            "RAY_USE_TLS": "1",
            "RAY_TLS_SERVER_CERT": f"{secrets}/node.crt",
            "RAY_TLS_SERVER_KEY": f"{secrets}/node.key",
            "RAY_TLS_CA_CERT": f"{secrets}/ca.crt",
        }
    if spec.redis:
        found |= {"RAY_REDIS_ADDRESS": spec.redis, "RAY_external_storage_namespace": spec.name}
    else:
        found["RAY_gcs_rpc_server_reconnect_timeout_s"] = str(ORPHAN_S)
    return found


def setup_commands(spec: ClusterSpec) -> list[str]:
    lines = " ".join(f"'export {name}=\"{value}\"'" for name, value in environment(spec).items())
    commands = [
        *spec.setup,
        f"mkdir -p ~/.aip; printf '%s\\n' {lines} >~/.aip/cluster.env",
        "grep -qs aip/cluster.env ~/.bashrc || echo '. ~/.aip/cluster.env' >>~/.bashrc",
    ]
    # gRPC compares a certificate with the address that it called, so each node makes its own.
    return [*commands, f"python -m aip.operations.cluster.certificate {SECRETS}"] if spec.tls else commands


def head_start(spec: ClusterSpec) -> str:
    flags = [
        f"--port={PORT}",
        "--autoscaling-config=~/ray_bootstrap_config.yaml",
        f"--dashboard-host={spec.dashboard}",
        f"--dashboard-port={DASHBOARD_PORT}",
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        *([f'--redis-password="$(cat {SECRETS}/{REDIS_PASSWORD} 2>/dev/null)"'] if spec.redis else []),
    ]
    if spec.hosts is None:
        return f"{_LISTENS} || {{ {_FILES}; ray start --head {' '.join(flags)}; }}"
    # Autoscaler v2 of Ray 2.61 never sees the head of given hosts, and so starts no worker on them.
    address = f"--node-ip-address={spec.hosts.head}"
    resources = f"--resources='{json.dumps(head_resources())}'"
    begin = f"export RAY_enable_autoscaler_v2=0; {_FILES}; ray start --head --num-cpus=0"
    return f"{_LISTENS} || {{ {begin} {address} {resources} {' '.join(flags)}; }}"


def worker_start(spec: ClusterSpec) -> str:
    flags = [f"--address=$RAY_HEAD_IP:{PORT}", f"--object-store-memory={OBJECT_STORE_BYTES}"]
    if spec.hosts is None:
        return f"{_FILES}; ray start {' '.join(flags)}"
    # sshd sets SSH_CONNECTION: client, its port, this host, its port.
    resources = f"export resources='{json.dumps(worker_resources(spec.workers.slots))}' address=$3"
    if spec.hosts.edge:
        edge = json.dumps(worker_resources(spec.edge.slots, edge=True))
        resources += f"; case $3 in {'|'.join(map(str, spec.hosts.edge))}) resources='{edge}';; esac"
    # Neither `ray down` nor the autoscaler comes to a given host. Its raylet ends, and then all that was started with it.
    start = f'ray start --block --node-ip-address=$address --resources="$resources" {" ".join(flags)}'
    alone = f"setsid bash -c '{start} & {_UNTIL_RAYLET_ENDS}; kill -KILL 0' </dev/null >~/.aip/ray.log 2>&1 &"
    return f"{_FILES}; set -- $SSH_CONNECTION; {resources}; {alone}"


def head_resources() -> Mapping[str, int]:
    return {"control": 1}


def worker_resources(slots: int, *, edge: bool = False) -> Mapping[str, int]:
    """Slots of the node's own kind only, so that agents use or start an edge node only if they ask for one."""
    return {"edge_slots" if edge else "agent_slots": slots}


def node_types(spec: ClusterSpec) -> dict[str, tuple[str, int, int, Mapping[str, int]]]:
    """The kinds of workers: machine type, least, most, resources. `edge` only where the cluster may have edge nodes."""
    workers, edge = spec.workers, spec.edge
    found = {"agents": (workers.type, workers.min, workers.max, worker_resources(workers.slots))}
    if edge.max:
        found["edge"] = (edge.type, edge.min, edge.max, worker_resources(edge.slots, edge=True))
    return found
