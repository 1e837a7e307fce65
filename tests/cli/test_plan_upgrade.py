"""`aip plan upgrade`, and the former defaults that it spells out."""

from __future__ import annotations

import codecs
import json
import random

import pytest
import yaml
from platform_double import one_json

from aip.errors import PlanInvalid, UsageError
from aip.migrations.plan_rewriter import upgraded
from aip.migrations.plans import stored_plan
from aip.orchestration.parse import parse

PLAN = """\
# The shop.
apiVersion: aip/v1  # Not yet moved.
kind: Plan
metadata: {name: shop}
agents: {till: {use: "tills:Till"}}
triggers:
  nightly:
    agent: till
    cron: "0 3 * * *"
  hourly: {agent: till, cron: "0 * * * *"}
  weekly: {agent: till, cron: "0 3 * * 1", role: viewer}
"""


def settings(text):
    plan = stored_plan(text, "plan.yaml")
    roles = [trigger.role for trigger in plan.typed_triggers]
    return plan.refuses_ungoverned, dict(plan.labels), plan.repeated_tools, roles


def test_a_stored_plan_keeps_the_defaults_of_its_version():
    assert settings(PLAN.encode()) == (False, {}, ("*",), ["operator", "operator", "viewer"])
    assert settings(PLAN.replace("aip/v1", "aip/v2").encode()) == (
        True,
        {"aip.untrusted": "approval"},
        None,
        ["user", "user", "viewer"],
    )


@pytest.mark.parametrize("version", ["aip/v1", "aip/v2"])
def test_a_file_of_a_former_version_is_refused_with_its_cure(version):
    with pytest.raises(PlanInvalid) as refusal:
        parse(PLAN.replace("aip/v1", version).encode(), "plan.yaml")
    assert "aip plan upgrade" in refusal.value.details["problems"][0]["suggestion"]


def test_the_upgrade_keeps_comments_and_spells_out_the_former_defaults():
    added = 'kind: Plan\nungoverned: allow\nuntrusted: allow\nrepeat_framework_tools: ["*"]\nchat_approvals: blocking\n'
    expected = (
        PLAN.replace("aip/v1", "aip/v3")
        .replace("kind: Plan\n", added)
        .replace("    agent: till\n", "    role: operator\n    agent: till\n")
        .replace("hourly: {", "hourly: {role: operator, ")
    )
    assert upgraded(PLAN.encode(), "plan.yaml").text.decode() == expected
    assert upgraded(expected.encode(), "plan.yaml") == (expected.encode(), {})


@pytest.mark.parametrize("seed", range(60))
def test_a_plan_in_any_layout_keeps_its_meaning(seed):
    rng, values = random.Random(seed), yaml.safe_load(PLAN)
    values["metadata"]["description"] = rng.choice(["Café 😀", "aip/v1", "two\nlines"])
    values |= rng.choice(
        [{}, {"untrusted": "deny"}, {"ungoverned": "refuse", "repeat_framework_tools": ["get_*"]}]
    )
    values = dict(rng.sample(list(values.items()), len(values)))
    text = rng.choice(
        [
            json.dumps(values, ensure_ascii=False, indent=rng.choice([None, 2])),
            yaml.safe_dump(
                values,
                sort_keys=False,
                allow_unicode=True,
                default_flow_style=rng.choice([None, True, False]),
            ),
        ]
    )
    text = rng.choice([text, text.rstrip("\n")]).replace("\n", rng.choice(["\n", "\r\n"]))
    data = rng.choice([text.encode(), codecs.BOM_UTF8 + text.encode(), text.encode("utf-16")])
    after = upgraded(data, "plan.yaml").text
    assert parse(after, "plan.yaml").name == "shop"
    assert settings(after) == settings(data)


def test_a_task_that_runs_a_plan_is_retried_under_v2_only_if_it_says_so():
    tasks = "tasks: {silent: {plan: ./a.yaml}, asking: {plan: ./a.yaml, retry: {attempts: 2}}}\n"
    text = f"apiVersion: aip/v1\nkind: Plan\nmetadata: {{name: outer}}\n{tasks}".encode()
    versions = text, text.replace(b"v1", b"v2"), upgraded(text, "plan.yaml").text
    attempts = [
        [task.retry.attempts for task in stored_plan(data, "plan.yaml").tasks.values()] for data in versions
    ]
    assert attempts == [[3, 2], [1, 2], [3, 2]]


def test_a_layout_that_cannot_be_edited_is_refused():
    with pytest.raises(UsageError, match="is unchanged") as refusal:
        upgraded(PLAN.replace("kind: Plan", "kind:\n  Plan").encode(), "plan.yaml")
    assert "ungoverned" in refusal.value.hint


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.yaml").write_text(PLAN)
    return tmp_path


def test_a_dry_run_changes_nothing(typed, project):
    result = typed("plan upgrade --dry-run")
    assert (result.exit_code, (project / "plan.yaml").read_text()) == (0, PLAN)
    assert "+ triggers.nightly.role: operator" in result.stdout


SERVICE = """\
apiVersion: aip/v2
kind: Plan
metadata: {name: shop}
limits: {budget: {usd: 5}}
models:
  writer: {base_url: "http://127.0.0.1:9/v1", model: m, prices: {input: 1, output: 1}}
tools:
  bank: {command: [bank], allow: ["*"], effects: [pay]}
agents:
  desk: {use: "aip:LLMAgent", config: {model: writer, memory: {name: all, recall: 3}}}
schedules:
  nightly: {plan: batch.yaml, cron: "0 2 * * *"}
"""


def test_a_plan_of_v2_changes_only_its_version_and_each_line_to_decide_on_is_named(typed, project):
    (project / "plan.yaml").write_text(SERVICE)
    (project / "batch.yaml").write_text(
        f"{SERVICE.partition('limits')[0]}tasks: {{ask: {{gate: {{question: Go}}}}}}"
    )
    result = typed("plan upgrade -o json")
    report = one_json(result.stdout)
    assert (project / "plan.yaml").read_text() == SERVICE.replace("aip/v2", "aip/v3")
    assert (result.exit_code, report["version"], report["inner_plans"]) == (1, "aip/v3", ["batch.yaml"])
    lines = {kind: [line["line"] for line in report[kind]] for kind in ("refused", "decisions")}
    assert lines == {"refused": [10], "decisions": [6, 8]}
    assert "plan.yaml has aip/v3 already" in typed("plan upgrade").stdout


def test_an_upgrade_names_an_outside_agent(typed, project):
    (project / "plan.yaml").write_text(
        f"{SERVICE.partition('limits')[0]}agents: {{historian: {{use: 'a2a://127.0.0.1:9'}}}}"
    )
    assert "each call of historian is now an effect" in typed("plan upgrade").stdout
