"""The files for `ray up` and KubeRay, made from `cluster.yaml`; those in configs/ are up to date."""

from __future__ import annotations

import gzip
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, strategies as st

from aip.errors import NotFound, UsageError
from aip.operations.cluster import problems_of, ray_up, read, render, warnings_of
from aip.operations.cluster.node import IMAGE_ENVIRONMENT, environment, setup_commands, worker_start

CONFIGS = Path(__file__).parents[3] / "configs"
IMAGE = "registry.example.com/aip:0.1.0"
AWS = f"{{provider: aws, region: eu-central-1, image: '{IMAGE}'}}"
HOSTS = (
    "{provider: local, hosts: {head: 10.0.0.1, workers: [10.0.0.2], edge: [10.0.0.3]}, environment: /opt/aip}"
)
THREE = "{provider: local, hosts: {head: 10.0.0.1, workers: [10.0.0.2, 10.0.0.3, 10.0.0.4]}, environment: /opt/aip}"
KUBERAY = f"{{provider: kuberay, image: '{IMAGE}'}}"

MTLS = {"spec": {"containers": [{"args": ["--feature-gates=RayClusterMTLS=true"]}]}}
OPERATOR = yaml.safe_dump(
    {"apiVersion": "v1", "kind": "List", "items": [{"kind": "Deployment", "spec": {"template": MTLS}}]}
)


def rendered(source: str, kind: str = "cluster") -> Any:
    return yaml.safe_load(render(read(source, "cluster.yaml"), kind).text())


# What is checked in ----------------------------------------------------------------------------------------------------

SOURCES = {
    "ray-up-aws.yaml": ("cluster-aws.yaml", "cluster"),
    "ray-up-gcp.yaml": ("cluster-gcp.yaml", "cluster"),
    "ray-up-local.yaml": ("cluster-local.yaml", "cluster"),
    "kuberay/secret.yaml": ("cluster-kuberay.yaml", "secret"),
    "kuberay/raycluster.yaml": ("cluster-kuberay.yaml", "cluster"),
    "kuberay/gateway.yaml": ("cluster-kuberay.yaml", "service"),
    "kuberay/rayjob.yaml": ("cluster-kuberay.yaml", "job"),
}


@pytest.mark.parametrize("name", SOURCES)
def test_checked_in_configs_match_the_rendered_ones(name: str) -> None:
    source, kind = SOURCES[name]
    text = render(read((CONFIGS / source).read_bytes(), source), kind).text()
    assert (CONFIGS / name).read_text() == text, (
        f"aip cluster render configs/{source} --kind {kind} --to configs/{name}"
    )


@pytest.mark.parametrize("name", [name for name in SOURCES if name.startswith("ray-up")])
def test_each_file_is_valid_by_rays_schema(name: str) -> None:
    assert problems_of((CONFIGS / name).read_text()) == []


@pytest.fixture(scope="module")
def definitions() -> dict[str, str]:
    """KubeRay's own, of its release 1.7.0 (ray-operator/config/crd/bases; Apache-2.0): version v1, without the descriptions."""
    kept = gzip.decompress((Path(__file__).parent / "kuberay-1.7.0.json.gz").read_bytes())
    return {one["spec"]["names"]["kind"]: json.dumps(one) for one in json.loads(kept)}


@pytest.mark.parametrize(
    ("name", "kind"), [("raycluster", "RayCluster"), ("gateway", "RayCluster"), ("rayjob", "RayJob")]
)
def test_each_manifest_is_valid_by_kuberays_crd(name: str, kind: str, definitions: dict[str, str]) -> None:
    text = (CONFIGS / "kuberay" / f"{name}.yaml").read_text()
    assert problems_of(text, [definitions[kind], OPERATOR]) == []
    assert (
        problems_of(text.replace("rayStartParams", "rayStartParameters"), [definitions[kind], OPERATOR]) != []
    )


FEWER = "workers: {min: 2, max: 2, slots: 500}"
SHAPES = {
    "aws": AWS,
    "aws plain": f"{AWS[:-1]}, tls: false}}",
    "aws redis": f"{AWS[:-1]}, redis: 'redis:6379'}}",
    "aws gpu": f"{AWS[:-1]}, workers: {{type: g6.xlarge, max: 3}}}}",
    "aws fixed": f"{AWS[:-1]}, {FEWER}}}",
    "gcp": f"{{provider: gcp, region: europe-west3, zone: europe-west3-a, project: p, image: '{IMAGE}', tls: true}}",
    "gcp gpu": f"{{provider: gcp, region: r, zone: z, project: p, image: '{IMAGE}', workers: {{type: g2-standard-4, max: 3}}}}",
    "hosts": HOSTS,
    "hosts fixed": f"{THREE[:-1]}, {FEWER}}}",
    "hosts autoscaled": f"{THREE[:-1]}, workers: {{min: 1}}}}",
    "hosts tls redis": f"{HOSTS[:-1]}, tls: true, redis: 'redis:6379'}}",
    "kuberay": KUBERAY,
    "kuberay redis": f"{KUBERAY[:-1]}, redis: 'redis:6379', edge: {{max: 2}}}}",
    "kuberay fixed": f"{KUBERAY[:-1]}, {FEWER}, seccomp: aip.json}}",
    "kuberay longest name": f"{KUBERAY[:-1]}, name: {'a' * 40}}}",
}


@pytest.mark.parametrize("shape", [shape for shape in SHAPES if "kuberay" not in shape])
def test_every_cluster_shape_renders_a_valid_ray_config(shape: str) -> None:
    assert problems_of(render(read(SHAPES[shape], "cluster.yaml")).text()) == []


def test_every_shape_and_kind_renders_a_valid_kuberay_manifest(definitions: dict[str, str]) -> None:
    specs = [read(source, "cluster.yaml") for shape, source in SHAPES.items() if "kuberay" in shape]
    texts = [render(spec, kind).text() for spec in specs for kind in ("cluster", "service", "job", "secret")]
    assert (
        problems_of("\n---\n".join(texts), [*definitions.values(), OPERATOR]) == []
    )  # At once: the definitions take seconds to read.


def judged(cluster: Any, *definitions: str) -> list[str]:
    """By the operator's rules alone, where no definition is given."""
    try:
        return problems_of(yaml.safe_dump(cluster), definitions)
    except NotFound:
        return []


def test_edited_manifest_is_checked_against_the_operators_rules() -> None:
    cluster = rendered_documents(KUBERAY)[1]
    cluster["spec"]["enableInTreeAutoscaling"] = False
    (workers,) = cluster["spec"]["workerGroupSpecs"]
    workers["resources"] = {"gpu_slots": "500"}
    workers["template"]["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] = 1
    assert judged(cluster, OPERATOR) == []
    workers["rayStartParams"] = {"num-gpus": "1"}
    (problem,) = judged(cluster, OPERATOR)
    assert problem.startswith("RayCluster spec.workerGroupSpecs.0: num-gpus in rayStartParams, and resources")


def test_the_operators_deployment_says_which_feature_gates_are_on() -> None:
    cluster = rendered_documents(KUBERAY)[1]
    (problem,) = judged(cluster)
    assert "RayClusterMTLS" in problem
    assert judged(cluster, OPERATOR) == []


def test_gcp_gpu_machine_terminates_on_host_maintenance() -> None:
    """docs.cloud.google.com/compute/docs/instances/setting-vm-host-options, "Limitations"."""
    for shape, wanted in (("gcp", None), ("gcp gpu", {"onHostMaintenance": "TERMINATE"})):
        workers = rendered(SHAPES[shape])["available_node_types"]["agents"]
        assert workers["node_config"].get("scheduling") == wanted


# What every cluster has ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("source", [AWS, HOSTS])
def test_start_commands_never_run_ray_stop_and_enable_token_auth(source: str) -> None:
    manifest = rendered(source)
    commands = [*manifest["head_start_ray_commands"], *manifest["worker_start_ray_commands"]]
    assert all("ray start" in command and "ray stop" not in command for command in commands)
    assert any("RAY_AUTH_MODE" in command for command in manifest["setup_commands"])


def test_agents_go_to_workers_and_control_to_the_head() -> None:
    types = rendered(AWS[:-1] + ", workers: {slots: 500, max: 3}, edge: {max: 2}}")["available_node_types"]
    assert {name: one["resources"] for name, one in types.items()} == {
        "head": {"CPU": 0, "control": 1},
        "agents": {"agent_slots": 500},
        "edge": {"edge_slots": 2000},
    }
    groups = rendered_documents(KUBERAY[:-1] + ", workers: {slots: 500, max: 3}}")[1]["spec"][
        "workerGroupSpecs"
    ]
    assert [(one["groupName"], one["resources"], one["maxReplicas"]) for one in groups] == [
        ("agents", {"agent_slots": "500"}, 3)
    ]


def rendered_documents(source: str) -> list[Any]:
    return list(yaml.safe_load_all(render(read(source, "cluster.yaml")).text()))


def test_containers_get_the_seccomp_profile_that_sandboxes_need() -> None:
    machine = rendered(AWS)
    profile = re.search(r"'(.+)' >(\S+)", machine["initialization_commands"][0])
    assert profile is not None
    assert json.loads(profile[1]) == json.loads(ray_up.seccomp_profile())
    assert f"--security-opt=seccomp={profile[2]}" in machine["docker"]["run_options"]
    assert rendered(HOSTS)["initialization_commands"] == [], "no container, no profile"
    for more, wanted in (
        ("", {"type": "Unconfined"}),
        (", seccomp: aip.json", {"type": "Localhost", "localhostProfile": "aip.json"}),
    ):
        spec = rendered_documents(f"{KUBERAY[:-1]}{more}}}")[1]["spec"]
        pods = [spec["headGroupSpec"], *spec["workerGroupSpecs"]]
        walls = [one["template"]["spec"]["containers"][0]["securityContext"] for one in pods]
        assert [one["seccompProfile"] for one in walls] == [wanted] * len(pods)


@given(words=st.text(st.sampled_from("ab '\"{}$#:\n-"), min_size=1, max_size=300))
def test_setup_command_is_rendered_unchanged(words: str) -> None:
    spec = read(yaml.safe_dump({**yaml.safe_load(AWS), "setup": [words]}), "cluster.yaml")
    assert yaml.safe_load(render(spec).text())["setup_commands"][0] == words


def test_a_login_shell_of_a_node_knows_what_ray_needs(tmp_path: Path) -> None:
    """`ray up` runs each command so; what it leaves behind is what `ray down` finds."""
    spec = read(HOSTS[:-1] + ", redis: 'redis:6379', tls: false}", "cluster.yaml")
    (tmp_path / ".bashrc").touch()
    home = {"HOME": str(tmp_path), "PATH": os.environ["PATH"]}
    for command in [*setup_commands(spec), *setup_commands(spec)]:  # Twice: `ray up` is run again.
        subprocess.run(["bash", "-c", command], env=home, check=True)
    shown = subprocess.run(
        ["bash", "-c", "source ~/.bashrc; env"], env=home, check=True, capture_output=True, text=True
    ).stdout
    found = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
    wanted = {
        name: os.path.expandvars(value.replace("$HOME", str(tmp_path)).replace("$PATH", home["PATH"]))
        for name, value in environment(spec).items()
    }
    assert {name: found.get(name) for name in wanted} == wanted
    assert (tmp_path / ".bashrc").read_text().count("cluster.env") == 1


@pytest.mark.parametrize("name", [name for name in SOURCES if name.startswith("ray-up")])
def test_rays_login_shell_finds_the_programs_of_aip(name: str, tmp_path: Path) -> None:
    """Ray's wrapper reads /etc/profile, which may replace the PATH of the image. A folder stands in for /opt/aip."""
    from ray.autoscaler._private.command_runner import _with_interactive

    assert f"ENV PATH={IMAGE_ENVIRONMENT}/bin:" in (CONFIGS / "Dockerfile").read_text()
    config, ran = yaml.safe_load((CONFIGS / name).read_text()), tmp_path / "ran"
    (programs := tmp_path / "aip" / "bin").mkdir(parents=True)
    for program in "python", "ray":
        (programs / program).write_text(f'#!/bin/sh\necho "{program} $1 $RAY_AUTH_MODE" >>{ran}\n')
        (programs / program).chmod(0o700)
    # The head's start is left out, since it first tries this machine's port 6379.
    for command in [*config["setup_commands"], *config["head_setup_commands"], "ray --version"]:
        words = _with_interactive(command.replace(IMAGE_ENVIRONMENT, str(programs.parent)))
        checked = _with_interactive(
            f"test $(command -v {command.split()[0]}) = {programs}/{command.split()[0]}"
        )
        for line in [checked] * command.startswith(("python", "ray")) + [words]:
            subprocess.run(
                ["sh", "-c", " ".join(line)],
                env={"HOME": str(tmp_path), "PATH": f"{programs}:/usr/bin:/bin"},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                start_new_session=True,
                check=True,
            )
    assert {"python -m token", "ray --version token"} <= set(ran.read_text().splitlines())


# The size of a cluster of given hosts ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "workers", "least", "most"),
    [
        (THREE, "{slots: 50}", 3, 3),
        (THREE, "{max: 0}", 3, 3),
        (THREE, "{max: 2}", 2, 2),
        (THREE, "{min: 5, max: 20}", 3, 3),
        (THREE, "{min: 1}", 1, 3),
        (THREE, "{min: 0, max: 2}", 0, 2),
        (HOSTS, "{min: 0, max: 1}", 2, 2),
    ],
)
def test_ray_keeps_between_min_and_max_of_the_given_hosts(
    source: str, workers: str, least: int, most: int
) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = prepare_config(rendered(f"{source[:-1]}, workers: {workers}}}"))
    validate_config(config)
    *_, used = config["available_node_types"].values()
    assert (used["min_workers"], used["max_workers"], config["max_workers"]) == (least, most, most)
    assert least == most or used["resources"] == {"agent_slots": 2000}


@pytest.mark.parametrize("source", [THREE, THREE.replace("environment", "image")])
def test_the_file_of_autoscaled_hosts_has_all_that_ray_adds_to_other_files(source: str) -> None:
    from ray.autoscaler._private.util import prepare_config

    autoscaled = prepare_config(rendered(f"{source[:-1]}, workers: {{min: 0}}}}"))
    assert autoscaled | {"available_node_types": {}} == prepare_config(rendered(source)) | {
        "available_node_types": {}
    }


@pytest.mark.skipif(sys.platform != "linux", reason="given hosts run Linux")
@pytest.mark.parametrize("then", ["exec sleep 600", "exit 1"])
def test_nothing_stays_on_a_given_host_after_its_raylet(tmp_path: Path, then: str) -> None:
    os.mkfifo(held := tmp_path / "held")  # Its reader sees the end when all processes have ended.
    (tmp_path / ".aip").mkdir()
    (tmp_path / "raylet").symlink_to("/bin/bash")
    (tmp_path / "ray").write_text(
        f"#!/bin/bash\nexec 3>{held}\nsleep 600 &\n"
        f"raylet -c 'until [ -e {tmp_path}/found ]; do /bin/sleep 0.05; done; echo ended >&3'\n{then}\n"
    )
    (tmp_path / "grep").write_text(f'#!/bin/bash\n{shutil.which("grep")} "$@" && touch {tmp_path}/found\n')
    for name in ("ray", "grep"):
        (tmp_path / name).chmod(0o755)
    home = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-c", worker_start(read(THREE, "cluster.yaml"))], env=home, check=True)
    assert held.read_text() == "ended\n"


# Settings without an effect --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "more", "named"),
    [
        (THREE, "workers: {min: 0, max: 9}, idle_minutes: 1", []),
        (THREE, "idle_minutes: 1", ["idle_minutes"]),
        (THREE, "workers: {slots: 40}", ["workers.slots"]),
        (THREE, "workers: {min: 4, max: 4}", ["workers.min"]),
        (THREE, "workers: {max: 0}, edge: {slots: 5}", ["edge.slots", "workers.max: 0"]),
        (THREE, "region: r, head: {disk_gb: 50}, edge: {max: 1}", ["region", "head.disk_gb", "edge.max"]),
        (HOSTS, "workers: {min: 0, max: 1}, idle_minutes: 1", ["workers.min", "workers.max", "idle_minutes"]),
        (AWS, "project: p, seccomp: a.json", ["project", "seccomp"]),
        (AWS, "hosts: {head: 10.0.0.1}", ["provider: aws", "region"]),
        (AWS, "workers: {type: t}, edge: {slots: 5}", ["workers", "edge"]),
        (KUBERAY, "workers: {type: t, max: 1}, setup: [ls], user: u", ["workers.type", "user", "setup"]),
    ],
)
def test_each_setting_without_an_effect_is_named(source: str, more: str, named: list[str]) -> None:
    warnings = warnings_of(read(f"{source[:-1]}, {more}}}", "cluster.yaml"))
    assert [warning.split("`")[1] for warning in warnings] == named


def test_the_examples_have_no_setting_without_an_effect() -> None:
    specs = [read(path.read_bytes(), path.name) for path in CONFIGS.glob("cluster-*.yaml")]
    assert [list(warnings_of(spec)) for spec in specs] == [[]] * 4


# What is refused -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "told"),
    [
        ("{provider: aws}", "needs region"),
        ("{provider: moon}", "'aws', 'gcp', 'local' or 'kuberay'"),
        (AWS[:-1] + ", environment: /opt/aip}", "exactly one of"),
        (AWS[:-1] + ", workers: {min: 3, max: 2}}", "is greater than max"),
        (AWS[:-1] + ", wrokers: {max: 2}}", "Extra inputs"),
        (AWS[:-1] + ", user: 'x; rm -rf ~'}", "should match pattern"),
        ("provider: [", "not YAML"),
        ("- aws", "not a cluster"),
    ],
)
def test_invalid_cluster_spec_is_refused_with_its_location(source: str, told: str) -> None:
    with pytest.raises(UsageError) as refused:
        read(source, "cluster.yaml")
    assert told in refused.value.message + json.dumps(refused.value.details, ensure_ascii=False)


def test_a_file_that_its_launcher_would_misread_is_found() -> None:
    text = render(read(AWS, "cluster.yaml")).text()
    assert "max_worker" in " ".join(problems_of(text.replace("max_workers: 10", "max_worker: 10")))
    stopping = text.replace("ulimit -n 65536 || true; ray start --address", "ray stop; ray start --address")
    assert stopping != text
    assert problems_of(stopping) == ["worker_start_ray_commands: `ray stop` ends every Ray of the host"]
    assert problems_of("cluster_name: a\nprovider: {type: aws}") != []  # Ray's defaults stop others.
    assert problems_of("a: 1") != []


def test_a_kubernetes_manifest_is_judged_by_the_definitions_it_is_given() -> None:
    text = render(read(KUBERAY[:-1] + ", tls: false}", "cluster.yaml")).text()
    with pytest.raises(NotFound, match="RayCluster"):
        problems_of(text)
    with pytest.raises(NotFound, match="not checked"):  # Rather than passed.
        problems_of("{apiVersion: networking.k8s.io/v1, kind: Ingress}")
    assert problems_of(text, [definition({"rayVersion": {"type": "integer"}})]) != []


def definition(properties: dict[str, Any]) -> str:
    shape = {"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}}
    version = {"name": "v1", "schema": {"openAPIV3Schema": shape}}
    return yaml.safe_dump(
        {
            "kind": "CustomResourceDefinition",
            "spec": {"group": "ray.io", "names": {"kind": "RayCluster"}, "versions": [version]},
        }
    )


def test_a_launch_fails_on_a_head_that_listens_without_a_raylet(tmp_path):
    """The test's own port and folder stand for those of the host."""
    [command] = yaml.safe_load((CONFIGS / "ray-up-local.yaml").read_text())["head_start_ray_commands"]
    (stat := tmp_path / "7" / "stat").parent.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as store:
        command = command.replace("/6379)", f"/{store.getsockname()[1]})").replace("/proc/", f"{tmp_path}/")
        command = command.replace("ray start", "echo started")
        for process, code in ("(gcs_server) S", 1), ("(raylet) Z", 1), ("(raylet) S", 0):
            stat.write_text(f"7 {process} 1")
            done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
            assert (done.returncode, "ray down" in done.stderr, done.stdout) == (code, bool(code), "")
