"""Work that waited for a person under an earlier release is in the inbox, and can be decided there."""

import os
import shutil
import subprocess
import sys

import pytest
from frozen import thawed, until
from simulation.releases import ROOT, checkout_of, has_commit

RELEASE = "251e56f4"
BEFORE = """
import contextlib, time, aip

with aip.embed("plan.yaml", home="../home") as platform:
    import inbox_shop

    inbox_shop.broken.update(["wire", "ship", "cut"])
    for order in "voucher", "wire", "ship":
        platform.send(f"shop.till/{order}", {"order": order}, order)
    with contextlib.suppress(aip.errors.AIPError):
        platform.call("shop.till/cut", "cut", {"order": "cut"})
    while len(platform.approvals(all=True, failed=True)) < 4:
        time.sleep(0.1)
"""
AFTER = """
import aip

with aip.embed("plan.yaml", home="../home") as platform:
    import inbox_shop

    print(*sorted(row["kind"] for row in platform.inbox()))
    for verb, said in ("approve", {}), ("resolve", {"happened": False}), ("continue", {}):
        for item in platform.decide_inbox(verb, all=True, **said)["items"]:
            platform.wait(item["continues"][0])
    print(*sorted(inbox_shop.ledger), len(platform.inbox()), sep=", ")
"""


@pytest.mark.skipif(not has_commit(RELEASE), reason="git does not have that release")
def test_approvals_doubts_dead_letters_and_stranded_work_of_a_release_are_decided(tmp_path):
    app = shutil.copytree(ROOT / "tests" / "client" / "inbox_app", tmp_path / "app")

    def run(program, release):
        variables = os.environ | {"PYTHONPATH": str(release)}
        return subprocess.check_output(
            [sys.executable, "-c", program], cwd=app, env=variables, text=True, timeout=120
        )

    with checkout_of(RELEASE) as release:
        run(BEFORE, release)
    assert run(AFTER, ROOT).splitlines() == [
        "abandoned approval doubt failed",
        "ship cut, ship ship, voucher voucher, wire wire, 0",
    ]


def test_held_work_of_a_stored_home_is_decided_only_if_it_is_named(tmp_path):
    with thawed("home-v1", tmp_path) as shop, shop.embed() as platform:
        run, message = shop.record["runs"]["run"], shop.messages["closure"]
        ids = [f"{run}/restored", f"{message}/restored"]
        rows = until(lambda: len(rows := platform.inbox([*ids, shop.messages["dead"]])) == 3 and rows)
        assert [row["kind"] for row in rows] == ["restored", "restored", "failed"]
        assert {act["effect"] for act in platform.inbox(ids[1:])[0]["acts"]} == {"deposit"}
        for verb in "continue", "dismiss":
            selected = platform.decide_inbox(verb, all=True, dry_run=True)["items"]
            assert "restored" not in {item["row"]["kind"] for item in selected}
        named = platform.decide_inbox("continue", kinds=["restored"], dry_run=True)["items"]
        assert {*ids} <= {item["id"] for item in named}
        assert not platform.decide_inbox("resolve", ids[1:], happened=False)["items"][0]["done"]

        paid = shop.paid("closure")
        assert platform.decide_inbox("resolve", ids[1:], happened=True)["items"][0]["done"]
        assert platform.decide_inbox("continue", ids[:1])["items"][0]["done"]
        until(lambda: platform.message(message)["ended_at"] and not platform.inbox(ids), 20)
        assert shop.paid("closure") == paid
