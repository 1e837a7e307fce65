"""Code that b1c29a8d deployed gets maps from its steps, as it did then; code that is deployed now gets models."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_kit import CommandLine, until

from aip.actors.sandboxed import host_features
from aip.client import Platform, connect
from aip.compute.sandbox import Demand
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
from stored_home import record_of, unpack_at_its_time

pytestmark = [pytest.mark.ray, pytest.mark.apart]
STORED = record_of("b1c29a8d-maps")
KNOWN = STORED["known"]
MAPS, MODELS = ["dict", "dict"], ["Receipt", "Receipt"]
ALL_IS_DUE_S = 2 * 3600


@pytest.fixture(scope="module")
def aip() -> Iterator[CommandLine]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    with pytest.MonkeyPatch.context() as patch:
        aip = CommandLine(Home(unpack_at_its_time("b1c29a8d-maps", folder, patch, ALL_IS_DUE_S)))
        try:
            aip("up")
            yield aip
        finally:
            aip("down")
            shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def upgraded(aip: CommandLine) -> Iterator[Platform]:
    with connect(aip.home) as platform:
        yield platform


@pytest.mark.parametrize("agent", STORED["kinds"])
def test_a_service_a_sandbox_and_a_standing_agent_keep_their_maps(agent: str, upgraded: Platform) -> None:
    if agent == "shop.boxed" and host_features().missing(Demand()):
        pytest.skip("this machine cannot close a sandbox")
    assert upgraded.call(f"{agent}/bob", "setting") == "plain"
    assert upgraded.call(f"{agent}/bob", "pay") == STORED["kinds"][agent] == MAPS


def test_a_class_that_has_the_setting_keeps_its_own(upgraded: Platform) -> None:
    assert upgraded.call("shop.modern/bob", "pay") == MODELS


def test_work_that_waited_gets_maps(upgraded: Platform) -> None:
    assert until(lambda: upgraded.message(KNOWN["message"]).get("answer")) == MAPS
    upgraded.decide_approval(f"{KNOWN['order']}/agree")
    assert upgraded.result(KNOWN["order"]) == {"kinds": MAPS}


@pytest.mark.nightly
def test_edited_code_gets_models_and_a_restart_changes_neither(aip: CommandLine, tmp_path: Path) -> None:
    for name, text in STORED["files"].items():
        (tmp_path / name).write_text(f"{text}# Edited.\n")
    with connect(aip.home) as platform:
        list(platform.watch(platform.submit(tmp_path / "shop.yaml", {}, update=True)))
        assert platform.call("shop.till/bob", "pay") == MODELS
    aip("down")
    aip("up")
    with connect(aip.home) as platform:
        assert [platform.call(f"{agent}/bob", "setting") for agent in ("shop.till", "alone")] == [
            "typed",
            "plain",
        ]
