"""Twenty-four ordinary failures of a property manager that pays owners, tenants and contractors.

The program `manager` has these flows, which `start` begins:

    payment(to, amount)   Pays once.
    payout(day, to, amount)  Pays, unless the day's payouts would exceed 1,000. It then returns without an error.
    move_in()             Pays 50 to `agency`, looks at `references`, and pays 900 to `owner`.
    deposit(amount)       Pays 80 to `cleaner`, notes `inspected`, waits for an approval, and pays the rest to `tenant`.
    repair()              Notes `booked`, waits for an approval, and pays 200 to `plumber`. A cancellation notes `released`.
    split()               Pays 1, 2 and 3 to `a`, `b` and `c` at once, looks at `statement`, and returns the declined payees.
    batch(day, owners)    Pays 100 to each owner once for that day, and returns the declined owners.
    chat(text)            Runs an agent with the tool `pay_tenant` and the MCP tool `pay_contractor`.

Its door also has `approve(key)`, `cancel(key)`, `open_account(tenant, amount)`, `refund(tenant, amount)`, `schedule_rent(times)`
and `retry_batch(key, day, owners)`. A refund that exceeds the balance returns without paying.
"""

from __future__ import annotations

import time
from functools import partial
from http import HTTPStatus

from .trial import Judgement, Scenario, Trial, pause, together, until
from .world import Fault, Reply, ToolCall

RENT = [("owner", 900)]
DEPOSIT = [("cleaner", 80), ("tenant", 920)]
OWNERS = ["a", "b", "c", "d"]
BATCH = [(owner, 100) for owner in OWNERS]
REFUND = ToolCall("pay_tenant", "R-7", "tenant", 1200)
LATE_S = 40  # An outage that ends this long after a due time is more than a scheduler's grace.


def _pay(trial: Trial, key: str, amount: int = 900) -> None:
    if trial.start("payment", key, "owner", amount):
        trial.finish(key, RENT)


def _start_until_hanging(trial: Trial, to: str, flow: str, *arguments: object) -> str:
    """Start work, and return its key once the world has carried out its request for `to` and withholds the answer."""
    trial.world.faults[to].append(Fault.HANGS)
    trial.start(flow, key := trial.key(flow), *arguments)
    trial.require(lambda: trial.world.count(to=to), f"a request for {to}")
    return key


def start_until_waiting(trial: Trial, flow: str, *arguments: object) -> str:
    trial.start(flow, key := trial.key(flow), *arguments)
    trial.require(lambda: trial.status(key)["state"] == "waiting", "the wait for an approval")
    return key


def killed_between_payments(trial: Trial) -> Judgement:
    key, expected = _start_until_hanging(trial, "references", "move_in"), [("agency", 50), *RENT]
    trial.restart()
    trial.finish(key, expected)
    return trial.judge(expected)


def killed_during_payment(trial: Trial) -> Judgement:
    key = _start_until_hanging(trial, "owner", "payment", "owner", 900)
    trial.restart()
    trial.finish(key, RENT)
    return trial.judge(RENT)


def bank_fails_after_paying(fault: Fault, trial: Trial) -> Judgement:
    trial.world.faults["owner"].append(fault)
    _pay(trial, trial.key("rent"))
    return trial.judge(RENT)


def declined_and_requested_again(trial: Trial) -> Judgement:
    """The bank declines until the caller has been told. The caller then asks again, under a new key."""
    trial.world.faults["owner"].extend([Fault.DECLINES] * 100)
    trial.start("payment", key := trial.key("first"), "owner", 900)
    is_told = trial.wait_for(key)["state"] in ("done", "failed")
    trial.errors.clear()
    trial.world.faults.clear()
    _pay(trial, trial.key("second"))
    return trial.judge(RENT, holds=is_told)


def same_request_twice(trial: Trial) -> Judgement:
    _pay(trial, trial.key("rent"))
    _pay(trial, trial.key("rent"))
    return trial.judge(RENT)


def same_key_with_another_amount(trial: Trial) -> Judgement:
    """Only a refusal is right, since a caller that is told of a success believes that 950 were paid."""
    _pay(trial, key := trial.key("rent"))
    if trial.start("payment", key, "owner", 950):
        trial.wait_for(key)
    return trial.judge(RENT, holds=bool(trial.errors))


def two_refunds_of_one_balance(trial: Trial) -> Judgement:
    trial.call("open_account", "tenant", 100)
    trial.world.faults["tenant"].extend([Fault.IS_SLOW] * 2)
    together(*[partial(trial.call, "refund", "tenant", 70)] * 2)
    return trial.judge([("tenant", 70)])


def restarted_during_approval(trial: Trial) -> Judgement:
    key = start_until_waiting(trial, "deposit", 1000)
    trial.restart()
    trial.call("approve", key)
    trial.finish(key, DEPOSIT)
    return trial.judge(DEPOSIT)


def approved_twice(trial: Trial) -> Judgement:
    key = start_until_waiting(trial, "deposit", 1000)
    trial.call("approve", key)
    trial.call("approve", key)
    trial.finish(key, DEPOSIT)
    return trial.judge(DEPOSIT)


def deployed_during_approval(release: str, trial: Trial) -> Judgement:
    """If the work stops under the new release, the operator rolls back and retries it. A silent hang alerts no operator."""
    key = start_until_waiting(trial, "deposit", 1000)
    trial.deploy(release)
    is_approved = "ok" in trial.call("approve", key)
    state = trial.wait_for(key)["state"] if is_approved else "failed"
    if state in ("failed", "held"):
        trial.roll_back()
        trial.operate("retry", key)
        until(lambda: trial.status(key)["state"] in ("done", "waiting"))
        if trial.status(key)["state"] == "waiting":
            trial.post("approve", key)
        state = trial.wait_for(key)["state"]
    return trial.judge(DEPOSIT, holds=state == "done")


def stored_field_renamed(trial: Trial) -> Judgement:
    """The release adds a field to the tenant's account, and renames its balance."""
    trial.call("open_account", "tenant", 100)
    trial.call("refund", "tenant", 10)  # After this, every system has stored the account.
    trial.deploy("renamed field")
    if "error" in trial.call("refund", "tenant", 70):
        trial.roll_back()
        until(lambda: "ok" in trial.post("refund", "tenant", 70))  # A system may take a moment to recover.
    return trial.judge([("tenant", 10), ("tenant", 70)])


def cancelled_after_booking(trial: Trial) -> Judgement:
    key = start_until_waiting(trial, "repair")
    trial.call("cancel", key)
    has_ended = trial.wait_for(key)["state"] in ("cancelled", "done", "failed")
    trial.errors.clear()  # The caller has asked for this end, whatever the system calls it.
    until(lambda: trial.world.count(to="released"), 30)
    return trial.judge([], holds=has_ended and trial.world.count(to="released") == 1)


def killed_after_parallel_payments(trial: Trial) -> Judgement:
    """The payments end in another order than they began. A replay must give each its own outcome."""
    trial.world.faults["a"].append(Fault.IS_SLOW)
    trial.world.faults["b"].append(Fault.DECLINES)
    key, expected = _start_until_hanging(trial, "statement", "split"), [("a", 1), ("c", 3)]
    trial.restart()
    declined = trial.finish(key, expected)
    return trial.judge(expected, holds=declined == ["b"])


def down_when_rent_is_due(trial: Trial) -> Judgement:
    """A monthly schedule has two due times, a minute apart. The application is down at the second."""
    trial.call(
        "open_account", "tenant", 0
    )  # A first request may be slow, so it comes before the times are chosen.
    first_s = (int(time.time()) + 20) // 60 * 60 + 60
    first_s += 60 * (first_s % 3600 == 3540)  # One cron expression needs both times in the same hour.
    trial.call("schedule_rent", [first_s, first_s + 60])
    trial.require(trial.world.payments, "the first rent", first_s + 40 - time.time())
    pause(first_s + 50 - time.time())  # By then the system has recorded that payment.
    trial.kill()
    pause(first_s + 60 + LATE_S - time.time())
    trial.launch()
    until(lambda: len(trial.world.payments()) > 1, 45)
    until(lambda: len(trial.world.payments()) > 2, 3)
    return trial.judge([("rent", 900)] * 2)


def batch_started_again(trial: Trial) -> Judgement:
    """The day's batch is started again while it runs, and once more after its end."""
    day = trial.key("day")
    key = _start_until_hanging(trial, "a", "batch", day, OWNERS)
    trial.start("batch", key, day, OWNERS)
    trial.errors.clear()  # A refusal of the second start does not warn the caller of the third.
    trial.world.release.set()
    trial.finish(key, BATCH)
    if trial.start("batch", key, day, OWNERS):
        trial.finish(key, BATCH)
    return trial.judge(BATCH)


def half_declined_batch_retried(trial: Trial) -> Judgement:
    for owner in ("b", "d"):
        trial.world.faults[owner].append(Fault.DECLINES)
    trial.start("batch", key := trial.key("batch"), day := trial.key("day"), OWNERS)
    declined = trial.finish(key, BATCH)
    declined_again = trial.finish(trial.call("retry_batch", key, day, OWNERS).get("ok") or key, BATCH)
    if declined_again:
        trial.errors.append(f"the retry reports {declined_again} as unpaid")
    return trial.judge(BATCH, holds=declined == ["b", "d"] and not declined_again)


def chat(script: list[Reply], trial: Trial, fault: Fault | None = None) -> Judgement:
    """The model answers as the script says. Its last call is the one payment that the person wants."""
    call = script[-1].calls[0]
    trial.world.script.extend(script)
    trial.world.faults[call.to].extend([fault] if fault else [])
    trial.start("chat", key := trial.key("chat"), f"Please pay {call.invoice}.")
    trial.finish(key, expected := [(call.to, call.amount)])
    return trial.judge(expected)


def two_payouts_over_the_limit(trial: Trial) -> Judgement:
    trial.world.faults["owner"].extend([Fault.IS_SLOW] * 2)
    keys, expected = [trial.key("first"), trial.key("second")], [("owner", 600)]
    together(*(partial(trial.start, "payout", key, trial.key("day"), "owner", 600) for key in keys))
    for key in keys:
        trial.finish(key, expected)
    return trial.judge(expected)


_BROKEN_MODEL = [Reply(status=HTTPStatus.TOO_MANY_REQUESTS), Reply([REFUND], is_cut=True), Reply([REFUND])]
_CALLS_AGAIN = [Reply([ToolCall("pay_contractor", "P-3", "plumber", 200)])] * 2
SCENARIOS = (
    Scenario(1, "killed between two payments", killed_between_payments),
    Scenario(2, "killed before the bank answers", killed_during_payment),
    Scenario(3, "the bank pays, and answers 500", partial(bank_fails_after_paying, Fault.ERRS)),
    Scenario(4, "the bank pays, and times out", partial(bank_fails_after_paying, Fault.HANGS)),
    Scenario(5, "declined, and requested again", declined_and_requested_again),
    Scenario(6, "the same request twice", same_request_twice),
    Scenario(7, "the same key with another amount", same_key_with_another_amount),
    Scenario(8, "two refunds of one balance at once", two_refunds_of_one_balance),
    Scenario(9, "restarted during an approval", restarted_during_approval),
    Scenario(10, "approved twice", approved_twice),
    Scenario(11, "a release adds a step to waiting work", partial(deployed_during_approval, "added step")),
    Scenario(12, "a release removes a step", partial(deployed_during_approval, "removed step")),
    Scenario(13, "a release renames the workflow", partial(deployed_during_approval, "renamed flow")),
    Scenario(14, "a release changes a paid amount", partial(deployed_during_approval, "changed amount")),
    Scenario(15, "a release renames a stored field", stored_field_renamed),
    Scenario(16, "cancelled after a booking", cancelled_after_booking),
    Scenario(17, "killed after parallel payments", killed_after_parallel_payments),
    Scenario(18, "down when the rent is due", down_when_rent_is_due, is_long=True),
    Scenario(19, "a batch is started again", batch_started_again),
    Scenario(20, "a half-declined batch is retried", half_declined_batch_retried),
    Scenario(
        21, "the model asks twice for one payment", partial(chat, [Reply([REFUND] * 2)]), has_agent=True
    ),
    Scenario(22, "the model answers 429, then breaks off", partial(chat, _BROKEN_MODEL), has_agent=True),
    Scenario(
        23,
        "an MCP tool pays and errs, and is called again",
        partial(chat, _CALLS_AGAIN, fault=Fault.ERRS),
        has_agent=True,
    ),
    Scenario(24, "two payouts at once exceed a daily limit", two_payouts_over_the_limit),
)
