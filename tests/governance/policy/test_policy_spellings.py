"""A rule about a tool holds however the rule and the message spell it."""

from __future__ import annotations

import json
from typing import Any

import pytest
from policies_for_tests import bundle

from aip.governance.policy import rollout
from aip.governance.policy.bundle import Bundle, from_files, read
from aip.governance.policy.decision import Decision
from aip.governance.policy.enforcement import ActivePolicy
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.policy.input import Input, Principal, Subject, Target

SPELLINGS = ("get-sum", "getSum", "get_sum")
ANY = {"kinds": ["*"], "types": ["*"]}
FORBIDS = """package aip

default allow := false

allow if count(reasons) == 0

reasons contains {"rule": "own", "text": "forbidden"} if %s

decision := {"allow": allow, "reasons": reasons, "obligations": []}
"""


def serving(rules: Bundle) -> ActivePolicy:
    engine, policy = RegoCppEngine(), ActivePolicy()
    engine.load(rules)
    policy.activate(engine)
    return policy


def shipped(**config: Any) -> ActivePolicy:
    files = dict(read(rollout.shipped()).files)
    data = json.loads(files["data.json"])
    data["aip"]["config"] |= config
    return serving(from_files(files | {"data.json": json.dumps(data).encode()}))


def asked(policy: ActivePolicy, capability: str, kind: Any = "call", target: str = "tools.desk") -> Decision:
    clerk = Principal(id="user:ada", roles=("guest",))
    input = Input(
        kind=kind,
        subject=Subject(type="client"),
        target=Target(type=target),
        capability=capability,
        principal=clerk,
    )
    return policy.decide(input, id="m-1")


def forbidding(*capabilities: str) -> ActivePolicy:
    required = [{"types": ["*"], "capabilities": list(capabilities), "attributes": {"may": True}}]
    return shipped(attributes={"tenants_shared": [], "reputation_min": 0, "required": required})


@pytest.mark.parametrize("written", SPELLINGS)
def test_a_forbidden_tool_is_denied_under_every_spelling(written: str) -> None:
    policy = forbidding(written)
    for called in SPELLINGS:
        assert [reason.rule for reason in asked(policy, called).reasons] == ["attributes.required"]
    assert asked(policy, "get-sums").allow


def test_a_domain_and_a_published_name_are_spellings_too() -> None:
    policy = forbidding("GitHub.*", "web_search")
    assert not any(
        asked(policy, one).allow for one in ("git_hub.list_repos", "GitHub.listRepos", "web.search")
    )
    assert asked(policy, "web.fetch").allow


def test_a_grant_in_one_spelling_and_an_approval_in_another_both_hold() -> None:
    demand = {"approvers": ["user:eve"], "question": "?", "expires": "1h", "scope": "once"}
    policy = shipped(
        open=False,
        roles={"guest": [{**ANY, "capabilities": ["getSum"]}]},
        approvals=[{**ANY, "capabilities": ["get-sum"], **demand}],
    )
    for called in (*SPELLINGS, "GET-SUM"):
        decision = asked(policy, called)
        assert decision.allow
        assert [duty["kind"] for duty in decision.obligations] == ["approval"]
    assert not asked(policy, "get-sums").allow


def test_the_effect_of_a_tool_is_granted_under_every_spelling() -> None:
    policy = shipped(effects=[{"connectors": ["own"], "actions": ["desk.create_issue"], "types": ["*"]}])
    assert asked(policy, "desk.createIssue", "effect", "own").allow
    assert not asked(policy, "desk.closeIssue", "effect", "own").allow


@pytest.mark.parametrize(
    "condition", ['input.capability == "get-sum"', 'startswith(input.capability, "get_")']
)
def test_custom_rule_denies_every_spelling(condition: str) -> None:
    policy = serving(bundle(rules=FORBIDS % condition, tests=None))
    assert asked(policy, "list-files").allow  # First, so that the cache has a decision to confuse with them.
    assert not any(asked(policy, called).allow for called in SPELLINGS)


def test_custom_allow_list_grants_every_spelling() -> None:
    policy = serving(bundle(data=json.dumps({"guest": ["get-sum"]}), tests=None))
    assert all(asked(policy, called).allow for called in SPELLINGS)
    assert not asked(policy, "get-sums").allow
