"""Rules of KubeRay's operator beyond its schema.

Each case names the function that refuses it in `ray-operator/controllers/ray/utils/validation.go` of KubeRay 1.7.0
(github.com/ray-project/kuberay); many are cases of the `validation_test.go` beside it.
"""

from __future__ import annotations

import re
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.operations.cluster.kuberay_validation import GATES, gates_of, problems

POD = {"spec": {"containers": [{"name": "ray", "image": "ray"}]}}
WORKER = {"groupName": "small", "rayStartParams": {}, "template": POD}
SPEC = {
    "rayVersion": "2.60.0",
    "headGroupSpec": {"rayStartParams": {}, "template": POD},
    "workerGroupSpecs": [WORKER],
}
KINDS: dict[str, dict[str, Any]] = {
    "RayCluster": SPEC,
    "RayJob": {"rayClusterSpec": SPEC},
    "RayService": {"rayClusterConfig": SPEC},
    "RayCronJob": {"schedule": "0 5 * * mon-fri", "jobTemplate": {"rayClusterSpec": SPEC}},
}
HEAD, ENV = "spec.headGroupSpec", "spec.headGroupSpec.template.spec.containers.0.env"
FIRST = "spec.workerGroupSpecs.0"
AUTOSCALED = {"spec.enableInTreeAutoscaling": True, "spec.autoscalerOptions": {"version": "v2"}}
ROCKSDB = "spec.gcsFaultToleranceOptions.backend"
NETWORK, TLS, HISTORY = "spec.networkPolicy", "spec.tlsOptions", "spec.historyServerOptions.collectorOptions"
INCREMENTAL = "spec.upgradeStrategy"
ALL_GATES = GATES | {
    "RayClusterNetworkPolicy",
    "RayClusterMTLS",
    "RayClusterHistoryServer",
    "GCSFaultToleranceEmbeddedStorage",
}

Changes = dict[str, Any]


def resource(kind: str, changes: Changes) -> dict[str, Any]:
    """A good one of its kind with these fields set, by their paths."""
    made: dict[str, Any] = {"kind": kind, "metadata": {"name": "aip"}, "spec": deepcopy(KINDS[kind])}
    for path, value in changes.items():
        *outer, last = path.split(".") if "/" not in path else path.split(".", 2)
        place: Any = made
        for key in outer:
            place = place[int(key)] if isinstance(place, list) else place.setdefault(key, {})
        place[last] = value
    return made


def variable(name: str, value: str = "x") -> list[dict[str, str]]:
    return [{"name": name, "value": value}]


@pytest.mark.parametrize("kind", KINDS)
def test_a_good_resource_has_no_problems(kind: str) -> None:
    assert list(problems(resource(kind, {}))) == []


CLUSTERS: list[tuple[str, Changes, str]] = [
    ("ValidateRayClusterMetadata", {"metadata.name": "a" * 54}, "at most 53 characters"),
    ("ValidateRayClusterMetadata", {"metadata.name": "1aip"}, "RFC 1035"),
    (
        "ValidateRayClusterUpgradeOptions",
        {"metadata.labels.ray.io/originated-from-crd": "RayJob", "spec.upgradeStrategy": {"type": "None"}},
        "not in a cluster of a RayJob",
    ),
    (
        "validateRayGroupResources",
        {f"{HEAD}.rayStartParams": {"num-cpus": "0"}, f"{HEAD}.resources": {"control": "1"}},
        "num-cpus in rayStartParams, and resources as well",
    ),
    (
        "validateRayGroupResources",
        {f"{FIRST}.rayStartParams": {"memory": "1"}, f"{FIRST}.resources": {"CPU": "1"}},
        "workerGroupSpecs.0: memory in rayStartParams",
    ),
    ("validateRayGroupLabels", {f"{HEAD}.rayStartParams": {"labels": "a=b"}}, "own field `labels`"),
    ("validateRayGroupLabels", {f"{HEAD}.labels": {"/bad": "x"}}, "no name of a label"),
    ("validateRayGroupLabels", {f"{FIRST}.labels": {"ray.io/a": "not this"}}, "no value of a label"),
    ("ValidateRayClusterSpec", {f"{HEAD}.template.spec.containers": []}, "there is none"),
    ("ValidateRayClusterSpec", {f"{FIRST}.template.spec.containers": []}, "there is none"),
    ("ValidateRayClusterSpec", {f"{FIRST}.minReplicas": 3, f"{FIRST}.maxReplicas": 2}, "minReplicas is 3"),
    ("ValidateRayClusterSpec", {f"{FIRST}.minReplicas": -1}, "minReplicas is -1"),
    (
        "ValidateRayClusterSpec",
        {"metadata.annotations.ray.io/ft-enabled": "true", "spec.gcsFaultToleranceOptions": {}},
        "the annotation ray.io/ft-enabled is set as well",
    ),
    ("ValidateRayClusterSpec", {ENV: variable("RAY_REDIS_ADDRESS")}, "gcsFaultToleranceOptions.redisAddress"),
    (
        "ValidateRayClusterSpec",
        {ENV: variable("RAY_REDIS_ADDRESS"), "spec.gcsFaultToleranceOptions": {"redisAddress": "redis:6379"}},
        "gcsFaultToleranceOptions.redisAddress",
    ),
    (
        "ValidateRayClusterSpec",
        {ENV: variable("REDIS_PASSWORD"), "spec.gcsFaultToleranceOptions": {}},
        "gcsFaultToleranceOptions.redisPassword",
    ),
    (
        "ValidateRayClusterSpec",
        {f"{HEAD}.rayStartParams": {"redis-password": "x"}, "spec.gcsFaultToleranceOptions": {}},
        "gcsFaultToleranceOptions.redisPassword",
    ),
    (
        "ValidateRayClusterSpec",
        {"metadata.annotations.ray.io/external-storage-namespace": "x", "spec.gcsFaultToleranceOptions": {}},
        "belongs in externalStorageNamespace",
    ),
    ("ValidateRayClusterSpec", {ENV: variable("REDIS_USERNAME")}, "gcsFaultToleranceOptions.redisUsername"),
    ("ValidateRayClusterSpec", {**AUTOSCALED, f"{FIRST}.suspend": True}, "not with enableInTreeAutoscaling"),
    (
        "ValidateRayClusterSpec",
        {ENV: variable("RAY_enable_autoscaler_v2", "1")},
        "enableInTreeAutoscaling is not",
    ),
    ("ValidateRayClusterSpec", {**AUTOSCALED, ENV: variable("RAY_enable_autoscaler_v2")}, "keep the version"),
    (
        "ValidateRayClusterSpec",
        {**AUTOSCALED, f"{HEAD}.template.spec.restartPolicy": "Always"},
        "headGroupSpec.template.spec.restartPolicy: only Never",
    ),
    (
        "ValidateRayClusterSpec",
        {**AUTOSCALED, f"{FIRST}.template.spec.restartPolicy": "Always"},
        "workerGroupSpecs.0.template.spec.restartPolicy: only Never",
    ),
    ("ValidateRayClusterSpec", {"spec.autoscalerOptions": {"idleTimeoutSeconds": -1}}, "less than 0"),
    (
        "ValidateRayClusterSpec",
        {"spec.autoscalerOptions": {"env": variable("KUBERAY_GEN_AUTOSCALER_START_CMD")}},
        "is the operator's to set",
    ),
    (
        "ValidateRayClusterSpec",
        {"spec.authOptions": {"mode": "token"}, "spec.rayVersion": ""},
        "2.52.0 or later",
    ),
    (
        "ValidateRayClusterSpec",
        {"spec.authOptions": {"mode": "token"}, "spec.rayVersion": "2.50.0"},
        "2.52.0 or later",
    ),
    (
        "ValidateRayClusterSpec",
        {"spec.authOptions": {"mode": "token", "enableK8sTokenAuth": True}, "spec.rayVersion": "2.54.1"},
        "2.55.0 or later",
    ),
    (
        "ValidateRayClusterSpec",
        {"spec.authOptions": {"mode": "token", "enableK8sTokenAuth": True, "secretName": "x"}},
        "secretName as well",
    ),
    ("ValidateRayClusterSpec", {"spec.authOptions": {"enableK8sTokenAuth": True}}, "needs mode token"),
    ("validateWorkerGroupIdleTimeout", {f"{FIRST}.idleTimeoutSeconds": -1}, "less than 0"),
    (
        "validateWorkerGroupIdleTimeout",
        {f"{FIRST}.idleTimeoutSeconds": 60},
        "needs autoscalerOptions.version v2",
    ),
    ("validateWorkerGroupPriority", {f"{FIRST}.priority": 1}, "needs autoscalerOptions.version v2"),
    ("validateWorkerGroupPriority", {f"{FIRST}.priority": 1, "spec.rayVersion": "2.55.0"}, "2.56.0 or later"),
    (
        "validateGcsFaultToleranceBackend",
        {"spec.gcsFaultToleranceOptions": {"storage": {}}},
        "only for the backend rocksdb",
    ),
    (
        "validateGcsFaultToleranceBackend",
        {ROCKSDB: "rocksdb", "spec.gcsFaultToleranceOptions.redisAddress": "redis:6379"},
        "redisAddress: not for the backend rocksdb",
    ),
    (
        "validateGcsFaultToleranceBackend",
        {ROCKSDB: "rocksdb", "spec.gcsFaultToleranceOptions.storage": {"claimName": "a", "size": "1Gi"}},
        "a claimName has its own size",
    ),
    (
        "validateGcsFaultToleranceBackend",
        {ROCKSDB: "rocksdb", ENV: variable("RAY_gcs_storage")},
        "operator's to set",
    ),
    (
        "validateGcsFaultToleranceBackend",
        {ROCKSDB: "rocksdb", f"{HEAD}.template.spec.volumes": [{"name": "gcs-storage"}]},
        "are the operator's",
    ),
    (
        "validateNetworkPolicy",
        {NETWORK: {"mode": "DenyAllEgress", "head": {"ingressRules": [{}]}}},
        "ingressRules with mode DenyAllEgress",
    ),
    (
        "validateNetworkPolicy",
        {NETWORK: {"mode": "DenyAllIngress", "workerGroups": [{"groupName": "small", "egressRules": [{}]}]}},
        "egressRules with mode DenyAllIngress",
    ),
    ("validateNetworkPolicy", {NETWORK: {"workerGroups": [{"groupName": "big"}]}}, "no worker group 'big'"),
    ("validateNetworkPolicy", {NETWORK: {}, f"{FIRST}.groupName": "Small"}, "RFC 1123"),
    (
        "validateTLSOptions",
        {TLS: {"enabled": True}, ENV: variable("RAY_USE_TLS", "1")},
        "headGroupSpec: with tlsOptions",
    ),
    (
        "validateTLSOptions",
        {
            TLS: {"enabled": True},
            "spec.autoscalerOptions": {"volumeMounts": [{"name": "x", "mountPath": "/etc/ray/tls"}]},
        },
        "autoscalerOptions: with tlsOptions",
    ),
    ("validateCollectorOptions", {HISTORY: {"env": variable("STORAGE_BACKEND", "none")}}, "image: missing"),
    ("validateCollectorOptions", {HISTORY: {"image": "x"}}, "STORAGE_BACKEND is missing"),
    *(
        (
            "validateCollectorOptions",
            {HISTORY: {"image": "x", "env": variable("STORAGE_BACKEND", backend)}},
            f"{name} is missing",
        )
        for backend, name in (
            ("GCS", "GCS_BUCKET"),
            ("s3", "S3_REGION"),
            ("AzureBlob", "AZURE_STORAGE_CONNECTION_STRING"),
            ("AliyunOSS", "OSS_ENDPOINT"),
        )
    ),
    (
        "validateCollectorOptions",
        {HISTORY: {"image": "x", "env": variable("POD_IP")}},
        "POD_IP is the operator's",
    ),
    (
        "ValidateRayClusterSpec",
        {HISTORY: {"image": "x"}, f"{FIRST}.template.spec.containers": [{"name": "ray-history-collector"}]},
        "a group has one already",
    ),
    (
        "RayClusterSpec.ManagedBy (a rule of its definition)",
        {"spec.managedBy": "me"},
        "kueue.x-k8s.io/multikueue",
    ),
]


@pytest.mark.parametrize(("source", "changes", "told"), CLUSTERS)
def test_cluster_that_the_operator_refuses_is_reported(source: str, changes: Changes, told: str) -> None:
    found = list(problems(resource("RayCluster", changes), ALL_GATES))
    assert any(told in problem for problem in found), (source, found)


@pytest.mark.parametrize(
    ("gate", "changes"),
    [
        ("RayClusterNetworkPolicy", {NETWORK: {}}),
        ("RayClusterMTLS", {TLS: {"enabled": True}}),
        ("RayClusterHistoryServer", {HISTORY: {"image": "x", "env": variable("STORAGE_BACKEND", "none")}}),
        ("GCSFaultToleranceEmbeddedStorage", {ROCKSDB: "rocksdb"}),
    ],
)
def test_a_field_behind_a_feature_gate_is_judged_by_the_operators_own_deployment(
    gate: str, changes: Changes
) -> None:
    """`ValidateRayClusterSpec`, and the flag of `ray-operator/main.go` as the Helm chart writes it."""
    (problem,) = problems(resource("RayCluster", changes))
    assert f"--feature-gates={gate}=true" in problem
    container = {"name": "kuberay-operator", "args": [f"--feature-gates=RayCronJob=false,{gate}=true"]}
    operator = {"kind": "Deployment", "spec": {"template": {"spec": {"containers": [container]}}}}
    assert list(problems(resource("RayCluster", changes), gates_of(operator))) == []


RULES = "spec.deletionStrategy.deletionRules"
ENDS = {"spec.shutdownAfterJobFinishes": True}
CHOSEN = {"spec.rayClusterSpec": None, "spec.clusterSelector": {"ray.io/cluster": "a"}}


def rule(policy: str, seconds: int = 0, **condition: str) -> dict[str, Any]:
    return {"policy": policy, "condition": {"ttlSeconds": seconds, **(condition or {"jobStatus": "FAILED"})}}


def outcome(policy: str) -> dict[str, Any]:
    return {"onSuccess": {"policy": policy}, "onFailure": {"policy": policy}}


OTHERS: list[tuple[str, str, Changes, str]] = [
    ("ValidateRayJobMetadata", "RayJob", {"metadata.name": "a" * 48}, "at most 47 characters"),
    ("ValidateRayJobSpec", "RayJob", {"spec.suspend": True}, "needs shutdownAfterJobFinishes"),
    ("ValidateRayJobSpec", "RayJob", {**CHOSEN, **ENDS, "spec.suspend": True}, "no clusterSelector"),
    ("ValidateRayJobSpec", "RayJob", {**ENDS, "spec.ttlSecondsAfterFinished": -1}, "not less than 0"),
    ("ValidateRayJobSpec", "RayJob", {"spec.rayClusterSpec": None}, "neither a rayClusterSpec nor"),
    ("ValidateRayJobSpec", "RayJob", {**CHOSEN, "spec.clusterSelector": {"a": "b"}}, "names no cluster"),
    (
        "ValidateRayJobSpec",
        "RayJob",
        {**CHOSEN, "spec.submissionMode": "SidecarMode"},
        "not with submissionMode",
    ),
    ("ValidateRayJobSpec", "RayJob", {**CHOSEN, "spec.backoffLimit": 1}, "0 with a clusterSelector"),
    (
        "ValidateRayJobSpec",
        "RayJob",
        {"spec.submissionMode": "InteractiveMode", "spec.backoffLimit": 1},
        "InteractiveMode",
    ),
    ("ValidateRayJobSpec", "RayJob", {"spec.backoffLimit": -1}, "not less than 0"),
    (
        "ValidateRayJobSpec",
        "RayJob",
        {"spec.submissionMode": "SidecarMode", "spec.submitterConfig": {}},
        "submitterConfig",
    ),
    (
        "ValidateRayJobSpec",
        "RayJob",
        {
            "spec.submissionMode": "SidecarMode",
            "spec.rayClusterSpec.headGroupSpec.template.spec.restartPolicy": "Always",
        },
        "Never in SidecarMode",
    ),
    (
        "ValidateRayJobSpec",
        "RayJob",
        {"spec.rayClusterSpec.authOptions": {"enableK8sTokenAuth": True}},
        "a RayJob cannot",
    ),
    ("ValidateRayJobSpec", "RayJob", {"spec.runtimeEnvYAML": "{a"}, "not a mapping in YAML"),
    ("ValidateRayJobSpec", "RayJob", {"spec.activeDeadlineSeconds": 0}, "not more than 0"),
    (
        "ValidateRayJobSpec",
        "RayJob",
        {"spec.rayClusterSpec.headGroupSpec.template.spec.containers": []},
        "there is none",
    ),
    (
        "ValidateRayClusterUpgradeOptions",
        "RayJob",
        {"spec.rayClusterSpec.upgradeStrategy": {"type": "None"}},
        "of a RayJob",
    ),
    (
        "validateDeletionConfiguration",
        "RayJob",
        {"spec.ttlSecondsAfterFinished": 5},
        "only with shutdownAfterJobFinishes",
    ),
    ("validateDeletionConfiguration", "RayJob", {"spec.deletionStrategy": {}}, "either deletionRules, or"),
    (
        "validateDeletionConfiguration",
        "RayJob",
        {**ENDS, RULES: [rule("DeleteSelf")]},
        "not beside shutdownAfterJobFinishes",
    ),
    (
        "validateLegacyDeletionPolicies",
        "RayJob",
        {"spec.deletionStrategy": {"onSuccess": {}}},
        "one for onFailure",
    ),
    (
        "validateLegacyDeletionPolicies",
        "RayJob",
        {**CHOSEN, "spec.deletionStrategy": outcome("DeleteCluster")},
        "not the job's",
    ),
    (
        "validateLegacyDeletionPolicies",
        "RayJob",
        {**ENDS, "spec.deletionStrategy": outcome("DeleteNone")},
        "DeleteNone, and",
    ),
    (
        "validateDeletionRules",
        "RayJob",
        {"spec.rayClusterSpec.enableInTreeAutoscaling": True, RULES: [rule("DeleteWorkers")]},
        "does not go with enableInTreeAutoscaling",
    ),
    (
        "validateDeletionRules",
        "RayJob",
        {RULES: [rule("DeleteSelf"), rule("DeleteSelf", 5)]},
        "a second rule for DeleteSelf",
    ),
    ("validateDeletionCondition", "RayJob", {RULES: [rule("DeleteSelf", -1)]}, "no ttlSeconds below 0"),
    (
        "validateDeletionCondition",
        "RayJob",
        {RULES: [rule("DeleteSelf", jobStatus="FAILED", jobDeploymentStatus="Failed")]},
        "either jobStatus or jobDeploymentStatus",
    ),
    (
        "validateTTLConsistency",
        "RayJob",
        {RULES: [rule("DeleteCluster", 9), rule("DeleteSelf", 5)]},
        "the job before both",
    ),
    ("ValidateRayServiceMetadata", "RayService", {"metadata.name": "a" * 48}, "at most 47 characters"),
    (
        "validateInitializingTimeout",
        "RayService",
        {"metadata.annotations.ray.io/initializing-timeout": "soon"},
        "not a time",
    ),
    (
        "validateInitializingTimeout",
        "RayService",
        {"metadata.annotations.ray.io/initializing-timeout": "0"},
        "not a time",
    ),
    (
        "ValidateRayServiceSpec",
        "RayService",
        {"spec.rayClusterConfig.authOptions": {"enableK8sTokenAuth": True}},
        "cannot",
    ),
    (
        "ValidateRayServiceSpec",
        "RayService",
        {"spec.rayClusterConfig.headGroupSpec.headService": {"metadata": {"name": "x"}}},
        "the operator's to give",
    ),
    ("ValidateRayServiceSpec", "RayService", {INCREMENTAL: {"type": "Slowly"}}, "NewCluster"),
    ("ValidateRayServiceSpec", "RayService", {"spec.rayClusterDeletionDelaySeconds": -1}, "less than 0"),
    *(
        (
            "ValidateClusterUpgradeOptions",
            "RayService",
            {INCREMENTAL: {"type": "NewClusterWithIncrementalUpgrade", **more}},
            told,
        )
        for more, told in (
            ({}, "needs enableInTreeAutoscaling"),
            ({}, "clusterUpgradeOptions: missing"),
            (
                {"clusterUpgradeOptions": {"maxSurgePercent": 50, "stepSizePercent": 60}},
                "between 0 and maxSurgePercent",
            ),
            ({"clusterUpgradeOptions": {"intervalSeconds": 0}}, "intervalSeconds: not more than 0"),
            ({"clusterUpgradeOptions": {"intervalSeconds": 5}}, "gatewayClassName: missing"),
        )
    ),
    ("ValidateRayCronJobSpec", "RayCronJob", {"metadata.name": "a" * 37}, "more than 36 characters"),
    (
        "ValidateRayCronJobSpec",
        "RayCronJob",
        {"spec.schedule": "CRON_TZ=UTC 0 5 * * *"},
        "belongs in spec.timeZone",
    ),
    *(
        ("ValidateRayCronJobSpec", "RayCronJob", {"spec.schedule": schedule}, "five fields of cron")
        for schedule in (
            "invalid",
            "0 5 * *",
            "60 5 * * *",
            "0 5 * * 7",
            "*/0 * * * *",
            "5-1 * * * *",
            "@every soon",
        )
    ),
    ("ValidateRayCronJobSpec", "RayCronJob", {"spec.timeZone": "Moon/Base"}, "no time zone"),
    (
        "ValidateRayCronJobSpec",
        "RayCronJob",
        {"spec.jobTemplate.rayClusterSpec": None},
        "neither a rayClusterSpec nor",
    ),
]


@pytest.mark.parametrize(("source", "kind", "changes", "told"), OTHERS)
def test_job_or_service_that_the_operator_refuses_is_reported(
    source: str, kind: str, changes: Changes, told: str
) -> None:
    found = list(problems(resource(kind, changes), ALL_GATES))
    assert any(told in problem for problem in found), (source, found)


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        (
            "RayCluster",
            {ENV: variable("RAY_REDIS_ADDRESS"), "metadata.annotations.ray.io/ft-enabled": "true"},
        ),
        ("RayCluster", {**AUTOSCALED, f"{FIRST}.idleTimeoutSeconds": 60, f"{FIRST}.priority": 1}),
        (
            "RayCluster",
            {f"{HEAD}.resources": {"CPU": "0"}, f"{HEAD}.labels": {"ray.io/market-type": "spot", "a": ""}},
        ),
        ("RayCluster", {"metadata": {"generateName": "aip-"}, "spec.gcsFaultToleranceOptions": None}),
        ("RayJob", {**CHOSEN}),
        ("RayJob", {RULES: [rule("DeleteWorkers"), rule("DeleteCluster", 5), rule("DeleteSelf", 9)]}),
        ("RayJob", {**ENDS, "spec.ttlSecondsAfterFinished": 60, "spec.runtimeEnvYAML": "env_vars: {A: b}"}),
        ("RayService", {"metadata.annotations.ray.io/initializing-timeout": "1h30m"}),
        ("RayCronJob", {"spec.schedule": "*/15 0-6,12 1 jan,jul ?", "spec.timeZone": "UTC"}),
        ("RayCronJob", {"spec.schedule": "@every 90m"}),
    ],
)
def test_resource_that_the_operator_accepts_has_no_problems(kind: str, changes: Changes) -> None:
    assert list(problems(resource(kind, changes))) == []


FIELDS = sorted(set(re.findall(r'"([a-zA-Z]+)"', Path(problems.__code__.co_filename).read_text())))
ANYTHING = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-2, 2)
    | st.text(max_size=3)
    | st.sampled_from(["v2", "token", "rocksdb", "GCS"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(FIELDS), inner, max_size=6),
    max_leaves=30,
)


@given(kind=st.sampled_from(sorted(KINDS)), spec=ANYTHING, head=ANYTHING)
def test_arbitrary_spec_values_give_problems_without_crashing(kind: str, spec: Any, head: Any) -> None:
    """Also where a definition leaves types open."""
    nested = {**spec, "headGroupSpec": head} if isinstance(spec, dict) else spec
    assert all(
        list(problems({"kind": kind, "spec": each}, ALL_GATES))
        for each in (None, {"jobTemplate": nested}, nested)
    )
