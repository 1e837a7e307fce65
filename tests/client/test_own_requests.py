"""A requester may withdraw their request, but not approve it, on any road and in any role."""

import json

import pytest
from fastapi.testclient import TestClient
from own_requests import CASES, RULES, Help, Till
from test_doubts_for_people import PLAN as CHAT_PLAN, typed
from test_exact_values import until

from aip.client.remote import Place, RemotePlatform
from aip.errors import Denied, NotFound
from aip.gateway.app import application as gateway
from aip.testing import ScriptedModel, application, tool_call

PLAN = {**CHAT_PLAN, "metadata": {"name": "shop"}, "agents": {"till": Till, "help": Help}}
PLAN["rules"] = {"rules": RULES, "runtime_tools": [f"transfer_{case}" for case in CASES]}
ROADS = ["declared", "ruled", "effect", "task", "gate"]
KEYS = {
    "owner's key": ("--role", "admin"),
    "admin": ("--role", "admin", "--for", "user:ada"),
    "operator": ("--role", "operator", "--for", "user:ada"),
    "colleague": ("--role", "admin", "--for", "user:bob"),
}
OWNERS = ["owner", "owner's key"]


@pytest.fixture(scope="module")
def people():
    with (
        application(ScriptedModel("writer", tool_call("refund"), "Sorry."), plan=PLAN) as app,
        TestClient(gateway(app.platform.home, []), "http://localhost") as browser,
    ):

        def connected(options):
            key = json.loads(
                typed(app.platform, "project", "key", "default", *options, "--deploy", "-o", "json")
            )
            return RemotePlatform(Place("http://localhost", key["key"]), transport=browser._transport)

        yield {"owner": app.platform} | {name: connected(options) for name, options in KEYS.items()}


def request(platform, road, case, folder):
    """Make a request, and return its row."""
    approvers, settings = CASES[case]
    if road in ("task", "gate"):
        terms = {"approvers": approvers, **settings}
        plan = {"tasks": {"pay": {"gate": {"question": "Pay?", **terms}}}}
        if road == "task":
            plan = {
                "agents": {"notes": {"use": "aip.memory:Memory", "key": folder.name}},
                "rules": [{"name": "asks", "capability": "remember", "then": "approval", **terms}],
                "tasks": {"note": {"agent": "notes", "capability": "remember", "with": {"text": "paid"}}},
            }
        plan |= {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "job"}}
        (folder / "plan.yaml").write_text(json.dumps(plan))
        work = platform.submit(folder / "plan.yaml", {})
    else:
        work = platform.send(f"shop.till/{folder.name}", {}, f"{road}_{case}")
    return until(lambda: [row for row in platform.approvals(all=True) if row["id"].startswith(work)])[0]


def may_approve(requester, case):
    if requester in OWNERS:
        return case not in ("strict", "named", "alone")
    return case in ("allowed", "confirmation", "alone")


@pytest.mark.matrix
@pytest.mark.parametrize("requester", [*OWNERS, "admin", "operator"])
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("road", ROADS)
def test_a_requester_approves_only_by_an_exception(people, road, case, requester, tmp_path):
    platform = people[requester]
    row = request(platform, road, case, tmp_path)
    assert row["mine"] == may_approve(requester, case)
    assert (row["id"] in [own["id"] for own in platform.approvals()]) == row["mine"]
    if row["mine"]:
        assert platform.decide_approval(row["id"], True)["decision"] == "approved"
    else:
        with pytest.raises(Denied):
            platform.decide_approval(row["id"], True)
        assert platform.decide_approval(row["id"], False)["decision"] == "denied"


@pytest.mark.parametrize("road", ROADS)
def test_a_colleague_approves(people, road, tmp_path):
    row = request(people["admin"], road, "default", tmp_path)
    assert people["colleague"].decide_approval(row["id"], True)["decision"] == "approved"


@pytest.mark.parametrize("requester", [*OWNERS, "admin", "operator"])
def test_only_the_owner_resolves_an_own_doubt(people, requester):
    platform = people[requester]
    platform.send("shop.till/doubts", {}, "lose")
    (row,) = until(lambda: [row for row in platform.approvals(all=True) if row["kind"] == "doubt"])
    assert row["mine"] == (requester in OWNERS)
    if requester not in OWNERS:
        with pytest.raises(Denied, match="may not resolve it"):
            platform.resolve_effect(row["id"], True)
        platform = people["colleague"]
    platform.resolve_effect(row["id"], True)


def test_an_employee_withdraws_her_refund_but_cannot_approve_it(people):
    platform = people["owner"]
    user, staff = (platform.as_user("mara", app="shop", role=role) for role in ("user", "approver"))
    user.chat.send("Refund me", agent="shop.help")
    (row,) = until(lambda: platform.approvals(all=True))
    assert staff.approvals() == []
    with pytest.raises(NotFound):
        staff.decide_approval(row["id"], True)
    assert user.decide_approval(row["id"], False)["decision"] == "denied"
