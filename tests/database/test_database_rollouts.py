"""C9, C10: releases, forks, stops and lost folders of workers on several machines."""

import os
import shutil
import signal
import subprocess
import time

import psutil
import pytest
from database_machines import EMBED, until

from aip.client.worker_roster import EARLIER_MAX, Roster, is_returning, newer_than
from aip.storage.settings import Home

OPTIONAL = "platform = (embedded := aip.embed('plan.yaml', required=False)).open()"
BROKEN = (
    "from aip.client.embedded.application import Application; Application.deploy = lambda *_, **__: 1 / 0; "
)


def editions(*workers):
    return [worker.ask("call('edition')") for worker in workers]


@pytest.mark.parametrize(
    ("release", "workers", "stays_client"),
    [
        ("r98", ["99-99-shop-r99-b-waits"], True),
        (f"r{99 - EARLIER_MAX}", ["99-99-shop-r99-b-waits"], True),
        (f"r{98 - EARLIER_MAX}", ["99-99-shop-r99-b-waits"], False),
        ("r98", [], False),
        ("new", ["99-99-shop-r99-b-waits"], False),
    ],
)
def test_a_release_that_has_run_before_waits_while_a_newer_one_has_workers(
    tmp_path, release, workers, stays_client
):
    (home := Home(tmp_path)).platform.mkdir()
    roster = Roster(home)
    roster.learn(
        [f"{rank}-{rank}-shop-r{rank}-{folder}-deployed" for rank in range(1, 100) for folder in "bc"]
    )
    assert len(roster.deployed()) == 1 + EARLIER_MAX
    roster.learn([*roster.deployed(), *workers])
    roster.enter("shop", release, "a", ticket=1_000)
    assert bool(newer_than(roster.own, roster.entries())) == stays_client
    roster.leave()


def test_a_worker_that_outlives_a_rollback_reclaims_the_platform_until_it_ends(tmp_path):
    def enter(machine, release, ticket, elsewhere):
        (home := Home(tmp_path / machine)).platform.mkdir(parents=True)
        (roster := Roster(home)).learn(elsewhere)
        roster.enter("shop", release, machine, ticket=ticket)
        return roster

    def newer(roster, other):
        roster.learn([*other.deployed(), *other.here()])
        return newer_than(roster.own, roster.entries())

    frozen = enter("b", "two", 2_000, ["1000-1000-shop-one-a-deployed"])
    frozen.mark_deployed()
    old = enter("c", "one", 3_000, frozen.deployed())
    for _ in range(2):
        old.mark_deployed()
        assert frozen.reclaim(newer(frozen, old))
        assert not newer(frozen, old)
        assert newer(old, frozen)
        assert not old.reclaim(newer(old, frozen))
        frozen.mark_deployed()
        assert not old.reclaim(newer(old, frozen))
        assert not is_returning(old.own, old.entries())
        old.learn(frozen.deployed())
        assert is_returning(old.own, old.entries())
        old.enter("shop", "one", "c")
    old.mark_deployed()
    # A worker that starts after a rollback has not outlived it, and a release that has never run is no rollback.
    late = enter("d", "two", 4_000, [*old.deployed(), *old.here()])
    assert newer(late, old)
    assert not late.reclaim(newer(late, old))
    third = enter("e", "three", 5_000, [*old.deployed(), *old.here()])
    assert not frozen.reclaim(newer(frozen, third))
    for roster in frozen, old, late, third:
        roster.leave()


@pytest.mark.nightly
def test_an_old_worker_that_restarts_while_the_new_release_is_frozen_gives_the_platform_back(machines):
    old, new = machines.start("a"), machines.start("b", "two")
    assert editions(new) == ["two"]
    old.kill()
    new.signal(signal.SIGSTOP)
    until(lambda: not machines.sql("SELECT FROM {schema}.machines WHERE expires > now()"))
    restarted = machines.start("c")
    assert editions(restarted) == ["one"]
    new.signal(signal.SIGCONT)
    until(lambda: "takes over again" in new.log)
    assert editions(new, restarted) == ["two", "two"]
    new.stop()
    until(lambda: "rolls the platform back" in restarted.log)
    assert editions(restarted) == ["one"]
    assert "takes over again" not in restarted.log


@pytest.mark.nightly
def test_a_lockdown_is_lifted_after_a_new_release_has_started_on_another_machine(machines):
    old = machines.start("a")
    assert old.ask("call('add')") == "1"
    assert machines.aip("c", "kill", "--all", "--level", "lockdown").returncode == 0
    old.stop()
    new = machines.start("b", "two")
    assert new.ask("call('add')").startswith("Killed")
    assert machines.aip("c", "kill", "--lift", "--all").returncode == 0
    assert [*editions(new), new.ask("call('add')")] == ["two", "2"]


@pytest.mark.nightly
def test_a_settings_file_outlasts_its_machine_until_the_holder_deletes_it(machines):
    (own := machines.folder / "a").mkdir(mode=0o700)
    (own / "effects.yaml").write_text("{}\n")
    machines.start("a").stop()
    holder = machines.start("b")
    (holder.home / "effects.yaml").unlink()
    assert holder.ask("call('add')") == "1"
    holder.stop()
    assert not (machines.start("c").home / "effects.yaml").exists()


@pytest.mark.nightly
def test_an_old_worker_that_restarts_during_a_rollout_leaves_the_new_release_running(machines):
    old = machines.start("a")
    new = machines.start("b", "two")
    assert editions(new) == ["two"]
    old.stop()
    restarted = machines.start("a-again")
    assert editions(restarted, new) == ["two", "two"]
    restarted.stop()
    assert new.holds


@pytest.mark.nightly
def test_three_replicas_are_replaced_and_rolled_back(machines):
    replicas, count = [machines.start(f"first-{number}") for number in range(3)], 0
    for step, edition in ("second", "two"), ("third", "one"):
        for number in range(3):
            replicas.append(machines.start(f"{step}-{number}", edition))
            # A new release takes over with its first worker, and one that returns only after the other's last.
            assert editions(replicas[-1]) == ["two"]
            assert replicas[0].ask("call('add')") == str(count := count + 1)
            replicas.pop(0).stop()
        until(lambda edition=edition: editions(*replicas) == [edition] * 3)
    assert replicas[0].ask("call('add')") == "7"


@pytest.mark.nightly
@pytest.mark.parametrize("program", [EMBED, OPTIONAL])
def test_a_release_that_fails_to_start_gives_the_platform_back_only_with_its_last_worker(machines, program):
    old = machines.start("a")
    assert old.ask("call('add')") == "1"
    new = machines.start("b", "two", BROKEN + program)
    assert "ZeroDivisionError" in new.ask("call('edition')")
    assert "have failed to start it" in old.ask("call('add')")
    # A send in a transaction begins with this.
    assert "ZeroDivisionError" in new.ask("type(platform)._ask()")
    new.stop()
    until(lambda: editions(old) == ["one"])
    assert old.ask("call('add')") == "2"
    assert editions(machines.start("c", "three")) == ["three"]


@pytest.mark.parametrize("role", ["holder", pytest.param("follower", marks=pytest.mark.nightly)])
def test_a_fork_is_a_client_and_shares_no_connection(machines, role):
    if role == "follower":
        machines.start("other")
    parent = machines.start("a")
    # A connection that is just being opened is not known yet.
    listeners = "SELECT pid FROM pg_stat_activity WHERE query LIKE '/* AIP%LISTEN%{schema}%'"
    until(lambda: len(machines.sql(listeners)) == 1 + (role == "follower"))
    child = int(
        parent.ask("os.fork() or print(call('add'), file=sys.stderr) or __import__('time').sleep(300)")
    )
    try:
        until(lambda: "1" in parent.log.splitlines())
        assert psutil.Process(child).net_connections("tcp") == []
        assert parent.ask("call('add')") == "2"
        parent.kill()
        assert machines.start("a").ask("call('add')") == "3"
    finally:
        os.kill(child, signal.SIGKILL)


@pytest.mark.nightly
def test_workers_name_an_outage_of_the_database_and_stop_during_it(machines, server):
    holder, neighbour, follower = (machines.start(name, program=OPTIONAL) for name in "aab")
    assert follower.ask("call('add')") == "1"
    server.stop()
    try:
        late = machines.start("c", program=OPTIONAL)
        for worker in holder, neighbour, follower, late:
            until(lambda worker=worker: "cannot use the schema" in worker.ask("embedded.problem"))
        assert "cannot use the schema" in late.ask("call('add')")
        assert machines.begin("d").process.wait() != 0
        for worker in holder, neighbour, follower:
            worker.stop()
    finally:
        server.start()
    until(lambda: late.ask("embedded.problem") == "None")
    assert late.ask("call('add')") == "2"


@pytest.mark.nightly
@pytest.mark.parametrize("remover", ["rm", "rmtree", "find", "systemd-tmpfiles"])
def test_removing_the_folder_of_a_living_holder_loses_nothing(machines, remover):
    if remover != "rmtree" and not shutil.which(remover):
        pytest.skip(f"{remover} is not installed")
    holder = machines.start("a")
    assert [holder.ask("call('add')"), holder.ask("call('pay', invoice=1)")] == ["1", "paid 1"]
    (old := machines.folder / "old").touch()
    standby = machines.start("b")
    if remover == "rm":
        subprocess.run(["rm", "-rf", holder.home], check=False)
    elif remover == "rmtree":
        shutil.rmtree(holder.home, ignore_errors=True)
    elif remover == "find":  # The cleaners take only what is older than the standby.
        subprocess.run(["find", holder.home, "-type", "f", "!", "-newer", old, "-delete"], check=False)
    else:
        rule = f"e {holder.home} - - - {time.time() - old.stat().st_mtime:.0f}s\n"
        subprocess.run([remover, "--clean", "-"], input=rule, text=True, check=False)
    until(lambda: machines.sql("SELECT term FROM {schema}.lease") != [(1,)])
    for count, worker in enumerate([standby, holder], 2):
        until(lambda worker=worker: editions(worker) == ["one"])
        assert [worker.ask("call('add')"), worker.ask("call('pay', invoice=1)")] == [str(count), "paid 1"]
    assert machines.paid == [1]
    verified = machines.aip("b", "audit", "verify")
    assert verified.returncode == 0, verified.stdout + verified.stderr
