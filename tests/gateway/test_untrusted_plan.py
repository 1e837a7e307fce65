"""Plans of people without an account here: what they may have, and how the folder beside them travels."""

from __future__ import annotations

import io
import zipfile
from functools import partial
from pathlib import Path

import pytest

from aip.client.deployment.build import prepare
from aip.compute.bundle import packed, unpack
from aip.compute.sandbox import Demand, probe
from aip.errors import InvalidPayload, PlanInvalid
from aip.gateway.access.untrusted_plan import violations
from aip.governance.projects import Project
from aip.governance.projects.project import check_use
from aip.orchestration.parse import parse
from aip.orchestration.plan import Plan
from aip.storage.settings import DEFAULT_LIMITS, Home

HEAD = """
apiVersion: aip/v3
kind: Plan
metadata: {name: guest}
tasks: {do: {agent: one, capability: work}}
"""
DIGEST = "sha256:" + "5f" * 32
ONE = "agents: {one: {use: 'agents:One', isolation: container}}"


def plan(*sections: str) -> Plan:
    return parse("\n".join((HEAD, *sections)).encode(), "plan.yaml", DEFAULT_LIMITS)


@pytest.mark.parametrize(
    ("sections", "told", "grant"),
    [
        (["agents: {one: {use: 'agents:One'}}"], "outside of a sandbox", "agent:agents:One"),
        (
            ["agents: {one: {use: 'agents:One', isolation: process}}"],
            "outside of a sandbox",
            "agent:agents:One",
        ),
        (["agents: {one: {use: 'os:system'}}"], "outside of a sandbox", None),
        (["agents: {one: {use: 'aip.secret:resolve'}}"], "outside of a sandbox", None),
        ([ONE, "tools: {sh: {command: [sh], allow: ['*']}}"], "start a program", None),
        (
            [ONE, "tools: {web: {url: 'http://127.0.0.1:9/mcp', allow: ['*']}}"],
            "platform's own network",
            "origin:http://127.0.0.1:9",
        ),
        (
            ["agents: {one: {use: 'agents:One', isolation: container, config: {a: {b: ['x secret:KEY']}}}}"],
            "the secret KEY",
            "secret:KEY",
        ),
        (
            [f"agents: {{one: {{use: 'agents:One', isolation: container, image: 'x@{DIGEST}'}}}}"],
            "the image x@sha256:",
            f"image:x@{DIGEST}",
        ),
        (
            ["agents: {one: {use: 'agents:One', isolation: container, effects: [tickets]}}"],
            "the connector tickets",
            "connector:tickets",
        ),
        (
            [ONE, "models: {m: {base_url: 'https://api.example.com/v1', model: x}}"],
            "platform's own network",
            "origin:https://api.example.com",
        ),
    ],
)
def test_access_beyond_the_sandbox_needs_the_owners_grant(
    sections: list[str], told: str, grant: str | None
) -> None:
    problems = violations(plan(*sections), Project("acme"), has_code=False)
    assert [told in problem.message for problem in problems] == [True]
    if grant:
        assert violations(plan(*sections), Project("acme", uses=(grant,)), has_code=False) == []


@pytest.mark.parametrize("agents", [ONE, "agents: {one: {use: 'aip.records:Records'}}"])
def test_sandboxed_plans_and_builtin_agents_need_no_grant(agents: str) -> None:
    assert violations(plan(agents), Project("acme"), has_code=True) == []


@pytest.mark.parametrize(
    "sections",
    [
        [ONE, "models: {m: {base_url: 'https://r.openai.azure.com', model: x, api_key: 'cloud:azure'}}"],
        [
            "agents: {one: {use: 'aip.models:ModelAgent',"
            " config: {base_url: 'https://r.openai.azure.com', model: x, api_key: 'cloud:azure'}}}"
        ],
    ],
)
def test_the_machines_cloud_credentials_are_the_owners_to_grant(sections: list[str]) -> None:
    uses = ("origin:https://r.openai.azure.com", "cloud:vertex")
    (problem,) = violations(plan(*sections), Project("acme", uses=uses), has_code=False)
    assert problem.suggestion.endswith("aip project grant acme cloud:azure")
    granted = Project("acme", uses=(*uses, check_use("cloud:azure")))
    assert violations(plan(*sections), granted, has_code=False) == []


def test_plan_code_cannot_shadow_an_installed_module() -> None:
    installed = plan("agents: {one: {use: 'reviews:Reviewer'}}")
    project = Project("acme", uses=("agent:reviews:Reviewer",))
    assert violations(installed, project, has_code=False) == []
    assert "take its name" in violations(installed, project, has_code=True)[0].message


def test_folder_survives_packing_and_unpacking(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    (here / "deep").mkdir(parents=True)
    there.mkdir()
    (here / "agents.py").write_text("x = 1\n")
    (here / "deep" / "data.bin").write_bytes(bytes(range(256)))
    (here / ".env").write_text("KEY=1")
    assert unpack(packed(here), there) is True
    assert {path.relative_to(there).as_posix() for path in there.rglob("*") if path.is_file()} == {
        "agents.py",
        "deep/data.bin",
    }
    assert packed(here) == packed(there)


def archive(**files: bytes) -> bytes:
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as made:
        for name, content in files.items():
            made.writestr(name.replace("__", "/"), content)
    return data.getvalue()


@pytest.mark.parametrize(
    "data",
    [
        archive(**{"../out.py": b""}),
        archive(**{"/etc/x": b""}),
        archive(**{"a\\..\\b": b""}),
        archive(**{"a": b"", "a/b": b""}),
        archive(big=bytes(DEFAULT_LIMITS.bundle_bytes_max + 1)),
        b"PK not a zip",
    ],
    ids=["up", "absolute", "backslash", "file and folder", "bomb", "no zip"],
)
def test_an_archive_writes_plain_files_below_its_folder_or_is_refused(tmp_path: Path, data: bytes) -> None:
    place = tmp_path / "place"
    place.mkdir()
    with pytest.raises(InvalidPayload):
        unpack(data, place)
    assert [path.name for path in tmp_path.iterdir()] == ["place"]


def test_plans_alone_are_no_code(tmp_path: Path) -> None:
    assert unpack(archive(**{"other.yaml": b"", "deep__more.yml": b""}), tmp_path) is False


def test_a_workspace_needs_its_grant(tmp_path):
    if probe().missing(Demand()):
        pytest.skip("this machine cannot confine commands")
    model = "models: {writer: {base_url: 'http://127.0.0.1:9/v1', model: small}}"
    source = f"{HEAD.replace('work}', 'ask, with: {prompt: Hello}}')}{model}\n"
    source += "agents: {one: {use: 'aip.models:LLMAgent', config: {model: writer, workspace: true}}}"
    (folder := tmp_path / "plan").mkdir()

    def prepared(*uses):
        project = Project("acme", uses=("origin:http://127.0.0.1:9", *map(check_use, uses)))
        rule = partial(violations, project=project, has_code=False)
        return prepare(Home(tmp_path / "home"), source.encode(), "plan.yaml", folder, {}, rule=rule)

    with pytest.raises(PlanInvalid) as refused:
        prepared()
    assert "aip project grant acme workspace" in str(refused.value.details)
    assert "aip-workspace" in prepared("workspace").types


@pytest.mark.parametrize("module", ["aip.workspace.agent", "aip.compute.workspace.agent"])
def test_the_class_of_a_workspace_needs_the_grant_under_each_of_its_names(module: str) -> None:
    named = plan(f"agents: {{one: {{use: '{module}:Workspace'}}}}")
    (problem,) = violations(named, Project("acme"), has_code=False)
    assert "a workspace would start programs" in problem.message
    assert violations(named, Project("acme", uses=("workspace",)), has_code=False) == []
