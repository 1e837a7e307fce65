"""The checks of `scripts/cluster/autoscale` notice a wrong turn, and Ray accepts its configuration. No test starts a cluster."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
ASKED = {"question": "second", "before": "first"}
RIGHT = json.dumps({"host": "worker-2", **ASKED})


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(ROOT / "scripts" / "cluster")
    return importlib.import_module("autoscale")


def test_a_turn_that_a_worker_answered_once_is_no_fault(script: Any) -> None:
    assert script.faults([{**ASKED, "text": RIGHT}], {"second": 1}) == []


@pytest.mark.parametrize(
    ("outcome", "requests", "fault"),
    [
        ({"error": "late"}, 1, "failed: late"),
        ({"text": RIGHT}, 2, "reached the model 2 times"),
        ({"text": RIGHT * 2}, 1, "was answered with"),
        ({"text": RIGHT.replace("worker-2", "head")}, 1, "was answered with"),
        ({"text": RIGHT.replace("first", "")}, 1, "was answered with"),
    ],
)
def test_any_other_turn_is_a_fault(script: Any, outcome: dict[str, str], requests: int, fault: str) -> None:
    (found,) = script.faults([{**ASKED, **outcome}], {"second": requests})
    assert fault in found


def test_only_a_turn_of_a_killed_cell_may_ask_the_model_again_and_only_once(script: Any) -> None:
    turns = [{**ASKED, "text": RIGHT, "may_repeat": True}]
    assert [len(script.faults(turns, {"second": requests})) for requests in (0, 1, 2, 3)] == [1, 0, 0, 1]


def test_ray_takes_the_node_types_as_they_are(script: Any) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    head, *workers = (SimpleNamespace(address=f"10.77.0.{number}") for number in (2, 3, 4))
    config = prepare_config(script.autoscaler_config(head, workers, 50))
    validate_config(config)
    agents = config["available_node_types"]["agents"]
    assert (agents["min_workers"], agents["max_workers"], agents["resources"]) == (0, 2, {"agent_slots": 50})
