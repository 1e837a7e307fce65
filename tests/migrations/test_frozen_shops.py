"""Work that waited under an earlier release finishes or is listed as held, and the ledger has each payment once (J4)."""

import json
import os
import subprocess
import sys
from collections import Counter

import msgspec
import pytest
from click.testing import CliRunner
from frozen import DATABASE_KEY, ENDED, FIXTURES, STATES, thawed, until
from simulation.releases import ROOT, checkout_of, has_commit

from aip.cli.main import aip as command_line
from aip.migrations.transcripts import hazards
from aip.migrations.waiting_work import preview
from aip.orchestration.stored_runs.transcript_reader import TranscriptReader
from aip.storage.settings import Home

# The kinds whose shape is unsafe, with a part of the reason and of the acts that the list shows.
UNSAFE = {
    "closure": ("has a closure", "effect deposit"),
    "attribute": ("self.balance", "effect deposit"),
    "cashier": ("has changed usd", "cashier.pay"),
    "plain": ("is not durable", "effect deposit of orders"),
    "plaincall": ("is not durable", "effect pay of bank"),
    "plainown": ("is not durable", "effect charge of orders"),
}
STOPPED = "monthly"  # Its records look safe, and today's rules stop its second equal effect.


def held(platform):
    return {row["id"]: row for row in platform.approvals(all=True, kinds=["restored"])}


def finish_all_but(shop, platform, held_kinds):
    """End the waits, until the messages of `held_kinds` are on the list of held work and all others have ended."""

    def is_settled():
        shop.approve(platform)
        listed = {row["message"] for row in held(platform).values()}
        return all(
            id in listed if kind in held_kinds else platform.message(id)["state"] in ENDED
            for kind, id in shop.messages.items()
        )

    shop.send_events(platform)
    until(is_settled, 60)


def paid_twice(shop):
    return Counter(shop.lines()) - Counter(line for lines in shop.payments.values() for line in lines)


@pytest.mark.parametrize("name", FIXTURES)
def test_waiting_work_finishes_or_is_held_and_pays_once(name, tmp_path):
    with thawed(name, tmp_path) as shop, shop.embed() as platform:
        is_v1 = shop.record["version"] == "aip/v1"
        held_kinds = {*UNSAFE, STOPPED} if is_v1 else set()
        before = {kind: shop.paid(kind) for kind in shop.payments}
        finish_all_but(shop, platform, held_kinds)
        for kind in shop.messages:
            is_stopped = kind in held_kinds or kind == "dead"
            assert shop.paid(kind) == (before if is_stopped else shop.payments)[kind], kind
        assert {agent: platform.call(agent, "read") for agent in STATES} == STATES

        run = shop.record["runs"]["run"]
        if is_v1:
            assert (platform.run(run)["state"], shop.paid("run")) == ("held", before["run"])
            platform.decide_restored("release", [run])
        until(lambda: shop.approve(platform) or platform.run(run)["finished_at_s"], 60)
        assert (platform.run(run)["state"], shop.paid("run")) == ("succeeded", shop.payments["run"])
        assert not paid_twice(shop)


def test_the_preview_names_what_is_held_with_its_acts_and_changes_nothing(tmp_path):
    def files():
        return {path: path.read_bytes() for path in shop.home.rglob("*") if path.is_file()}

    with thawed("home-v1", tmp_path) as shop:
        before, rows = files(), {row["id"]: row["why"] for row in preview(Home(shop.home))}
        assert files() == before
    assert {kind for kind, id in shop.messages.items() if id in rows} == UNSAFE.keys()
    for kind, (reason, act) in UNSAFE.items():
        why, _, acts = rows.pop(shop.messages[kind]).partition("Its acts so far")
        assert (reason in why, act in acts) == (True, True), kind
    assert "`aip retry --code current`" in rows.pop(shop.record["runs"]["run"])
    plans = sorted(why.rpartition("It is a ")[2] for why in rows.values() if "aip plan upgrade" in why)
    assert plans == ["published plan of offer.", "schedule of nightly.", "service of shop."]


@pytest.mark.parametrize("name", ["home-v2", "home-v3"])
def test_the_preview_of_safe_work_is_empty(name, tmp_path):
    with thawed(name, tmp_path) as shop:
        assert preview(Home(shop.home)) == []


def test_holds_outlast_a_restart_and_the_retry_of_an_unsafe_dead_letter_is_held(tmp_path):
    with thawed("home-v1", tmp_path) as shop:
        with shop.embed() as platform:
            finish_all_but(shop, platform, {*UNSAFE, STOPPED})
            platform.decide_restored("cancel", [shop.messages["plain"]])
            first = held(platform).keys()
        with shop.embed() as platform:
            assert held(platform).keys() == first
            platform.retry_message(shop.messages["dead"])
            until(lambda: held(platform).keys() - first, 60)
        assert (shop.paid("dead"), shop.paid("plain")) == (["dead 1"], ["plain 1"])
        assert not paid_twice(shop)


def test_the_command_previews_a_state_in_postgresql(tmp_path):
    with thawed("database-v1", tmp_path) as shop:
        variables = {
            "AIP_DATABASE_URL": shop.database,
            "AIP_DATABASE_KEY": DATABASE_KEY,
            "AIP_HOME": str(shop.home),
        }
        done = CliRunner().invoke(command_line, ["restored", "preview", "-o", "json"], env=variables)
    assert done.exit_code == 4, done.output
    ids = {row["id"] for row in json.loads(done.stdout)}
    assert {kind for kind, id in shop.messages.items() if id in ids} == UNSAFE.keys()


def test_only_a_graphs_requests_of_an_older_form_are_a_hazard(tmp_path):
    with thawed("home-v2", tmp_path) as shop:
        reader = TranscriptReader(Home(shop.home).state)
        logs = [reader.as_stored(row["id"]) for row in reader.transcripts(limit=100)["transcripts"]]
    unsafe = set()
    for kind, id in shop.messages.items():
        for log in (log for log in logs if log.work.labels.get("message") == id):
            oldest = msgspec.msgpack.encode(["a", *msgspec.msgpack.decode(log.entries[0])[1:7], *[True] * 6])
            unsafe |= {kind} if hazards([oldest, *log.entries[1:]]) else set()
    assert unsafe == {"graph"}


def test_the_runs_of_a_schedule_and_of_a_published_plan_are_held(tmp_path):
    with thawed("home-v1", tmp_path) as shop, shop.embed() as platform:
        before = held(platform).keys()
        assert len([id for id in before if id.startswith("plan/")]) == 2
        platform.run_schedule("nightly")
        platform.send("offer/any", {}, "offer")
        until(lambda: len([id for id in held(platform).keys() - before if id.startswith("r-")]) == 2, 60)
        assert shop.paid("schedule") == shop.paid("published") == []
        platform.decide_restored(
            "release", [id for id in held(platform).keys() - before if id.startswith("r-")]
        )
        until(lambda: all(shop.paid(kind) == shop.payments[kind] for kind in ("schedule", "published")), 60)


TILL = """
import os

import aip


def pay(what):
    with open(os.environ["LEDGER"], "a") as ledger:
        print(what, file=ledger)


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def charge(self, what: str) -> None:
        pay(what)

    @aip.capability
    async def buy(self, how: str, ctx: aip.Context) -> None:
        if how == "method":
            await self.charge(how)
        else:
            await ctx.effect("pay", pay, how, key=how if how == "key" else None)
"""
BUY = """
import aip
with aip.embed("plan.yaml", home="../home") as platform:
    for how in ("method", "effect", "key"):
        try:
            platform.call("shop.till/a", "buy", {"how": how}, idempotency_key=f"order-{how}")
        except aip.AIPError as error:
            print(how, error.code)
"""


def test_the_repeat_of_a_call_that_has_left_no_log_pays_nothing_again(tmp_path):
    if not has_commit("251e56f4"):
        pytest.skip("git does not have the commit 251e56f4, as in a shallow clone")
    (app := tmp_path / "app").mkdir()

    def buy(version, code, release):
        (app / "tills.py").write_text(code)
        (app / "plan.yaml").write_text(
            f"apiVersion: {version}\nkind: Plan\nmetadata: {{name: shop}}\nagents: {{till: {{use: 'tills:Till'}}}}"
        )
        variables = os.environ | {"LEDGER": str(tmp_path / "ledger"), "PYTHONPATH": str(release)}
        return subprocess.check_output(
            [sys.executable, "-c", BUY], cwd=app, env=variables, text=True
        ).splitlines()

    with checkout_of("251e56f4") as release:
        assert buy("aip/v1", TILL, release) == []
    rewritten = TILL.replace("self.charge(how)", 'ctx.call_own("charge", {"what": how})')
    assert buy("aip/v3", rewritten, ROOT) == [f"{how} steps.diverged" for how in ("method", "effect")]
    assert (tmp_path / "ledger").read_text().split() == ["method", "effect", "key"]
