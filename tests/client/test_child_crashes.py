"""A parent and its child repeat no effect, whichever of their records is the last before a crash (R3, R5, R6)."""

import pytest
from children_kit import ORDER, THRICE, call, opened, runs, until

from aip.actors.runs.run import ActiveRun
from aip.errors import AIPError
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.machine.run_lifecycle import ENDED

STRIDE = 7  # Each change tries every seventh record, and a thorough run tries all.


class Crash:
    """Lets the journals of all runs take a number of records, and then ends the process of the run that writes the next."""

    def __init__(self, shop, monkeypatch):
        self.records_left, self.has_happened = -1, False
        write, begin, runs = RunDriver._write, ActiveRun.begin, {}

        def beginning(run):
            runs[run.driver] = run
            begin(run)

        def writing(driver, events):
            left, self.records_left = self.records_left, self.records_left - len(events)
            if not 0 <= left < len(events):
                write(driver, events)
                return
            if left:
                write(driver, events[:left])
            driver._write = driver._perform = lambda _: None
            driver.close()
            self.has_happened = shop.kill_process(runs[driver]._shared.process.name)

        monkeypatch.setattr(ActiveRun, "begin", beginning)
        monkeypatch.setattr(RunDriver, "_write", writing)


def until_accepted(command, is_done):
    """Repeat a person's command that the crash has cut off."""

    def is_accepted():
        try:
            return is_done() or command() or True
        except AIPError:
            return False

    until(is_accepted)


def retried_by_the_task(shop, order):
    child = shop.plan({"charge": call("charge"), "ship": call("ship", "charge")})
    shop.set_faults(order, fails=1)
    run = shop.submit(shop.plan({"sub": runs(child, retry=THRICE)}), order)
    assert (shop.ended(run)["state"], len(shop.children(run))) == ("succeeded", 1)
    assert shop.ledger(order) == ["charge", "post"]


def retried_by_hand(shop, order):
    shop.set_faults(order, fails=9)
    run = shop.submit(shop.plan({"sub": runs(shop.plan({"ship": call("ship")}))}), order)
    assert shop.ended(run)["state"] == "failed"
    shop.set_faults(order, fails=0)
    (child,) = shop.children(run)
    until_accepted(
        lambda: shop.platform.retry(child, "ship"), lambda: shop.platform.run(child)["state"] != "failed"
    )
    shop.reaches(run, "succeeded")
    assert shop.ledger(order) == ["post"]


def cancelled(shop, order):
    charge = call("charge", compensate={"capability": "refund", "with": ORDER})
    run = shop.submit(
        shop.plan({"sub": runs(shop.plan({"charge": charge, "hold": call("hold", "charge")}))}), order
    )
    until(lambda: shop.platform.run(run).get("is_waiting"))
    until_accepted(lambda: shop.platform.cancel(run), lambda: shop.platform.run(run)["state"] in ENDED)
    assert shop.ended(run)["state"] == "cancelled"
    assert shop.ledger(order) == ["charge", "hold", "release", "refund"]


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize("story", [retried_by_the_task, retried_by_hand, cancelled])
def test_a_crash_between_two_records_changes_no_outcome(tmp_path, monkeypatch, story, thorough):
    for records in range(0 if thorough else STRIDE, 200, 1 if thorough else STRIDE):
        (root := tmp_path / str(records)).mkdir()
        with opened(root) as shop, monkeypatch.context() as patch:
            crash = Crash(shop, patch)
            crash.records_left = records
            story(shop, shop.order())
            if not crash.has_happened:
                break
    assert 20 < records < 100
