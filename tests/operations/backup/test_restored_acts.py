"""A restore undoes no act that the newer audit log has, and starts nothing without that log (semantics H3, H7).

Each act is a generator that gets a platform three times: before the backup, after it, and on the restored data directory.
"""

import os
import shutil
from functools import partial
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from mcp.shared.auth import OAuthToken
from test_restored_work import CLERK, PAYABLES, opened, paid, state, typed, until  # noqa: F401

from aip import secret
from aip.cli.audit.log import recorder
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import AIPError, BudgetExceeded, NotFound, UsageError
from aip.governance.kill.operations import fence_of
from aip.governance.kill.orders import PLATFORM
from aip.governance.projects import ProjectStore, Role
from aip.orchestration.platform_ledger import Account, Hold, PlatformLedger
from aip.protocols.mcp.personal_login import PersonalStorage, logins_of
from aip.storage.settings import Home


def record(platform):
    return recorder(Session(home=platform.home))


def spend(unit):
    def act(platform):
        def once(platform):
            platform.call(CLERK, "spend", {"unit": unit})

        once(platform)
        once((yield))
        once(platform := (yield))
        with pytest.raises(BudgetExceeded):
            once(platform)

    return act


def pay(platform):
    platform = yield
    platform.call(CLERK, "pay_once", {"invoice": "A1"})
    platform = yield
    with pytest.raises(AIPError, match=r"A1|already|doubt"):
        platform.call(CLERK, "pay_once", {"invoice": "A1"})


def remove_schedule(platform):
    typed("old", "schedule", "create", PAYABLES / "run.yaml", "--cron", "0 0 29 2 *", "-i", "invoice=S1")
    yield
    typed("old", "schedule", "rm", "payment")
    assert (yield).schedule("payment")["state"] == "paused"


def revoke_login(platform):
    for id in ("0a", "0b"):
        login = PersonalStorage(platform.home, "user:ada", id)
        login.path.parent.mkdir(parents=True, exist_ok=True)
        login.change(url="https://crm.example/mcp", tokens=OAuthToken(access_token="t"))
    platform = yield
    platform.get(PersonalStorage(platform.home, "user:ada", "0a").revoke(record(platform)))
    platform = yield
    assert [login.id for login in logins_of(platform.home, "user:ada")] == ["0b"]


def revoke_secret(verb, platform):
    name = f"BANK_{verb.upper()}"
    for kept in (name, "KEPT"):
        secret.keep_in_file(kept, "leaked", platform.home)
    platform = yield
    done = CliRunner().invoke(command_line, ["secret", verb, name], "new", obj=Session(home=platform.home))
    assert done.exit_code == 0, done.output
    platform = yield
    with pytest.raises(NotFound):
        secret.resolve(f"secret:{name}", platform.home)
    assert "KEPT" in secret.names(platform.home)


def remove_project(platform):
    typed(platform.home.root, "project", "create", "acme")
    key = typed(platform.home.root, "project", "key", "acme", "--role", "viewer")["id"]
    with ProjectStore(platform.home).changed(record(platform)) as page:
        page.put(
            msgspec.structs.replace(
                page.project("acme"), members={"user:eve": Role.ADMIN}, uses=("secret:X",)
            )
        )
    platform = yield
    with ProjectStore(platform.home).changed(record(platform)) as page:
        del page.projects["acme"], page.keys[key]
    page = ProjectStore((yield).home).page()
    assert (page.project("acme").members, page.project("acme").uses) == ({}, ())
    assert page.keys[key].revoked_at


def forget(name, capability, arguments, left, platform):
    def remember(platform, text, **more):
        return platform.call(f"memory/{name}", "remember", {"text": text, **more})

    remember(platform, "Lives in Oslo", person="kim@example.org")
    remember(platform, "Likes tea")
    platform = yield
    later = remember(platform, "Came after the backup", person="kim@example.org")
    platform.call(f"memory/{name}", capability, arguments(later))
    platform = yield
    assert remember(platform, "Has a reused id", at="2020-01-01T00:00:00Z") == later
    typed("new", "restored", "settle", "moved", code=None)
    items = platform.call(f"memory/{name}", "history", {})
    assert [item["text"] for item in items] == [*left, "Has a reused id"]


def erase_mentions(platform):
    named, other = (platform.send(CLERK, {"text": text}, "log") for text in ("li@example.org", "Nobody"))
    until(lambda: {state(platform, id) for id in (named, other)} == {"done"})
    platform = yield
    erased = typed(platform.home.root, "erase", "li@example.org", "--mentions", "--yes", code=None)["erased"]
    assert (erased["messages"], erased["log_lines"]) == (1, 1)
    platform = yield
    assert state(platform, other) == "done"
    assert typed("new", "erase", "li@example.org", "--dry-run", code=None)["kept"] == []


# The acts that settle again come last, so that the others show what holds from the first start.
ACTS = {
    "a day's budget": spend("tokens"),
    "a month's budget": spend("usd_micro"),
    "a payment": pay,
    "a removed schedule": remove_schedule,
    "a revoked login": revoke_login,
    "a removed secret": partial(revoke_secret, "rm"),
    "a replaced secret": partial(revoke_secret, "set"),
    "a removed project": remove_project,
    "erased mentions": erase_mentions,
    "a forgotten item": partial(forget, "a", "forget", lambda later: {"ids": [1, later]}, ["Likes tea"]),
    "a person in a memory": partial(
        forget, "b", "erase", lambda _: {"person": "kim@example.org"}, ["Likes tea"]
    ),
    "a run's budget": spend("tool_calls"),  # The service takes no more work after this.
}


@pytest.mark.parametrize("is_in_place", [True, False])
def test_a_restore_repeats_each_act_of_the_newer_log(is_in_place, paid, subtests):  # noqa: F811
    with opened("old", "budgeted.yaml") as platform:
        acts = {name: act(platform) for name, act in ACTS.items()}
        for act in acts.values():
            next(act)
    typed("old", "backup", "backup")
    with opened("old", "budgeted.yaml") as platform:
        for act in acts.values():
            act.send(platform)
    if is_in_place:
        typed("new", "restore", "backup")
    os.rename("old", "moved")
    if not is_in_place:
        typed("new", "restore", "backup")
        typed("new", "restored", "settle", "moved", code=4)
    with opened("new", "budgeted.yaml") as platform:
        for name, act in acts.items():
            with subtests.test(name), pytest.raises(StopIteration):
                act.send(platform)
    assert paid() == ["A1"]


def test_no_platform_starts_on_a_restore_until_it_is_settled():
    with opened("old"):
        key = typed("old", "project", "key", "default", "--role", "viewer")["id"]
    typed("old", "backup", "backup")
    os.rename("old", "moved")
    typed("new", "restore", "backup")
    typed("new", "restored", "settle", "moved", "--dry-run")
    typed("new", "restored", "settle", code=2)
    typed("new", "backup", "second")
    typed("third", "restore", "second")  # The log of an unsettled directory settles nothing.
    for home in ("new", "third"):
        with pytest.raises(UsageError, match="is not settled") as refusal, opened(home):
            pass
        assert "aip restored settle --without-log" in refusal.value.hint
    typed("new", "project", "key", "default", "--revoke", key)
    typed("new", "restored", "settle", "--without-log")
    with opened("new"):
        (entry,) = typed("new", "audit", "query", "--kind", "home.settled")
        assert entry["detail"]["without_log"]
    assert ProjectStore(Home.find("new")).page().keys[key].revoked_at


def logged_sums(home):
    return [
        row
        for entry in typed(home, "audit", "query", "--kind", "budget.sums")
        for row in entry["detail"]["rows"]
    ]


def spend_once(platform, unit):
    platform.call(CLERK, "spend", {"unit": unit})


def test_a_run_at_work_adds_the_latest_spending_of_its_original_to_its_own():
    with opened("old", "budgeted.yaml") as platform:
        typed("old", "backup", "backup")
        for unit in ("tool_calls", "tokens"):
            spend_once(platform, unit)
        until(lambda: len(logged_sums("old")) == 2)
        shutil.copytree("old/audit", "log")  # The original is lost without a shutdown.
    shutil.rmtree("old")
    typed("new", "restore", "backup")
    typed("new", "restored", "settle", "--without-log")
    with opened("new", "budgeted.yaml") as platform:
        spend_once(platform, "tool_calls")
        until(lambda: logged_sums("new"))
        for _ in range(2):
            typed("new", "restored", "settle", "log")
        for unit, left in ("tokens", 2), ("tool_calls", 1):
            for _ in range(left):
                spend_once(platform, unit)
            with pytest.raises(BudgetExceeded):
                spend_once(platform, unit)


def test_a_task_keeps_what_it_has_spent_after_the_backup():
    with opened("old") as platform:
        run = platform.submit(PAYABLES / "spending.yaml", {})
        until(lambda: platform.run(run).get("wakes_at_s"))
        typed("old", "backup", "backup")
        platform.send_event("go")
        until(lambda: state(platform, run) == "succeeded")
    typed("new", "restore", "backup")
    with opened("new") as platform:
        platform.decide_restored("release", [run])
        platform.send_event("go")
        until(lambda: state(platform, run) in ("failed", "succeeded"))
        assert platform.run(run)["tasks"]["spend"]["error"]["code"] == BudgetExceeded.code


@pytest.mark.parametrize("decision", ["settle", "resume"])
def test_a_service_that_was_cancelled_after_the_backup_takes_no_work(decision, paid):  # noqa: F811
    with opened("old") as platform:
        run = platform.runs()[0]["run"]
        typed("old", "backup", "backup")
        platform.cancel(run)
        until(lambda: state(platform, run) == "cancelled")
    typed("new", "restore", "backup")
    with opened("new") as platform:
        with pytest.raises(AIPError, match="paused"):
            platform.call(CLERK, "pay", {"invoice": "A1"})
        if decision == "settle":
            typed("new", "restored", "settle", "old")
            until(lambda: state(platform, run) == "cancelled")
        else:
            platform.resume(run)
    with opened("new") as platform:
        platform.call(CLERK, "pay", {"invoice": "A2"})
    assert paid() == ["A2"]


@pytest.mark.parametrize("case", ["with its bundle", "without its bundle", "reloaded since"])
def test_a_restore_does_not_revert_the_policy(case):
    def reload(home, name):
        Path(f"{name}.yaml").write_text(f"rules: [{{name: {name}, capability: {name}, then: deny}}]")
        return typed(home, "policy", "reload", f"{name}.yaml")["digest"]

    with opened("old"):
        typed("old", "backup", "backup")
        digest = reload("old", "pay")
        until(lambda: digest in str(typed("old", "audit", "query", "--kind", "policy.activated")))
    os.rename("old", "moved")
    typed("new", "restore", "backup")
    if case == "without its bundle":
        shutil.rmtree("moved/policy")
    elif case == "reloaded since":
        digest = reload("new", "log")
    settled = typed("new", "restored", "settle", "moved/audit", code=None)
    orders = fence_of(Home.find("new")).orders().standing
    if case == "without its bundle":
        assert "aip policy reload" in orders[PLATFORM].reason
        assert "kill order" in str(settled["not_repeated"])
    else:
        assert (typed("new", "policy", "show")["in_force"]["digest"], orders) == (digest, {})


def test_a_key_that_has_first_spent_after_the_backup_gets_its_sum():
    ledger = PlatformLedger()
    ledger.raise_to(0, "key:k-1 tokens", 3)
    assert ledger.refusal(Hold("proxy+1", Account("key:k-1", {"tokens": 3}), {"tokens": 1}), 0.0)
