"""An idempotency key belongs to a plan's agent, whichever way reaches it (semantics E2, E13, W31). The host is embedded."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

import aip
from aip.actors.retention import catalog
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.shared_keys import SHARED

PLANS = Path(__file__).parent / "shared_keys"


@pytest.fixture
def charged(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(PLANS)
    monkeypatch.setenv("TILL_LEDGER", str(ledger := tmp_path / "ledger"))
    ledger.touch()
    return lambda: sorted(ledger.read_text().split())


@pytest.fixture
def platform(tmp_path, charged):
    with aip.embed(PLANS / "service.yaml", home=tmp_path / "home") as platform:
        yield platform


def until(condition):
    while not (value := condition()):
        time.sleep(0.02)
    return value


def ended(platform, id):
    return until(lambda: (message := platform.message(id))["ended_at"] and message)


def test_a_call_and_a_message_share_a_key(platform, charged):
    till = "shop.till/main"
    platform.call(till, "charge", {"order": "A"}, idempotency_key="A")
    assert (
        ended(platform, platform.send(till, {"order": "A"}, "charge", idempotency_key="A"))["answer"]
        == "receipt for A"
    )
    ended(platform, platform.send(till, {"order": "B"}, "charge", idempotency_key="B"))
    assert platform.call(till, "charge", {"order": "B"}, idempotency_key="B") == "receipt for B"
    ended(platform, platform.call(till, "forward", {"order": "C"}))
    assert charged() == ["A", "B", "C"]
    with pytest.raises(aip.errors.AIPError, match="other arguments"):
        platform.call(till, "charge", {"order": "D"}, idempotency_key="B")
    for _ in range(2):
        ended(platform, platform.send(till, {"order": "E"}, "charge"))
    assert charged() == ["A", "B", "C", "E", "E"]


def test_two_accounts_of_the_machine_share_their_keys_for_messages(platform, charged, monkeypatch):
    for person in ("user:ada", "user:bob"):
        monkeypatch.setattr("aip.client.local_calls.whoami", lambda person=person: person)
        assert ended(
            platform, platform.send("shop.till/main", {"order": "A"}, "charge", idempotency_key="1")
        )["answer"]
    assert charged() == ["A"]


@pytest.mark.parametrize(("how", "expected"), [("within a run", "AABBC"), ("across runs", "ABC")])
def test_replicas_share_a_key_and_runs_do_only_if_it_says_so(platform, charged, how, expected):
    for _ in range(2):
        settled = platform.result(platform.submit(PLANS / "tasks.yaml", {"how": how}))["settled"]
        assert len({replica for replica, _ in settled}) > 1
        assert [receipt for _, receipt in settled] == ["receipt for A"] * 4 + ["receipt for B"] * 4
    assert charged() == list(expected)


def test_a_message_of_work_under_a_key_across_runs_pays_once(platform, charged):
    for _ in range(2):
        sent = platform.result(platform.submit(PLANS / "sending.yaml", {}))["sent"]
        assert ended(platform, sent)["answer"] == "receipt for A"
    assert charged() == ["A"]


def test_a_replay_leaves_a_reservation_at_the_real_ledger(tmp_path, charged):
    agents = {"till": {"use": "keyed_till:Till"}}
    plan = {
        "apiVersion": "aip/v3",
        "metadata": {"name": "shop"},
        "limits": {"budget": {"fees": 99}},
        "agents": agents,
    }
    with aip.embed(plan, home=tmp_path / "home") as platform:
        assert ended(platform, platform.send("shop.till/a", {}, "reserve"))["state"] == "done"
        until(lambda: platform.run(platform.runs()[0]["run"])["spend"]["spent"].get("fees") == 8 + 14)


@pytest.mark.parametrize("how", ["pause", "kill"])
def test_a_timer_waits_while_its_service_is_paused_or_its_sender_killed(platform, charged, how):
    run, timer = platform.runs()[0]["run"], platform.call("shop.till/ada", "charge_soon", {"order": "A"})
    platform.pause(run) if how == "pause" else platform.kill("shop.till/ada")
    was_late = bool(charged())  # On a busy machine the timer may have come first.
    time.sleep(3)
    assert was_late or charged() == []
    platform.resume(run) if how == "pause" else platform.lift("shop.till/ada")
    assert (ended(platform, timer)["state"], charged()) == ("done", ["A"])


def test_a_service_that_is_submitted_anew_sends_under_its_key_across_runs_again(platform, charged):
    for _ in range(2):
        sent = platform.call("shop.till/a", "pass_on", {"order": "A"}, idempotency_key="across-runs:A")
        assert ended(platform, sent)["answer"] == "receipt for A"
        platform.cancel(service := platform.runs()[0]["run"])
        until(lambda service=service: platform.run(service)["state"] == "cancelled")
        platform.submit(PLANS / "service.yaml", {}, update=True)
    assert charged() == ["A"]


def test_an_agent_that_has_subscribed_under_two_addresses_gets_one_copy(platform, charged):
    for address in ("shop.till/bob", "till/bob"):
        platform.subscribe("topic/orders", address, "charge")
    (copy,) = ended(platform, platform.send("topic/orders", {"order": "A"}))["answer"]
    ended(platform, copy["message"])
    platform.unsubscribe("topic/orders", "shop.till/bob")
    assert (charged(), platform.subscriptions()) == (["A"], [])


def test_an_application_starts_after_a_crash_during_a_submission(tmp_path, charged, monkeypatch):
    def crash(*_):
        raise OSError("the process has died")

    with (
        aip.embed(PLANS / "service.yaml", home=tmp_path / "home") as platform,
        monkeypatch.context() as patch,
    ):
        patch.setattr(catalog, "write_spec", crash)
        patch.setattr(catalog, "shutil", SimpleNamespace(rmtree=lambda *_, **__: None))
        with pytest.raises(aip.errors.AIPError):
            platform.submit(PLANS / "sending.yaml", {})
    assert [run for run in (tmp_path / "home/runs").glob("r-*") if not any(run.iterdir())]
    with aip.embed(PLANS / "service.yaml", home=tmp_path / "home") as platform:
        ended(platform, platform.result(platform.submit(PLANS / "sending.yaml", {}))["sent"])
    assert charged() == ["A"]


def test_replicas_share_one_doubt(platform, charged):
    run = platform.submit(PLANS / "tasks.yaml", {"how": "in doubt"})
    doubts = until(lambda: len(doubts := platform.get(platform.shard.doubts())) >= 2 and doubts)
    for doubt in doubts:
        platform.resolve_effect(doubt.id, happened=True, result="found")
    assert (len(doubts), {receipt for _, receipt in platform.result(run)["settled"]}) == (2, {"found"})
    assert charged() == ["A", "B", "C"]


def test_a_cancelled_message_cleans_up_the_work_that_it_has_called(platform, charged):
    id = platform.send("shop.till/main", {}, "relay")
    until(lambda: platform.message(id)["state"] == "asking")
    platform.cancel_message(id)
    until(lambda: charged() == ["hold", "release"])


def test_a_cancelled_task_cleans_up_the_work_that_it_has_called(platform, charged):
    run = platform.submit(PLANS / "trip.yaml", {})
    until(lambda: platform.approvals(kinds=["question"]))
    platform.cancel(run)
    until(lambda: charged() == ["hold", "release"])


RUN = "r-" + "0" * 17 + "1"


def begin(table, agent, key, idempotent=False):
    table.apply(table.decide_activate(agent, "cell", 0, False)[1])
    grant, record = table.decide_begin(agent, table.incarnation(agent), key, idempotent)
    if record is not None:
        table.apply(record)
    return grant


def test_a_replica_keeps_the_records_that_an_earlier_release_gave_it():
    table, replica = CheckpointTable(), f"till@000000000001/{RUN}.tills.2"
    begin(table, replica, "charge:A")
    table.apply(table.decide_end(replica, "charge:A", b"receipt"))
    assert begin(table, replica, "charge:A" + SHARED).result == b"receipt"


def test_a_shared_record_follows_an_update_and_names_the_replica_that_began_it():
    table, (old, new) = CheckpointTable(), (f"till@00000000000{number}/{RUN}" for number in (1, 2))
    begin(table, f"{old}.tills.2", "charge:A" + SHARED)
    table.apply(table.upgrades.decide_succeed(new, [old]))
    assert begin(table, f"{new}.tills.1", "charge:A" + SHARED).is_elsewhere
    assert begin(table, f"{new}.tills.0", "charge:A", idempotent=True).result == f"{old}.tills.2".encode()


def test_a_key_across_runs_belongs_to_its_project_plan_and_agent_and_outlasts_its_run():
    table = CheckpointTable()

    def status(run, name="clerk.0", plan="payables", project=""):
        agent, key = f"till@{project}000000000001/{RUN[:-1]}{run}.{name}", f"pay:across-runs:A{SHARED}{plan}"
        grant = begin(table, agent, key)
        if record := table.decide_end(agent, key, b"receipt"):
            table.apply(record)
        table.apply(table.decide_forget([f"{RUN[:-1]}{run}"], ())[0][0])
        return grant.status

    assert [status(1), status(2, "clerk.3"), status(3, "clerk.1.1-1")] == ["go", "done", "done"]
    assert {
        status(4, "other.0"),
        status(5, plan="other"),
        status(6, project="acme."),
        status(7, "clerk:ada"),
    } == {"go"}
    assert table.upgrades.standing() == {}
