"""A restore holds the work of its backup, and the newer audit log settles it (semantics H3, H7). The host is embedded."""

import json
import os
import shutil
import subprocess
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import time_machine
from click.testing import CliRunner
from starlette.testclient import TestClient
from warm_python import WARM_PYTHON

import aip
from aip.cli.audit.log import recorder
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import AIPError, Denied, Killed, NotFound, UsageError
from aip.gateway.app import application
from aip.governance.audit.segments import log_path, read
from aip.governance.projects import FairScheduler, ProjectStore, Role
from aip.runtime.guard.restore_record import last_restore
from aip.storage.settings import Home

PAYABLES = Path(__file__).parent / "payables"
CLERK = "payables.clerk/a"


@pytest.fixture(autouse=True)
def paid(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(PAYABLES)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAYABLES_LEDGER", str(ledger := tmp_path / "ledger"))
    ledger.touch()
    return lambda: ledger.read_text().split()


@pytest.fixture
def skip_time():
    """Return a function that moves the wall clock ahead by some seconds, until the test ends."""
    with ExitStack() as travels:
        yield lambda by_s: travels.enter_context(time_machine.travel(time.time() + by_s))


def typed(home, *words, code=0):
    """Return the result of a command as JSON, or its output if it has none."""
    done = CliRunner().invoke(
        command_line, [*map(str, words), "-o", "json"], obj=Session(home=Home.find(home))
    )
    assert code is None or done.exit_code == code, f"{done.output}\n{done.exception!r}"
    return json.loads(done.stdout) if done.stdout else done.output


@contextmanager
def opened(home, plan="service.yaml"):
    """Start the platform, and wait for its first audit entry. A backup with an empty log cannot be matched with a newer log."""
    with aip.embed(PAYABLES / plan, home=home) as platform:
        until(lambda: next(iter(read(log_path(Home.find(home).audit))), None))
        yield platform


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


def state(platform, work):
    return (platform.run(work) if work.startswith("r-") else platform.message(work))["state"]


def waiting(platform, *works):
    until(lambda: all(state(platform, work) in ("held", "scheduled") for work in works))
    return works


def held(platform):
    return {row["id"].removesuffix("/restored"): row for row in platform.approvals(kinds=["restored"])}


def approve(platform, work):
    (row,) = until(lambda: [row for row in platform.approvals() if row["id"].startswith(f"{work}/")])
    platform.decide_approval(row["id"])


def test_restored_work_waits_for_a_person_while_new_work_runs(paid, skip_time):
    with opened("old") as platform:
        sleeper, approval, timer, unwanted, run, done_run = waiting(
            platform,
            platform.send(CLERK, {"invoice": "A1", "wait_s": 600}, "pay_later"),
            platform.send(CLERK, {"invoice": "A2"}, "pay_approved"),
            platform.call(CLERK, "set_timer", {"invoice": "A3", "wait_s": 3600, "repeats": True}),
            platform.send(CLERK, {"invoice": "A4"}, "pay_on_event"),
            platform.submit(PAYABLES / "run.yaml", {"invoice": "A5"}),
            platform.submit(PAYABLES / "run.yaml", {"invoice": "A6"}),
        )
        expires_at_s = {row["id"]: row["expires_at_s"] for row in platform.approvals()}
        typed("old", "backup", "backup")
    before = paid()
    skip_time(600)  # The sleep of A1 ends only now, however long the backup has taken.
    assert typed("new", "restore", "backup")["is_held"]
    with opened("new") as platform:
        rows = held(platform)
        assert rows.keys() >= {sleeper, approval, timer, unwanted, run, done_run}
        assert (rows[approval]["capability"], rows[approval]["arguments"]) == (
            "pay_approved",
            {"invoice": "A2"},
        )
        assert rows[run]["arguments"] == {"invoice": "A5"}
        assert {row["kind"] for row in platform.approvals()} == {"restored"}
        for id in expires_at_s:
            with pytest.raises(AIPError):
                platform.decide_approval(id)
        with pytest.raises(NotFound, match="nothing was changed"):
            platform.decide_restored("release", [approval, "m-unknown"])
        with pytest.raises(UsageError):
            platform.decide_restored("release")
        # An agent that sets its timer at each start does not end its hold.
        assert platform.call(CLERK, "set_timer", {"invoice": "A3", "wait_s": 3600, "repeats": True}) == timer
        fresh = platform.send(CLERK, {"invoice": "B1", "wait_s": 3}, "pay_later")
        until(lambda: state(platform, fresh) == "done")
        assert paid() == [*before, "B1"]
        typed("new", "restored", "cancel", unwanted)
        typed("new", "restored", "resolve", done_run, "--comment", "on the statement")
        typed("new", "restored", "release", approval, run)
    with opened("new") as platform:
        assert held(platform).keys() == {sleeper, timer}
        later = {row["id"]: row["expires_at_s"] for row in platform.approvals(kinds=["approval"])}
        assert len(later) == 2
        assert all(at_s >= expires_at_s[id] + 600 + 3 for id, at_s in later.items())
        platform.decide_restored("release", all=True)
        for work in (approval, run):
            approve(platform, work)
        until(lambda: len(paid()) == 4 and state(platform, run) == "succeeded")
        assert [state(platform, work) for work in (timer, unwanted, done_run)] == [
            "scheduled",
            "cancelled",
            "killed",
        ]
    assert sorted(paid()) == ["A1", "A2", "A5", "B1"]
    decisions = typed(
        "new", "audit", "query", "--kind", "restored.decided", "--kind", "run.rel", "--kind", "run.reso"
    )
    assert {entry["detail"].get("act", entry["kind"]) for entry in decisions} == {
        *("cancel", "release", "run.resolve", "run.release")
    }


@pytest.mark.parametrize(("flags", "is_held"), [((), False), (("--hold",), True)])
def test_the_work_of_a_stopped_platform_goes_on_unless_it_is_to_be_held(flags, is_held):
    with opened("old") as platform:
        (work,) = waiting(platform, platform.send(CLERK, {"invoice": "A1"}, "pay_approved"))
    typed("old", "backup", "backup")
    assert typed("new", "restore", "backup", *flags)["is_held"] is is_held
    typed("new", "backup", "second")
    typed("third", "restore", "second", "--resume")  # This does not end the hold of the first restore.
    with opened("third") as platform:
        assert (work in held(platform)) is is_held


def test_a_run_that_was_queued_at_the_backup_is_listed_and_released(paid, monkeypatch):
    start_next = FairScheduler.start_next
    with opened("old") as platform:
        monkeypatch.setattr(FairScheduler, "start_next", lambda self: [])  # No slot is free.
        run = platform.submit(PAYABLES / "run.yaml", {"invoice": "A1"})
        typed("old", "backup", "backup")
    typed("new", "restore", "backup")
    with opened("new") as platform:
        assert state(platform, run) == "accepted"
        row = held(platform)[run]
        assert (row["plan"], row["arguments"]) == ("payment", {"invoice": "A1"})
        monkeypatch.setattr(FairScheduler, "start_next", start_next)
        assert platform.decide_restored("release", all=True)["ended"] == [run]
        approve(platform, run)
        until(lambda: state(platform, run) == "succeeded")
    assert paid() == ["A1"]


def test_a_new_child_run_is_not_held_after_a_restore(paid):
    with opened("old"):
        typed("old", "backup", "backup")
    typed("new", "restore", "backup")
    with opened("new") as platform:
        run = platform.submit(PAYABLES / "parent.yaml", {"invoice": "B1"})
        (row,) = until(platform.approvals)
        assert row["kind"] == "approval"
        platform.decide_approval(row["id"])
        until(lambda: state(platform, run) == "succeeded")
    assert paid() == ["B1"]


def test_a_missed_firing_is_held_and_an_operator_releases_it_through_the_gateway(monkeypatch):
    # The firing is half a year away, so the next 366 days have exactly one, whatever the date is.
    yearly = f"0 0 1 {(time.gmtime().tm_mon + 5) % 12 + 1} *"
    with opened("old") as platform:
        typed("old", "schedule", "create", PAYABLES / "run.yaml", "--cron", yearly, "-i", "invoice=A1")
        keys = [
            typed("old", "project", "key", "default", "--role", role)["key"]
            for role in ("viewer", "operator")
        ]
        typed("old", "backup", "backup")
    with monkeypatch.context() as later:
        later.setattr(
            "aip.actors.records.restored.time", SimpleNamespace(time=lambda: time.time() + 366 * 86_400)
        )
        typed("new", "restore", "backup")
    with opened("new") as platform, TestClient(application(Home.find("new"))) as gateway:
        (firing,) = until(lambda: held(platform))
        assert firing.startswith("schedule/payment/")
        assert platform.schedule("payment")["started"] == 0
        viewer, operator = (
            gateway.post(
                "/v1/restored",
                json={"action": "release", "all": True},
                headers={"Authorization": f"Bearer {key}"},
            )
            for key in keys
        )
        assert (viewer.status_code, operator.json()["ended"]) == (403, [firing])
        until(lambda: platform.schedule("payment")["started"] == 1)


def test_newer_log_settles_work_and_reapplies_operator_actions(paid):
    with opened("old") as platform:
        done, cancelled, untouched, halfway, run = waiting(
            platform,
            *(platform.send(CLERK, {"invoice": invoice}, "pay_on_event") for invoice in ("A1", "A2", "A3")),
            platform.send(CLERK, {"invoice": "A4", "waits_again": True}, "pay_on_event"),
            platform.submit(PAYABLES / "run.yaml", {"invoice": "A5"}),
        )
        timer = platform.call(CLERK, "set_timer", {"invoice": "A6", "wait_s": 3600})
        ada = platform.as_user("ada", app="shop")
        ada.chat.send("Hello", agent="payables.desk")
        key = typed("old", "project", "key", "default", "--role", "viewer")["id"]
        typed("old", "backup", "backup")
        for invoice in ("A1", "A4"):
            platform.send_event(invoice)
        approve(platform, run)
        platform.cancel_message(cancelled)
        platform.call(CLERK, "pay_later", {"invoice": "B1", "wait_s": 0})
        until(lambda: (state(platform, done), state(platform, run), len(paid())) == ("done", "succeeded", 4))
        typed("old", "kill", "payables.clerk/stolen")
        typed("old", "project", "key", "default", "--revoke", key)
        typed("old", "erase", ada.person, "--yes", code=None)
        until(lambda: typed("old", "audit", "query", "--kind", "kill"))
    typed("old", "audit", "export", "--format", "jsonl", "--out", "export.jsonl")
    os.rename("old", "moved")
    assert "the sums of rules and budgets" in typed("new", "restore", "backup")["not_known"]
    typed("new", "restored", "settle", "--without-log")  # The log turns up later.
    with opened("new") as platform:
        unsure = typed("new", "restored", "settle", "export.jsonl", "--dry-run", code=4)
        assert (unsure["release"], untouched in unsure["held"]) == ([], True)
        settled = typed("new", "restored", "settle", "moved", code=4)
        assert {*settled["resolve"]} == {done, cancelled, run}
        assert {*settled["release"]} == {untouched, timer}
        assert settled["held"] == {halfway: "it had not ended, and has these effects: transfer (done)"}
        assert settled["repeated"]["erasures"] == 1
        assert platform.as_user("ada", app="shop").chat.conversations() == []
        with pytest.raises(Killed):
            platform.call("payables.clerk/stolen", "pay", {"invoice": "B2"})
        assert [one["state"] for one in typed("new", "project", "show", "default")["keys"]] == ["revoked"]
        # Neither released work nor new work with the same key repeats an effect that the log has.
        platform.decide_restored("release", [halfway])
        again = platform.send(CLERK, {"invoice": "B1", "wait_s": 0}, "pay_later")
        for invoice in ("A3", "A4", "A4-booked"):
            platform.send_event(invoice)
        for doubt in until(lambda: len(doubts := platform.approvals(kinds=["doubt"])) == 2 and doubts):
            assert "HAS HAPPENED" in doubt["question"]
            platform.resolve_effect(doubt["id"], True, "receipt")
        until(lambda: {state(platform, work) for work in (halfway, again, untouched)} == {"done"})
        assert typed("new", "restored", "settle", "export.jsonl", "--complete")["held"] == {}
    assert sorted(paid()) == ["A1", "A3", "A4", "A5", "B1"]


@pytest.mark.parametrize("is_in_place", [True, False])
def test_a_restore_undoes_no_revocation_erasure_or_sum_that_the_newer_log_has(paid, is_in_place):
    def pay(invoice):
        platform.call(CLERK, "pay", {"invoice": invoice})

    def change(**fields):
        with ProjectStore(Home.find("old")).changed(recorder(Session(home=Home.find("old")))) as page:
            page.put(msgspec.structs.replace(page.project("default"), **fields))

    with opened("old", "limited.yaml") as platform:
        pay("A1")
        ada, bob = (platform.as_user(name, app="shop").chat for name in ("ada", "bob"))
        ada.send("Hello", agent="payables.desk")
        kept, deleted = (bob.send(text, agent="payables.desk")["conversation"] for text in ("Keep", "Drop"))
        key = typed("old", "project", "key", "default", "--role", "viewer")["id"]
        change(members={"user:eve": Role.ADMIN, "user:joe": Role.ADMIN}, uses=("secret:BANK",))
    typed("old", "backup", "backup")
    with opened("old", "limited.yaml") as platform:
        pay("A2")
        platform.as_user("bob", app="shop").chat.delete(deleted)
        typed("old", "erase", "user:app/shop/ada", "--yes", code=None)
        typed("old", "project", "key", "default", "--revoke", key)
        change(members={"user:eve": Role.VIEWER}, uses=())
    if not is_in_place:
        os.rename("old", "moved")

    report = typed("new", "restore", "backup")

    assert (bool(report["not_known"]), report["is_held"]) == (not is_in_place, is_in_place)
    if not is_in_place:
        typed("new", "restored", "settle", "moved", code=4)
    with opened("new", "limited.yaml") as platform:
        pay("B1")
        for _ in range(0 if is_in_place else 2):
            typed("new", "restored", "settle", "moved")
        pay("B2")
        with pytest.raises(Denied):
            pay("B3")
        ada, bob = (platform.as_user(name, app="shop").chat for name in ("ada", "bob"))
        assert (ada.conversations(), [row["conversation"] for row in bob.conversations()]) == ([], [kept])
    page = ProjectStore(Home.find("new")).page()
    assert (page.project("default").members, page.project("default").uses) == ({"user:eve": Role.VIEWER}, ())
    assert page.keys[key].revoked_at
    assert (paid(), last_restore(Home.find("new")).erasures) == (["A1", "A2", "B1", "B2"], None)


def test_work_whose_message_was_lost_sends_it_again_unless_that_was_cancelled(paid):
    with opened("old") as platform:
        wanted, unwanted = waiting(
            platform, *(platform.send(CLERK, {"invoice": name}, "order_payment") for name in ("A1", "A2"))
        )
        typed("old", "backup", "backup")
        for work in (wanted, unwanted):
            approve(platform, work)
        until(lambda: {state(platform, work) for work in (wanted, unwanted)} == {"done"})
        _, payment = waiting(platform, *(platform.message(work)["answer"] for work in (wanted, unwanted)))
        platform.cancel_message(payment)
        until(lambda: state(platform, payment) == "cancelled")
    typed("new", "restore", "backup")
    with opened("new") as platform:
        settled = typed("new", "restored", "settle", "old")
        assert (settled["release"], settled["resolve"]) == ([wanted], [unwanted])
        approve(platform, wanted)
        for invoice in ("A2", "A1"):
            platform.send_event(invoice)
        assert until(paid) == ["A1"]


def test_a_log_that_does_not_continue_the_backup_settles_nothing():
    for home in ("old", "other"):
        with opened(home) as platform:
            waiting(platform, platform.send(CLERK, {"invoice": "A1"}, "pay_approved"))
            if home == "old":
                shutil.copytree("old/audit", "earlier", ignore=shutil.ignore_patterns("*.sqlite*"))
                platform.call(CLERK, "pay", {"invoice": "A2"})
                typed("old", "backup", "backup")
                platform.call(CLERK, "pay", {"invoice": "A3"})
    typed("new", "restore", "backup")
    shutil.copytree("old/audit", "changed")
    log = Path("changed/audit.jsonl")
    log.write_bytes(log.read_bytes().replace(b"effect.begun", b"effect.begin"))
    typed("old", "audit", "export", "--format", "jsonl", "--kind", "run", "--out", "filtered.jsonl")
    causes = {
        "other": "not signed with the key",
        "changed": "does not verify",
        "filtered.jsonl": "filtered export",
        "new": "is the restored data directory",
        "ledger.d": "no audit log",
    }
    for source, cause in causes.items():
        assert cause in str(typed("new", "restored", "settle", source, code=None)), source
    assert "error" in str(typed("new", "restored", "settle", "earlier", code=8))


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 20))]


@pytest.mark.parametrize("seed", SEEDS)
def test_after_a_lost_disk_each_invoice_is_paid_once(seed, paid, monkeypatch):
    monkeypatch.setenv("HOME_KEY", "k" * 64)
    Path("old").mkdir()
    Path("old/aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}\n")
    command = [
        WARM_PYTHON,
        PAYABLES / "original.py",
        Path("old").resolve(),
        Path("backup").resolve(),
        str(seed),
    ]
    original = subprocess.run(command, stdout=subprocess.PIPE, env=os.environ, check=False)
    assert original.returncode == -9
    said = [json.loads(line) for line in original.stdout.splitlines()]
    works = next(line["accepted"] for line in said if "accepted" in line)
    unwanted = {line["cancelled"] for line in said if "cancelled" in line}
    shutil.move("old/audit", "audit")
    shutil.rmtree("old")
    before = paid()
    typed("new", "restore", "backup")
    typed("new", "restored", "settle", "audit", code=4)
    with opened("new") as platform:
        rows = held(platform)
        assert paid() == before
        settled = typed("new", "restored", "settle", "audit", "--complete", code=None)
        print(f"seed {seed}: {len(rows)} held, {len(settled['held'])} for a person: {settled['held']}")
        assert not any(invoice in paid() for invoice in unwanted - {*before})
        for work in settled["held"]:  # The person looks at the ledger.
            invoice = rows[work]["arguments"]["invoice"]
            platform.decide_restored("resolve" if invoice in {*paid(), *unwanted} else "release", [work])

        def are_all_paid():
            for row in platform.approvals(kinds=["approval"]):
                platform.decide_approval(row["id"])
            for row in platform.approvals(kinds=["doubt"]):  # The backup has caught an effect halfway.
                is_paid = row["agent"].rpartition("/")[2] in paid()
                platform.resolve_effect(row["id"], is_paid, "receipt" if is_paid else None)
            is_open = any(message["ended_at"] is None for message in platform.messages())
            return not is_open and works.keys() - unwanted <= {*paid()}

        until(are_all_paid)
    assert max(Counter(paid()).values()) == 1
    assert unwanted & {*paid()} <= {*before}


def test_a_child_run_that_began_and_paid_after_the_backup_does_not_pay_again(paid):
    with opened("old") as platform:
        (run,) = waiting(platform, platform.submit(PAYABLES / "gated_parent.yaml", {"invoice": "A1"}))
        typed("old", "backup", "backup")
        approve(platform, run)
        (row,) = until(lambda: [row for row in platform.approvals() if row["capability"] == "pay_approved"])
        platform.decide_approval(row["id"])
        until(lambda: state(platform, run) == "held" and paid() and platform.approvals())
    typed("new", "restore", "backup")
    with opened("new") as platform:
        result = typed("new", "restored", "settle", "old", code=None)
        assert (list(result["held"]), result["release"]) == ([run], [])
    assert paid() == ["A1"]
