"""Generated values arrive exactly between processes, and into and out of a sandbox (semantics D6)."""

import shutil
import sys
from pathlib import Path

import pytest

sys.path += [
    str(CLIENT := Path(__file__).parents[1] / "client"),
    str(Path(__file__).parents[1] / "compute" / "sandbox"),
]
from exact_values import Change, described, generated
from ray_kit import until
from sandbox_kit import needs_container

pytestmark = [pytest.mark.ray]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: exact}
untrusted: allow
agents:
  desk: {use: "exact_values:Desk"}
  relay: {use: "exact_values:Relay", isolation: container}
  giver: {use: "exact_values:Desk", isolation: container}
"""


def test_values_are_exact_in_a_service_with_sandboxes(platform, tmp_path):
    needs_container()
    shutil.copy(CLIENT / "exact_values.py", tmp_path)
    (tmp_path / "plan.yaml").write_text(PLAN)
    list(platform.watch(run := platform.submit(tmp_path / "plan.yaml", {})))

    def answer_of(id):
        view = until(lambda: (view := platform.message(id))["state"] in ("done", "failed") and view)
        assert view["state"] == "done", view["error"]
        return view["answer"]

    try:
        for seed in range(3):
            change, key, asked = generated(seed), f"{run}-{seed}", {"seed": seed}
            platform.send_event(key, change)
            arrived = answer_of(platform.send("exact.relay/a", {"change": change, "key": key}, "durable"))
            arrived["message"] = answer_of(arrived["message"])
            platform.call("exact.giver/a", "keep", {"change": change})
            arrived["state"] = platform.call("exact.giver/a", "kept")
            arrived["part"] = described(
                next(platform.stream("exact.giver/a", "give_parts", asked, result_type=Change))
            )
            for name in ("give", "give_once"):
                arrived[name] = described(platform.call("exact.giver/a", name, asked, result_type=Change))
            assert arrived == dict.fromkeys(arrived, described(change))
    finally:
        platform.cancel(run)
