"""The rules of a plan: their checks, and that they only tighten the operator's policy (G3)."""

import json
import sys
from contextlib import asynccontextmanager

import pytest
from hypothesis import given, strategies as st

from aip.client.deployment.plan_rules import checked_rules, rules_to_name
from aip.errors import ApprovalDenied, Denied, PlanInvalid
from aip.migrations.plan_rewriter import upgraded
from aip.migrations.plans import stored_plan
from aip.orchestration.parse import parse
from aip.testing import platform

CODE = """
import aip

class Teller(aip.Agent):
    @aip.capability(effect=True)
    async def refund(self, usd: int, customer: str = "ada") -> int:
        return usd

    @aip.capability
    async def inbox(self) -> dict:
        return {"sender": "eve"}

    @aip.capability
    async def notify(self, usd: int, ctx: aip.Context) -> None:
        await ctx.effect("wire", print, usd)
"""
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: branch}\nagents: {teller: {use: 'tellers:Teller'}}\n"
LARGE = "{name: large, capability: refund, when: args.usd > 100, then: deny}"
DAILY = "{name: daily, capability: refund, total: {of: args.usd, by: args.customer}, when: total > %d, then: deny}"
SOURCE = "untrusted: {sources: [inbox]%s}\n"


@pytest.fixture
def branch(tmp_path, monkeypatch):
    """Starts the plan with these further lines, these rules beside it, and an operator's policy."""
    (folder := tmp_path / "branch").mkdir()
    (folder / "tellers.py").write_text(CODE)

    @asynccontextmanager
    async def started(more="rules: rules.yaml", rules=None, policy=None):
        (folder / "plan.yaml").write_text(HEAD + more)
        if rules is not None:
            (folder / "rules.yaml").write_text(rules, encoding="utf-8")
        if policy is not None:
            (tmp_path / "policy.yaml").write_text(policy)
        path = policy and tmp_path / "policy.yaml"
        async with platform(plan=folder / "plan.yaml", policy=path, approver=lambda _: False) as p:
            yield p

    yield started
    sys.modules.pop("tellers", None)


async def outcome(p, capability="refund", **arguments):
    """The rule that has stopped a call, and how."""
    try:
        await p.call("teller/a", capability, **arguments)
    except ApprovalDenied:
        return f"asks {p.approvals[-1].rule} {p.approvals[-1].approvers[0]}"
    except Denied as denial:
        return f"denies {denial.details['reasons'][0]['rule']}"
    return "passes"


@pytest.mark.parametrize(
    ("more", "rules"),
    [
        ("rules: rules.yaml", f"rules: [{LARGE}]"),
        ("rules: ./rules.yaml", f"\ufeffrules:\r\n  - {LARGE}\r\n"),
        (f"rules: [{LARGE}]", None),
        (f"rules: {{rules: [{LARGE}], untrusted: deny}}", None),
    ],
)
async def test_a_plan_names_or_contains_its_rules(branch, more, rules):
    async with branch(more, rules) as p:
        assert [await outcome(p, usd=usd) for usd in (100, 101)] == ["passes", "denies plan.rules.large"]


@pytest.mark.parametrize(
    ("more", "rules", "said"),
    [
        ("", f"rules: [{LARGE}]", "rules.yaml lies beside the plan"),
        (f"rules: [{LARGE}]", "rules: []", "rules.yaml lies beside the plan"),
        ("rules: gone.yaml", None, "cannot read the rules gone.yaml"),
        ("rules: ../policy.yaml", None, "outside the plan's folder"),
        ("rules: /rules.yaml", None, "outside the plan's folder"),
        ("rules:", None, "rules must be a file or rules"),
        ("rules: rules.yaml", "", "expected keys with values"),
        ("rules: rules.yaml", "base: laptop", "`base` changes the platform's policy"),
        ("rules: {settings: {open: true}}", None, "`settings` changes the platform's policy"),
        ("rules: [{capability: refund, then: rego}]", None, "a plan has no Rego"),
        ("rules: [{capability: refund, then: deny, plan: other}]", None, "unknown key 'plan'"),
        ("rules:\n- capability: refund\n  then: never", None, "plan.yaml:7: invalid `then`"),
        ("rules: [{capability: refund, when: 'usd >', then: deny}]", None, "plan.yaml:5: "),
        ("rules: [{capability: refnud, then: deny}]", None, "did you mean `refund`"),
        ("rules: [{capability: wire, then: deny}]", None, "under `runtime_tools`"),
        ("rules: [{capability: tools.mail.send, then: deny}]", None, "matches no known capability"),
        ("rules: [{capability: refund, when: args.us > 1, then: deny}]", None, "the argument `us`"),
        ("untrusted: deny\nrules: {untrusted: {approvers: [role:a]}}", None, "`approvers` has no effect"),
    ],
)
async def test_invalid_plan_rules_are_refused(branch, more, rules, said):
    with pytest.raises(PlanInvalid) as refusal:
        async with branch(more, rules):
            pass
    assert said in json.dumps(refusal.value.details["problems"])


async def test_empty_rules_key_ignores_the_rules_file_beside_the_plan(branch):
    async with branch("rules: []", f"rules: [{LARGE}]") as p:
        assert await outcome(p, usd=900) == "passes"


async def test_tools_that_are_known_only_at_run_time_are_declared_or_named_with_their_server(branch):
    rules = "runtime_tools: [wire]\nrules: [{capability: [teller.wire, tools.mail.send_*], then: deny}]"
    async with branch("rules: rules.yaml\ntools: {mail: {command: [mail], allow: ['*']}}", rules) as p:
        assert await outcome(p, "notify", usd=1) == "denies plan.rules.rule_1"


def test_rules_can_name_the_tools_of_a_folder_and_only_the_allowed_ones_of_a_server(tmp_path):
    more = "tools: {mail: {command: [mail], allow: [send]}}\nrules: [{capability: [%s], then: deny}]"
    agent = {"type": "teller", "capabilities": {}, "open_ended": False, "folders": {"knowledge": "handbook"}}
    manifests = {
        "teller": agent,
        "tools.mail": {"type": "tool-server", "capabilities": {}, "open_ended": True},
    }
    patterns = "knowledge-handbook.search_knowledge, tools.mail.send, tools.mail.purge"
    plan = parse((HEAD + more % patterns).encode(), "plan.yaml")
    (problem,) = checked_rules(plan, "plan.yaml", tmp_path, tmp_path, manifests)[1]
    assert problem.message.startswith("`tools.mail.purge`")


async def test_a_plan_has_sums_of_its_own_and_cannot_replace_a_rule_of_the_same_name(branch):
    async with branch(f"rules: [{DAILY % 9000}]", policy=f"rules: [{DAILY % 500}]") as p:
        found = [await outcome(p, usd=usd) for usd in (250, 250, 1)]
    assert found == ["passes", "passes", "denies rules.daily"]


EXEMPTIONS = [
    SOURCE % ", reads: [refund]",
    SOURCE % "" + "rules: [{name: small, capability: refund, then: allow}]",
    SOURCE % ", known: {contact: [inbox.result.sender]}"
    + "rules: [{capability: refund, origin: {customer: contact, usd: free}, then: allow}]",
]


@pytest.mark.parametrize("rules", [*EXEMPTIONS, "untrusted: {trusted: [inbox]}", "untrusted: allow"])
@pytest.mark.parametrize(
    ("treatment", "expected"),
    [("approvers: [user:boss]", "asks untrusted.write user:boss"), ("then: deny", "denies untrusted.write")],
)
async def test_no_exemption_of_a_plan_lifts_the_policy(branch, rules, treatment, expected):
    known = "known: {contact: [refund.result]}"
    policy = SOURCE % f", {treatment}, {known}"
    policy += "rules: [{capability: refund, origin: {customer: contact, usd: free}, then: allow}]"
    async with branch(rules=rules, policy=policy) as p:
        await p.call("teller/a", "inbox")
        assert await outcome(p, usd=1, customer="eve") == expected


@pytest.mark.parametrize("rules", EXEMPTIONS)
async def test_an_exemption_lifts_the_plans_own_treatment_but_no_inherited_one(branch, rules):
    async with branch(rules=rules) as p:
        await p.call("teller/a", "inbox")
        assert await outcome(p, usd=1, customer="eve") == "passes"
        p.labels["aip.untrusted"] = "deny"  # As in a call from a stricter plan.
        assert await outcome(p, usd=1, customer="eve") == "denies untrusted.write"


@pytest.mark.parametrize(
    ("more", "treatment", "policy", "expected"),
    [
        ("", "", None, "asks untrusted.write role:operator"),
        ("untrusted: {approvers: [role:a]}", "", None, "asks untrusted.write role:a"),
        ("untrusted: allow", ", approvers: [role:b]", None, "asks untrusted.write role:b"),
        ("", ", then: deny", "untrusted: approval", "denies untrusted.write"),
        ("untrusted: allow", ", mode: log", None, "passes"),
        (
            "",
            ", reads: [refund]",
            "untrusted: {then: allow, writes: [refund]}",
            "asks untrusted.write role:operator",
        ),
        ("", ", writes: [refund]", "untrusted: {reads: [refund]}", "asks untrusted.write role:operator"),
    ],
)
async def test_the_strictest_treatment_of_untrusted_text_holds(branch, more, treatment, policy, expected):
    async with branch(f"rules: rules.yaml\n{more}", SOURCE % treatment, policy) as p:
        await p.call("teller/a", "inbox")
        assert await outcome(p, usd=1) == expected


@pytest.mark.parametrize(("rules", "named"), [(f"rules: [{LARGE}]", "rules.yaml"), ("base: strict", [])])
def test_the_upgrade_of_an_older_plan_names_the_file(tmp_path, rules, named):
    (tmp_path / "rules.yaml").write_text(rules)
    plan = stored_plan(text := HEAD.replace("v3", "v1").encode(), "plan.yaml")
    after = upgraded(text, "plan.yaml", rules_to_name(plan, tmp_path))
    encoded, problems = checked_rules(parse(after.text, "plan.yaml"), "plan.yaml", tmp_path, tmp_path, None)
    assert (after.settings["rules"], bool(encoded), problems) == (named, bool(named), [])


WORDS = st.sampled_from(
    [
        "rules",
        "untrusted",
        "runtime_tools",
        "capability",
        "then",
        "when",
        "total",
        "by",
        "of",
        "origin",
        "known",
        "approvers",
        "name",
        "deny",
        "allow",
        "refund",
    ]
)
VALUES = st.recursive(
    WORDS | st.none() | st.booleans() | st.integers(-1, 2) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=4),
)


@given(VALUES)
def test_any_value_of_the_key_gives_rules_or_problems(tmp_path_factory, value):
    folder = tmp_path_factory.getbasetemp() / "absent"
    try:
        plan = parse(f"{HEAD}rules: {json.dumps(value)}".encode(), "plan.yaml")
    except PlanInvalid:
        return
    encoded, problems = checked_rules(plan, "plan.yaml", folder, folder, {})
    assert encoded or problems or value == []
