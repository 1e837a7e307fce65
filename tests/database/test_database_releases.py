"""C20, C21: a release takes over and holds the work that does not fit, an aborted rollout heals, and an operator chooses."""

import json
import subprocess

import pytest
from database_machines import EMBED, PLAN, TILL, until
from warm_python import WARM_PYTHON

# Each release pays its own advance, so the work of one does not fit another whose advance differs.
JOBS = (
    TILL
    + """
    @aip.capability(durable=True)
    async def job(self, ctx: aip.Context, name: str) -> None:
        from settings import ADVANCE

        await ctx.effect("advance", pay, ADVANCE, key=f"advance-{name}")
        await ctx.wait_for_event(name, timeout="1d")
        await ctx.effect("rest", pay, 1, key=f"rest-{name}")
"""
)
# As with pydantic-settings, the import needs a hidden file beside the module.
SETTINGS = "from pathlib import Path; Path(__file__).with_name('.env').read_text(); ADVANCE = {}"
HASTY = f"""
from aip.client.embedded import succession
succession.FALL_BACK_AFTER_S, succession.VACANT_AFTER_S = 2.0, 1.0
{EMBED}
"""


def write(machines, plan, **advances):
    for edition, advance in advances.items():
        till = "import settings\n" + JOBS
        (
            machines.code(
                edition, plan=plan + "untrusted: allow", till=till, settings=SETTINGS.format(advance)
            )
            / ".env"
        ).touch()


def begin_job(worker, name):
    id = worker.ask(f"platform.send('shop.till/{name}', {{'name': '{name}'}}, 'job')")
    until(lambda: worker.ask(f"platform.message('{id}')['state']") == "scheduled")
    return id


def check(machines, edition, *options, **variables):
    command = [WARM_PYTHON, "-m", "aip", "plan", "check", "plan.yaml", *options]
    environment = machines.environment("ci", **variables)
    return subprocess.run(
        command, cwd=machines.code(edition), env=environment, capture_output=True, text=True, check=False
    )


def listed(machines, machine="c", **variables):
    return json.loads(machines.aip(machine, "deployment", "list", "-o", "json", **variables).stdout)


def changes(machines, **variables):
    entries = json.loads(
        machines.aip("c", "audit", "query", "--kind", "deployment", "-o", "json", **variables).stdout
    )
    return [entry["detail"].get("cause", entry["kind"]) for entry in entries]


def test_a_release_that_would_stop_waiting_work_fails_its_check_and_takes_over(machines):
    write(machines, PLAN, one=50, two=75)
    before = check(machines, "one")
    assert (before.returncode, "replayed 0 pieces" in before.stderr) == (0, True), before.stderr
    old = machines.start("a", program=HASTY)
    begin_job(old, "roof")
    refused = check(machines, "two")
    assert refused.returncode != 0
    assert "the release would stop work that waits (1 of 1)" in refused.stderr

    new = machines.start("b", "two", HASTY)
    assert [new.ask("call('edition')"), new.ask("embedded.problem")] == ["two", "None"]
    until(lambda: "till.job: this attempt parts from the records" in new.log)
    old.ask("platform.send_event('roof')")
    until(lambda: old.ask("[row['cause'] for row in platform.failed_messages()]") == "['steps.diverged']")
    assert machines.paid == [50]
    new.stop()
    until(lambda: machines.paid == [50, 1])
    assert not machines.sql("SELECT FROM {schema}.chunks WHERE path LIKE '%.env' OR path LIKE '%worker.log'")


@pytest.mark.nightly
def test_a_release_that_fits_passes_its_check_and_finishes_the_waiting_work(machines):
    write(machines, PLAN, one=50, two=50)
    first = machines.start("a")
    begin_job(first, "roof")
    assert json.loads(check(machines, "two", "-o", "json").stdout)["replayed"] == 1
    second = machines.start("b", "two")
    assert [second.ask("call('edition')"), "played back" in second.log] == ["two", False]
    first.stop()
    second.ask("platform.send_event('roof')")
    until(lambda: machines.paid == [50, 1])


def test_the_preceding_release_resumes_and_newer_work_goes_on_when_its_code_returns(machines):
    write(machines, PLAN, one=50, two=75)
    old, canary = machines.start("a"), machines.start("b", "two")
    id = begin_job(canary, "roof")
    canary.stop()
    assert old.ask("call('edition')") == "one"
    old.ask("platform.send_event('roof')")
    until(lambda: old.ask("[row['cause'] for row in platform.failed_messages()]") == "['steps.diverged']")
    assert (machines.paid, old.ask(f"platform.message('{id}')['state']")) == ([75], "failed")

    again = machines.start("d", "two", HASTY)
    assert (
        again.ask("call('edition')") == "one"
    )  # A release that keeps crashing must not take turns with this one.
    old.stop()
    until(lambda: machines.paid == [75, 1])
    assert changes(machines) == ["start", "fallback", "start"]


@pytest.mark.nightly
def test_a_rollback_to_code_without_a_business_key_holds_its_work(machines):
    till = (
        TILL + "\n    @aip.capability(effect=True, KEY)\n    async def repay(self, order: int) -> None: ...\n"
    )
    for edition, key in ("one", ""), ("two", "once_per='order'"):
        machines.code(edition, plan=PLAN, till=till.replace("KEY", key))
    old, new = machines.start("a", program=HASTY), machines.start("b", "two")
    assert new.ask("call('edition')") == "two"
    new.ask("platform.call('shop.till/a', 'repay', {'order': 1})")
    assert "under till.repay by order" in check(machines, "one").stderr
    new.stop()
    until(lambda: old.ask("call('edition')") == "one")
    id = old.ask("platform.send('shop.till/a', {'order': 1}, 'repay')")
    until(lambda: old.ask(f"platform.message('{id}')['state']") == "held")


def test_a_release_whose_plan_has_another_name_fails_its_check(machines):
    machines.code("one", plan=PLAN)
    machines.code("two", plan=PLAN.replace("name: shop", "name: store"))
    machines.start("a")
    refused = check(machines, "two")
    assert (refused.returncode != 0, "keep shop as the name of its plan" in refused.stderr) == (True, True), (
        refused.stderr
    )


@pytest.mark.parametrize("host", ["database", pytest.param("folder", marks=pytest.mark.nightly)])
def test_a_pinned_release_runs_at_once_and_alone(machines, host):
    variables = (
        {"AIP_DATABASE_URL": "", "AIP_HOME": str(machines.folder / "home")} if host == "folder" else {}
    )
    good, bad = (
        machines.start("a", program=HASTY, **variables),
        machines.start("b", "two", HASTY, **variables),
    )
    assert bad.ask("call('edition')") == "two"
    until(
        lambda: (
            [(row["state"], row["is_holder"]) for row in listed(machines, **variables)]
            == [("deployed", True), ("client", False)]
        )
    )
    release = listed(machines, **variables)[1]["release"][:8]
    assert machines.aip("c", "deployment", "pin", "nothing", **variables).returncode != 0
    pinned = machines.aip("c", "deployment", "pin", release, **variables)
    assert f"{release} runs the agents in process {good.process.pid} on " in pinned.stdout, pinned.stderr
    assert bad.ask("call('edition')") == "one"
    assert machines.aip("c", "deployment", "unpin", **variables).returncode == 0
    assert [bad.ask("call('edition')"), good.holds] == ["one", True]

    assert machines.aip("c", "deployment", "pin", release, **variables).returncode == 0
    fixed = machines.start("d", "three", HASTY, **variables)
    until(lambda: "until `aip deployment unpin`" in fixed.log)
    good.stop()
    until(lambda: "the pinned release has no worker" in fixed.ask("call('edition')"))
    assert machines.aip("c", "deployment", "unpin", **variables).returncode == 0
    until(lambda: bad.ask("call('edition')") == "three")
    pins = ["deployment.pinned", "deployment.unpinned"]
    assert changes(machines, **variables) == ["start", "pin", *pins, pins[0], "start", pins[1]]


@pytest.mark.nightly
def test_a_pinned_data_directory_is_imported_only_after_its_pin_has_ended(machines):
    plain = {"AIP_DATABASE_URL": ""}
    worker = machines.start("a", **plain)
    release = listed(machines, "a", **plain)[0]["release"]
    assert machines.aip("a", "deployment", "pin", release, **plain).returncode == 0
    worker.stop()
    assert "a release is pinned" in machines.aip("a", "database", "import").stderr
    assert machines.aip("a", "deployment", "unpin", **plain).returncode == 0
    assert machines.aip("a", "database", "import").returncode == 0
