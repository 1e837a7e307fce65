"""Outputs of a plan are JSON, whatever its agents gave: the last view of a run is a file of it."""

from __future__ import annotations

import datetime as dt
import ipaddress
import json
from collections import deque

from pydantic import AnyUrl
from run_kit import World, linked, plan, task

from aip.runtime import codec

DAY = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)


def test_non_json_outputs_are_converted_to_json() -> None:
    world = World(plan(task("give"), outputs={"it": "${{ tasks.give.output }}"}))
    world.succeed("give", {"when": DAY, "bytes": b"ab", "places": {1: "Ada"}, "mean": float("nan")})
    assert world.state == "succeeded"
    shown = {"when": "2026-01-02T00:00:00Z", "bytes": "YWI=", "places": {"1": "Ada"}, "mean": None}
    assert json.loads(json.dumps(world.machine.outputs(), allow_nan=False)) == {"it": shown}


def test_an_output_that_is_nested_too_deeply_fails_the_run_with_its_reason() -> None:
    world = World(plan(task("give"), outputs={"it": "${{ tasks.give.output }}"}))
    world.succeed("give", linked(270))
    assert world.state == "failed"
    assert (world.finish.error.code, "depth" in world.finish.error.message) == ("payload.invalid", True)


def test_addresses_travel_as_text() -> None:
    given = [AnyUrl("http://example.org/"), ipaddress.ip_address("192.0.2.1"), deque([1])]
    assert codec.decode(codec.encode(given)) == ["http://example.org/", "192.0.2.1", [1]]
