"""`aip policy draft`, and the names that `--plan` checks."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from hypothesis import given, strategies as st

from aip.actors.guard.rule_conditions import check_conditions
from aip.actors.guard.rule_names import PROXY_CALLS, KnownTool, unknown_names
from aip.cli.policy.draft import lines_of
from aip.compute.inspection import inspect_code
from aip.governance.policy import rollout
from aip.governance.policy.rules import RuleBook
from aip.governance.policy.rules_file import RulesFile
from aip.models.proxy.request import ROUTES

EXAMPLES = Path(__file__).parents[2] / "examples"


def tool(agent, name, *arguments, **more):
    return KnownTool(
        (agent,), name, {"input": {"properties": {one: {"type": "number"} for one in arguments}}, **more}
    )


TOOLS = [
    tool("support", "refund", "usd", "order"),
    tool("support", "get_order", "id"),
    tool("tools.mail", "send", "to"),
]


def book_of(text):
    return RuleBook({"aip": {"config": RulesFile("rules.yaml", text.encode()).applied_to({})}})


@pytest.mark.parametrize(
    ("rule", "said"),
    [
        ("capability: [refund, tools.mail.*], when: 'has(args.to) && args.to == person.id'", ""),
        ("capability: [models.openai.chat, models.anthropic.*], unless: args.model == 'small'", ""),
        ("capability: models.openai.chats", "`models.openai.chats` of the rule rule_1 matches no known"),
        ("capability: list", "`list` of the rule rule_1 matches no known"),
        ("capability: tools.files.delete", "`tools.files.delete` of the rule rule_1 matches no known"),
        ("capability: close", "`close` of the rule rule_1 matches no known capability"),
        ("capability: refund, when: has(args.uds)", "`uds`, which refund does not have; did you mean `usd`?"),
        (
            "capability: [refund, tools.mail.send], when: args.usd > 5",
            "`usd`, which send does not have; it has to",
        ),
        (
            "capability: refund, total: {by: args.customer}, when: total > 5",
            "`customer`, which refund does not have",
        ),
        (
            "capability: refund, when: size(denied.refunds) > 0",
            "`denied.refunds` of the rule rule_1 matches no known",
        ),
        (
            "capability: refund, when: 'earlier.get_order.exists(o, o.args.order == args.order)'",
            "`order`, which get_order",
        ),
    ],
)
def test_unknown_tools_and_arguments_are_named(rule, said):
    found = [*unknown_names(book_of(f"rules: [{{{rule}, then: deny}}]"), TOOLS)]
    assert [said in one for one in found] == [True] * bool(said)


def test_every_call_of_the_model_proxy_is_a_known_name():
    routed = {
        (vendor, name) for vendor, routes in ROUTES.items() for _, name in (*routes.values(), ("", "list"))
    }
    assert {(one.names[0].removeprefix("models."), one.capability) for one in PROXY_CALLS} == routed


def test_a_tool_of_a_guarded_server_is_reported_as_not_checked(typed, tmp_path):
    rules = tmp_path / "rules.yaml"
    rules.write_text("rules: [{capability: tools.files.delete, then: deny}]")
    said = typed("policy", "reload", str(rules)).output
    assert "not checked, since only a running MCP server knows its tools: tools.files.delete" in said
    assert "warning" not in said


def test_a_name_that_is_not_checked_still_warns_if_it_looks_like_a_typo():
    names = ["tools.files.delete", "tools.mail.sendd"]
    book = book_of(f"rules: [{{capability: {names}, then: deny}}]")
    assert [one.partition("; ")[2] for one in unknown_names(book, TOOLS, names)] == [
        "did you mean `tools.mail.send`?"
    ]


@given(st.text(min_size=1, max_size=30), st.text(), st.lists(st.text(max_size=12), max_size=3))
def test_a_draft_ignores_server_hints_and_has_only_log_mode_approvals(name, doc, arguments):
    hinted = tool("tools.x", "look", doc=doc, annotations={"readOnlyHint": True})
    drafted = yaml.safe_load(
        "\n".join(lines_of(doc, [hinted, tool("tools.x", name, "usd", *arguments, doc=doc)]))
    )
    assert drafted["untrusted"] == {"then": "approval", "mode": "log"}
    assert [(one["then"], one["mode"]) for one in drafted["rules"]] == [("approval", "log")]


def test_a_draft_lists_server_tools_and_loads_and_an_unknown_name_is_refused(
    typed, tmp_path, platform, monkeypatch
):
    plan, rules = str(Path(__file__).parents[1] / "ray/agents_support/plan.yaml"), tmp_path / "rules.yaml"
    monkeypatch.setattr(
        platform, "inspect_code", lambda folder, entries, setup: inspect_code(folder, entries, setup=setup)
    )
    drafted = typed("policy", "draft", plan).stdout
    assert "#   - tools.time.get_current_time" in drafted
    rules.write_text(drafted.replace("  # - {", "  - {").replace("  # reads:\n  #", "  reads:\n  "))
    check_conditions(bundle := rollout.read(rules))
    assert [one.then for one in RuleBook(bundle.data).rules] == ["approval", "allow"]
    rules.write_text(rules.read_text().replace("get_current_time", "get_time").replace("order_id:", "order:"))
    refused = typed("policy", "reload", str(rules), "--plan", plan)
    assert (refused.exit_code, "2 names that the plans lack" in refused.stderr) == (3, True)
    assert "support.refund" not in typed("policy", "show").stdout
