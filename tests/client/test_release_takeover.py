"""A release takes over, holds the work that does not fit it, binds earlier runs, and is not undone unasked (C20, R14)."""

import json
import subprocess

import pytest

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture
from embedded_workers import WORKER, start, until, write  # noqa: F401 - `start` is a fixture
from warm_python import WARM_PYTHON

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\nuntrusted: allow\nagents: {till: {use: 'till:Till'}}\n"
TILL = """
import os
import aip

def pay(what):
    with open(os.environ["AIP_HOME"] + ".ledger", "a") as file:
        print(what, file=file)

class Till(aip.Agent):
    @aip.capability(effect=True)
    def bonus(self, usd: str = "AMOUNT") -> None:
        pay(int(usd))

    @aip.capability(effect=True)
    def charge(self, usd: int) -> None:
        pay(usd)

    @aip.capability(durable=True)
    async def order(self, name: str, ctx: aip.Context) -> None:
        await ctx.effect("STEP", pay, f"reserved-{name}")
        await ctx.wait_for_event(name)
        await ctx.effect("ship", pay, f"shipped-{name}")

    @aip.capability
    async def pass_on(self, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, {"name": "own"}, "order")
"""
TASKS = """
tasks:
  charge: {agent: till, capability: charge, with: {usd: 5}, compensate: {capability: charge, with: {usd: -5}}}
  order: {needs: [charge], agent: till, capability: order, with: {name: a}}
"""
GATED = """
tasks:
  sign: {gate: {question: Pay, approvers: ["role:operator"]}}
  pay: {needs: [sign], agent: till, capability: charge, with: {usd: 400}}
"""
SUM = "rules: [{capability: charge, total: {of: args.usd, per: ever, by: [project]}, when: total > %d, then: deny}]"


@pytest.fixture
def deploy(tmp_path, start):
    """Return a function that starts a worker of a release in a new folder."""
    workers = []

    def deploy(plan="", step="reserve", amount="100", **more):
        till = TILL.replace("STEP", step).replace("AMOUNT", amount)
        files = {"plan.yaml": HEAD + plan, "till.py": till, "worker.py": WORKER}
        workers.append(start(write(tmp_path / str(len(workers)), files), **more))
        assert workers[-1].is_ready, workers[-1].log
        return workers[-1]

    return deploy


@pytest.fixture
def ledger(tmp_path):
    (path := tmp_path / "home.ledger").touch()
    return lambda: path.read_text().split()


def rows(worker):
    return json.loads(
        worker.ask("__import__('json').dumps([[row['kind'], row['id']] for row in platform.stranded_work()])")
    )


def aip(*words):
    return subprocess.run([WARM_PYTHON, "-m", "aip", *words], capture_output=True, text=True, check=False)


def test_new_work_gets_the_new_code_and_waiting_messages_go_on_under_a_release_that_fits(deploy, ledger):
    old = deploy()
    assert old.ask("platform.send('shop.till/a', {'name': 'a'}, 'order')").startswith("m-")
    assert old.ask("platform.call('shop.till/b', 'pass_on')") == "None"
    until(lambda: old.ask("len(platform.messages('scheduled'))") == "2")
    new = deploy(step="hold", amount="10")
    new.ask("platform.call('shop.till/c', 'bonus')")
    new.ask("[platform.send_event(name) for name in ('a', 'own')]")
    held = "sum(row['count'] for row in platform.failed_messages() if row['cause'] == 'steps.diverged')"
    until(lambda: new.ask(held) == "2")
    assert sorted(ledger()) == ["10", "reserved-a", "reserved-own"]
    for words in ("messages", "failed"), ("approve",):
        listing = aip(*words)
        assert "aip messages dismiss" in listing.stdout + listing.stderr
    old.stop()
    new.stop()

    back = deploy()
    until(lambda: len(ledger()) == 5)
    assert (sorted(ledger()[3:]), back.ask(held)) == (["shipped-a", "shipped-own"], "0")


def test_a_run_that_does_not_fit_is_paused_and_listed_and_undoes_nothing(deploy, ledger):
    old = deploy(TASKS)
    run = old.ask("platform.submit('plan.yaml', {})")
    until(lambda: len(ledger()) == 2)
    old.stop()
    new = deploy(TASKS, step="hold")
    new.ask("platform.send_event('a')")
    assert until(lambda: rows(new)) == [["failed_run", run]]
    assert (new.ask(f"platform.run({run!r})['state']"), ledger()) == ("paused", ["5", "reserved-a"])
    assert "aip cancel" in new.ask(f"platform.dismiss_work({run!r})")
    new.stop()

    mended = deploy(TASKS, amount="10")
    until(lambda: mended.ask(f"platform.run({run!r})['state']") == "succeeded")
    assert (ledger(), rows(mended)) == (["5", "reserved-a", "shipped-a"], [])


@pytest.mark.parametrize(
    ("before", "after", "state"),
    [("", SUM % 100, "failed"), (SUM % 100, "", "failed"), (SUM % 1000, SUM % 500, "succeeded")],
    ids=["a new rule binds", "a removed rule stays", "an edited sum counts once"],
)
def test_a_run_under_way_has_its_own_rules_and_those_of_the_release(deploy, ledger, before, after, state):
    old = deploy(GATED + before)
    run = old.ask("platform.submit('plan.yaml', {})")
    until(lambda: old.ask("len(platform.approvals())") == "1")
    old.stop()
    new = deploy(GATED + after)
    new.ask(f"platform.decide_approval('{run}/sign')")
    until(lambda: new.ask(f"platform.run({run!r})['finished_at_s']") != "None")
    assert (new.ask(f"platform.run({run!r})['state']"), ledger()) == (state, ["400"] * (state == "succeeded"))


def test_a_failing_release_is_listed_until_a_person_decides_and_keeps_running(deploy, ledger):
    deploy().stop()
    new = deploy("on_failing_update: rollback", amount="10")
    for number in range(4):
        assert "ValueError" in new.ask(f"platform.call('shop.till/{number}', 'bonus', {{'usd': '1,200'}})")
    [[kind, id]] = until(lambda: rows(new))
    new.stop()
    new = deploy("on_failing_update: rollback", amount="10")
    new.ask("platform.call('shop.till/a', 'bonus')")
    assert (kind, ledger()) == ("failing_update", ["10"])
    for command in "status", "approve":
        assert "aip deployment pin" in aip(command).stdout
    assert aip("stranded", "continue", "--all").returncode == 0
    assert "start the previous release again" in aip("stranded", "rollback", id).stderr
    assert (aip("stranded", "dismiss", id).returncode, rows(new)) == (0, [])
