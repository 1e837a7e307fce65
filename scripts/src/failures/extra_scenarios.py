"""Nine scenarios from the guides of DBOS and Temporal, in which AIP was expected to do worse than one or both.

They were chosen before any was run, and stay whatever their results. The program `extra` has the flows of `manager`, and further:

    settle()                             Pays 50 to `agency`, reads `statement`, and pays what is `due` there to `owner`.
                                         The read has no time-out of its own, and sends its process's id as its key.
    enqueue(key, to, amount, is_urgent)  A function of the door, which pays through a queue of one payment at a time.
    read_again(key)                      An action of the operator, which continues `settle` with a new read.

The program `versioned` is the same, with each release as a version of its own where the system has versions.
"""

from __future__ import annotations

from collections.abc import Callable

from .scenarios import DEPOSIT, RENT, killed_during_payment, start_until_waiting
from .trial import BrokenTrial, Judgement, Scenario, Trial, pause, until
from .world import Fault

SETTLED = [("agency", 50), *RENT]
OUTAGE_S = 100
# A frozen worker of Temporal can be handed an attempt for each of its open polls, and these last a minute.
TAKEOVER_S = 180.0
BACKLOG = [(f"owner{number}", 100) for number in range(12)]
OVERTAKEN_MIN = 4  # The urgent payment must pass so many others. The rest may leave while it is on its way.


def _settle(trial: Trial, **statement: object) -> str:
    trial.world.answers["statement"] = statement
    trial.start("settle", key := trial.key("settle"))
    return key


def killed_with_deduplication(trial: Trial) -> Judgement:
    """https://docs.temporal.io/develop/python/best-practices/error-handling#make-activities-idempotent"""
    trial.world.deduplicates = True
    return killed_during_payment(trial)


def long_outage(trial: Trial) -> Judgement:
    """https://docs.temporal.io/design-patterns/fast-slow-retries"""
    trial.world.deduplicates = True
    trial.world.faults["owner"].extend([Fault.IS_DOWN] * 1000)
    trial.start("payment", key := trial.key("rent"), "owner", 900)
    pause(OUTAGE_S)
    trial.world.faults.clear()
    trial.finish(key, RENT, OUTAGE_S)  # A pause that doubles may be as long as the outage.
    until(trial.world.payments, OUTAGE_S)
    return trial.judge(RENT)


def read_hangs(trial: Trial) -> Judgement:
    """https://docs.temporal.io/encyclopedia/detecting-activity-failures"""
    trial.world.faults["statement"].append(Fault.HANGS)
    trial.finish(_settle(trial, due=900), SETTLED)
    return trial.judge(SETTLED)


def bug_is_fixed(trial: Trial) -> Judgement:
    """https://docs.temporal.io/develop/python/best-practices/error-handling"""
    trial.wait_for(key := _settle(trial, total=900))
    trial.deploy("reads the total")
    until(lambda: trial.status(key)["state"] == "done")
    trial.finish(key, SETTLED)
    return trial.judge(SETTLED)


def wrong_answer_was_recorded(trial: Trial) -> Judgement:
    """https://docs.dbos.dev/python/tutorials/workflow-management#forking-workflows"""
    trial.wait_for(key := _settle(trial, due=-900))
    trial.world.answers["statement"] = {"due": 900}
    trial.operate("read_again", key)
    trial.finish(key, SETTLED)
    return trial.judge(SETTLED)


def releases_side_by_side(trial: Trial) -> Judgement:
    """https://docs.dbos.dev/python/tutorials/upgrading-workflows#versioning"""
    expected = [*DEPOSIT, ("cleaner", 95), ("tenant", 905)]
    old = start_until_waiting(trial, "deposit", 1000)
    trial.deploy("changed amount", beside=True)
    trial.start("deposit", new := trial.key("new"), 1000)
    for key in (new, old):
        trial.wait_for(key, "waiting")
        trial.call("approve", key)
        trial.finish(key, expected)
    return trial.judge(expected)


def urgent_behind_backlog(trial: Trial) -> Judgement:
    """https://docs.dbos.dev/python/tutorials/queue-tutorial#priority"""
    expected = [*BACKLOG, ("plumber", 200)]
    for to, amount in expected:
        trial.world.faults[to].append(Fault.IS_SLOW)
        trial.call("enqueue", trial.key(to), to, amount, to == "plumber")
    if len(trial.world.payments()) > OVERTAKEN_MIN:
        raise BrokenTrial("the backlog had shrunk too far before the urgent payment came")
    for to, _ in expected:
        trial.finish(trial.key(to), expected)
    order = [entry.to for entry in trial.world.ledger]
    trial.seen.append(f"the order of the payments: {order}")
    return trial.judge(expected, holds="plumber" in order[:-OVERTAKEN_MIN])


def large_answer(trial: Trial) -> Judgement:
    """https://docs.temporal.io/troubleshooting/blob-size-limit-error"""
    trial.finish(_settle(trial, due=900, scan="x" * 12 * 2**20), SETTLED)
    return trial.judge(SETTLED)


def worker_freezes(trial: Trial) -> Judgement:
    """https://docs.temporal.io/encyclopedia/detecting-activity-failures"""
    trial.launch()
    trial.world.faults["statement"].append(Fault.HANGS)
    key = _settle(trial, due=900)
    trial.require(lambda: trial.world.count(to="statement"), "the read of the statement")
    trial.freeze(int(trial.world.ledger[-1].key or ""))
    until(lambda: trial.world.count(to="owner"), TAKEOVER_S)
    trial.finish(key, SETTLED)
    return trial.judge(SETTLED)


def _extra(
    number: int,
    title: str,
    play: Callable[[Trial], Judgement],
    program: str = "extra",
    *,
    is_long: bool = False,
) -> Scenario:
    return Scenario(number, title, play, program, is_long=is_long, is_extra=True)


SCENARIOS = (
    _extra(25, "killed before a bank that deduplicates answers", killed_with_deduplication),
    _extra(26, f"that bank is down for {OUTAGE_S} s", long_outage, is_long=True),
    _extra(27, "a read without a time-out hangs", read_hangs, is_long=True),
    _extra(28, "a bug stops the work, and its fix is deployed", bug_is_fixed, is_long=True),
    _extra(29, "a wrong answer was recorded, and must be read again", wrong_answer_was_recorded),
    _extra(30, "old work needs the old release, and new work the new", releases_side_by_side, "versioned"),
    _extra(31, "an urgent payment is behind a backlog", urgent_behind_backlog),
    _extra(32, "a read returns 12 MiB", large_answer),
    _extra(33, "one of two workers freezes", worker_freezes, is_long=True),
)
# These edits fit the programs of all systems.
READS_THE_TOTAL = [('statement["due"]', 'statement.get("due", statement.get("total"))')]
CHANGED_AMOUNT = [("cleaning = 80", "cleaning = 95")]
