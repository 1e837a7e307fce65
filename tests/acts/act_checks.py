"""The checks of the matrix. Each one takes the driver of any road, and returns in a few words what has happened.

A check knows no expected outcome: `act_table.py` has those. An outcome that has no word is returned as a sentence with the
end of the work and the sum in the ledger.

A crash and a new policy take seconds, so many cells share one. Their checks are generators. Each yields its hold when its work
has started, again when that work is held, and after the shared event its outcome.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from act_drivers import Driver, End
from act_office import until
from act_outside import BROKEN, BUSY, DECLINED, LOST, Hold

OTHER_ARGUMENTS = r"other arguments|another request|payment was used"
BY_RULE, BY_SUM = r"^refused.*this act is closed", r"^refused.*the sum is full"
NOT_DONE = "declined|busy|429|insufficient_funds|Connection refused"
# What an end user must not learn from a refusal: a result, a person, an id of work, a time or a command.
PRIVATE = r"receipt|user:|\bada\b|\b[mr]-0\w{17}|\d\d:\d\d|\baip [a-z]"
DENY = {"then": "deny", "message": "this act is closed"}
ASK = {"then": "approval"}
SUM = {"total": {"by": "project"}, "when": "total > 20", "then": "deny", "message": "the sum is full"}
NOT_BOB = {"when": "person.id == 'user:bob'", **DENY}


def rule_for(road: str, name: str, rule: dict) -> dict:
    """Return a rule that names the act of one cell, and sums its amounts."""
    named = {"capability": f"effects.{name}.*" if road == "connector" else name, **rule}
    if "total" in rule:
        amount = "effect.args.usd" if road in ("function", "transaction") else "args.usd"
        amount = "args.json.usd" if road == "connector" else amount
        named["total"] = rule["total"] | {"of": amount}
    return named


class Unexpected(Exception):
    """Ends a check early, with the sentence that is its outcome."""


def said(cell: Driver, end: End) -> str:
    return f"{cell.paid()} paid, then {end.text if end.state in ('done', 'failed') else end.state}"


def expect(cell: Driver, end: End, state: str, paid: int, text: str = "") -> End:
    if not is_so(cell, end, state, paid, text):
        raise Unexpected(said(cell, end))
    return end


def is_so(cell: Driver, end: End, state: str, paid: int, text: str = "") -> bool:
    return end.state == state and cell.paid() == paid and bool(re.search(text, end.text))


def is_done(cell: Driver, end: End, paid: int, receipt: int) -> bool:
    """Return whether the work has ended with this receipt. A spend and a paid call have none."""
    return is_so(cell, end, "done", paid, rf"^(receipt {receipt}|spent|answer)$")


def once(cell: Driver, end: End, word: str = "acts once") -> str:
    return word if is_done(cell, end, 10, 1) and cell.charges() in (None, 1) else twice(cell, end)


def twice(cell: Driver, end: End, usd: int = 10) -> str:
    if is_done(cell, end, 10 + usd, 2):
        return {None: "acts twice", 2: "acts twice", 1: "charged once"}[cell.charges()]
    return said(cell, end)


def repeated(cell: Driver, end: End, usd: int = 10, refusal: str = OTHER_ARGUMENTS) -> str:
    """Judge the end of a second request for `usd`, after one for 10 has been paid."""
    if is_so(cell, end, "failed", 10, refusal):
        return "refused"
    return once(cell, end, "first result") if cell.paid() == 10 else twice(cell, end, usd)


def settled(cell: Driver, work, has_happened: bool) -> str:
    """Judge work whose first try was cut short. A doubt must hold the work, and its resolution must end it with one act."""
    if (end := work.end()).state != "doubt":
        return once(cell, end)
    cell.resolve(expect(cell, end, "doubt", 10 * has_happened), has_happened)
    return once(cell, work.end(), "doubt")


def refused(cell: Driver, end: End, refusal: str, paid: int = 0) -> str:
    # A model reads a rule's refusal as its tool's result, and this one then answers with it.
    states = ("failed", "done") if cell.road.name == "framework" else ("failed",)
    return "refused" if any(is_so(cell, end, state, paid, refusal) for state in states) else said(cell, end)


def told_nothing(cell: Driver, end: End, paid: int = 10) -> str:
    """Judge the end of an end user's request under a key that another request has had."""
    return (
        said(cell, end)
        if re.search(PRIVATE, end.text)
        else refused(cell, end, "^refused.*happens once", paid)
    )


def reach(cell: Driver, work, hold: Hold) -> None:
    """Wait until the work is held. Work that ends before that point ends the check."""
    until(lambda: hold.is_reached.is_set() or work.rest())
    if not hold.is_reached.is_set():
        raise Unexpected(said(cell, work.end()))


# Keys


def equal_in_work(cell: Driver) -> str:
    return repeated(cell, cell.start(cell.act(key=cell.name), cell.act(key=cell.name)).end())


def other_in_work(cell: Driver) -> str:
    return repeated(cell, cell.start(cell.act(key=cell.name), cell.act(99, cell.name)).end(), 99)


def other_item(cell: Driver) -> str:
    return repeated(cell, cell.start_for_each([10, 99], cell.name).end(), 99)


def other_person(cell: Driver) -> str:
    expect(cell, cell.call_as("user:ada", 10, cell.name), "done", 10)
    return repeated(cell, cell.call_as("user:bob", 99, cell.name), 99)


def stranger(cell: Driver) -> str:
    """Ask as Ada and then as Bob. Afterwards Ada and an operator must still get the receipt."""
    expect(cell, cell.chat("ada").end(), "done", 10)
    outcome = told_nothing(cell, cell.chat("bob").end())
    return once(cell, cell.chat("ada").end(), once(cell, cell.ask_as_operator(), outcome))


def second_caller(cell: Driver) -> Iterator:
    """Make an equal call from two clerks under one client's key, with a restart in between."""
    yield Hold()
    expect(cell, cell.relay("a"), "done", 10)
    yield Hold()
    outcome = repeated(cell, cell.relay("b"), refusal="two agents")
    # The first clerk may still repeat its call. The bank then has the seller work again, without a charge.
    again = once(cell, cell.relay("a"))
    yield outcome if again in ("acts once", "charged once") else f"{outcome}, and the first: {again}"


def by_client(cell: Driver, usd: int) -> str:
    expect(cell, cell.call(10, cell.name), "done", 10)
    return called_again(cell, usd)


def called_again(cell: Driver, usd: int) -> str:
    logged = len(cell.office.log())
    outcome = repeated(cell, cell.call(usd, cell.name), usd)
    is_warned = re.search(r"(?m)^WARNING.*other arguments", cell.office.log()[logged:])
    return f"{outcome}, warns" if is_warned and outcome != "refused" else outcome


def equal_keyless(cell: Driver) -> str:
    steps = [cell.act(times=2)] if cell.road.name == "framework" else [cell.act(), cell.act()]
    if (end := (work := cell.start(*steps)).end()).state == "approval":
        cell.approve(expect(cell, end, "approval", 10))
        return "second held" if twice(cell, end := work.end()) == "acts twice" else said(cell, end)
    return repeated(cell, end, refusal=r"^steps\.diverged")


# Failures


def acts_then_fails(cell: Driver) -> str:
    cell.outside.faults[cell.name] = BROKEN
    work = cell.start(cell.act())
    if (end := work.end()).state == "failed":
        expect(cell, end, "failed", 10, BROKEN)
        work.retry()
    return settled(cell, work, True)


def final_error(cell: Driver) -> str:
    """Act and then fail on an MCP server with `repeat_after_errors: false`."""
    cell.plan_keys = {"tools": {"bank": cell.office.tool_server() | {"repeat_after_errors": False}}}
    return acts_then_fails(cell)


def answer_lost(cell: Driver) -> str:
    cell.outside.faults[cell.name] = LOST
    if (work := cell.start(cell.act())).end().state == "failed":
        work.retry()
    return settled(cell, work, True)


def described(cell: Driver) -> str:
    cell.outside.faults[cell.name] = LOST
    if (work := cell.start(cell.act(4_217))).end().state == "failed":
        work.retry()
    doubt = expect(cell, work.end(), "doubt", 4_217)
    outcome = cell.shown(doubt, 4_217)
    cell.resolve(doubt, True)
    return outcome


def enter_result(cell: Driver, call: Callable[[], End]) -> None:
    """Lose the answer of the act that `call` makes, and enter its result."""
    cell.outside.faults[cell.name] = LOST
    expect(cell, call(), "failed", 10, "doubt")
    cell.resolve(until(cell.waiting), True)


def entered_by_client(cell: Driver) -> str:
    enter_result(cell, lambda: cell.call(10, cell.name))
    return called_again(cell, 99)


def entered_other_person(cell: Driver) -> str:
    enter_result(cell, lambda: cell.call_as("user:ada", 10, cell.name))
    return repeated(cell, cell.call_as("user:bob", 99, cell.name), 99)


def entered_stranger(cell: Driver) -> str:
    """Lose the answer of Ada's act. Bob asks before and after a person has entered its result."""
    cell.outside.faults[cell.name] = LOST
    doubt = expect(cell, (first := cell.chat("ada")).end(), "doubt", 10)
    outcomes = {told_nothing(cell, cell.chat("bob").end())}
    cell.resolve(doubt, True)
    expect(cell, first.end(), "done", 10)
    return " and ".join(sorted({*outcomes, told_nothing(cell, cell.chat("bob").end())}))


def entered_restart(cell: Driver) -> str:
    """Pass the time to an effect, in work without steps. Its second attempt has another time."""
    cell.outside.faults[cell.name] = LOST
    step = cell.act(key=cell.name) | {"is_stamped": True}
    return settled(cell, cell.start(step, capability="work_without_steps"), True)


def idempotent_after(cell: Driver, fault: str) -> str:
    """Let an act end in `fault`, and try it again as an idempotent one."""
    cell.outside.faults[cell.name] = fault
    first = cell.act(key=cell.name) | {"may_fail": True, "is_idempotent": fault == LOST}
    work = cell.start(first, first | {"is_idempotent": True}, capability="work_without_steps")
    if work.end().state == "failed":
        work.retry()
    return twice(cell, work.end())


def certainly_fails(cell: Driver, fault: str = DECLINED) -> str:
    mend = cell.decline_next(fault)
    work = cell.start(cell.act())
    expect(cell, work.end(), "failed", 0, NOT_DONE)
    mend()
    work.retry()
    return settled(cell, work, False)


# Rules, approvals and kill orders


def denied(cell: Driver) -> str:
    return refused(cell, cell.start(cell.act()).end(), BY_RULE)


def summed(cell: Driver) -> str:
    """Pay 9 and 11, which fill the sum of 20, and then 1."""
    end = cell.start(*(cell.act(usd) for usd in (9, 11, 1))).end()
    return refused(cell, end, BY_SUM, 20)


def approved(cell: Driver) -> str:
    work = cell.start(cell.act())
    if is_so(cell, end := work.end(), "failed", 0, "approval"):
        return "refused"
    cell.approve(expect(cell, end, "approval", 0))
    return once(cell, work.end(), "held")


def replayed(cell: Driver) -> str:
    """Make two acts that fill the sum. Each needs an approval, after which the work starts again from its first line."""
    work = cell.start(cell.act(9), cell.act(11))
    for paid in (0, 9):
        cell.approve(expect(cell, work.end(), "approval", paid))
    return "uses neither" if is_done(cell, end := work.end(), 20, 2) else said(cell, end)


def repeat_sum(cell: Driver, start: Callable | None = None) -> str:
    """Pay 10 and repeat that. The sum of 20 must then have room for exactly one more payment."""
    start = start or (lambda key: cell.once_more(cell.name + key))
    for key, paid in ("a", 10), ("a", 10), ("b", 20):
        expect(cell, start(key).end(), "done", paid)
    expect(cell, start("c").end(), "failed", 20, BY_SUM)
    return "uses none"


def scheduled_repeat(cell: Driver) -> str:
    """Start a nightly batch a second time, under the sum of the service that schedules it."""
    return repeat_sum(cell, cell.schedule("a", "b", "c"))


def repeat_full_sum(cell: Driver) -> str:
    for key, paid in ("a", 10), ("b", 20):
        expect(cell, cell.once_more(cell.name + key).end(), "done", paid)
    end = cell.once_more(cell.name + "a").end()
    return "first result" if is_done(cell, end, 20, 1) else said(cell, end)


def repeat_approved(cell: Driver) -> str:
    work = cell.once_more(cell.name)
    cell.approve(expect(cell, work.end(), "approval", 0))
    expect(cell, work.end(), "done", 10)
    return repeated(cell, cell.once_more(cell.name).end())


def repeat_denied(cell: Driver) -> str:
    expect(cell, cell.call_as("user:ada", 10, cell.name), "done", 10)
    return repeated(cell, cell.call_as("user:bob", 10, cell.name), refusal=BY_RULE)


def killed(cell: Driver) -> str:
    """Issue the order after the work has begun, and before it acts."""
    hold = cell.outside.hold(cell.name, "before")
    reach(cell, work := cell.start(cell.pause("before"), cell.act()), hold)
    # The next check names a connector directly, so this one takes the spelling of rules.
    name = f"effects.{cell.name}.post" if cell.road.name == "connector" else cell.name
    cell.office.platform.kill(f"capability:{name}", "a test")
    hold.is_over.set()
    return refused(cell, work.end(), "killed")


def killed_at_last(cell: Driver) -> str:
    """Issue an order that lets running work go on, between the act's audit entry and the act."""
    hold = cell.outside.hold(cell.name, "intended")
    reach(cell, work := cell.start(cell.act()), hold)
    cell.office.platform.kill(f"capability:{cell.name}", "a test", level="quarantine")
    hold.is_over.set()
    outcome = refused(cell, work.end(), "killed|quarantine")
    until(lambda: len(cell.office.audited(cell.name)) > 1)
    return (
        outcome
        if cell.office.audited(cell.name)[:2] == ["effect.begun", "effect.refused"]
        else f"{outcome}, unaudited"
    )


def new_policy(cell: Driver) -> Iterator:
    hold = cell.outside.hold(cell.name, "before")
    work = cell.start(cell.pause("before"), cell.act())
    yield hold
    reach(cell, work, hold)
    yield hold
    yield refused(cell, work.end(), BY_RULE)


def audited(cell: Driver) -> str:
    """Read the audit log while the request waits in front of the ledger, and again after the work."""
    hold = cell.outside.hold(cell.name, "begun")
    reach(cell, work := cell.start(cell.act()), hold)
    before = cell.office.audited(cell.name)
    hold.is_over.set()
    expect(cell, work.end(), "done", 10)
    if before or cell.road.record == "bank":  # The entry of an end is written in the background.
        until(lambda: cell.office.audited(cell.name) != before)
    entries = before, cell.office.audited(cell.name)[len(before) :]
    words = {
        "begun, done": (["effect.begun"], ["effect.done"]),
        "sale": ([], ["bank.sale"]),
        "none": ([], []),
    }
    return next((word for word, kinds in words.items() if kinds == entries), f"entries {entries}")


# Crashes


def crash(cell: Driver, point: str) -> Iterator:
    hold = cell.outside.hold(cell.name, point)
    work = cell.start(cell.pause("before"), cell.act(), cell.pause("after"))
    yield hold
    reach(cell, work, hold)
    if point in ("acted", "after"):
        until(cell.paid)  # A run's view shows a spend only a moment later.
    yield hold
    yield settled(cell, work, point != "begun")


def redone(cell: Driver, usd: int, has_key: bool = False) -> str:
    """Let work pay 10 and fail, and redo it from the read of that amount, which is now `usd`."""
    work = cell.start({"read": {"usd": 10, "fails": True}}, cell.act(key=cell.name * has_key))
    expect(cell, work.end(), "failed", 10, "the read was wrong")
    cell.office.platform.redo_task(work.id, "pay", "read", result={"usd": usd, "fails": False})
    if is_so(cell, end := work.end(), "failed", 10, "^steps.diverged"):
        return "refused"
    if not usd:
        return "stays charged" if is_so(cell, end, "done", 10) else said(cell, end)
    return "pays the excess" if usd > 10 and is_done(cell, end, usd, 1) else once(cell, end)


def redeclared(cell: Driver) -> Iterator:
    hold = cell.outside.hold(cell.name, "acted")
    work = cell.send_redeclared()
    yield hold
    reach(cell, work, hold)
    yield hold
    yield "doubt" if is_so(cell, end := work.end(), "doubt", 10) else twice(cell, end)


@dataclass(frozen=True)
class Check:
    run: Callable
    plan: tuple[dict, ...] = ()  # The rules on the act in its plan.
    policy: tuple[dict, ...] = ()  # Those in the platform's policy, whose sums span all runs.
    shares: str = ""  # The shared event: a new `policy`, a crash and a `restart`, or a crash and a `release`.
    later: tuple[dict, ...] = ()  # The rules of that new policy.
    rounds_after: int = 0  # How often the check yields after a crash, so that the waits of all cells overlap.


CHECKS = {
    "equal_in_work": Check(equal_in_work),
    "equal_by_client": Check(partial(by_client, usd=10)),
    "other_in_work": Check(other_in_work),
    "other_item": Check(other_item),
    "other_person": Check(other_person),
    "stranger": Check(stranger),
    "second_caller": Check(second_caller, shares="restart"),
    "other_by_client": Check(partial(by_client, usd=99)),
    "equal_keyless": Check(equal_keyless),
    "acts_then_fails": Check(acts_then_fails),
    "answer_lost": Check(answer_lost),
    "described": Check(described),
    "entered_by_client": Check(entered_by_client),
    "entered_other_person": Check(entered_other_person),
    "entered_stranger": Check(entered_stranger),
    "certainly_fails": Check(certainly_fails),
    "busy": Check(partial(certainly_fails, fault=BUSY)),
    "denied": Check(denied, plan=(DENY,)),
    "summed": Check(summed, plan=(SUM,)),
    "approved": Check(approved, plan=(ASK,)),
    "replayed": Check(replayed, plan=(SUM, ASK)),
    "repeat_sum": Check(repeat_sum, policy=(SUM,)),
    "repeat_full_sum": Check(repeat_full_sum, policy=(SUM,)),
    "repeat_approved": Check(repeat_approved, plan=(ASK,)),
    "repeat_denied": Check(repeat_denied, policy=(SUM, NOT_BOB)),
    "killed": Check(killed),
    "killed_at_last": Check(killed_at_last),
    "new_policy": Check(new_policy, shares="policy", later=(DENY,)),
    "audited": Check(audited),
    "crash_before_intent": Check(partial(crash, point="before"), shares="restart"),
    "crash_after_intent": Check(partial(crash, point="begun"), shares="restart"),
    "crash_after_act": Check(partial(crash, point="acted"), shares="restart"),
    "crash_after_record": Check(partial(crash, point="after"), shares="restart"),
    "redone_alike": Check(partial(redone, usd=10)),
    "redone_otherwise": Check(partial(redone, usd=99)),
    "redone_under_key": Check(partial(redone, usd=99, has_key=True)),
    "redone_without": Check(partial(redone, usd=0)),
    "changed_effect": Check(redeclared, shares="release"),
    "changed_durable": Check(redeclared, shares="release"),
}
# These checks have a meaning on one road only, and so are no rows of the table.
VARIANTS = {
    "final_error": Check(final_error),
    "scheduled_repeat": Check(scheduled_repeat, plan=(SUM,)),
    "entered_restart": Check(entered_restart),
    "idempotent_after_error": Check(partial(idempotent_after, fault=BROKEN)),
    "idempotent_after_loss": Check(partial(idempotent_after, fault=LOST)),
}
