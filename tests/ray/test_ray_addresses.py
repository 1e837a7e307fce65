"""A service's agents keep their one address on Ray: in sandboxes, from child plans and across updates (A10, R13, R14)."""

from __future__ import annotations

from pathlib import Path

import pytest
from address_kit import reaches, until, write_bank
from test_ray_gateway import contained

from aip.client import Platform

pytestmark = pytest.mark.ray

OUTER = """
apiVersion: aip/v3
kind: Plan
metadata: {name: outer}
tasks:
  inner: {plan: ./payday.yaml, with: {to: thrift.office/lee}}
"""


def test_state_and_waiting_work_follow_the_addresses_through_updates(
    platform: Platform, tmp_path: Path
) -> None:
    plan = write_bank(tmp_path / "app", "agents", "thrift")
    (outer := plan.with_name("outer.yaml")).write_text(OUTER)
    ada, ledger = "thrift.account/ada", tmp_path / "ledger"
    reader = platform.submit(plan.with_name("payday.yaml"), {"to": "account/bob"})
    assert platform.result(reader) == {"usd": 101}

    run = platform.submit(plan, {})  # The service takes over the agent that the run has left running.
    assert platform.call("thrift.account/bob", "balance") == 101
    platform.result(platform.submit(outer, {}))
    assert platform.call("thrift.office/lee", "balance") == 101
    order = {"to": "thrift.gold/eve", "ledger": str(ledger), "order": "a17", "wait": "question"}
    waiting = platform.send("thrift.account/buyer", order, "order")
    until(lambda: platform.message(waiting)["state"] == "asking")

    for version in (1, 2):
        plan.with_name("notes.py").write_text(f"VERSION = {version}\n")
        assert platform.submit(plan, {}, update=True) == run
        for to, how in (("account/bob", "call"), ("thrift.account/bob", "send"), ("account/bob", "tell")):
            platform.call(ada, "pay", {"to": to, "how": how})
        reaches(platform, "thrift.account/bob", 101 + 3 * version)
    (question,) = platform.approvals(id=waiting)
    platform.decide_approval(question["id"], answer="yes")
    until(lambda: platform.message(waiting)["state"] == "done")
    assert platform.call("thrift.gold/eve", "balance") == 116
    assert ledger.read_text().splitlines() == ["a17 booked", "a17 shipped"]

    def pay(to: str) -> int:
        return platform.result(platform.submit(plan.with_name("payday.yaml"), {"to": to}))["usd"]

    assert pay("account/joe") == 101
    platform.cancel(run)
    until(lambda: not any(row["type"].startswith("thrift.") for row in platform.types()))
    assert [pay(f"account/{key}") for key in ("bob", "joe", "buyer")] == [108, 102, 101]


@contained
def test_a_sandboxed_agent_and_its_peers_reach_each_other(platform: Platform, tmp_path: Path) -> None:
    plan = write_bank(tmp_path / "app", "agents", "boxed")
    plan.write_text(plan.read_text().replace("config: {city: Bern}", "isolation: container"))
    run = platform.submit(plan, {})
    for kind in ("office", "branch", "boxed.office"):
        platform.call("boxed.account/ada", "pay", {"to": f"{kind}/bern", "how": "call"})
    for how in ("call", "send"):
        platform.call("boxed.office/bern", "pay", {"to": "account/bob", "how": how})
    assert platform.call("boxed.office/bern", "balance") == 103
    reaches(platform, "boxed.account/bob", 102)
    platform.cancel(run)
