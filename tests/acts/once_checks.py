"""The checks of business keys (E15). In each, a second piece of work asks for the order of a first.

Each check runs in two forms. As `once_*`, the act has the key. As `whole_*`, the durable capability around the act has it.
"""

from collections.abc import Iterator
from functools import partial

from act_checks import (
    ASK,
    BY_RULE,
    BY_SUM,
    DENY,
    NOT_DONE,
    SUM,
    Check,
    Unexpected,
    expect,
    is_done,
    is_so,
    once,
    reach,
    refused,
    repeated,
    rule_for,
    said,
    settled,
    stranger,
    told_nothing,
    twice,
)
from act_drivers import Driver, Run
from act_office import until
from act_outside import BROKEN, BUSY, DECLINED


def pay_first(cell: Driver) -> None:
    expect(cell, cell.order().end(), "done", 10)


def waiting_second(cell: Driver) -> Run:
    """Start a second request, and return once it waits for the holder of the key."""
    hold = cell.outside.hold(cell.name, "waiting")
    second = cell.order()
    until(lambda: hold.is_reached.is_set() or len(cell.all_waiting()) > 1 or has_ended(second))
    hold.is_over.set()
    if not hold.is_reached.is_set():
        raise Unexpected(f"the second does not wait: {said(cell, second.end())}")
    return second


def has_ended(work: Run) -> bool:
    return bool(work.driver.office.platform.run(work.id)["finished_at_s"])


def equal(cell: Driver) -> str:
    pay_first(cell)
    return repeated(cell, cell.order().end())


def other(cell: Driver) -> str:
    pay_first(cell)
    return refused(cell, cell.order(99).end(), f"happens once.*{cell.runs[0]}.*other arguments", 10)


def strangers(cell: Driver) -> str:
    """Other arguments must tell an end user no more."""
    outcomes = {stranger(cell), *(told_nothing(cell, cell.chat(user, 99).end()) for user in ("ada", "bob"))}
    return " and ".join(sorted(outcomes))


def stranger_after_failure(cell: Driver) -> str:
    cell.outside.faults[cell.name] = BROKEN
    cell.chat("ada").end()
    return told_nothing(cell, cell.chat("bob").end())


def asks_again(cell: Driver) -> str:
    """Ask in two more conversations while Ada's request awaits its approval, which must remain the only one."""
    approval = expect(cell, (first := cell.chat("ada")).end(), "approval", 0)
    for user in ("ada", "bob"):
        if told_nothing(cell, end := cell.chat(user).end(), 0) != "refused" or "waits" not in end.text:
            return said(cell, end)
    cell.approve(approval)
    return once(cell, first.end(), "told so")


def summed(cell: Driver) -> str:
    """Repeat an order before and after a second one fills the sum of 20. A third must then be refused."""
    for suffix, paid, receipt in ("", 10, 1), ("", 10, 1), ("-b", 20, 2), ("", 20, 1):
        if not is_done(cell, end := cell.order(suffix=suffix).end(), paid, receipt):
            return said(cell, end)
    outcome = refused(cell, cell.order(suffix="-c").end(), BY_SUM, 20)
    return "uses none" if outcome == "refused" else outcome


def at_work(cell: Driver) -> str:
    hold = cell.outside.hold(cell.name, "begun")
    reach(cell, first := cell.order(), hold)
    second = waiting_second(cell)
    hold.is_over.set()
    expect(cell, first.end(), "done", 10)
    return once(cell, second.end(), "waits")


def awaits_approval(cell: Driver, is_approved: bool) -> str:
    first = cell.order()
    approval = expect(cell, first.end(), "approval", 0)
    second = waiting_second(cell)
    cell.approve(approval, is_approved)
    if is_approved:
        expect(cell, first.end(), "done", 10)
        return once(cell, second.end(), "waits")
    until(lambda: has_ended(first))
    if (outcome := refused(cell, first.end(), "denied")) != "refused":
        return outcome
    cell.approve(expect(cell, second.end(), "approval", 0))
    return once(cell, second.end(), "passes on")


def certainly_fails(cell: Driver, fault: str = DECLINED) -> str:
    mend = cell.decline_next(fault)
    expect(cell, cell.order().end(), "failed", 0, NOT_DONE)
    mend()
    second = cell.order()
    if is_so(cell, end := second.end(), "failed", 0, f"{cell.runs[0]}.*has acted"):
        return "refused"
    return settled(cell, second, False) if end.state == "doubt" else once(cell, end, "passes on")


def acts_then_fails(cell: Driver) -> str:
    cell.outside.faults[cell.name] = BROKEN
    if (end := (first := cell.order()).end()).state == "doubt":
        second, outcome = waiting_second(cell), settled(cell, first, True)
        return once(cell, second.end(), outcome)
    if end.state != "done":
        expect(cell, end, "failed", 10, BROKEN)
    second = cell.order()
    if is_so(cell, second.end(), "failed", 10, f"{cell.runs[0]}.*has acted"):
        return "refused"
    return settled(cell, second, True)


def denied(cell: Driver) -> str:
    pay_first(cell)
    rule = rule_for("capability" if cell.is_whole else cell.road.name, cell.keyed, DENY)
    cell.plan_keys = {"rules": cell.office.rules_file(cell.name, rule)}
    return refused(cell, cell.order().end(), BY_RULE, 10)


def killed(cell: Driver) -> str:
    pay_first(cell)
    cell.office.platform.kill(f"capability:{cell.keyed}", "a test")
    return refused(cell, cell.order().end(), "killed", 10)


def released(cell: Driver) -> str:
    pay_first(cell)
    cell.release()
    outcomes = {twice(cell, cell.order().end()) for _ in range(2)}
    return "acts again" if outcomes == {"acts twice"} else " and ".join(sorted(outcomes))


def crash(cell: Driver, point: str) -> Iterator:
    """Hold the first work back after the crash, until the second has asked. Both must end with the same receipt."""
    hold = cell.outside.hold(cell.name, point)
    first = cell.order(pauses=True)
    yield hold
    reach(cell, first, hold)
    restart, waiting = cell.outside.hold(cell.name, "restart"), cell.outside.hold(cell.name, "waiting")
    yield hold
    second = cell.order(pauses=cell.is_whole)
    yield
    until(lambda: waiting.is_reached.is_set() or second.rest())
    restart.is_over.set()
    waiting.is_over.set()
    outcome = settled(cell, first, point != "begun")
    yield
    ends = first.end(), second.end()
    yield outcome if ends[0] == ends[1] else f"{outcome}, and the second: {said(cell, ends[1])}"


_CHECKS = {
    "equal": Check(equal),
    "other": Check(other),
    "stranger": Check(strangers),
    "stranger_after_failure": Check(stranger_after_failure),
    "sum": Check(summed, policy=(SUM,)),
    "at_work": Check(at_work),
    "approved": Check(partial(awaits_approval, is_approved=True), plan=(ASK,)),
    "unapproved": Check(partial(awaits_approval, is_approved=False), plan=(ASK,)),
    "asks_again": Check(asks_again, plan=(ASK,)),
    "certainly_fails": Check(certainly_fails),
    "busy": Check(partial(certainly_fails, fault=BUSY)),
    "acts_then_fails": Check(acts_then_fails),
    "denied": Check(denied),
    "killed": Check(killed),
    "released": Check(released),
    "crash_before_intent": Check(partial(crash, point="before"), shares="restart", rounds_after=2),
    "crash_after_intent": Check(partial(crash, point="begun"), shares="restart", rounds_after=2),
    "crash_after_act": Check(partial(crash, point="acted"), shares="restart", rounds_after=2),
    "crash_after_record": Check(partial(crash, point="after"), shares="restart", rounds_after=2),
}
ONCE_CHECKS = {f"{form}_{name}": check for form in ("once", "whole") for name, check in _CHECKS.items()}
