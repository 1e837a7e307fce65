"""The examples of each release run unchanged, and the client's results have the keys that they had.

tests/surface/examples.tar.xz has `git archive COMMIT examples` of each, since a checkout may lack the history.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from ray_kit import until

from aip.client import Platform

SURFACE = Path(__file__).parents[1] / "surface"
sys.path.append(str(SURFACE))

from result_keys import result_keys  # noqa: E402
from stored_home import unpack  # noqa: E402

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]


@pytest.fixture(
    scope="module",
    params=[
        "e701232",
        *(pytest.param(one, marks=pytest.mark.nightly) for one in ("3b230011", "b1c29a8d", "84fc0344")),
        "c647e968",
    ],
)
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(tmp_path_factory.mktemp("released"), "examples.tar.xz") / str(request.param)


def test_results_have_their_keys(release: Path, platform: Platform) -> None:
    then = json.loads((SURFACE / f"result-keys-{release.name}.json").read_bytes())
    until(platform.processes)  # A new node has not reported yet.
    assert sorted(set(then) - result_keys(platform, release / "examples")) == []


def test_the_plans_that_need_no_outside_service_succeed(release: Path, platform: Platform) -> None:
    examples = release / "examples"
    inputs = {
        "hello": {},
        "research-review": {},
        "secure-execution": {"code": (examples / "secure-execution/snippets/primes.py").read_text()},
        "assistant": {"user": "ada", "say": "I am allergic to nuts"},
    }
    for name, given in inputs.items():
        if (examples / name).exists():
            assert platform.result(platform.submit(examples / name / "plan.yaml", given)), name
