"""With `policy: {engine: rego-cpp}`, the engine of rego-cpp's makers checks and serves policies alone."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from aip.actors.guard.local_policy import LocalPolicy
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.governance.policy import engine, rollout
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.input import read_input
from aip.governance.policy.rules import config_of
from aip.storage.settings import Home

ALONE = "policy: {engine: rego-cpp}"
RULES = "rules: [{name: large, capability: refund, when: args.usd > 500, then: deny}]"
CALL = {"kind": "call", "subject": {"type": "planner"}, "target": {"type": "shop"}, "run": "r-1"}


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.make()
    return home


@pytest.fixture
def alone(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    """A home with the setting. To load regorus fails the test, here and in a child process."""
    (home.root / "aip.yaml").write_text(ALONE)
    (tmp_path / "path").mkdir()
    (tmp_path / "path" / "regorus.py").write_text("import os; os._exit(9)")
    monkeypatch.syspath_prepend(tmp_path / "path")
    monkeypatch.setattr(engine, "regorus_binding", lambda: pytest.fail("regorus was loaded"))
    (tmp_path / "rules.yaml").write_text(RULES)
    return home


async def decided(home: Home, call: dict[str, object]) -> tuple[str, bool]:
    """The engine of a new cell, and whether it allows the call."""
    with closing(LocalPolicy(home, lambda *_: None, lambda address: "cell")) as policy:
        await policy.open()
        decision = policy.decide(read_input(call), "d-1")
    return decision.engine.split()[0], decision.allow


async def test_rules_are_loaded_and_enforced_without_regorus(alone: Home, tmp_path: Path) -> None:
    rollout.ensure_active(alone)
    assert await decided(alone, CALL) == ("rego-cpp", True)
    _, ready = rollout.activate(alone, tmp_path / "rules.yaml")
    assert "tests of the shipped policy were not run" in ready.why
    assert await decided(alone, CALL | {"conditions": {"large": True}}) == ("rego-cpp", False)
    assert await decided(alone, CALL | {"conditions": {"large": False}}) == ("rego-cpp", True)
    rollout.roll_back(alone)
    assert await decided(alone, CALL) == ("rego-cpp", True)


async def test_the_setting_holds_from_the_next_start_and_while_the_file_is_broken(home: Home) -> None:
    rollout.ensure_active(home)
    for text, name in (("", "regorus"), (ALONE, "rego-cpp"), ("policy: [", "rego-cpp"), ("", "regorus")):
        (home.root / "aip.yaml").write_text(text)
        rollout.ensure_active(home)
        assert await decided(home, CALL) == (name, True)


@pytest.mark.parametrize(
    ("test", "problem"),
    [
        ("test_sum if 1 + 1 == 3", "test_sum"),
        (
            "import data.aip.fixture_test as fixture\ntest_it if data.aip.allow with input as fixture.message",
            "ended",
        ),
    ],
)
def test_an_own_test_that_fails_or_cannot_run_refuses_the_policy(
    alone: Home, tmp_path: Path, test: str, problem: str
) -> None:
    mine = shutil.copytree(rollout.shipped(), tmp_path / "mine")
    (mine / "aip" / "mine_test.rego").write_text(f"package aip.mine_test\n{test}\n")
    with pytest.raises(BundleRejected, match=problem):
        rollout.activate(alone, mine)
    assert rollout.active_bundle(alone) is None


def test_a_configuration_that_is_not_whole_is_refused(alone: Home, tmp_path: Path) -> None:
    config = dict(config_of(rollout.read(rollout.shipped()).data))
    del config["sequences"]
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(BundleRejected, match=r"is incomplete: .*sequences"):
        rollout.activate(alone, rollout.shipped(), tmp_path / "config.json")


@pytest.mark.parametrize("words", ["check", "test", "explain --call shop.refund --policy"])
def test_the_commands_obey_the_setting(alone: Home, tmp_path: Path, words: str) -> None:
    command = ["policy", *words.split(), os.fspath(tmp_path / "rules.yaml")]
    done = CliRunner().invoke(aip, command, obj=Session(home=alone))
    assert (done.exit_code, "rego-cpp" in done.stdout) == (0, True), done.output
