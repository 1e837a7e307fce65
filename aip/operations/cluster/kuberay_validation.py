"""Checks the validation rules that KubeRay's operator applies beyond its schema.

The API server accepts a resource that breaks such a rule: `kubectl apply` prints "created", and nothing starts. The operator
only adds a warning to the resource's events. The rules follow `ray-operator/controllers/ray/utils/validation.go`, release 1.7.0
(Apache-2.0), in the same order. They apply to the resource with its definition's defaults filled in, as the operator receives
it. All broken rules are reported, not only the first.

Some fields need a feature gate of the operator. The arguments of its Deployment show which are on; the default is that of the
release.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import yaml

Json = Mapping[str, Any]
Gates = Collection[str]

# The feature gates that release 1.7.0 enables by default (ray-operator/pkg/features/features.go).
GATES = frozenset(
    {
        "RayClusterStatusConditions",
        "RayJobDeletionPolicy",
        "RayMultiHostIndexing",
        "RayServiceIncrementalUpgrade",
    }
)

CLUSTER_NAME_MAX = 53  # A Service name has at most 63 characters, and the operator appends up to 10.
# The operator adds a suffix to name a RayJob's or RayService's cluster.
OWNER_NAME_MAX = CLUSTER_NAME_MAX - 6
CRON_NAME_MAX = OWNER_NAME_MAX - 11
REPLICAS_MAX = 2**31 - 1

FT_ENABLED = "ray.io/ft-enabled"
STORAGE_NAMESPACE = "ray.io/external-storage-namespace"
INITIALIZING_TIMEOUT = "ray.io/initializing-timeout"
AUTOSCALER_V2 = "RAY_enable_autoscaler_v2"
AUTOSCALER_COMMAND = "KUBERAY_GEN_AUTOSCALER_START_CMD"
COLLECTOR = "ray-history-collector"
TLS_VARIABLES = ("RAY_USE_TLS", "RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT")
TLS_VOLUME, TLS_FOLDER = "ray-tls", "/etc/ray/tls"
GCS_VOLUME, GCS_FOLDER = "gcs-storage", "/data/gcs"
MANAGERS = ("ray.io/kuberay-operator", "kueue.x-k8s.io/multikueue")

# These name patterns follow Kubernetes' own, in k8s.io/apimachinery/pkg/util/validation.
_LABEL_1035 = re.compile(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?")
_LABEL_1123 = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_NAME = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
_SUBDOMAIN = re.compile(r"(?=.{1,253}$)[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
# Like Kubernetes' ParseGeneric, this ignores text after the version.
_VERSION = re.compile(r"\s*v?(\d+)\.(\d+)")


def problems(document: Json, gates: Gates = GATES) -> Iterator[str]:
    """Yield the reasons why the operator would reject a ray.io resource that is valid by its schema."""
    rules = {"RayCluster": _cluster, "RayJob": _job, "RayService": _service, "RayCronJob": _cron_job}.get(
        str(document.get("kind"))
    )
    if rules is not None:
        yield from rules(_without_nulls(document), gates)


def gates_of(deployment: Json) -> Gates:
    """Return the feature gates that an operator's Deployment enables."""
    gates = set(GATES)
    for container in _items(deployment, "spec", "template", "spec", "containers"):
        for argument in [*(container.get("command") or ()), *(container.get("args") or ())]:
            flag, _, settings = str(argument).partition("=")
            for setting in settings.split(",") if flag.lstrip("-") == "feature-gates" else ():
                gate, _, value = setting.strip().partition("=")
                (gates.add if value.lower() in ("true", "t", "1") else gates.discard)(gate)
    return gates


# The four kinds ---------------------------------------------------------------------------------------------------------


def _cluster(document: Json, gates: Gates) -> Iterator[str]:
    yield from _named(document, CLUSTER_NAME_MAX)
    spec, annotations = _part(document, "spec"), _part(document, "metadata", "annotations")
    yield from _managed(spec, "spec")
    yield from _cluster_spec(spec, annotations, gates, "spec")
    owner = _part(document, "metadata", "labels").get("ray.io/originated-from-crd")
    if owner in ("RayJob", "RayService"):
        yield from _owned(spec, "spec", owner)


def _job(document: Json, gates: Gates) -> Iterator[str]:
    yield from _named(document, OWNER_NAME_MAX)
    yield from _job_spec(_part(document, "spec"), _part(document, "metadata", "annotations"), gates, "spec")


def _service(document: Json, gates: Gates) -> Iterator[str]:
    yield from _named(document, OWNER_NAME_MAX)
    spec, annotations = _part(document, "spec"), _part(document, "metadata", "annotations")
    timeout = annotations.get(INITIALIZING_TIMEOUT)
    if timeout and not (_is_positive_duration(str(timeout)) or re.fullmatch(r"0*[1-9][0-9]*", str(timeout))):
        yield f"metadata.annotations: {INITIALIZING_TIMEOUT} is {timeout!r}, not a time such as 5m or 300"
    yield from _managed(spec, "spec")
    where = "spec.rayClusterConfig"
    cluster = _part(spec, "rayClusterConfig")
    if _part(cluster, "authOptions").get("enableK8sTokenAuth"):
        yield f"{where}.authOptions: a RayService cannot have enableK8sTokenAuth"
    yield from _cluster_spec(cluster, annotations, gates, where)
    yield from _owned(cluster, where, "RayService")
    if _part(cluster, "headGroupSpec", "headService", "metadata").get("name"):
        yield f"{where}.headGroupSpec.headService: its name is the operator's to give"
    strategy = _part(spec, "upgradeStrategy")
    kinds = ("NewClusterWithIncrementalUpgrade", "NewCluster", "None")
    if strategy.get("type", kinds[0]) not in kinds:
        yield f"spec.upgradeStrategy.type: it is {', '.join(kinds)}"
    if _number(spec, "rayClusterDeletionDelaySeconds") < 0:
        yield "spec.rayClusterDeletionDelaySeconds: less than 0"
    if strategy.get("type") == kinds[0] and "RayServiceIncrementalUpgrade" in gates:
        yield from _upgrade_options(strategy, cluster)


def _cron_job(document: Json, gates: Gates) -> Iterator[str]:
    if len(str(_part(document, "metadata").get("name", ""))) > CRON_NAME_MAX:
        yield f"metadata.name: more than {CRON_NAME_MAX} characters"
    spec = _part(document, "spec")
    schedule, zone = str(spec.get("schedule", "")), spec.get("timeZone")
    if "TZ" in schedule:
        yield "spec.schedule: a time zone belongs in spec.timeZone"
    elif not _is_cron(schedule):
        yield f"spec.schedule: {schedule!r} is not five fields of cron, nor one such as @hourly"
    if zone is not None and not _is_zone(str(zone)):
        yield f"spec.timeZone: there is no time zone {zone!r}"
    yield from _job_spec(_part(spec, "jobTemplate"), {}, gates, "spec.jobTemplate")


# A cluster --------------------------------------------------------------------------------------------------------------


def _cluster_spec(spec: Json, annotations: Json, gates: Gates, where: str) -> Iterator[str]:
    head, workers = _part(spec, "headGroupSpec"), _items(spec, "workerGroupSpecs")
    scales = bool(spec.get("enableInTreeAutoscaling"))
    v2 = _part(spec, "autoscalerOptions").get("version") == "v2"
    yield from _group(head, f"{where}.headGroupSpec")
    for number, worker in enumerate(workers):
        place = f"{where}.workerGroupSpecs.{number}"
        yield from _group(worker, place)
        yield from _worker(worker, spec, v2=v2 or _is_on(head, AUTOSCALER_V2), where=place)
        if worker.get("suspend") and (scales or "RayJobDeletionPolicy" not in gates):
            why = "not with enableInTreeAutoscaling" if scales else _needs("RayJobDeletionPolicy")
            yield f"{place}.suspend: {why}"
    yield from _fault_tolerance(spec, annotations, gates, where)
    yield from _autoscaler(spec, scales=scales, v2=v2, where=where)
    yield from _history(spec, gates, where)
    yield from _auth(spec, where)
    yield from _network(spec, gates, where)
    yield from _tls(spec, gates, where)


def _group(group: Json, where: str) -> Iterator[str]:
    if not _containers(group):
        yield f"{where}.template.spec.containers: there is none"
    started, resources = _part(group, "rayStartParams"), _part(group, "resources")
    twice = [name for name in ("num-cpus", "num-gpus", "memory", "resources") if started.get(name)]
    if twice and resources:
        names = ", ".join(twice)
        yield f"{where}: {names} in rayStartParams, and resources as well; write it as resources, with `CPU: '0'` for num-cpus: 0"
    if "labels" in started:
        yield f"{where}.rayStartParams: labels belong in the group's own field `labels`"
    for key, value in _part(group, "labels").items():
        prefix, slash, name = str(key).rpartition("/")
        if not _NAME.fullmatch(name) or (slash and not _SUBDOMAIN.fullmatch(prefix)):
            yield f"{where}.labels: {key!r} is no name of a label"
        if value and not _NAME.fullmatch(str(value)):
            yield f"{where}.labels: {value!r} is no value of a label"


def _worker(worker: Json, spec: Json, *, v2: bool, where: str) -> Iterator[str]:
    least, most = _number(worker, "minReplicas"), _number(worker, "maxReplicas", REPLICAS_MAX)
    if least < 0 or most < 0 or least > most:
        yield f"{where}: minReplicas is {least} and maxReplicas is {most}"
    if "idleTimeoutSeconds" in worker:
        if _number(worker, "idleTimeoutSeconds") < 0:
            yield f"{where}.idleTimeoutSeconds: less than 0"
        elif not v2:
            yield f"{where}.idleTimeoutSeconds: needs autoscalerOptions.version v2"
    if _number(worker, "priority"):
        if _version(spec) < (2, 56):
            yield f"{where}.priority: needs a rayVersion of 2.56.0 or later"
        elif not v2:
            yield f"{where}.priority: needs autoscalerOptions.version v2"


def _fault_tolerance(spec: Json, annotations: Json, gates: Gates, where: str) -> Iterator[str]:
    head, has_options = _part(spec, "headGroupSpec"), "gcsFaultToleranceOptions" in spec
    started, variables = _part(head, "rayStartParams"), _variables(_containers(head)[:1])
    options = f"{where}.gcsFaultToleranceOptions"
    if has_options and annotations.get(FT_ENABLED):
        yield f"{options}: the annotation {FT_ENABLED} is set as well; keep the options"
    by_annotation = str(annotations.get(FT_ENABLED)).lower() == "true"
    if "RAY_REDIS_ADDRESS" in variables and (has_options or not by_annotation):
        yield f"{where}.headGroupSpec: RAY_REDIS_ADDRESS belongs in gcsFaultToleranceOptions.redisAddress"
    if has_options:
        if started.get("redis-password") or "REDIS_PASSWORD" in variables:
            yield f"{where}.headGroupSpec: the password of Redis belongs in gcsFaultToleranceOptions.redisPassword"
        if annotations.get(STORAGE_NAMESPACE):
            yield f"{options}: the annotation {STORAGE_NAMESPACE} belongs in externalStorageNamespace"
        yield from _storage(_part(spec, "gcsFaultToleranceOptions"), head, gates, options)
    if started.get("redis-username") or "REDIS_USERNAME" in variables:
        yield f"{where}.headGroupSpec: the user of Redis belongs in gcsFaultToleranceOptions.redisUsername"


def _storage(options: Json, head: Json, gates: Gates, where: str) -> Iterator[str]:
    storage = _part(options, "storage")
    if options.get("backend", "redis") != "rocksdb":
        if "storage" in options:
            yield f"{where}.storage: only for the backend rocksdb"
        return
    if "GCSFaultToleranceEmbeddedStorage" not in gates:
        yield f"{where}.backend: rocksdb {_needs('GCSFaultToleranceEmbeddedStorage')}"
    for name in ("redisAddress", "redisUsername", "redisPassword", "externalStorageNamespace"):
        if options.get(name):
            yield f"{where}.{name}: not for the backend rocksdb"
    if storage.get("claimName") and any(
        storage.get(name) for name in ("size", "storageClassName", "accessModes")
    ):
        yield f"{where}.storage: a claimName has its own size, storageClassName and accessModes"
    if {"RAY_gcs_storage", "RAY_gcs_storage_path"} & _variables(_containers(head)[:1]):
        yield f"{where}: RAY_gcs_storage and RAY_gcs_storage_path are the operator's to set"
    volumes = {volume.get("name") for volume in _items(head, "template", "spec", "volumes")}
    if GCS_VOLUME in volumes or _mounts(_containers(head)[:1], GCS_VOLUME, GCS_FOLDER):
        yield f"{where}: the volume {GCS_VOLUME} and the folder {GCS_FOLDER} are the operator's"


def _autoscaler(spec: Json, *, scales: bool, v2: bool, where: str) -> Iterator[str]:
    head, options = _part(spec, "headGroupSpec"), _part(spec, "autoscalerOptions")
    if not scales and _is_on(head, AUTOSCALER_V2):
        yield f"{where}.headGroupSpec: {AUTOSCALER_V2} is set, and enableInTreeAutoscaling is not"
    if scales and options.get("version") and AUTOSCALER_V2 in _variables(_containers(head)[:1]):
        yield f"{where}.headGroupSpec: {AUTOSCALER_V2} is set, and autoscalerOptions.version as well; keep the version"
    if scales and v2:
        groups = [("headGroupSpec", head)]
        groups += [
            (f"workerGroupSpecs.{n}", group) for n, group in enumerate(_items(spec, "workerGroupSpecs"))
        ]
        for name, group in groups:
            if _restarts(group):
                yield f"{where}.{name}.template.spec.restartPolicy: only Never with version v2 of the autoscaler"
    if _number(options, "idleTimeoutSeconds") < 0:
        yield f"{where}.autoscalerOptions.idleTimeoutSeconds: less than 0"
    if AUTOSCALER_COMMAND in _variables([options]):
        yield f"{where}.autoscalerOptions.env: {AUTOSCALER_COMMAND} is the operator's to set"


def _history(spec: Json, gates: Gates, where: str) -> Iterator[str]:
    if "historyServerOptions" not in spec:
        return
    place = f"{where}.historyServerOptions"
    if "RayClusterHistoryServer" not in gates:
        yield f"{place}: {_needs('RayClusterHistoryServer')}"
    collector = _part(spec, "historyServerOptions", "collectorOptions")
    if not collector.get("image"):
        yield f"{place}.collectorOptions.image: missing"
    values = {env.get("name"): env.get("value") or env.get("valueFrom") for env in _items(collector, "env")}
    reserved = (
        "POD_IP",
        "FQ_RAY_IP",
        "RAY_CLUSTER_NAME",
        "RAY_CLUSTER_NAMESPACE",
        "RAY_ROLE",
        "OWNER_KIND",
        "OWNER_NAME",
        "EVENTS_PORT",
    )
    for name in (name for name in reserved if name in values):
        yield f"{place}.collectorOptions.env: {name} is the operator's to set"
    backend = values.get("STORAGE_BACKEND")
    if not isinstance(backend, str):
        yield f"{place}.collectorOptions.env: STORAGE_BACKEND is missing, or no plain text"
    else:
        for name in _storage_variables(backend.upper(), values):
            yield f"{place}.collectorOptions.env: {name} is missing for the backend {backend}"
    for group in (_part(spec, "headGroupSpec"), *_items(spec, "workerGroupSpecs")):
        if any(container.get("name") == COLLECTOR for container in _containers(group)):
            yield f"{place}: the operator adds the container {COLLECTOR}, and a group has one already"


def _storage_variables(backend: str, values: Mapping[Any, Any]) -> Iterator[str]:
    """Yield the variables that a storage backend requires and that are missing."""
    needed = {
        "GCS": ("GCS_BUCKET",),
        "S3": ("S3_REGION",),
        "ALIYUNOSS": ("OSS_BUCKET", "OSS_ENDPOINT", "OSS_REGION"),
    }.get(backend, ())
    if backend == "AZUREBLOB":
        secret, account = "AZURE_STORAGE_CONNECTION_STRING", "AZURE_STORAGE_ACCOUNT_URL"
        mode = str(values.get("AZURE_STORAGE_AUTH_MODE") or "").strip().lower()
        by_mode = {"connection_string": secret, "workload_identity": account, "default": account}
        needed = (by_mode.get(mode, account if values.get(account) else secret),)
    yield from (name for name in needed if not values.get(name))


def _auth(spec: Json, where: str) -> Iterator[str]:
    options = _part(spec, "authOptions")
    by_kubernetes = bool(options.get("enableK8sTokenAuth"))
    if options.get("mode") != "token":
        if by_kubernetes:
            yield f"{where}.authOptions: enableK8sTokenAuth needs mode token"
        return
    least = (2, 55) if by_kubernetes else (2, 52)
    if _version(spec) < least:
        yield f"{where}.rayVersion: it must be said, and be {least[0]}.{least[1]}.0 or later for these authOptions"
    if by_kubernetes and options.get("secretName"):
        yield f"{where}.authOptions: enableK8sTokenAuth, and secretName as well"


def _network(spec: Json, gates: Gates, where: str) -> Iterator[str]:
    if "networkPolicy" not in spec:
        return
    policy, place = _part(spec, "networkPolicy"), f"{where}.networkPolicy"
    if "RayClusterNetworkPolicy" not in gates:
        yield f"{place}: {_needs('RayClusterNetworkPolicy')}"
    free = {"DenyAllEgress": "ingressRules", "DenyAllIngress": "egressRules"}.get(str(policy.get("mode")))
    named = _items(policy, "workerGroups")
    for part in (_part(policy, "head"), _part(policy, "worker"), *named):
        if free and part.get(free):
            yield f"{place}: {free} with mode {policy['mode']}, which restricts none of that"
    groups = {str(worker.get("groupName")) for worker in _items(spec, "workerGroupSpecs")}
    for group in sorted(groups):
        if not _LABEL_1123.fullmatch(group):
            yield f"{place}: with it the name of a worker group is a DNS label (RFC 1123), and {group!r} is not"
    for name in sorted({str(entry.get("groupName")) for entry in named} - groups):
        yield f"{place}.workerGroups: there is no worker group {name!r}"


def _tls(spec: Json, gates: Gates, where: str) -> Iterator[str]:
    if "tlsOptions" not in spec:
        return
    if "RayClusterMTLS" not in gates:
        yield f"{where}.tlsOptions: {_needs('RayClusterMTLS')}"
    if not _part(spec, "tlsOptions").get("enabled"):
        return
    places = [("headGroupSpec", _containers(_part(spec, "headGroupSpec"))[:1])]
    places += [
        (f"workerGroupSpecs.{n}", _containers(group)[:1])
        for n, group in enumerate(_items(spec, "workerGroupSpecs"))
    ]
    places.append(("autoscalerOptions", [_part(spec, "autoscalerOptions")]))
    for name, containers in places:
        if set(TLS_VARIABLES) & _variables(containers) or _mounts(containers, TLS_VOLUME, TLS_FOLDER):
            yield f"{where}.{name}: with tlsOptions RAY_USE_TLS, RAY_TLS_… and the folder {TLS_FOLDER} are the operator's"


# Jobs and services ------------------------------------------------------------------------------------------------------


def _job_spec(spec: Json, annotations: Json, gates: Gates, where: str) -> Iterator[str]:
    selector, cluster = _part(spec, "clusterSelector"), _part(spec, "rayClusterSpec")
    mode, ends = spec.get("submissionMode", "K8sJobMode"), bool(spec.get("shutdownAfterJobFinishes"))
    yield from _managed(spec, where)
    if spec.get("suspend") and (not ends or selector):
        yield f"{where}.suspend: needs shutdownAfterJobFinishes, and no clusterSelector"
    if _number(spec, "ttlSecondsAfterFinished") < 0 or (
        _number(spec, "ttlSecondsAfterFinished") and not ends
    ):
        yield f"{where}.ttlSecondsAfterFinished: not less than 0, and only with shutdownAfterJobFinishes"
    if "deletionStrategy" in spec:
        yield from _deletion(spec, gates, where)
    if not cluster and not selector:
        yield f"{where}: there is neither a rayClusterSpec nor a clusterSelector"
    if selector and not selector.get("ray.io/cluster"):
        yield f"{where}.clusterSelector: it names no cluster as ray.io/cluster"
    if selector and mode == "SidecarMode":
        yield f"{where}.clusterSelector: not with submissionMode SidecarMode"
    retries = _number(spec, "backoffLimit")
    if retries < 0 or (retries and (selector or mode == "InteractiveMode")):
        yield f"{where}.backoffLimit: not less than 0, and 0 with a clusterSelector or in InteractiveMode"
    if mode == "SidecarMode":
        for name in ("submitterPodTemplate", "submitterConfig"):
            if name in spec:
                yield f"{where}.{name}: not with submissionMode SidecarMode"
        if _restarts(_part(cluster, "headGroupSpec")):
            yield f"{where}.rayClusterSpec.headGroupSpec: its restartPolicy is Never in SidecarMode"
    if cluster:
        if _part(cluster, "authOptions").get("enableK8sTokenAuth"):
            yield f"{where}.rayClusterSpec.authOptions: a RayJob cannot have enableK8sTokenAuth"
        yield from _cluster_spec(cluster, annotations, gates, f"{where}.rayClusterSpec")
        yield from _owned(cluster, f"{where}.rayClusterSpec", "RayJob")
    if not _is_mapping(str(spec.get("runtimeEnvYAML", ""))):
        yield f"{where}.runtimeEnvYAML: not a mapping in YAML"
    for name in ("activeDeadlineSeconds", "preRunningDeadlineSeconds"):
        if _number(spec, name, 1) <= 0:
            yield f"{where}.{name}: not more than 0"


def _deletion(spec: Json, gates: Gates, where: str) -> Iterator[str]:
    strategy, place = _part(spec, "deletionStrategy"), f"{where}.deletionStrategy"
    rules, outcomes = _items(strategy, "deletionRules"), ("onSuccess", "onFailure")
    ends = bool(spec.get("shutdownAfterJobFinishes"))
    scales = _part(spec, "rayClusterSpec").get("enableInTreeAutoscaling")
    if "RayJobDeletionPolicy" not in gates:
        yield f"{place}: {_needs('RayJobDeletionPolicy')}"
    if rules and (ends or any(name in strategy for name in outcomes)):
        yield f"{place}.deletionRules: not beside shutdownAfterJobFinishes, onSuccess or onFailure"
    if not rules and not all(_part(strategy, name).get("policy") for name in outcomes):
        yield f"{place}: either deletionRules, or a policy for onSuccess and one for onFailure"
    policies = [rule.get("policy") for rule in rules] or [
        _part(strategy, name).get("policy") for name in outcomes
    ]
    if spec.get("clusterSelector") and {"DeleteCluster", "DeleteWorkers"} & set(policies):
        yield f"{place}: a cluster that a clusterSelector found is not the job's to delete"
    if scales and "DeleteWorkers" in policies:
        yield f"{place}: DeleteWorkers does not go with enableInTreeAutoscaling"
    if ends and not rules and "DeleteNone" in policies:
        yield f"{place}: DeleteNone, and shutdownAfterJobFinishes"
    yield from _deletion_rules(rules, place)


def _deletion_rules(rules: Iterable[Json], where: str) -> Iterator[str]:
    after: dict[tuple[str, str], dict[str, int]] = {}  # Condition -> policy -> seconds.
    for number, rule in enumerate(rules):
        condition = _part(rule, "condition")
        statuses = [
            (name, str(condition[name]))
            for name in ("jobStatus", "jobDeploymentStatus")
            if condition.get(name)
        ]
        seconds, policy = _number(condition, "ttlSeconds"), str(rule.get("policy"))
        if len(statuses) != 1 or seconds < 0:
            yield f"{where}.deletionRules.{number}: either jobStatus or jobDeploymentStatus, and no ttlSeconds below 0"
        elif policy in after.setdefault(statuses[0], {}):
            yield f"{where}.deletionRules.{number}: a second rule for {policy} at {statuses[0][1]}"
        else:
            after[statuses[0]][policy] = seconds
    for (_, status), ttls in after.items():
        order = [
            ttls[policy] for policy in ("DeleteWorkers", "DeleteCluster", "DeleteSelf") if policy in ttls
        ]
        if order != sorted(order):
            yield f"{where}.deletionRules: at {status} ttlSeconds let the cluster go before its workers, or the job before both"


def _upgrade_options(strategy: Json, cluster: Json) -> Iterator[str]:
    where, options = "spec.upgradeStrategy", _part(strategy, "clusterUpgradeOptions")
    if not cluster.get("enableInTreeAutoscaling"):
        yield f"{where}.type: NewClusterWithIncrementalUpgrade needs enableInTreeAutoscaling"
    if not options:
        yield f"{where}.clusterUpgradeOptions: missing"
        return
    surge, step = _number(options, "maxSurgePercent", 100), _number(options, "stepSizePercent", -1)
    if not 0 <= step <= surge <= 100:
        yield f"{where}.clusterUpgradeOptions: stepSizePercent is between 0 and maxSurgePercent, and that is 100 at most"
    if _number(options, "intervalSeconds") <= 0:
        yield f"{where}.clusterUpgradeOptions.intervalSeconds: not more than 0"
    if not options.get("gatewayClassName"):
        yield f"{where}.clusterUpgradeOptions.gatewayClassName: missing"


# Shared rules --------------------------------------------------------------------------------------------------------


def _named(document: Json, most: int) -> Iterator[str]:
    metadata = _part(document, "metadata")
    name = str(metadata.get("name", ""))
    if not name and metadata.get("generateName"):
        return
    if len(name) > most or not _LABEL_1035.fullmatch(name):
        yield f"metadata.name: {name!r} is not a DNS label (RFC 1035) of at most {most} characters"


def _managed(spec: Json, where: str) -> Iterator[str]:
    """Check `managedBy`, as a CEL rule in the resource definitions does."""
    if spec.get("managedBy", MANAGERS[0]) not in MANAGERS:
        yield f"{where}.managedBy: it is {' or '.join(MANAGERS)}"


def _owned(cluster: Json, where: str, owner: str) -> Iterator[str]:
    if _part(cluster, "upgradeStrategy").get("type"):
        yield f"{where}.upgradeStrategy: not in a cluster of a {owner}"


def _restarts(group: Json) -> bool:
    return _part(group, "template", "spec").get("restartPolicy") not in (None, "", "Never")


def _needs(gate: str) -> str:
    return f"needs the operator's feature gate {gate} (--feature-gates={gate}=true)"


def _version(spec: Json) -> tuple[int, int]:
    match = _VERSION.match(str(spec.get("rayVersion", "")))
    return (int(match[1]), int(match[2])) if match else (0, 0)


def _is_positive_duration(text: str) -> bool:
    """Return whether Go's time.ParseDuration accepts the text as a positive duration."""
    parts = re.findall(r"(\d+\.?\d*|\.\d+)(ns|us|µs|μs|ms|s|m|h)", text)
    return "".join(map("".join, parts)) == text.removeprefix("+") and any(
        float(number) > 0 for number, _ in parts
    )


_CRON = (
    (0, 59, ""),
    (0, 23, ""),
    (1, 31, ""),
    (1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    (0, 6, "sun mon tue wed thu fri sat"),
)


def _is_cron(text: str) -> bool:
    """Return whether ParseStandard of github.com/robfig/cron/v3 accepts the text."""
    if text.startswith("@"):
        every = text.removeprefix("@every ")
        named = ("@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly")
        return text in named or (every != text and _is_positive_duration(every))
    fields = text.split()
    return len(fields) == len(_CRON) and all(
        _is_cron_range(part, *bounds)
        for field, bounds in zip(fields, _CRON, strict=True)
        for part in field.split(",")
    )


def _is_cron_range(part: str, low: int, high: int, names: str) -> bool:
    span, slash, step = part.partition("/")
    if slash and not (step.isdecimal() and int(step) > 0):
        return False
    if span in ("*", "?"):
        return True
    numbers = {name: number for number, name in enumerate(names.split(), low)}
    ends = [numbers.get(end.lower(), int(end) if end.isdecimal() else -1) for end in span.split("-")]
    return len(ends) <= 2 and low <= ends[0] <= ends[-1] <= high


def _is_zone(name: str) -> bool:
    try:
        return bool(ZoneInfo(name))
    except ZoneInfoNotFoundError, ValueError, OSError:
        return name == "Local"


def _is_mapping(text: str) -> bool:
    try:
        return isinstance(yaml.safe_load(text) or {}, dict)
    except yaml.YAMLError:
        return False


# The helpers below accept values of any type, since a CustomResourceDefinition may not constrain a field's type.


def _without_nulls(value: Any) -> Any:
    """Remove null values from mappings, as the API server does."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value


def _part(document: Json, *path: str) -> Json:
    for key in path:
        value = document.get(key)
        document = value if isinstance(value, dict) else {}
    return document


def _items(document: Json, *path: str) -> list[Json]:
    value = _part(document, *path[:-1]).get(path[-1])
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _number(document: Json, key: str, default: int = 0) -> int:
    value = document.get(key)
    return value if isinstance(value, int) else default


def _containers(group: Json) -> list[Json]:
    """Return a group's containers, of which the first is Ray's."""
    return _items(group, "template", "spec", "containers")


def _variables(containers: Iterable[Json]) -> set[str]:
    return {str(env.get("name")) for container in containers for env in _items(container, "env")}


def _is_on(group: Json, variable: str) -> bool:
    variables = [env for container in _containers(group)[:1] for env in _items(container, "env")]
    return any(env.get("name") == variable and env.get("value") in ("1", "true") for env in variables)


def _mounts(containers: Iterable[Json], volume: str, folder: str) -> bool:
    mounts = [mount for container in containers for mount in _items(container, "volumeMounts")]
    return any(mount.get("name") == volume or mount.get("mountPath") == folder for mount in mounts)
