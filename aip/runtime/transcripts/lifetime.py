"""Computes how long users can view a transcript, and how long it stays on disk. It does no I/O.

The plan's setting `transcripts` is the retention period: `off`, or a number of seconds. Messages carry it in the label
`aip.transcripts`. The period starts at the transcript's last entry. These minimums apply, depending on the state of the work:

    state         shown at least   on disk at least   reason
    waiting       367 days         367 days           the work may sleep that long
    running       a day            a day              its attempt may have died
    interrupted   -                a day              its message may be sent again
    failed        -                a day
    succeeded     -                5 minutes          its caller may have died before it got the answer

A task's transcript also stays on disk until its run ends, and a run may be paused indefinitely. No transcript is removed while
open work needs it (`needed_as`), be that a dead letter, an abandoned call or a failed run that awaits a decision.
When a run ends, its unfinished work ends too. In a service, such work leaves a tombstone record, which keeps the service's next
run from starting the work again.
"""

from __future__ import annotations

import math

import msgspec

from ...base.ids import CALLER, CLIENT_CALL, person_name
from ...errors import Refused
from .step_log import Log
from .transcript import REHEARSAL, Work, work_id

LABEL = "aip.transcripts"
# The broker adds this label when it resends a durable message. The value is the time when the first delivery was due.
FIRST_DUE = "aip.first_due"
# A service adds this label to a twin's message or a clean-up from before its run, and to the retry of cancelled work. The agent
# may only continue that work.
ONLY_CONTINUE = ("aip:continue", "1")
# The label names under which a rehearsal's result stores the id of the original transcript, and the id of the original run.
ORIGINAL, ORIGINAL_RUN = "aip.original", "aip.original_run"
OFF = "off"
MINUTE_S, HOUR_S, DAY_S = 60, 3_600, 86_400
KEEP_S = 30 * DAY_S
KEEP_S_MAX = 3_660 * DAY_S
WAITING_S = 367 * DAY_S  # The longest allowed sleep, plus a day to wake up.
UNFINISHED_S = DAY_S
ANSWERED_S = 5 * MINUTE_S


class ServiceEnded(Refused):
    """The service in which this work began has ended. A later run of the service does not go on with it.

    Its recorded steps belong to the ended run, so rerunning the work could repeat its effects.
    """

    code = "refused.service_ended"
    default_hint = (
        "see what it has done (`aip audit query --kind effect`), and send the rest as new work, "
        "after releasing a business key that this work holds; "
        "`aip submit --update` changes a service without ending it"
    )


def keep_s(work: Work) -> int:
    label = work.labels.get(LABEL, "")
    if label == OFF:
        return 0
    return min(int(label), KEEP_S_MAX) if label.isdecimal() and len(label) < 20 else KEEP_S


def shown_until_s(log: Log) -> float:
    at_least_s = {"waiting": WAITING_S, "running": UNFINISHED_S}.get(log.state, 0)
    return log.touched_s + max(keep_s(log.work), at_least_s)


def has_ended(log: Log) -> bool:
    return log.state not in ("running", "waiting")


def is_shown(log: Log, now: float) -> bool:
    is_off = has_ended(log) and not keep_s(log.work)  # With `transcripts: off`, hide ended work on any clock.
    return not log.is_erased and not is_off and now < shown_until_s(log)


def due_s(log: Log, now: float) -> int:
    """Return the time at which a sweep removes the transcript.

    The time is rounded up, so that many transcripts are removed together.

    If that time has already passed for a task, a durable message or an abandoned call, the result is a day after `now`.
    """
    until_s = max(
        shown_until_s(log), log.touched_s + (ANSWERED_S if log.state == "succeeded" else UNFINISHED_S)
    )
    if until_s <= now and (is_of_task(log.work) or "message" in log.work.labels or log.state != "succeeded"):
        until_s = now + DAY_S
    left_s = until_s - now
    step_s = MINUTE_S if left_s <= HOUR_S else HOUR_S if left_s <= 2 * DAY_S else DAY_S
    return math.ceil(until_s / step_s) * step_s


def needed_as(log: Log) -> tuple[str, ...]:
    """Return the names under which open work refers to a transcript: its id, and the message, call or run that has led to it.

    A run has the results of its finished tasks, and so needs only the steps of the others.
    """
    work = log.work
    is_of_run = log.state != "succeeded" and (is_of_task(work) or CALLER in work.labels)
    roots = work.labels.get("message", ""), work.labels.get(CLIENT_CALL, "").partition(" ")[2]
    return work.id, *roots, work.run if is_of_run else ""


def outlasts_its_run(work: Work) -> bool:
    """Return whether the plan's `transcripts` setting keeps this transcript after its run is removed. Never for a rehearsal."""
    return LABEL in work.labels and work.capability != REHEARSAL


def is_of_task(work: Work) -> bool:
    return bool(work.run) and "attempt" in work.labels


def is_in_run(work: Work) -> bool:
    """Return whether the agent `work.agent` belongs to the run `work.run`, and so stops when that run ends."""
    return bool(work.run) and work.agent.partition("/")[2].startswith(f"{work.run}.")


def awaits_its_run(log: Log, now: float) -> bool:
    """Return whether the end of the work's run will shorten the life of the transcript `log`."""
    if has_ended(log) and is_shown(log, now):
        return False
    return is_in_run(log.work) or (is_of_task(log.work) and log.state != "running")


def after_its_run(log: Log, now: float, may_go_on: bool = False) -> Log | None:
    """Return `log` updated for the end of its run, or None if the transcript should then be removed.

    Unfinished work that ends with the run gets the state "interrupted". `may_go_on` says that a person may continue the run.
    """
    if not awaits_its_run(log, now):
        return log
    ended = log if has_ended(log) else msgspec.structs.replace(log, state="interrupted", touched_s=now)
    return ended if is_shown(ended, now) or (may_go_on and log.work.run in needed_as(ended)) else None


def tombstone_id(work: Work) -> str:
    """Return the id of the tombstone for `work`, or "" unless `work` belongs to a service.

    A tombstone is a record that stops a later run of the service from restarting unfinished work.
    """
    if is_of_task(work) or not is_in_run(work):
        return ""
    agent = work.agent.partition("/")[2].removeprefix(work.run)
    return work_id("ended", work.tenant, work.person, agent, work.capability, work.idempotency_key)


def tombstone(work: Work, now: float) -> Log:
    return erased(Log(msgspec.structs.replace(work, id=tombstone_id(work)), state="waiting"), now)


def is_of_person(work: Work, person: str, tenant: str | None) -> bool:
    """Return whether the work belongs to this person.

    With a `tenant` (a project), the name must match exactly in that project. Otherwise names are normalised as in the audit
    log, and match in all projects.
    """
    if tenant is None:
        return bool(work.person) and person_name(work.person) == person_name(person)
    return bool(work.person) and (work.person, work.tenant) == (person, tenant)


def erased(log: Log, now: float) -> Log:
    """Return a stub without personal data, to store in place of the erased `log`.

    The stub is kept as long as the work's message could be resent.
    """
    nameless = Work(id=log.work.id, agent="", capability="", labels={LABEL: OFF})
    return Log(nameless, state=log.state, touched_s=now, is_erased=True)
