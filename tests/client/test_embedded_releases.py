"""Workers of several releases on one data directory: the newest runs, a rollback works, and a pure client never holds (Z2)."""

import ast
import runpy
import threading
from pathlib import Path

import pytest
from embedded_workers import CONNECT, PLAN, release, start, until, write  # noqa: F401 - `start` is a fixture

from aip.client.worker_roster import (
    ASKS,
    DEPLOYED,
    FAILED,
    WAITS,
    Entry,
    arrival_rank,
    is_returning,
    newer_than,
)

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture

SETTING = "import aip.client.embedded.worker as worker; worker.{}"
IMPATIENT = "import aip.client.embedded.succession as succession; succession.VACANT_AFTER_S = 0.5"
TASKS = "tasks: {ask: {agent: desk, capability: edition}}"


def entry(release, rank, state=WAITS, *, ticket=None, folder=None, plan="help"):
    return Entry(ticket or rank, rank, plan, release, folder or release, state)


@pytest.mark.parametrize(
    ("others", "folder", "rank"),
    [
        ([], "one", 9),
        ([entry("one", 1, DEPLOYED)], "one", 1),
        ([entry("two", 2, DEPLOYED), entry("two", 2)], "one", 9),
        ([entry("two", 2, DEPLOYED), entry("one", 1)], "one", 9),
        ([entry("two", 2, DEPLOYED), entry("two", 2), entry("one", 1)], "one", 1),
        ([entry("two", 2, DEPLOYED), entry("two", 2), entry("one", 1, folder="two")], "two", 9),
    ],
    ids=["first", "restart", "rollback", "rollback beside a standby", "recycled", "rollback in place"],
)
def test_a_worker_gets_a_new_rank_unless_it_may_replace_a_recycled_one(others, folder, rank):
    assert arrival_rank(entry("one", 0, ticket=9, folder=folder), others, is_replacement=False) == rank


@pytest.mark.parametrize(
    ("others", "is_outranked"),
    [
        ([entry("two", 2, ASKS)], True),
        ([entry("two", 2, DEPLOYED)], True),
        ([entry("two", 2, ASKS), entry("two", 2, FAILED, ticket=3)], True),
        ([entry("two", 2, DEPLOYED), entry("two", 2, FAILED)], True),
        ([entry("two", 2, ASKS, plan="job")], False),
    ],
)
def test_a_later_release_of_the_same_plan_outranks_a_worker_even_if_it_has_failed(others, is_outranked):
    old = entry("one", 1)
    assert bool(newer_than(old, [old, *others])) == is_outranked
    assert not is_returning(old, [old, *others])


def test_a_new_release_takes_over_and_an_old_standby_never_brings_old_code_back(tmp_path, start):
    web, jobs = (
        start(folder := release(tmp_path / "app", "one")),
        start(folder, before=IMPATIENT),
    )
    assert (web.ask(), jobs.ask()) == ("one", "one")
    new = start(release(folder, "two"))
    assert [worker.ask() for worker in (new, web, jobs)] == ["two"] * 3
    until(lambda: "has replaced its own release" in jobs.log)

    new.kill()
    until(lambda: "the newest release has no worker" in jobs.log)
    assert "the newest release has no worker" in jobs.ask()
    assert "to roll back, restart a worker" in jobs.ask("embedded.problem.hint")

    again = start(folder)
    until(lambda: jobs.ask("embedded.problem") == "None")
    assert (again.ask(), jobs.ask()) == ("two", "two")
    back = start(release(folder, "one"))
    assert (back.ask(), again.ask()) == ("one", "one")


def test_a_recycled_old_worker_waits_until_the_new_release_has_gone(tmp_path, start):
    one, two = release(tmp_path / "1", "one"), release(tmp_path / "2", "two")
    old, new = start(one), start(two, before=SETTING.format("ASK_AFTER_S = 0"))
    until(lambda: old.ask() == "two")  # The new worker has made no request.
    recycled = start(one)
    assert recycled.ask() == "two"
    assert new.holds
    new.kill()
    until(lambda: "rolls the platform back" in recycled.log)
    assert recycled.ask() == "one"


def test_a_command_that_only_passes_through_leaves_the_running_release_alone(tmp_path, start):
    web = start(folder := release(tmp_path / "app", "one"))
    start(release(folder, "two"), before=SETTING.format("ASK_AFTER_S = 600")).stop()
    assert web.ask() == "one"
    assert "hands the platform over" not in web.log


def test_a_release_that_fails_to_start_gives_the_platform_back_only_with_its_last_worker(tmp_path, start):
    old = start(release(tmp_path / "1", "one"))
    new = start(
        release(tmp_path / "2", "two"), before=SETTING.format("Application.deploy = lambda *_, **__: 1 / 0")
    )
    assert "ZeroDivisionError" in new.ask()
    assert "have failed to start it" in old.ask()  # No platform runs, so the old code gets no timer either.
    new.stop()
    until(lambda: old.ask() == "one")
    assert old.log.count("hands the platform over") == 1


@pytest.mark.matrix
@pytest.mark.parametrize("target", ["platform", "plan:help"])
@pytest.mark.parametrize("has_run", [True, False], ids=["update", "first start"])
def test_a_release_is_deployed_under_lockdown_and_serves_after_the_lift(tmp_path, start, target, has_run):
    """K13: only a running platform can lift an order that is in a database."""
    folder = release(tmp_path / "app", "one")
    old = start(folder if has_run else write(folder, {"plan.yaml": PLAN.replace("help", "job") + TASKS}))
    assert not has_run or old.ask() == "one"
    old.ask(f"platform.kill({target!r}, level='lockdown')")
    old.stop()
    new = start(release(folder, "two"))
    assert new.is_ready, new.log
    assert new.ask().startswith("Killed")
    assert new.ask("platform.submit_spec(embedded._opened[0]._application.spec(), update=True)").startswith(
        "Killed"
    )
    new.ask(f"platform.lift({target!r})")
    assert new.ask() == "two"


def test_a_lazy_client_follows_takeovers_and_forks_and_never_holds(tmp_path, start):
    folder = release(tmp_path / "app", "one")
    client = start(folder, program=CONNECT)
    assert "no platform runs" in client.ask()
    assert not (tmp_path / "home").exists()
    first, second = start(folder), start(folder)
    assert client.ask("ask('pid')") == str(first.process.pid)
    first.kill()
    assert client.ask("ask('pid')") == str(second.process.pid)
    forked = "os.waitstatus_to_exitcode(os.waitpid(os.fork() or os._exit(len(ask())), 0)[1])"
    assert client.ask(forked) == "3"
    second.stop()
    for request in ("ask()", "platform.send('help.desk/a', {}, 'edition')"):
        assert "no worker of the application that embeds it is running" in client.ask(request)
    assert client.ask("'ray' in sys.modules") == "False"
    start(folder)
    assert client.ask() == "one"


PRELOADED = """
import desk
import aip.client.embedded.succession as succession
succession.VACANT_AFTER_S = 0.5
print("ready", flush=True)
while sys.stdin.readline():
    if not os.fork():
        with aip.embed("plan.yaml") as platform:
            print(ask(), ask("pid") == os.getpid(), flush=True)
        os._exit(0)
    os.wait()
"""


def test_a_fork_of_a_preloading_process_keeps_its_parents_release(tmp_path, start):
    master = start(folder := release(tmp_path / "app", "one"), program=PRELOADED)
    assert master.ask() == "one True"
    new = start(release(folder, "two"))
    assert new.ask() == "two"
    assert master.ask() == "two False"
    assert "this worker has the older code of the process that it was forked from" in master.log
    new.stop()
    assert master.ask() == "one True"


def test_a_worker_that_retries_does_not_take_changed_files_for_its_own(tmp_path, start):
    folder = write(release(tmp_path / "app", "one"), {"plan.yaml": PLAN + "rules: missing.yaml"})
    worker = start(folder, "required=False", before=SETTING.format("START_AGAIN_S = 0.1"))
    assert "missing.yaml" in worker.ask()
    write(folder, {"edition.py": "NAME = 'three'", "plan.yaml": PLAN})
    until(lambda: "edition.py has changed since this worker imported it" in worker.ask())


SUPPORT = """
import aip
from edition import NAME

def refund(self) -> str:
    "Pay."
    return "paid"

refund.__name__ = NAME
tool = aip.capability(effect=True, approval=aip.Approval("role:operator"))(refund)
Desk = type("Desk", (aip.LLMAgent,), {"model": "writer", NAME: tool, "__module__": __name__})
"""


def test_an_approved_call_of_a_renamed_tool_stops_and_goes_on_after_a_rollback(tmp_path, start):
    model = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "tutorial" / "model.py"))
    with model["server"](0, model["reply"]) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/v1"
        files = {
            "desk.py": SUPPORT,
            "plan.yaml": PLAN + f"models: {{writer: {{base_url: '{url}', model: m}}}}",
        }
        old = start(folder := write(release(tmp_path / "app", "refund"), files))
        id = old.ask("platform.send('help.desk/a', {'prompt': 'refund'}, 'ask')")
        message = f"platform.message({id!r})"
        until(lambda: old.ask(f"{message}['state']") == "held")
        old.stop()

        new = start(write(folder, {"edition.py": "NAME = 'repay'"}))
        until(lambda: new.ask("len(platform.approvals())") == "1")
        new.ask("platform.decide_approval(platform.approvals()[0]['id'])")
        until(lambda: new.ask(f"{message}['ended_at']") != "None")
        assert "calls a tool that the agent no longer has" in new.ask(f"{message}['error']")
        new.stop()

        again = start(write(folder, {"edition.py": "NAME = 'refund'"}))
        newest = "[row['message'] for row in platform.messages() if row['state'] != 'failed']"
        [id] = until(lambda: ast.literal_eval(again.ask(newest)))
        message = f"platform.message({id!r})"
        until(lambda: again.ask(f"{message}['state']") in ("done", "held"))
        again.ask("[platform.decide_approval(row['id']) for row in platform.approvals()]")
        until(lambda: "Result: paid" in again.ask(f"{message}['answer']"))
        server.shutdown()
