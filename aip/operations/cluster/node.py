"""The environment, resources and `ray start` command of a cluster's Ray nodes, for every launcher.

Three rules, each of which prevents a failed cluster start:

- All variables are set in `~/.aip/cluster.env`, which `~/.bashrc` reads. `ray up`, `ray exec` and `ray down` use an ssh
  login shell with no other setup. Without Ray on the PATH, `ray down` would stop nothing and report success.
- A start never runs `ray stop`, which would stop every Ray on the machine. A head that is already up keeps running.
  Its autoscaler reads the new node counts from the configuration file that `ray up` has just copied.
- Each node is told its IP address. Otherwise Ray derives it from the route to 8.8.8.8, or falls back to 127.0.0.1.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from .spec import ClusterSpec

PORT = 6379  # The usual port of Ray's control store, which `ray` and KubeRay expect.
DASHBOARD_PORT = 8265
# The raylet needs 3 files per worker process, so the usual 1,024 allow only about 330 workers.
OPEN_FILES = 65_536
# The size of Ray's object store. By default it takes 30 % of memory, but AIP stores large results on disk.
OBJECT_STORE_BYTES = 512 * 2**20
ORPHAN_S = 20  # How long a worker waits for a lost head if there is no Redis from which the head can recover.
# Make Ray declare a node dead after 4 health checks of 3 s, 2 s apart; its defaults take more than a minute. The node's agents
# restart elsewhere only after that.
SILENCE = {
    "RAY_health_check_timeout_ms": "3000",
    "RAY_health_check_period_ms": "2000",
    "RAY_health_check_failure_threshold": "4",
}
# The first variable alone would leave Ray's requests to its makers and to the clouds' metadata addresses.
NO_REPORTS = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_START_HOOK": "aip.actors.launch.dashboard.keep_private"}
# Serve metrics without authentication, or Prometheus would send Ray's token unencrypted. That token can run code on any node.
OPEN_METRICS = {"RAY_AUTH_SKIP_METRICS": "1"}
# Ray remembers up to 100,000 dead actors and workers by default, and each run adds one. Lower these limits to save memory.
ENDED_KEPT = {
    "RAY_maximum_gcs_destroyed_actor_cached_count": "100",
    "RAY_maximum_gcs_dead_worker_cached_count": "100",
}
_LISTENS = f"(exec 3<>/dev/tcp/127.0.0.1/{PORT}) 2>/dev/null"
# A start that has failed may leave the control store behind, which listens although the head is not up.
_HAS_RAYLET = (
    'grep -qs "(raylet) [^Z]" /proc/[0-9]*/stat || '
    '{ echo "The head listens, but has no raylet. Run ray down, and launch again." >&2; false; }'
)
_FILES = f"ulimit -n {OPEN_FILES} || true"  # This fails if the hard limit is lower, but Ray still starts.
# A shell loop that waits until the raylet exits. `ray start --block` alone hangs forever if the raylet exits cleanly.
_UNTIL_RAYLET_ENDS = (
    'until raylet=$(grep -ls "(raylet) . $! " /proc/[0-9]*/stat) || [ ! -d /proc/$! ]; do sleep 1; done; '
    'while [ -e "$raylet" -a -d /proc/$! ]; do sleep 1; done'
)
IMAGE_ENVIRONMENT = "/opt/aip"  # The Python environment in the image of configs/Dockerfile.
# The folder on each node for Ray's auth token and TLS certificates. `ray up` copies it there with rsync over ssh.
SECRETS = "~/.aip/ray"
REDIS_PASSWORD = "redis_password"  # noqa: S105  # A file in SECRETS, if Redis needs a password.


def environment(spec: ClusterSpec) -> dict[str, str]:
    """Return the environment variables of Ray's processes on a node. `$HOME` is expanded on the node."""
    secrets = SECRETS.replace("~", "$HOME")
    variables = {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": f"{secrets}/token",
        **NO_REPORTS,
        # At Ray's default niceness of 15, any busy program on the host would starve the kill switch's lease.
        "RAY_worker_niceness": "0",
        **SILENCE,
        **OPEN_METRICS,
        **ENDED_KEPT,
    }
    # A login shell reads /etc/profile, which on Debian replaces the PATH that an image has set.
    variables["PATH"] = f"{spec.environment.replace('~', '$HOME') or IMAGE_ENVIRONMENT}/bin:$PATH"
    if spec.tls:
        variables |= {
            "RAY_USE_TLS": "1",
            "RAY_TLS_SERVER_CERT": f"{secrets}/node.crt",
            "RAY_TLS_SERVER_KEY": f"{secrets}/node.key",
            "RAY_TLS_CA_CERT": f"{secrets}/ca.crt",
        }
    if spec.redis:
        variables |= {"RAY_REDIS_ADDRESS": spec.redis, "RAY_external_storage_namespace": spec.name}
    else:
        variables["RAY_gcs_rpc_server_reconnect_timeout_s"] = str(ORPHAN_S)
    return variables


def setup_commands(spec: ClusterSpec) -> list[str]:
    lines = " ".join(f"'export {name}=\"{value}\"'" for name, value in environment(spec).items())
    commands = [
        *spec.setup,
        f"mkdir -p ~/.aip; printf '%s\\n' {lines} >~/.aip/cluster.env",
        "grep -qs aip/cluster.env ~/.bashrc || echo '. ~/.aip/cluster.env' >>~/.bashrc",
    ]
    # gRPC checks a certificate against the address that it dialled, so each node creates its own certificate.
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
        return _unless_up(f"{_FILES}; ray start --head {' '.join(flags)}")
    # Turn off autoscaler v2 for a cluster of existing hosts. In Ray 2.61 it does not see the head node of such a cluster, and
    # so starts no workers.
    address = f"--node-ip-address={spec.hosts.head}"
    resources = f"--resources='{json.dumps(head_resources())}'"
    begin = f"export RAY_enable_autoscaler_v2=0; {_FILES}; ray start --head --num-cpus=0"
    return _unless_up(f"{begin} {address} {resources} {' '.join(flags)}")


def _unless_up(start: str) -> str:
    return f"if {_LISTENS}; then {_HAS_RAYLET}; else {start}; fi"


def worker_start(spec: ClusterSpec) -> str:
    flags = [f"--address=$RAY_HEAD_IP:{PORT}", f"--object-store-memory={OBJECT_STORE_BYTES}"]
    if spec.hosts is None:
        return f"{_FILES}; ray start {' '.join(flags)}"
    # sshd sets SSH_CONNECTION to the client's address and port, then this host's address and port.
    resources = f"export resources='{json.dumps(worker_resources(spec.workers.slots))}' address=$3"
    if spec.hosts.edge:
        edge = json.dumps(worker_resources(spec.edge.slots, edge=True))
        resources += f"; case $3 in {'|'.join(map(str, spec.hosts.edge))}) resources='{edge}';; esac"
    # On an existing host, neither `ray down` nor the autoscaler logs in to stop Ray. So the start command itself kills Ray's
    # remaining processes when the raylet exits.
    start = f'ray start --block --node-ip-address=$address --resources="$resources" {" ".join(flags)}'
    alone = f"setsid bash -c '{start} & {_UNTIL_RAYLET_ENDS}; kill -KILL 0' </dev/null >~/.aip/ray.log 2>&1 &"
    return f"{_FILES}; set -- $SSH_CONNECTION; {resources}; {alone}"


def head_resources() -> Mapping[str, int]:
    return {"control": 1}


def worker_resources(slots: int, *, edge: bool = False) -> Mapping[str, int]:
    """Return the Ray resources of a worker node that has room for `slots` agents.

    An `edge` node has only `edge_slots`, so only agents that request an edge node run on it.
    """
    return {"edge_slots" if edge else "agent_slots": slots}


def node_types(spec: ClusterSpec) -> dict[str, tuple[str, int, int, Mapping[str, int]]]:
    """Return the machine type, minimum, maximum and resources of each worker kind, omitting `edge` if its maximum is 0."""
    workers, edge = spec.workers, spec.edge
    types = {"agents": (workers.type, workers.min, workers.max, worker_resources(workers.slots))}
    if edge.max:
        types["edge"] = (edge.type, edge.min, edge.max, worker_resources(edge.slots, edge=True))
    return types
