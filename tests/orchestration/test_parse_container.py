"""Keys of a plan that `isolation: container` allows and refuses."""

from __future__ import annotations

import pytest

from aip.compute.sandbox import SandboxLimits
from aip.errors import PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.parse.plan_schema import plan_schema
from aip.orchestration.parse.vocabulary import SANDBOX_MEMORY_BYTES_MIN
from aip.orchestration.plan import Isolation

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\ntasks: {t: {agent: a, capability: c}}\nagents:\n"
DIGEST = "sha256:" + "5f" * 32


def plan(fields: str):
    return parse(f"{HEAD}  a: {{isolation: container, {fields}}}\n".encode(), "plan.yaml").agents["a"]


@pytest.mark.parametrize(
    "fields",
    [
        "use: 'm:A'",
        "use: 'installed.package:A', replicas: {min: 0, max: 3}, density: 9",
        "use: 'm:A', resources: {cpu: 0.5, memory: 128Mi}, config: {a: 1}, restart: {max: 2}",
        f"use: 'm:A', image: 'registry.example.com:5000/a/b:1.2@{DIGEST}'",
    ],
)
def test_an_untrusted_agent_may_be_put_in_a_container(fields):
    assert plan(fields).isolation is Isolation.CONTAINER


@pytest.mark.parametrize(
    ("fields", "column_of", "said", "fix"),
    [
        (
            "use: 'aip.models.llm_agent:LLMAgent'",
            "container",
            "is AIP's own",
            "remove isolation",
        ),
        (
            "use: 'm:A', runtime_env: {env_vars: {PYTHONPATH: x}}",
            "{env",
            "outside its container",
            "remove",
        ),
        (
            "use: 'm:A', resources: {memory: 64Mi}",
            "64Mi",
            "less than the Python interpreter",
            "128Mi or more",
        ),
        ("use: 'm:A', image: 'python:3.12'", "'python:3.12'", "image cannot be", "NAME@sha256:DIGEST"),
        ("use: 'm:A', image: 'a@sha256:5f'", "'a@", "image cannot be", "podman image inspect"),
        (f"use: 'm:A', image: '--privileged@{DIGEST}'", "'--", "image cannot be", "NAME@sha256:DIGEST"),
        (f"use: 'm:A', image: 'docker-archive:/x@{DIGEST}'", "'docker", "image cannot be", "NAME@sha256"),
        (
            "use: 'mcp://stdio/x', config: {allow: [x]}",
            "isolation",
            "this one is a tool server",
            "remove",
        ),
    ],
)
def test_unsupported_container_keys_are_refused_with_position_and_fix(fields, column_of, said, fix):
    with pytest.raises(PlanInvalid) as told:
        plan(fields)
    (problem,) = told.value.details["problems"]
    assert said in problem["message"]
    assert fix in problem["suggestion"]
    line = f"  a: {{isolation: container, {fields}}}"
    assert problem["line"] == HEAD.count("\n") + 1
    assert line[problem["column"] - 1 :].startswith(column_of)


def test_an_image_without_a_container_is_refused_rather_than_left_out():
    with pytest.raises(PlanInvalid) as told:
        parse(f"{HEAD}  a: {{use: 'm:A', image: 'x@{DIGEST}'}}\n".encode(), "plan.yaml")
    (problem,) = told.value.details["problems"]
    assert "isolation: container" in problem["suggestion"]


def test_the_least_memory_of_a_plan_is_the_least_of_a_sandbox():
    assert not SandboxLimits(memory_bytes=SANDBOX_MEMORY_BYTES_MIN).problems()
    assert SandboxLimits(memory_bytes=SANDBOX_MEMORY_BYTES_MIN - 1).problems()


def test_container_is_a_valid_isolation_value():
    assert "container" in plan_schema()["$defs"]["agent"]["properties"]["isolation"]["enum"]
