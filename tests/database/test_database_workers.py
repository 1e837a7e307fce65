"""Workers on several machines with one database: one holds, the others are its clients, and any takes over (C8 to C10)."""

import shutil
import signal

import pytest
from database_machines import until

STAFF = "platform.as_user(8, app='shop', role='approver')"


def test_a_second_machine_is_a_client_and_takes_over_with_the_waiting_work(machines):
    first = machines.start("a")
    second = machines.start("b")
    assert (first.holds, second.holds) == (True, False)
    assert [first.ask("call('add')"), second.ask("call('add')")] == ["1", "2"]
    assert second.ask("''.join(platform.stream('shop.till/a', 'spell', {'word': 'abc'}))") == "abc"
    assert second.ask("call('pay', invoice=1)") == "paid 1"
    second.ask("platform.send('shop.till/a', {'invoice': 2}, 'refund')")
    until(lambda: second.ask(f"len({STAFF}.approvals())") == "1")

    first.stop()
    shutil.rmtree(first.home)
    until(lambda: second.holds)
    assert [second.ask("call('add')"), second.ask("call('pay', invoice=1)")] == ["3", "paid 1"]

    third = machines.start("c")
    second.kill()
    shutil.rmtree(second.home)
    until(lambda: third.holds)
    third.ask(f"{STAFF}.decide_approval({STAFF}.approvals()[0]['id'])")
    until(lambda: machines.paid == [1, 2])
    assert third.ask("call('add')") == "4"
    verified = machines.aip("c", "audit", "verify")
    assert verified.returncode == 0, verified.stdout + verified.stderr


@pytest.mark.nightly
def test_a_holder_that_was_frozen_pays_nothing_more_and_becomes_a_client(machines):
    first = machines.start("a")
    second = machines.start("b")
    first.signal(signal.SIGSTOP)
    print("call('pay', invoice=1)", file=first.process.stdin, flush=True)
    until(lambda: second.holds)
    assert second.ask("call('pay', invoice=1)") == "paid 1"
    first.signal(signal.SIGCONT)
    first.process.stdout.readline()
    until(lambda: first.ask("call('pay', invoice=1)") == "paid 1")
    assert not first.holds
    assert machines.paid == [1]


@pytest.mark.nightly
def test_a_worker_on_the_machine_of_a_frozen_holder_ends_it_and_takes_over(machines):
    first, second = machines.start("a"), machines.start("a")
    first.signal(signal.SIGSTOP)
    until(lambda: "so this worker has ended it" in second.log)
    until(lambda: second.holds)
    assert second.ask("call('pay', invoice=1)") == "paid 1"


@pytest.mark.nightly
def test_a_new_release_takes_over_while_the_old_one_still_serves(machines):
    old = machines.start("a")
    assert old.ask("call('add')") == "1"
    new = machines.start("b", "two")
    assert new.ask("call('edition')") == "two"
    until(lambda: old.ask("call('edition')") == "two")
    assert old.ask("call('add')") == "2"


@pytest.mark.parametrize("outage_s", [0, pytest.param(12, marks=pytest.mark.nightly)])
def test_work_goes_on_when_the_database_is_back(machines, server, outage_s):
    first = machines.start("a")
    second = machines.start("b")
    assert second.ask("call('add')") == "1"
    server.stop()
    try:
        first.ask(f"__import__('time').sleep({outage_s})")
    finally:
        server.start()
    until(lambda: second.ask("call('pay', invoice=1)") == "paid 1")
    assert (first.ask("call('add')"), first.holds, machines.paid) == ("2", True, [1])


@pytest.mark.nightly
def test_workers_of_one_machine_share_its_folder(machines):
    holder = machines.start("a")
    one, two = machines.start("b"), machines.start("b")
    assert [one.ask("call('add')"), two.ask("call('add')")] == ["1", "2"]
    one.kill()
    until(lambda: two.ask("call('pid')") == str(holder.process.pid))
    holder.stop()
    until(lambda: two.holds)
    assert two.ask("call('add')") == "3"


def test_a_start_that_would_split_the_state_is_refused(machines):
    machines.start("a").stop()
    for variables, fault in [
        ({"AIP_DATABASE_KEY": ""}, "AIP_DATABASE_KEY is not set"),
        ({"AIP_DATABASE_KEY": "0" * 64}, "encrypted under another key"),
        ({"AIP_DATABASE_URL": ""}, "only the cache of a database"),
        ({"AIP_DATABASE_SCHEMA": f"{machines.database.schema}_2"}, "the cache of another database"),
    ]:
        refused = machines.begin("a", **variables)
        assert refused.process.wait() != 0
        assert fault in refused.log
