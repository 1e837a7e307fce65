"""Rules and untrusted text on the real platform: services, messages, runs, sandboxes (G3, G4)."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from ray_kit import kill9, pids, policy_loaded, until
from test_mcp_guard import guard as guard
from test_ray_gateway import contained

from aip.errors import AIPError
from aip.governance.policy import rollout

pytestmark = pytest.mark.ray

FOLDER = Path(__file__).parent / "agents_rules"
PLAN = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "agents": {"counter": {"use": "agents:Counter"}, "teller": {"use": "agents:Teller"}},
    "tools": {"time": {"command": ["python", "-m", "mcp_server_time"], "allow": ["*"]}},
}


@pytest.fixture(scope="module", autouse=True)
def rules(running):
    rollout.activate(running.home, FOLDER)
    policy_loaded(running.home)
    yield
    rollout.roll_back(running.home)
    policy_loaded(running.home)


@pytest.fixture
def plan(tmp_path):
    shutil.copy(FOLDER / "agents.py", tmp_path)

    def write(name, **more):
        (tmp_path / f"{name}.yaml").write_text(json.dumps({**PLAN, "metadata": {"name": name}, **more}))
        return tmp_path / f"{name}.yaml"

    return write


def outcome(platform, *call):
    try:
        return platform.call(*call)
    except AIPError as error:
        return error


def approve(platform, work):
    row = until(lambda: next((one for one in platform.approvals() if one["id"].startswith(work)), None))
    platform.decide_approval(row["id"])
    return row


def approved_answer(platform, message):
    approve(platform, message)
    return until(lambda: platform.message(message)["answer"])


def test_in_a_service_rules_hold_and_a_label_stays_with_its_conversation(platform, plan):
    run = platform.submit(plan("branch", untrusted="approval"), {})
    list(platform.watch(run))
    assert "rules.huge" in outcome(platform, "branch.teller/a", "pay_out", {}).message
    held = outcome(platform, "branch.teller/a", "pay_out", {"usd": "600"})
    assert approved_answer(platform, held.details["message_id"]) == 600
    queued = outcome(platform, "branch.counter/a", "later", {"to": "queue/branch", "usd": 6_000})
    assert "rules.huge" in queued.message

    kill9(platform.call("branch.counter/ada", "read"))
    kill9(pids(platform)[f"run-{run}"])
    until(lambda: outcome(platform, "branch.counter/bob", "pay") == 1)
    assert (
        approved_answer(platform, outcome(platform, "branch.counter/ada", "pay").details["message_id"]) == 1
    )
    assert approved_answer(platform, platform.call("branch.counter/ada", "later", {"to": "teller"})) == 1
    sent = platform.call("branch.counter/bob", "later", {"to": "teller"})
    assert until(lambda: platform.message(sent)["answer"]) == 1
    platform.cancel(run)


@pytest.mark.nightly
def test_text_that_a_replica_reads_at_its_start_is_untrusted(platform, plan):
    agents = {**PLAN["agents"], "counter": {"use": "agents:EarlyReader"}}
    tasks = {
        "wait": {"gate": {"question": "go on?"}},
        "pay": {"agent": "counter", "capability": "pay", "needs": ["wait"]},
    }
    run = platform.submit(plan("early", untrusted="deny", agents=agents, tasks=tasks), {})
    until(lambda: [one for one in platform.agents(run) if ".counter." in one["address"]])
    platform.decide(run, "wait", True)
    *_, view = platform.watch(run)
    assert view["state"] == "failed"
    assert "untrusted" in view["error"]["message"]


@pytest.mark.nightly
def test_a_label_comes_back_from_another_plan_and_rules_read_large_results(platform, plan):
    plan("reading", tasks={"read": {"agent": "counter", "capability": "read"}})
    pay = {"agent": "teller", "capability": "pay_out"}
    tasks = {
        "read": {"plan": "./reading.yaml"},
        "pay": {**pay, "with": {"usd": 1}, "needs": ["read"]},
        "text": {"agent": "counter", "capability": "text", "needs": ["pay"]},
        "long": {**pay, "with": {"usd": 1, "note": "${{ tasks.text.output }}"}},
    }
    run = platform.submit(plan("paying", untrusted="approval", tasks=tasks), {})
    assert "untrusted text" in approve(platform, run)["question"]
    assert "rules.long" in until(lambda: platform.run(run)["error"])["message"]


@pytest.mark.nightly
@contained
def test_rules_hold_for_an_agent_in_a_sandbox(platform, plan):
    agents = {"teller": {"use": "agents:Teller", "isolation": "container"}}
    run = platform.submit(plan("boxed", agents=agents, tools={}), {})
    list(platform.watch(run))
    assert platform.call("boxed.teller/a", "pay_out", {"usd": 5}) == 5
    assert "rules.huge" in outcome(platform, "boxed.teller/a", "pay_out", {}).message
    assert "cannot be evaluated" in outcome(platform, "boxed.teller/a", "pay_out", {"usd": "6000"}).message
    platform.cancel(run)


def test_rules_hold_behind_aip_mcp_guard(guard):
    client = guard()
    assert "rules.tokyo" in client.text("get_current_time", timezone="Asia/Tokyo")
    assert "datetime" in client.text("get_current_time", timezone="UTC")
