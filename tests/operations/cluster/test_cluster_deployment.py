"""The manifest of configs/kubernetes, and the commands in its pods. `scripts/cluster/kubernetes` runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from aip.actors.launch.drain import DRAIN_S, OTHER_STEPS_S
from aip.actors.launch.volume import IN_POD
from aip.cli.cluster import pod as command
from aip.operations.cluster import problems_of
from aip.storage.settings import VERSION

CONFIGS = Path(__file__).parents[3] / "configs"
TEXT = (CONFIGS / "kubernetes" / "deployment.yaml").read_text()
KINDS: dict[str, Any] = {document["kind"]: document for document in yaml.safe_load_all(TEXT)}
POD = KINDS["StatefulSet"]["spec"]["template"]["spec"]
CONTAINER = POD["containers"][0]


def test_manifest_is_valid_by_the_kubernetes_schemas() -> None:
    assert problems_of(TEXT) == []
    misspelt = TEXT.replace("resourceNames", "resourceName", 1).replace("replicas: 3", "replicas: x")
    assert [problem.partition(":")[0] for problem in problems_of(misspelt)] == [
        "StatefulSet spec.replicas",
        "Role rules.0",
    ]


def test_manifest_runs_the_image_that_the_dockerfile_names() -> None:
    assert CONTAINER["image"] == f"aip:{VERSION}"
    assert f"-t aip:{VERSION} " in (CONFIGS / "Dockerfile").read_text()


@pytest.mark.parametrize("folder", ["configs", "examples/postgres"])
def test_each_file_that_a_dockerfile_copies_is_in_the_build_context(folder: str) -> None:
    root = CONFIGS.parent
    kept = [line[1:] for line in (root / ".dockerignore").read_text().splitlines() if line.startswith("!")]
    lines = (root / folder / "Dockerfile").read_text().splitlines()
    copies = [line.split()[1:-1] for line in lines if line.startswith("COPY ") and "--from" not in line]
    sources = {word for words in copies for word in words if word != "." and not word.startswith("--")}
    assert sources
    assert [
        source for source in sources if not any((root / source).is_relative_to(root / path) for path in kept)
    ] == []


def test_a_pod_has_all_that_its_command_needs_and_no_further_rights() -> None:
    environment = {one["name"]: one.get("value") for one in CONTAINER["env"]}
    assert {option.envvar for option in command.params if option.required} <= environment.keys()
    assert environment["AIP_BEHIND_TLS_PROXY"] == "yes"
    name = environment["AIP_LEASE"]
    assert KINDS["Lease"]["metadata"]["name"] == KINDS["Secret"]["metadata"]["name"] == name
    assert [
        (*rule["resources"], *rule["resourceNames"], *rule["verbs"]) for rule in KINDS["Role"]["rules"]
    ] == [(kind, name, "get", "update") for kind in ("leases", "secrets")]
    volume = next(one["mountPath"] for one in CONTAINER["volumeMounts"] if one["name"] == "data")
    assert Path(environment["AIP_HOME"]).parent == Path(volume), (
        "the replica beside the home is on the volume"
    )
    assert POD["terminationGracePeriodSeconds"] > DRAIN_S + OTHER_STEPS_S


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (
            "project create acme",
            "kubectl exec $(kubectl get lease one -o jsonpath={.spec.holderIdentity}) -- aip",
        ),
        ("up", "is not allowed in this pod"),
        ("cluster pod --name a --ip 10.0.0.1", "not a Kubernetes pod"),
        ("cluster pod --name a --ip fd00::1", "not an IPv4 address"),
        ("version", VERSION),
    ],
)
def test_commands_that_would_go_astray_in_a_pod_are_refused(
    tmp_path: Path, words: str, expected: str
) -> None:
    environment = {name: value for name, value in os.environ.items() if name != IN_POD}
    done = subprocess.run(
        [sys.executable, "-m", "aip.cli", *words.split(), "-o", "json"],
        env=environment | {"AIP_HOME": str(tmp_path / "home"), "AIP_LEASE": "one", "AIP_CONTEXT": "local"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert expected in json.dumps(json.loads(done.stdout or done.stderr))
    assert bool(done.returncode) == (words != "version")
    assert not (tmp_path / "home").exists()
