"""`aip plan upgrade`, and the defaults in which the two versions of a plan differ."""

from __future__ import annotations

import codecs
import json
import random

import pytest
import yaml
from platform_double import one_json

from aip.errors import UsageError
from aip.orchestration.parse import parse
from aip.orchestration.parse.plan_upgrade import upgraded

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
AGENTS = """\
import aip

class Till(aip.Agent):
    async def on_start(self, ctx):
        self.total = 0

    @aip.capability(effect=True)
    async def mail(self) -> None:
        pass

    @aip.capability(durable=True)
    async def pay(self, usd: int, ctx: aip.Context) -> None:
        for _ in range(2):
            await ctx.effect("charge", abs, usd)
        await ctx.step("print", lambda: usd)
        self.total += usd
        await self.mail()
"""
TEST = """\
import asyncio, aip.testing
from tills import Till

def test_pay():
    async def pay():
        async with aip.testing.platform(Till) as p:
            await p.call("till/a", "pay", usd=5)
    asyncio.run(pay())
"""


def settings(text):
    plan = parse(text, "plan.yaml")
    roles = [trigger.role for trigger in plan.typed_triggers]
    return (
        plan.refuses_ungoverned,
        dict(plan.labels),
        plan.repeated_tools or ("*",) * (not plan.behaviours.framework_tools_are_effects),
        roles,
    )


def test_the_defaults_of_v2_are_the_safe_ones():
    assert settings(PLAN.encode()) == (False, {}, ("*",), ["operator", "operator", "viewer"])
    assert settings(PLAN.replace("aip/v1", "aip/v2").encode()) == (
        True,
        {"aip.untrusted": "approval"},
        (),
        ["user", "user", "viewer"],
    )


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
    assert parse(after, "plan.yaml").behaviours.version == "aip/v3"
    assert settings(after) == settings(data)


def test_a_task_that_runs_a_plan_is_retried_under_v2_only_if_it_says_so():
    tasks = "tasks: {silent: {plan: ./a.yaml}, asking: {plan: ./a.yaml, retry: {attempts: 2}}}\n"
    text = f"apiVersion: aip/v1\nkind: Plan\nmetadata: {{name: outer}}\n{tasks}".encode()
    versions = text, text.replace(b"v1", b"v2"), upgraded(text, "plan.yaml").text
    attempts = [
        [task.retry.attempts for task in parse(data, "plan.yaml").tasks.values()] for data in versions
    ]
    assert attempts == [[3, 2], [1, 2], [3, 2]]


def test_a_layout_that_cannot_be_edited_is_refused():
    with pytest.raises(UsageError, match="is unchanged") as refusal:
        upgraded(PLAN.replace("kind: Plan", "kind:\n  Plan").encode(), "plan.yaml")
    assert "ungoverned" in refusal.value.hint


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"plan.yaml": PLAN, "tills.py": AGENTS, "test_tills.py": TEST}.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def test_upgrade_lists_each_line_where_tests_relied_on_v1_inference(typed, project):
    result = typed("plan upgrade -o json")
    report = one_json(result.stdout)
    assert (result.exit_code, report["written"], report["tests"]) == (1, True, "passed")
    assert [guess["place"] for guess in report["guesses"]] == [
        f"tills.py:{line}" for line in (14, 15, 16, 17)
    ]
    assert "apiVersion: aip/v3" in (project / "plan.yaml").read_text()


def test_a_failed_test_is_shown_and_is_no_success(typed, project):
    (project / "test_tills.py").write_text("def test_pay(): assert 1 == 2")
    result = typed("plan upgrade --dry-run")
    assert result.exit_code == 1
    assert "FAILED test_tills.py::test_pay" in result.stderr


def test_a_dry_run_changes_nothing(typed, project):
    result = typed("plan upgrade --dry-run --no-tests")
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
    result = typed("plan upgrade --no-tests -o json")
    report = one_json(result.stdout)
    assert (project / "plan.yaml").read_text() == SERVICE.replace("aip/v2", "aip/v3")
    assert (result.exit_code, report["version"], report["inner_plans"]) == (1, "aip/v3", ["batch.yaml"])
    lines = {kind: [line["place"] for line in report[kind]] for kind in ("guesses", "decisions")}
    assert lines == {"guesses": ["plan.yaml:1", "plan.yaml:10"], "decisions": ["plan.yaml:6", "plan.yaml:8"]}
    assert "plan.yaml has aip/v3 already" in typed("plan upgrade --no-tests").stdout


def test_a_plan_can_move_one_version_at_a_time(typed, project):
    assert "plan.yaml now has aip/v2" in typed("plan upgrade --no-tests --to aip/v2").stdout
    assert "apiVersion: aip/v2" in (project / "plan.yaml").read_text()
