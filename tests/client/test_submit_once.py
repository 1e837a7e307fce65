"""A plan that is submitted again is not unpacked, inspected or checked again, and every change is still noticed."""

import os
import shutil
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from aip.actors.records.run_spec import RunSpec
from aip.client.deployment import build, upload
from aip.compute import bundle, inspection, private_keys
from aip.errors import PlanInvalid
from aip.storage.settings import Home

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: once}
agents: {worker: {use: "agents:Worker"}}
tasks:
  first: {agent: worker, capability: step}
"""
AGENTS = """
import aip

class Worker(aip.Agent):
    @aip.capability
    async def step(self) -> int:
        return 1
"""


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    path = tmp_path / "work" / "plan.yaml"
    path.parent.mkdir()
    path.write_text(f"{PLAN}# {tmp_path}\n")  # A text that this process has not seen.
    path.with_name("agents.py").write_text(AGENTS)
    return path


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "home")


def local(home: Home, plan: Path) -> RunSpec:
    return build.prepare(home, plan.read_bytes(), str(plan), plan.parent, {})


def uploaded(home: Home, plan: Path) -> RunSpec:
    with tempfile.TemporaryDirectory() as place:
        sent = upload.Upload(plan.read_bytes(), plan.name, bundle.packed(plan.parent), Path(place), home.code)
        assert sent.has_code
        return build.prepare(home, plan.read_bytes(), plan.name, Path(place), {}, bundled=sent.bundle)


pytestmark = pytest.mark.parametrize("submit", [local, uploaded])


def test_ten_more_submissions_repeat_no_work(
    home: Home, plan: Path, submit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = {"check": build, "_run": inspection, "private_keys": private_keys, "make_readable": bundle}
    steps |= {"unpack": upload} if submit is uploaded else {}
    for name, module in steps.items():
        monkeypatch.setattr(module, name, Mock(wraps=getattr(module, name)))
    for times in (1, 10):
        assert len({submit(home, plan).run for _ in range(times)}) == times
        assert {name: getattr(one, name).call_count for name, one in steps.items()} == dict.fromkeys(steps, 1)


def test_an_edit_that_keeps_size_and_time_is_checked(home: Home, plan: Path, submit: Any) -> None:
    submit(home, plan)
    code = plan.with_name("agents.py")
    before = code.stat()
    code.write_text(AGENTS.replace("step", "stop"))
    os.utime(code, ns=(before.st_atime_ns, before.st_mtime_ns))
    for _ in range(2):
        with pytest.raises(PlanInvalid) as refused:
            submit(home, plan)
        assert refused.value.details["problems"][0]["code"] == "check.capability"


def test_a_bundle_is_renewed_and_is_stored_again_after_its_removal(
    home: Home, plan: Path, submit: Any
) -> None:
    place = Path(submit(home, plan).pools[0].spec.code_root)
    os.utime(place, (0, 0))
    submit(home, plan)
    assert place.stat().st_mtime > 0
    shutil.rmtree(place)
    submit(home, plan)
    assert (place / "agents.py").read_text() == AGENTS


def test_a_connector_that_was_removed_meanwhile_is_a_problem(home: Home, plan: Path, submit: Any) -> None:
    home.make()
    effects = home.root / "effects.yaml"
    effects.write_text('connectors: {shop: {connector: http, allow: [{url: "https://shop.example/"}]}}')
    plan.write_text(PLAN.replace('Worker"', 'Worker", effects: [shop]'))
    submit(home, plan)
    effects.unlink()
    with pytest.raises(PlanInvalid):
        submit(home, plan)


def test_nested_plans_are_found_at_each_submission(home: Home, plan: Path, submit: Any) -> None:
    plan.with_name("inner.yaml").write_text(PLAN)
    plan.write_text(f"{PLAN}  second: {{plan: ./inner.yaml}}\n")
    assert [len(submit(home, plan).plans) for _ in range(2)] == [1, 1]
