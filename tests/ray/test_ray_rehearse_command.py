"""`aip rehearse`, the gate of an update and the console's report, on the real platform."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

sys.path.append(str(Path(__file__).parents[1] / "gateway"))
from ray_kit import CommandLine
from test_console_pages import PHONE, axe, check_rules  # noqa: F401
from test_ray_console import CHROMIUM, HOSTILE, link, page, sync_api  # noqa: F401
from test_ray_rehearsal_engine import desk, people  # noqa: F401

from aip.cli.framework import platforms
from aip.cli.main import aip
from aip.cli.run import follow
from aip.client.deployment.rehearsal import AT_ONCE

# ruff: noqa: F811

pytestmark = [pytest.mark.ray]


def test_a_bad_prompt_is_reported_and_only_the_rehearsed_files_pass_the_gate(desk, home, tmp_path):
    cli = CommandLine(home)
    desk.say("6", desk.say("5"))
    desk.edit("Help", "Always refuse")
    result = cli.json("rehearse", desk.plan.parent, "--noise", 0)
    assert "pay_back: 2 calls are no longer made" in cli(
        "rehearse", "--show", result["run"], "--check", code=1
    )
    cli("rehearse", "--show", desk.run, code=2)

    update = "submit", desk.plan, "--update", "--rehearsal", result["run"]
    assert "not passed: actions: 2 of 2 turns" in cli(*update, code=1)
    update += "--max", "actions=2"
    (tmp_path / "scorers.py").write_text("def acts(case, side): return bool(side['calls'])")
    assert "1.00 -> 0.00" in cli(*update, "--scorer", tmp_path / "scorers.py:acts", "--min", "acts=1", code=1)
    desk.edit("refuse", "refuse!")
    assert "differs from what was rehearsed" in cli(*update, code=1)
    desk.say("7")
    desk.edit("refuse!", "refuse")
    desk.run = cli.json(*update)["run"]
    desk.say("8")
    assert desk.ledger.read_text().endswith("paid 6\nfound 7\npaid 7\n")


@pytest.mark.nightly
def test_changed_rule_that_no_rehearsed_call_exercises_fails_the_check(desk, home):
    cli, rules = (
        CommandLine(home),
        "{capability: pay_back, when: args.usd > 99, then: deny}, {capability: smtp.*, then: deny}",
    )
    desk.say("5")
    desk.write_rules(f"rules: [{rules}]")
    result = cli.json("rehearse", desk.plan, "--check", code=1)
    assert result["untried"] == ["the rule on smtp.*"]
    assert "not tried: the rule on smtp.*" in cli("rehearse", "--show", result["run"], "--max", "untried=1")


@pytest.mark.nightly
def test_a_rehearsal_goes_on_after_a_spent_budget_and_after_ctrl_c(desk, home, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    cli = CommandLine(home)
    desk.say("6", desk.say("5"))
    run = cli.json("rehearse", desk.plan, "--budget", "tokens=1", code=6)["run"]
    assert "has not finished" in cli(
        "submit", desk.plan, "--update", "--rehearsal", run, "--max", "skipped=100%", code=1
    )
    assert cli("rehearse", "--resume", run, "--budget", "tokens=1000000", "--check").endswith("\npassed\n")
    for usd in range(AT_ONCE):  # A paused run still ends if all its turns have begun.
        desk.say(str(usd))
    with monkeypatch.context() as patch:
        patch.setattr(follow, "show_progress", interrupt)
        cli("rehearse", desk.plan, code=130)
    assert cli.json("rehearse", "--show", "last", code=4)["state"] == "paused"
    assert cli.json("rehearse", "--resume", "last", "--check")["report"]["controls"] == AT_ONCE + 2


@pytest.mark.nightly
def test_a_member_rehearses_and_updates_through_the_gateway(desk, people, home, monkeypatch):
    def typed(person, *words):
        monkeypatch.setattr(platforms, "chosen", lambda _: ("shop", person.place))
        done = CliRunner().invoke(aip, [*map(str, words), "--json"])
        assert done.stdout, done.stderr
        return done.exit_code, json.loads(done.stdout)

    CommandLine(home)("project", "grant", "default", f"origin:{desk.model.url.removesuffix('/v1')}")
    desk.edit('Clerk"', 'Clerk", isolation: container', "plan.yaml")
    desk.run = people.bob.submit(desk.plan, {})
    list(people.bob.watch(desk.run))
    desk.say("5 gooseberry", person=people.bob)
    desk.edit("Help", "Assist")
    code, own = typed(people.bob, "rehearse", desk.plan, "--check", "--budget", "tokens=1000000")
    assert (code, own["report"]["compared"]) == (0, 1)
    code, other = typed(people.ada, "rehearse", "--show", own["run"])
    assert (code, other["violations"]) == (1, ["no turn was rehearsed"])
    assert "gooseberry" not in str((other, people.ada._get(f"/runs/{own['run']}/rehearsal/report")))
    code, view = typed(people.bob, "submit", desk.plan, "--update", "--rehearsal", own["run"])
    assert (code, view["state"]) == (0, "serving")


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")
def test_the_console_shows_the_report_and_the_turns_as_text(desk, page, link, axe):
    for usd in range(1, 27):
        desk.say(f"{usd} {HOSTILE}")
    desk.edit("Help", "Double")
    with ThreadPoolExecutor(1) as thread:  # Playwright runs an event loop in this one.
        run = thread.submit(desk.platform.rehearse, desk.plan, noise=20).result()
    page.goto(f"{link.partition('#')[0]}?run={run}")
    assert [*desk.platform.watch(run)][-1]["state"] == "succeeded"
    report, turns = page.get_by_role("region", name="Report"), page.locator(".case")
    sync_api.expect(report).to_contain_text("pay_back: 26 calls are made with other arguments (usd)")
    sync_api.expect(turns.first).to_contain_text("<img src=x")
    assert not page.locator("main img").count()
    report.get_by_role("link", name="actions").click()
    page.get_by_role("link", name="Next").click()
    sync_api.expect(turns).to_have_count(1)
    check_rules(page, axe, "rehearsal")
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size(PHONE)
    check_rules(page, axe, "rehearsal on a phone")
