"""rules.yaml: its faults, its patterns and conditions, and its life as a part of the policy."""

from __future__ import annotations

import json
import re
import shutil
from contextlib import suppress

import pytest
from hypothesis import given, strategies as st
from pydantic import SecretStr

from aip.actors.guard.rule_conditions import check_conditions
from aip.errors import InvalidPayload
from aip.governance.policy import rollout
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.load_gate import examine
from aip.governance.policy.rule_typos import KnownAgent, typos
from aip.governance.policy.rules import Rule, RuleBook, UntrustedText, config_of
from aip.governance.policy.rules_file import KEYS, RulesFile
from aip.orchestration.expressions.cel import ExpressionFailed
from aip.orchestration.expressions.strict_conditions import holds_strictly
from aip.runtime.guard.arguments import plain_values, with_defaults
from aip.storage.settings import Home

RULE = "rules:\n- capability: refund\n"
LAPTOP = config_of(rollout.read(rollout.shipped()).data)


def read(folder, text):
    (folder / "rules.yaml").write_text(text)
    bundle = rollout.read(folder)
    check_conditions(bundle)
    return bundle


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("", ":1: expected keys"),
        ("base: tight", "unknown base"),
        (RULE, ":2: `then` is missing"),
        (RULE + "  then: refuse", ":3: invalid `then`"),
        (RULE + "  then: deny\n  wen: x", ":4: unknown key 'wen'"),
        (RULE + "  then: deny\n  when: usd > 5", "unknown name `usd`"),
        (RULE + "  then: deny\n  when: args.usd >", "rules.yaml:2"),
        (RULE + "  then: deny\n  when: ! args.is_safe", "begins with !"),
        (RULE + "  message: größer ☂\n  then: deny\n  when: ! args.is_safe", "begins with !"),
        (RULE + "  then: allow\n  when: ''", "`when` is empty"),
        (RULE + "  then: deny\n  approvers: role:a", "no effect"),
        (RULE + "  then: approval\n  approvers: ada", "invalid `approvers`"),
        (RULE + "  then: approval\n  expires: soon", "invalid `expires`"),
        ("untrusted: {reads: 'a, b'}", "invalid `reads`"),
        ("untrusted: {writes: \uff52efund}", "look-alike"),
        ("settings: {spawn: {depth: 1}}", "unknown key 'depth'"),
    ],
)
def test_a_fault_is_named_with_its_line(tmp_path, text, fault):
    with pytest.raises(BundleRejected, match=re.escape(fault)):
        read(tmp_path, text)


WORDS = st.sampled_from([*KEYS, *Rule.__struct_fields__, *UntrustedText.__struct_fields__, *LAPTOP, "deny"])
VALUES = st.recursive(
    WORDS | st.none() | st.integers() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(WORDS, inner, max_size=3),
)


@given(st.dictionaries(st.sampled_from(KEYS), VALUES).map(json.dumps).map(str.encode) | st.binary())
def test_any_file_is_read_or_rejected(body):
    with suppress(BundleRejected):
        RulesFile("rules.yaml", body).applied_to(LAPTOP)


def test_overriding_one_setting_keeps_the_others(tmp_path):
    config = config_of(read(tmp_path, "settings: {spawn: {depth_max: 2}}").data)
    assert config == {**LAPTOP, "spawn": {**LAPTOP["spawn"], "depth_max": 2}}


@pytest.mark.parametrize("part", ["rules.denials", "untrusted.obligations"])
def test_rego_that_would_ignore_a_rule_is_refused(tmp_path, part):
    shutil.copytree(rollout.shipped(), tmp_path, dirs_exist_ok=True)
    decision = tmp_path / "aip" / "decision.rego"
    decision.write_text(decision.read_text().replace(part, "set()"))
    bundle = read(tmp_path, RULE + "  then: deny\nuntrusted: approval")
    assert "would ignore" in examine(bundle, tests=False).problems[0]


def test_rules_without_a_base_do_not_replace_strict(tmp_path):
    home = Home(tmp_path / ".home")
    rollout.activate(home, rollout.shipped(), rollout.shipped() / "strict" / "config.json")
    assert RuleBook(rollout.active_bundle(home).data).tracks_untrusted
    read(tmp_path, RULE + "  then: deny")
    with pytest.raises(BundleRejected, match="replace the strict"):
        rollout.activate(home, tmp_path)


@pytest.mark.parametrize(
    ("pattern", "agent", "capability", "restricts", "exempts"),
    [
        ("send_email", "tools.mail", "sendEmail", True, True),
        ("tools.mail.get_*", "tools.mail@acme", "get-all", True, True),
        ("tools.mail.get_*", "tools.mail", "getaway", False, False),
        ("tools.mail.*", "tools.mail_admin", "tools.mail.get", False, False),
        ("tools.*", "tools.mail", "get", True, True),
        ("tools.mail", "tools.mail", "get", True, False),
        ("desk.support.refund", "support", "refund", True, False),
        ("support.refund", "billing", "refund", False, False),
        ("OrderDesk.refund", "order-desk", "refund", True, False),
        ("mail.send_*", "tools.mail", "send_all", True, False),
        ("desk.tools.mail.send", "tools.mail", "send", True, False),
        ("tools.my_mail.send", "tools.my-mail", "send", True, False),
        ("tools.mail*", "tools.mail_admin", "get", True, False),
        ("effects.*", "effects.tickets", "post", True, False),
        ("tools.mail.*", "mail", "get", False, False),
        ("shop.search", "search", "get", False, False),
    ],
)
def test_patterns_restrict_and_exempt_the_expected_capabilities(
    pattern, agent, capability, restricts, exempts
):
    book = RuleBook({"aip": {"config": {"untrusted_text": {"sources": [pattern], "reads": [pattern]}}}})
    found = book.concern((agent,), capability, False, True)
    assert (found.is_source, not found.writes) == (restricts, exempts)


@pytest.mark.parametrize(
    ("condition", "fitting", "other"),
    [
        ("args.a > 500", 500.5, "600"),
        ("args.a == -1", -1.0, "-1"),
        ("args.a in [1, 2]", 2, "2"),
        ("args['a'] == '7'", "7", 7),
        ("args.a.exists(one, one.id == 7)", [{"id": 7}], [{"id": "7"}]),
        ("args.a[0] == 7", [7], ["7"]),
        ("'x' in args.a", ["x"], '["x"]'),
        ("size(args.a) == 0", [], "[]"),
        ("args.a == null || args.a == true", None, "yes"),
    ],
)
def test_a_condition_fails_on_a_value_of_another_type(condition, fitting, other):
    assert holds_strictly(condition, {"args": {"a": fitting}}, is_validated=False)
    with pytest.raises(ExpressionFailed):
        holds_strictly(condition, {"args": {"a": other}}, is_validated=False)


def test_defaults_come_from_a_schema_at_any_depth():
    line = {"properties": {"usd": {"default": 9}}}
    schema = {"$defs": {"Line": line}, "properties": {"lines": {"items": {"$ref": "#/$defs/Line"}}}}
    assert with_defaults({"lines": [{}, {"usd": 1}]}, schema) == {"lines": [{"usd": 9}, {"usd": 1}]}


def test_no_form_of_a_value_hides_it_from_a_condition():
    assert plain_values([b"root", SecretStr("root")]) == ["root", "root"]
    with pytest.raises(InvalidPayload):
        plain_values({"usd": float("inf")})


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("refnud", "refund"),
        ("suport.refund", "support.refund"),
        ("desk.support.refunds", "support.refund"),
        ("suport.*", "support.*"),
        ("refnu*", "refun*"),
        ("tools.mails.send", "tools.mail.send"),
        ("Support.refund", ""),
        ("billing.refund", ""),
        ("tools.git.send", ""),
        ("close", ""),
    ],
)
def test_a_pattern_that_nearly_matches_is_a_typo(pattern, meant):
    book = RuleBook({"aip": {"config": {"untrusted_text": {"writes": [pattern]}}}})
    found = typos(book, [KnownAgent(("support",), ["refund"]), KnownAgent(("tools.mail",), ["send"])])
    assert [one.suggestion for one in found] == ([f"did you mean `{meant}`?"] if meant else [])
