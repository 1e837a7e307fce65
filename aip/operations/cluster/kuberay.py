"""Builds manifests for KubeRay (ray.io/v1): a cluster, a cluster with an open gateway, and a job that runs one plan.

The operator makes Ray's start commands from `rayStartParams` and `resources`, and has its own TLS (`tlsOptions`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...errors import UsageError
from ...storage.settings import VERSION
from . import node
from .spec import ClusterSpec

KINDS = ("cluster", "service", "job", "secret")
RAY = "2.61.0"  # Must match the image's Ray version, since the operator's commands depend on it.
HOME = "/var/lib/aip"
BROUGHT = "/run/aip"  # Where the pod mounts the Secrets with the keys and secrets that a restore needs.
GATEWAY_PORT = 8000
GRACE_S = 60  # The time from SIGTERM to SIGKILL.
# The part of `GRACE_S` in which a worker's agents move to other nodes. The rest is for Ray to shut down.
DRAIN_S = 45
NOTES = {
    "stringData": "Ray's token, and Redis's password where there is one. Empty as written: Ray then refuses to start.\n"
    "  kubectl create secret generic NAME --from-literal=auth_token=$(openssl rand -hex 32)",
}

Json = dict[str, Any]


def documents(spec: ClusterSpec, kind: str) -> tuple[str, tuple[Mapping[str, Any], ...]]:
    """Return the header comment and the YAML documents for a kind of manifest."""
    build = {"cluster": _cluster, "service": _service, "job": _job, "secret": _secret}.get(kind)
    if build is None:
        raise UsageError(
            f"there is no manifest of the kind {kind!r}", hint=f"the kinds are {', '.join(KINDS)}"
        )
    purpose, manifests = build(spec)
    if spec.tls and kind != "secret":
        purpose += " TLS between its nodes needs cert-manager, and the operator's --feature-gates=RayClusterMTLS=true."
    return f"{purpose} Written by `aip cluster render`: change cluster.yaml, not this.", manifests


def _cluster(spec: ClusterSpec) -> tuple[str, tuple[Json, ...]]:
    about = f"Cluster {spec.name}: a platform that stays, for KubeRay 1.7."
    return about, (_home(spec), _resource("RayCluster", spec.name, _spec(spec)))


def _service(spec: ClusterSpec) -> tuple[str, tuple[Json, ...]]:
    # RayService is avoided: it upgrades by starting a second cluster, which would be a second writer of the journals.
    about = f"Cluster {spec.name} with its gateway open at port {GATEWAY_PORT} behind an Ingress that ends TLS, for KubeRay 1.7."
    head = {"ray.io/cluster": spec.name, "ray.io/node-type": "head"}
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": _metadata(f"{spec.name}-gateway"),
        "spec": {"selector": head, "ports": [{"name": "http", "port": 80, "targetPort": GATEWAY_PORT}]},
    }
    return about, (_home(spec), _resource("RayCluster", spec.name, _spec(spec, gateway=True)), service)


def _job(spec: ClusterSpec) -> tuple[str, tuple[Json, ...]]:
    about = "One plan on a cluster of its own, which ends with it, for KubeRay 1.7."
    if spec.replicas > 1:
        raise UsageError(
            "a job cannot have replicas, since they would end with its cluster", hint="leave out `replicas`"
        )
    job = {
        "entrypoint": "aip submit /opt/aip/examples/hello/plan.yaml",
        # Submitting to Ray's job server needs no extra pod, and keeps Ray's token inside the cluster.
        "submissionMode": "HTTPMode",
        "shutdownAfterJobFinishes": True,
        "ttlSecondsAfterFinished": 600,
        # Do not retry the job: a failed run should resume from its journal, but a second job would start over.
        "backoffLimit": 0,
        "rayClusterSpec": _spec(spec),
    }
    return about, (_home(spec), _resource("RayJob", f"{spec.name}-hello", job))


def _secret(spec: ClusterSpec) -> tuple[str, tuple[Json, ...]]:
    data = {"auth_token": "", **({"redis_password": ""} if spec.redis else {})}
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": _metadata(_secret_name(spec)),
        "type": "Opaque",
        "stringData": data,
    }
    return f"Secrets of cluster {spec.name}.", (secret,)


def _secret_name(spec: ClusterSpec) -> str:
    return f"{spec.name}-ray"


def _metadata(name: str) -> Json:
    return {"name": name, "labels": {"app.kubernetes.io/name": "aip", "app.kubernetes.io/version": VERSION}}


def _resource(kind: str, name: str, spec: Json) -> Json:
    return {"apiVersion": "ray.io/v1", "kind": kind, "metadata": _metadata(name), "spec": spec}


def _home(spec: ClusterSpec) -> Json:
    """Return the volume claim for the data directory, which outlives the head's pod."""
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": _metadata(f"{spec.name}-home"),
        "spec": {
            "accessModes": ["ReadWriteOncePod"],  # The journals have one writer.
            "resources": {"requests": {"storage": f"{spec.head.disk_gb}Gi"}},
        },
    }


def _spec(spec: ClusterSpec, *, gateway: bool = False) -> Json:
    cluster: Json = {
        "rayVersion": RAY,
        "authOptions": {"mode": "token", "secretName": _secret_name(spec)},
        "enableInTreeAutoscaling": True,
        "autoscalerOptions": {"version": "v2", "idleTimeoutSeconds": round(spec.idle_minutes * 60)},
    }
    if spec.tls:
        cluster["tlsOptions"] = {"enabled": True}
    if spec.redis:
        password = {"secretKeyRef": {"name": _secret_name(spec), "key": "redis_password"}}
        cluster["gcsFaultToleranceOptions"] = {
            "redisAddress": spec.redis,
            "redisPassword": {"valueFrom": password},
            "externalStorageNamespace": spec.name,
        }
    head, groups = _head(spec, gateway), _groups(spec)
    if spec.replicas > 1:
        for group in (head, groups[0]):
            _mount(group, "replicas", f"{HOME}.nodes", {"emptyDir": {}})
            group["template"]["spec"]["topologySpreadConstraints"] = [_spread(spec)]
        for name in ("keys", "secrets"):
            _mount(
                head,
                name,
                f"{BROUGHT}/{name}",
                {"secret": {"secretName": f"{spec.name}-{name}", "optional": True}},
            )
    return cluster | {"headGroupSpec": head, "workerGroupSpecs": groups}


def _mount(group: Json, name: str, path: str, source: Json) -> None:
    pod = group["template"]["spec"]
    pod.setdefault("volumes", []).append({"name": name, **source})
    pod["containers"][0].setdefault("volumeMounts", []).append({"name": name, "mountPath": path})


def _spread(spec: ClusterSpec) -> Json:
    """Return a constraint that spreads pods over machines, since replicas on one machine would be lost together."""
    return {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": {"ray.io/cluster": spec.name}},
    }


def _head(spec: ClusterSpec, gateway: bool) -> Json:
    container = _container(spec, "ray-head", cpu="2", memory="8Gi")
    container |= {
        "ports": [
            {"name": "gcs", "containerPort": node.PORT},
            {"name": "dashboard", "containerPort": node.DASHBOARD_PORT},
            *([{"name": "gateway", "containerPort": GATEWAY_PORT}] if gateway else []),
        ],
        "volumeMounts": [{"name": "home", "mountPath": HOME}],
        # The pod is ready once postStart has started the platform. preStop gives runs and agents time to save their state.
        "lifecycle": {
            "postStart": _exec(_start(spec, _GATEWAY_UP if gateway else "")),
            "preStop": _exec("aip down"),
        },
    }
    if gateway:
        ask = {"path": "/v1/ready", "port": GATEWAY_PORT}
        container["readinessProbe"] = {"httpGet": ask, "periodSeconds": 5, "timeoutSeconds": 2}
    pod = {
        "terminationGracePeriodSeconds": GRACE_S,
        # Without this policy, the kubelet would make every file, including keys, group-accessible whenever a pod starts.
        "securityContext": {"fsGroup": 1000, "fsGroupChangePolicy": "OnRootMismatch"},
        "containers": [container],
        "volumes": [{"name": "home", "persistentVolumeClaim": {"claimName": f"{spec.name}-home"}}],
    }
    return {
        "rayStartParams": {"dashboard-host": "0.0.0.0"},  # noqa: S104  # Only the pod's own network.
        # CPU is set here and not as `num-cpus`, because the operator rejects a group with resources in both places.
        "resources": {"CPU": "0", **{name: str(amount) for name, amount in node.head_resources().items()}},
        "template": {"spec": pod},
    }


_UP = f"until (exec 3<>/dev/tcp/127.0.0.1/{node.PORT}) 2>/dev/null; do sleep 1; done; aip up --address 127.0.0.1:{node.PORT}"


_GATEWAY_UP = f" && aip gateway up --host 0.0.0.0 --port {GATEWAY_PORT} --replicas 3 --behind-tls-proxy"


# Copy the mounted keys and secrets into the data directory if it has no state yet. They cannot be used in place, since a
# Secret's files are read-only and readable by the pod's whole group.
_BRING = (
    f"for file in {BROUGHT}/*/*; do name=${{file#{BROUGHT}/}}; "
    "case $name in keys/effects.key|keys/issuer.pem|keys/identity.pem) name=platform/${name#*/};; esac; "
    f'[ ! -f "$file" ] || [ -d {HOME}/state ] || {{ mkdir -p -m 700 "{HOME}/${{name%/*}}"; '
    f'install -m 600 "$file" "{HOME}/$name"; }}; done'
)


def _start(spec: ClusterSpec, then: str) -> str:
    """Return the command that starts the platform on the head, followed by `then`.

    With replicas, the command must wait for worker nodes and keys, so it runs in the background.
    """
    if spec.replicas == 1:
        return f"{_UP}{then}"
    up = f"{_UP} --replicas {spec.replicas} --restore-if-lost"
    return f"(until {_BRING}; {up}; do sleep 10; done{then}) </dev/null >/proc/1/fd/1 2>&1 &"


def _exec(command: str) -> Json:
    return {"exec": {"command": ["bash", "-c", command]}}


def _worker(spec: ClusterSpec) -> Json:
    container = _container(spec, "ray-worker", cpu="4", memory="8Gi")
    # Ray notifies the platform that the pod is ending, and waits this long for agents to be checkpointed and moved.
    container["env"].append({"name": "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S", "value": str(DRAIN_S)})
    return container


def _groups(spec: ClusterSpec) -> list[Json]:
    return [
        {
            "groupName": name,
            "replicas": least,
            "minReplicas": least,
            "maxReplicas": most,
            "rayStartParams": {},
            "resources": {resource: str(amount) for resource, amount in resources.items()},
            "template": {
                "spec": {
                    "terminationGracePeriodSeconds": GRACE_S,
                    "containers": [_worker(spec)],
                    **({"nodeSelector": {"aip.io/zone": "edge"}} if "edge_slots" in resources else {}),
                }
            },
        }
        for name, (_, least, most, resources) in node.node_types(spec).items()
    ]


def _container(spec: ClusterSpec, name: str, *, cpu: str, memory: str) -> Json:
    size = {"cpu": cpu, "memory": memory}
    profile = (
        {"type": "Localhost", "localhostProfile": spec.seccomp} if spec.seccomp else {"type": "Unconfined"}
    )
    environment = {
        "AIP_HOME": HOME,
        **node.NO_REPORTS,
        **node.SILENCE,
        **node.OPEN_METRICS,
        **node.ENDED_KEPT,
    }
    return {
        "name": name,
        "image": spec.image,
        "imagePullPolicy": "IfNotPresent",  # The tag `latest` implies `Always`, which ignores imported images.
        "env": [{"name": variable, "value": value} for variable, value in environment.items()],
        "resources": {"requests": size, "limits": {"memory": memory}},
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            # Sandboxes for untrusted code need system calls that `RuntimeDefault` forbids.
            "seccompProfile": profile,
            "appArmorProfile": {"type": "Unconfined"},
        },
    }
