"""The checks of work that goes on without a person: after an outage, by a look-up, or by the late result of a thread."""

from collections.abc import Iterator
from functools import partial

from act_checks import Check, once, reach, settled
from act_drivers import Driver
from act_office import until
from act_outside import LOST, Hold

from aip.errors import UsageError


def start(cell: Driver):
    return cell.order() if "_once_" in cell.name else cell.start(cell.act())


def outage(cell: Driver) -> Iterator:
    """Turn the act away as often as its task has attempts. The cells share an event only so that their pauses overlap."""
    cell.attempts, cell.outside.outages[cell.name] = 2, 0
    work = start(cell)
    yield Hold()
    until(lambda: cell.outside.outages[cell.name] >= cell.attempts or work.rest())
    cell.outside.end_outage(cell.name)
    yield Hold()
    yield once(cell, work.end(), "waits it out")


def thread_goes_on(cell: Driver) -> str:
    """Cancel the work while its thread waits in front of the ledger, and try to resolve the doubt as not happened."""
    hold = cell.outside.hold(cell.name, "begun")
    reach(cell, start(cell), hold)
    cell.end_runs()
    try:
        cell.resolve(until(cell.waiting), False)
    except UsageError as error:
        if "still running" not in error.message:
            raise
    else:
        return "freed"
    hold.is_over.set()
    until(lambda: "effect.done" in cell.office.audited(cell.name))
    return "settles itself" if cell.paid() == 10 and not cell.waiting() else f"{cell.paid()} paid"


def looked_up(cell: Driver, work, has_happened: bool) -> str:
    """Judge work whose first try was cut short, and whose act has `verify`."""
    if (end := work.end()).state == "doubt":
        return settled(cell, work, has_happened)
    entries = cell.office.command("audit", "query", "--kind", "effect.resolved", "-n", "100000")
    verdicts = [
        (entry["detail"]["by"].partition(":")[0], entry["detail"]["happened"])
        for entry in entries
        if entry["detail"]["effect"] == cell.name
    ]
    return once(cell, end, "verified") if verdicts == [("verify", has_happened)] else f"verdicts {verdicts}"


def answer_lost(cell: Driver) -> str:
    cell.outside.faults[cell.name] = LOST
    return looked_up(cell, start(cell), True)


def crash(cell: Driver, point: str) -> Iterator:
    hold = cell.outside.hold(cell.name, point)
    work = start(cell)
    yield hold
    reach(cell, work, hold)
    yield hold
    yield looked_up(cell, work, point == "acted")


# An act has `verify` if its cell's name says so (`acts_app/acting.py`).
HEALING_CHECKS = {
    "outage": Check(outage, shares="policy"),
    "verified_loss": Check(answer_lost),
    "verified_careless": Check(answer_lost),
    "verified_after_intent": Check(partial(crash, point="begun"), shares="restart"),
    "verified_after_act": Check(partial(crash, point="acted"), shares="restart"),
}
# These are no rows of the table: the same under a business key, and a check for the roads that act in a thread.
HEALING_VARIANTS = {f"once_{name}": check for name, check in HEALING_CHECKS.items()} | {
    "thread_goes_on": Check(thread_goes_on)
}
