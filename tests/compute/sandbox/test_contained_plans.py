"""A plan's agents in containers: inspected in a sandbox, and deployed without their code on any cell's path."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from sandbox_kit import here, image, needs_container

from aip.actors import sandboxed
from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import RunSpec
from aip.actors.sandboxed import SANDBOXED, SANDBOXED_REENTRANT, SandboxedConfig
from aip.base.ids import plain_type
from aip.client.deployment.build import SANDBOXES_PER_CELL, inspect_contained, prepare, single
from aip.compute import sandbox
from aip.compute.sandbox import Demand, HostFeature, HostFeatureMissing, ImageUnavailable
from aip.errors import PlanInvalid
from aip.orchestration.plan import Isolation
from aip.storage.settings import Home

AGENTS = '''
import pathlib
import aip

try:
    pathlib.Path("{mark}").write_text("imported")
except OSError:
    pass

class Worker(aip.Agent):
    """Works."""
    @aip.capability
    async def work(self, number: int = 1) -> int:
        return number

class Busy(Worker):
    reentrant = True
'''
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\ntasks: {t: {agent: a, capability: work}}\n"


class Deployer:
    """A home and a folder with strangers' code, which leaves a mark wherever it is imported."""

    def __init__(self, place: Path) -> None:
        self.home = Home(place / "home")
        self.folder = place / "plan"
        self.mark = place / "mark"
        self.folder.mkdir()
        for module in ("one", "two"):
            (self.folder / f"{module}.py").write_text(AGENTS.format(mark=self.mark))

    def __call__(self, **agents: str) -> RunSpec:
        self.text = (
            HEAD + "agents: {" + ", ".join(f"{n}: {{{fields}}}" for n, fields in agents.items()) + "}\n"
        )
        return prepare(self.home, self.text.encode(), "plan.yaml", self.folder, {})


@pytest.fixture
def deployed(tmp_path: Path) -> Deployer:
    needs_container()
    return Deployer(tmp_path)


def test_untrusted_code_runs_only_in_a_sandbox_while_a_plan_is_prepared(deployed):
    deployed(a="use: 'one:Worker', isolation: container")
    assert not deployed.mark.exists()
    inspect_contained(deployed.folder, ["one:Worker"])
    single(deployed.home, deployed.folder, "one:Worker", Isolation.CONTAINER)
    assert not deployed.mark.exists()
    deployed(a="use: 'one:Worker'")
    assert deployed.mark.exists()  # That is what it would have looked like.


def test_a_contained_agents_code_is_only_loaded_in_its_sandbox(deployed):
    run = deployed(
        a="use: 'one:Worker', isolation: container, config: {}, resources: {memory: 256Mi}",
        b="use: 'one:Busy', isolation: container, density: 7",
        c="use: 'one:Worker'",
    )
    a, b, c = (next(use.spec for use in run.pools if run.types[name] in use.spec.types) for name in "abc")
    assert (a.code_root, a.isolation, a.density) == ("", "container", SANDBOXES_PER_CELL)
    assert (a.types[run.types["a"]], b.types[run.types["b"]]) == (SANDBOXED, SANDBOXED_REENTRANT)
    given = SandboxedConfig.model_validate(a.configs[run.types["a"]])
    assert (given.entry, given.limits) == ("one:Worker", {"memory_bytes": 256 * 2**20})
    assert (Path(given.code_root) / "one.py").is_file()
    assert given.manifest["capabilities"]["work"]["kind"] == "async"
    assert b.density == 7
    assert (c.types[run.types["c"]], c.density) == ("one:Worker", 0), "as many as the platform says"
    assert [spec.is_sandboxed for spec in (a, b, c)] == [True, True, False]


def test_contained_types_differ_by_class_and_configuration(deployed):
    run = deployed(
        a="use: 'one:Worker', isolation: container",
        same="use: 'one:Worker', isolation: container",
        namesake="use: 'two:Worker', isolation: container",
        told="use: 'one:Worker', isolation: container, config: {tone: dry}",
    )
    assert run.types["a"] == run.types["same"]
    assert len({run.types[name] for name in ("a", "namesake", "told")}) == 3
    assert {plain_type(kind) for kind in run.types.values()} == {"worker"}, "what `aip kill worker` reaches"
    (use,) = run.pools
    assert {config["entry"] for config in use.spec.configs.values()} == {"one:Worker", "two:Worker"}


def test_outside_of_containers_too_two_classes_of_one_name_are_two_types(deployed):
    run = deployed(a="use: 'one:Worker'", b="use: 'two:Worker'")
    assert len(set(run.types.values())) == 2


def test_a_capability_missing_from_the_manifest_fails_the_plan_check(deployed):
    with pytest.raises(PlanInvalid) as told:
        prepare(
            deployed.home,
            HEAD.replace("capability: work", "capability: wrok").encode()
            + b"agents: {a: {use: 'one:Worker', isolation: container}}\n",
            "plan.yaml",
            deployed.folder,
            {},
        )
    (problem,) = told.value.details["problems"]
    assert problem["code"] == "check.capability"


@pytest.mark.parametrize("known", [False, True], ids=["new code", "code that was asked before"])
def test_a_missing_sandbox_feature_refuses_the_plan_before_any_code_runs(deployed, monkeypatch, known):
    plan = {"a": "use: 'one:Worker', isolation: container", "b": "use: 'one:Busy'"}
    if known:
        deployed(**plan)
        deployed.mark.unlink()
    short = replace(
        here(), has=here().has - {HostFeature.SECCOMP}, why={HostFeature.SECCOMP: "taken away by this test"}
    )
    monkeypatch.setattr(sandboxed, "host_features", lambda: short)
    with pytest.raises(HostFeatureMissing, match=r"missing seccomp \(taken away by this test\)") as told:
        deployed(**plan)
    assert told.value.details["missing"] == {"seccomp": "taken away by this test"}
    assert not deployed.mark.exists()


def test_an_agent_with_an_image_is_inspected_in_it_and_is_a_separate_type(deployed):
    name = image()
    run = deployed(
        a="use: 'one:Worker', isolation: container",
        b=f"use: 'one:Worker', isolation: container, image: '{name}'",
    )
    assert not deployed.mark.exists()
    configs = {kind: config for use in run.pools for kind, config in use.spec.configs.items()}
    a, b = (configs[run.types[agent]] for agent in "ab")
    assert (a["image"], b["image"]) == ("", name)
    assert a["manifest"] == b["manifest"]


@pytest.mark.parametrize("known", [False, True], ids=["new code", "code that was asked before"])
def test_without_podman_a_plan_with_an_image_is_refused_and_one_without_is_not(deployed, monkeypatch, known):
    name = image() if known else "x@sha256:" + "0" * 64
    plan = {"a": f"use: 'one:Worker', isolation: container, image: '{name}'"}
    if known:
        deployed(**plan)
    without = replace(here(), podman="")
    monkeypatch.setattr(sandboxed, "host_features", lambda: without)
    with pytest.raises(ImageUnavailable, match=r"image: .* podman is not on this machine") as told:
        deployed(**plan)
    assert "install podman" in told.value.hint
    assert not deployed.mark.exists()
    deployed(a="use: 'one:Worker', isolation: container")


def test_sandbox_inspection_results_are_cached(deployed, monkeypatch):
    plan = {"a": "use: 'one:Worker', isolation: container"}
    first = deployed(**plan)
    monkeypatch.setattr(sandbox, "inspect_sandboxed", None)  # Whoever calls it fails.
    assert deployed(**plan).types == first.types


def test_one_class_without_a_plan_is_deployed_the_same_way(deployed):
    spec, manifests = single(deployed.home, deployed.folder, "one:Worker", Isolation.CONTAINER)
    (kind,) = manifests
    assert spec.is_sandboxed
    assert spec.types == {kind: SANDBOXED}
    assert spec.configs[kind]["entry"] == "one:Worker"
    plain, _ = single(deployed.home, deployed.folder, "one:Worker", Isolation.CELL)
    assert (plain.types, plain.configs) == ({f"worker@{plain.pool}": "one:Worker"}, {})
    assert plain.pool != spec.pool


@pytest.mark.parametrize(
    "change",
    [
        {"code_root": "/somewhere"},
        {"runtime_env": {"env_vars": {"PYTHONPATH": "/somewhere"}}},
        {"types": {"worker@1": SANDBOXED, "other@1": "one:Worker"}},
    ],
)
def test_a_pool_with_any_unsandboxed_part_is_not_sandboxed(change):
    whole = PoolSpec("1", {"worker@1": SANDBOXED}, "", 50, "container")
    assert whole.is_sandboxed
    assert not msgspec.structs.replace(whole, **change).is_sandboxed


def test_host_features_are_probed_once_per_process():
    assert sandboxed.host_features() is sandboxed.host_features()
    assert sandboxed.host_features().missing(Demand()) == here().missing(Demand())
