"""The results of the client have their released keys."""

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

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]


def test_results_have_their_keys(platform: Platform) -> None:
    released = json.loads((SURFACE / "result-keys.json").read_bytes())
    until(platform.processes)  # A new node has not reported yet.
    assert sorted(set(released) - result_keys(platform, SURFACE.parents[1] / "examples")) == []
