"""A service's agents take over the twins in a data directory that the release 4a47d73b has written (A5, A9, E1, R14, W1)."""

import os
import subprocess
import tarfile
from pathlib import Path

import pytest
from address_kit import write_bank
from simulation.releases import ROOT, has_commit
from warm_python import WARM_PYTHON

from aip.migrations.plan_rewriter import upgraded

RELEASE = "4a47d73b"
pytestmark = pytest.mark.skipif(not has_commit(RELEASE), reason="needs git's history")

COMMON = """
import json, subprocess, sys, time
from pathlib import Path

import aip
from address_kit import reaches, until

LEDGER, IDS, ADA = str(Path("../ledger").resolve()), Path("../ids"), "bank.account/ada"
WAITS = {"question": "asking", "approval": "held", "sleep": "scheduled"}

def state(id):
    message = bank.message(id)
    assert message["state"] not in ("failed", "refused"), message
    return message["state"]
"""
BEFORE = """
with aip.embed("bank.yaml", home="../home") as bank:
    for key in ("bob", "a.b", "first", "second"):
        bank.call(ADA, "pay", {"to": f"account/{key}", "how": "call"})
    assert bank.call("bank.account/bob", "balance") == 100, "this release has no twins"
    bank.call("office/bern", "deposit", {"usd": 3})
    for key in ("first", "second"):
        bank.call(f"bank.account/{key}", "deposit", {"usd": 50})
    for key in ("payer", "first"):
        bank.call(ADA, "ask", {"to": f"account/{key}", "what": "charge", "arguments": {"ledger": LEDGER, "order": key}})
    for key in ("monthly", ""):
        bank.call(ADA, "ask", {"to": f"account/saver{key}", "what": "remind", "arguments": {"key": key}})
    bank.call(ADA, "later", {"to": "account/late"})
    bank.subscribe("topic/interest", "account/reader", "deposit")
    ids = {}
    for wait, waiting in WAITS.items():
        inner, outer = ({"ledger": LEDGER, "order": f"{by}-{wait}", "wait": wait} for by in ("peer", "client"))
        ids[f"peer-{wait}"] = bank.send(f"bank.account/buyer-{wait}", {"to": f"account/peer-{wait}", **inner}, "order")
        ids[f"client-{wait}"] = bank.send(f"account/client-{wait}", outer, "settle")
        until(lambda: state(ids[f"peer-{wait}"]) == state(ids[f"client-{wait}"]) == waiting)
    IDS.write_text(json.dumps(ids))
"""
AFTER = """
import time_machine

def command(*words):
    run = subprocess.run([sys.executable, "-m", "aip", *words], capture_output=True, text=True)
    return run.stdout + run.stderr

def timers():
    return sorted(row["recipient"] for row in bank.messages("scheduled") if "saver" in row["recipient"])

from aip.cli.doctor import _twins
from aip.storage.settings import Home

def findings():
    return [(finding.text, finding.hint) for finding in _twins(Home(Path("../home").resolve()))]

(text, hint), _ = findings()
assert "bank.account/first and its twin account@" in text and hint.endswith("aip agents choose bank.account/first"), text
ids = json.loads(IDS.read_text())
with aip.embed("bank.yaml", home="../home") as bank:
    assert [bank.call(f"bank.account/{key}", "balance") for key in ("bob", "a.b")] == [101, 101]
    assert bank.call("bank.office/bern", "balance") == 103
    bank.call("bank.account/payer", "charge", {"ledger": LEDGER, "order": "payer"})
    bank.send("topic/interest", {"usd": 1})
    reaches(bank, "bank.account/reader", 101)

    assert len(timers()) == 2
    bank.call("bank.account/savermonthly", "forget", {"key": "monthly"})
    bank.call("bank.account/saver", "remind")
    assert len(timers()) == 1 and timers()[0].endswith(".account:saver"), timers()

    for agent in ("bank.account/first", "account/first"):
        try:
            bank.call(agent, "balance")
        except aip.AIPError as error:
            assert error.code == "platform.unavailable.two_states" and "aip agents choose" in error.hint, error
        else:
            raise AssertionError("an agent with two states has started")
    payment = bank.send(ADA, {"to": "account/first", "how": "call"}, "pay")
    until(lambda: bank.message(payment)["error"])
    shown = command("agents", "choose", "bank.account/first")
    assert "150" in shown and "101" in shown, shown
    assert "kept" in (shown := command("agents", "choose", "bank.account/first", "--keep", "own")), shown
    assert "kept" in (shown := command("agents", "choose", "bank.account/second", "--keep", "twin")), shown
    assert findings() == []
    until(lambda: state(payment) == "done")
    assert [bank.call(f"bank.account/{key}", "balance") for key in ("first", "second")] == [151, 101]
    bank.call("bank.account/first", "charge", {"ledger": LEDGER, "order": "first"})

    # Under `aip/v1`, the upgrade holds work that waits within a capability that is not durable.
    if held := [row["id"] for row in bank.approvals(all=True, kinds=["restored"])]:
        bank.decide_restored("release", held)
    until(lambda: sorted(row["kind"] for row in bank.approvals()) == ["approval"] * 2 + ["question"] * 2)

    # Each person decides once: no approval and no question is put again.
    for row in bank.approvals():
        bank.decide_approval(row["id"], **({"answer": "yes"} if row["kind"] == "question" else {}))
    until(lambda: all(state(id) == "done" for order, id in ids.items() if "sleep" not in order))

with time_machine.travel(time.time() + 90_000), aip.embed("bank.yaml", home="../home") as bank:
    until(lambda: all(state(id) == "done" for id in ids.values()))
    reaches(bank, "bank.account/late", 107)
    for order in ids:
        usd = [bank.call(f"bank.account/{key}", "balance") for key in (order, f"{order}-fees")]
        assert usd == [116 if "peer" in order else 111, 102], (order, usd)
    assert [bank.call(f"bank.account/buyer-{wait}", "balance") for wait in WAITS] == [95] * 3
    assert bank.call("account/bob", "balance") == 101
acts = [f"{order} {act}" for order in ids for act in ("booked", "shipped")]
assert sorted(Path(LEDGER).read_text().splitlines()) == sorted([*acts, "payer", "first"])
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    subprocess.run(["git", "-C", ROOT, "archive", "-o", folder / "code.tar", RELEASE], check=True)
    with tarfile.open(folder / "code.tar") as archive:
        archive.extractall(folder, filter="data")
    return folder


def run(program: str, app: Path, code: Path) -> None:
    paths = os.pathsep.join(map(str, (code, Path(__file__).parents[1])))
    variables = {**os.environ, "PYTHONPATH": paths, "AIP_HOME": str(app.parent / "home")}
    ran = subprocess.run(
        [WARM_PYTHON, "-c", COMMON + program],
        cwd=app,
        env=variables,
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr[-4_000:]


def upgrade_plan(path):
    path.write_bytes(upgraded(path.read_bytes(), path.name).text)


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize(("version", "is_edited"), [("v2", False), ("v1", True)])
def test_states_effects_timers_and_waiting_work_of_twins_go_on(tmp_path, release, version, is_edited):
    app = write_bank(tmp_path / "app", "agents", version=version).parent
    run(BEFORE, app, release)
    if is_edited:  # The first start of the new release then updates the service.
        (app / "notes.py").write_text("VERSION = 2\n")
    upgrade_plan(app / "bank.yaml")
    run(AFTER, app, ROOT)


SIGNING = """
with aip.embed("bank.yaml", home="../home") as bank:
    id = bank.send("account/bob", {"ledger": LEDGER}, "sign")
    until(lambda: state(id) == "asking")
    IDS.write_text(id)
"""
SIGNED = """
with aip.embed("bank.yaml", home="../home") as bank:
    (question,) = bank.approvals()
    bank.decide_approval(question["id"], answer="yes")
    bank.wait(IDS.read_text())
assert len(Path(LEDGER).read_text().splitlines()) == 1
"""


@pytest.mark.nightly
def test_a_twins_waiting_work_that_has_recorded_its_own_address_goes_on(tmp_path, release):
    """The upgraded plan is a new release, but durable work keeps the address with which it began."""
    app = write_bank(tmp_path / "app", "agents", version="v2").parent
    run(SIGNING, app, release)
    upgrade_plan(app / "bank.yaml")
    run(SIGNED, app, ROOT)
