"""The platform's fork server inspects new code; an interpreter does so only where that has failed."""

from __future__ import annotations

import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from aip.actors.launch import forked_inspection
from aip.base.system import is_linux
from aip.client import Platform
from aip.compute import inspection
from aip.errors import PlanInvalid

pytestmark = [pytest.mark.ray, pytest.mark.skipif(not is_linux(), reason="only Linux has a fork server")]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: forked}
agents: {worker: {use: "agents:Forked"}}
tasks:
  first: {agent: worker, capability: forked_step}
"""
AGENTS = """
import aip

class Forked(aip.Agent):
    @aip.capability
    async def forked_step(self, n: int = 1) -> int:
        return n
"""


@pytest.fixture
def interpreters(monkeypatch: pytest.MonkeyPatch) -> Mock:
    counted = Mock(wraps=subprocess.run)
    monkeypatch.setattr(subprocess, "run", counted)
    return counted


def written(folder: Path, code: str) -> Path:
    (folder / "agents.py").write_text(code)
    (folder / "plan.yaml").write_text(PLAN)
    return folder / "plan.yaml"


def test_new_code_is_submitted_without_an_interpreter(
    platform: Platform, tmp_path: Path, interpreters: Mock
) -> None:
    *_, last = platform.watch(platform.submit(written(tmp_path, AGENTS), {}))
    assert (last["state"], interpreters.call_count) == ("succeeded", 0)


def test_a_client_of_another_installation_finds_the_same_manifest_itself(
    platform: Platform, tmp_path: Path, interpreters: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    written(tmp_path, AGENTS)
    with forked_inspection.forked_inspections(platform.record.temp_dir):
        forked = inspection.inspect_code(tmp_path, ["agents:Forked"])
        monkeypatch.setattr(forked_inspection, "_INSTALLATION", "another")
        assert inspection.inspect_code(tmp_path, ["agents:Forked"]) == forked
    assert interpreters.call_count == 1
    assert not (tmp_path / "__pycache__").exists()


@pytest.mark.parametrize(
    ("code", "said"), [("1 / 0", "division by zero"), ("import os; os._exit(3)", "exit 3")]
)
def test_broken_code_is_reported(platform: Platform, tmp_path: Path, code: str, said: str) -> None:
    with pytest.raises(PlanInvalid, match=said):
        platform.submit(written(tmp_path, code), {})


def test_an_import_that_hangs_is_not_tried_again(
    platform: Platform, tmp_path: Path, interpreters: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspection, "TIMEOUT_S", 0.1)
    with pytest.raises(PlanInvalid, match="did not end"):
        platform.submit(written(tmp_path, "import time; time.sleep(1)"), {})
    assert interpreters.call_count == 0
