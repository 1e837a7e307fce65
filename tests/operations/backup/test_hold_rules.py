"""The hold of restored messages, runs and firings, and the verdicts of a newer audit log (semantics H3, H7). All are pure."""

import random

import msgspec
import pytest

from aip.errors import ApprovalNeeded, to_record
from aip.messaging import Message, Messages, State, approvals, restored, timers
from aip.operations.backup.newer_log import NewerLog
from aip.orchestration import platform_ledger, schedules
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.parse import parse
from aip.runtime.guard.restore_record import Restore
from aip.runtime.journal.records import Record
from aip.runtime.new_message import Timer
from aip.runtime.waits import WaitRequest

DAY_S = 86_400.0
RESTORE = Restore(taken_at_s=100.0, restored_at_s=200.0, held_before_s=200.0)
CLERK = "clerk@000000000000/a"


class Broker(Messages):
    def keep(self, *written):
        for kind, payload in written:
            self.apply(Record(0, 0, kind, payload))

    def send(self, id, at=50.0, **fields):
        self.keep(*self.accept(message := Message(id, "client/ada", CLERK, "pay", b"\x80", at, **fields)))
        return message

    def restarted(self, now):
        (again := Broker()).restore(self.snapshot())
        again.keep(*restored.hold(again, RESTORE, now))
        return again


def test_held_message_pauses_its_deadlines_and_does_not_block_later_ones():
    broker = Broker()
    line = broker.send("m-1", within_s=70.0).line
    broker.send("m-2")
    broker.keep(broker.begin("m-2", 60.0))
    asked = WaitRequest(
        run="", digest="d" * 40, question="Pay?", approvers=("role:operator",), expires_s=50.0
    )
    error = to_record(ApprovalNeeded("ask", approval=msgspec.to_builtins(asked)))
    broker.keep(approvals.hold(broker, "m-2", error, broker.get("m-2")[1], 60.0))
    broker, late = broker.restarted(210.0).restarted(220.0), 30 * DAY_S
    assert (broker.next_due(), broker.head(line), broker.outdated(late)) == (None, None, [])
    broker.send("m-3", at=late)
    broker.keep(restored.release(broker, "m-1", late), restored.release(broker, "m-2", late))
    broker = broker.restarted(late)
    assert broker.head(line)[0].id == "m-3"
    assert (broker.get("m-1")[0].deadline, broker.next_due()) == (late + 20.0, (late + 10.0, "m-2"))
    assert broker.outdated(late + 1.0) == []


@pytest.mark.parametrize(("until_s", "due_at"), [(0.0, 110.0), (175.0, 230.0)])
def test_a_timer_that_repeats_skips_only_the_firings_that_the_original_has_had(until_s, due_at):
    broker = Broker()
    broker.send("m-1", timer=Timer("rent", every_s=60.0))
    broker = broker.restarted(210.0)
    broker.keep(restored.resolve(broker, "m-1", 300.0, until_s))
    assert broker.next_due() == (due_at, "m-1")


def test_an_agent_cancels_its_held_timer_by_its_key():
    broker = Broker()
    message = broker.send("m-1", timer=Timer("rent", after_s=600.0))
    broker = broker.restarted(210.0)
    cancels = msgspec.structs.replace(message, id="m-2", accepted_at=220.0, timer=Timer("rent", cancels=True))
    broker.keep(*timers.accept(broker, cancels)[1])
    assert (broker.get("m-1")[1].state, broker.get("m-1")[1].before) == (State.CANCELLED, b"")


PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: payment}
limits: {deadline: 100s}
agents: {clerk: {use: "agents:Clerk"}}
tasks: {pay: {agent: clerk, capability: pay}}
"""


@pytest.mark.parametrize(("decision", "is_sent"), [(msg.Release("ada"), True), (msg.Kill("ada"), False)])
def test_a_held_run_sends_nothing_and_keeps_the_time_that_it_had_left(decision, is_sent):
    plan, options = parse(PLAN.encode(), "plan.yaml"), {"load": lambda _: None, "rng": random.Random(0)}
    events = (
        RunMachine(plan, **options).accept("r-01jd5x0000abcdefgh", PLAN, b"\x80", "user:ada", 50.0).events
    )
    machine, step = RunMachine.recover(plan, events, DAY_S, restore=RESTORE, **options)
    refused = machine.handle_all([msg.Tick(), msg.Resume("ada")], DAY_S)
    assert (step.events, step.commands, refused.events, refused.commands) == ([], [], [], [])
    assert refused.refusals[-1].error.code == "work.restored"
    step = machine.handle(decision, DAY_S)
    assert any(isinstance(command, msg.Dispatch) for command in step.commands) is is_sent
    machine, _ = RunMachine.recover(plan, [*events, *step.events], DAY_S, restore=RESTORE, **options)
    assert (machine.is_restored, machine.run.has_ended) == (False, not is_sent)
    assert not is_sent or machine.run.deadline_at_s == DAY_S + 50.0


def test_the_missed_firings_of_a_schedule_are_held_and_later_ones_run():
    schedule = schedules.Schedule("rent", "0 * * * *", 0.0, catch_up=schedules.CatchUp.ALL)
    progress = schedules.restored(schedule, schedules.ScheduleState(100.0), 8_000.0)
    assert (progress.held, progress.owed) == ((3_600, 7_200), ())
    assert schedules.restored(schedule, progress, 8_000.0) == progress
    progress = schedules.hold_ended(schedules.decide(schedule, progress, 10_800.0), 7_200, is_released=True)
    assert (progress.held, progress.owed) == ((3_600,), (7_200, 10_800))


def test_spending_after_the_backup_counts_again_and_only_once():
    account = platform_ledger.plan_account("", "desk", "r-1", {"per_day.usd_micro": 100})
    original, copy = platform_ledger.PlatformLedger(), platform_ledger.PlatformLedger()
    hold = platform_ledger.Hold("cell+1", account, {"usd_micro": 80})
    for change in (hold, platform_ledger.Settle(hold.name, {"usd_micro": 70})):
        original.change(change, 1_000.0)
    log = NewerLog(0.0, True)
    log.fold([entry("budget.sums", "ledger", rows=original.take_grown())])
    for (ends_s, name), amount in [*log.sums.items()] * 2:
        copy.raise_to(ends_s, name, amount)
    assert copy.refusal(hold, 1_000.0).details["spent"] == 70
    assert original.take_grown() == []


def entry(kind, subject=CLERK, **detail):
    return {"at": 150.0, "kind": kind, "subject": subject, "detail": detail}


def states(*rows):
    return entry("message.states", rows=rows)


def effect(outcome, *work, **more):
    return entry(f"effect.{outcome}", effect="pay", key="pay:1", work=work, **more)


SENT, SENT_BY_RUN = (["m-2", "scheduled", cause, 140.0] for cause in ("m-1", "r-1"))
FIRING = "schedule/rent/T"
STARTED = entry("schedule.started", "rent", at="T", run="r-2")


@pytest.mark.parametrize(
    ("work", "entries", "action"),
    [
        ("m-1", [], "release"),
        ("m-1", [effect("done", "m-9")], "release"),
        ("m-1", [effect("begun", "m-1"), effect("failed", "m-1")], "release"),
        ("m-1", [effect("begun", "m-1"), effect("failed", "m-1", may_have_acted=True)], "hold"),
        ("m-1", [effect("begun", "m-1"), effect("done")], "hold"),
        ("m-1", [effect("begun", "m-2", "m-1")], "hold"),
        ("m-1", [entry("audit.gap")], "hold"),
        ("m-1", [effect("done", "m-1"), states(["m-1", "done"])], "resolve"),
        ("m-1", [states(["m-1", "cancelled"])], "resolve"),
        ("m-1", [states(["m-1", "failed"])], "hold"),
        ("m-1", [states(["m-1", "done"], SENT)], "release"),
        ("m-1", [states(SENT)], "release"),
        ("m-1", [states(["m-1", "cancelled"], SENT)], "hold"),
        ("m-1", [states(["m-1", "failed"], SENT)], "hold"),
        ("m-1", [states(["m-1", "done"], SENT), effect("done", "m-1")], "hold"),
        ("m-1", [states(["m-1", "done"], SENT), effect("begun", "m-2")], "hold"),
        ("m-1", [states(["m-1", "done"], SENT, ["m-3", "cancelled", "m-1", 141.0])], "hold"),
        ("m-1", [states(["m-1", "done"], ["m-2", "failed", "m-1", 140.0])], "hold"),
        ("m-1", [states(["m-1", "done"], SENT), entry("event.claimed", "m-8", work=["m-2"])], "hold"),
        ("m-1", [states(["m-1", "done"], SENT), entry("event.claimed", "m-2", work=["m-8"])], "hold"),
        ("r-1", [entry("run.ended", "r-1", state="succeeded"), states(SENT_BY_RUN)], "release"),
        ("r-1", [entry("run.ended", "r-1", state="killed"), states(SENT_BY_RUN)], "hold"),
        (
            "m-1",
            [states(["m-1", "done"], ["m-2", "done", "m-1", 140.0], ["m-3", "held", "m-2", 141.0])],
            "release",
        ),
        ("m-1", [states(["m-1", "done"], ["m-2", "done", "m-1", 140.0])], "resolve"),
        ("m-1", [states(["m-1", "done"], ["m-held", "scheduled", "m-1", 99.0])], "resolve"),
        ("m-1", [states(["m-2", "done", "m-1", 140.0])], "release"),
        ("m-1", [entry("event.claimed", "m-2", work=["m-1"]), states(["m-2", "done"])], "hold"),
        ("m-2", [entry("event.claimed", "m-2", work=["m-1"]), states(["m-2", "done"])], "hold"),
        (
            "m-2",
            [entry("event.claimed", "m-2", work=["m-1"]), states(["m-2", "done"], ["m-1", "done"])],
            "resolve",
        ),
        ("r-1", [entry("run.ended", "r-1")], "resolve"),
        ("r-1", [entry("run.ended", "r-1"), entry("run.retry", "r-1"), effect("begun", "r-1")], "hold"),
        ("r-1", [entry("run.cancel", "r-1")], "cancel"),
        ("r-1", [entry("run.pause", "r-1")], "hold"),
        (FIRING, [], "release"),
        (FIRING, [STARTED], "release"),
        (FIRING, [STARTED, entry("run.cancel", "r-2")], "hold"),
        (FIRING, [STARTED, effect("done", "r-2", FIRING)], "hold"),
        (FIRING, [STARTED, effect("done", "r-2", FIRING), entry("run.ended", "r-2")], "resolve"),
    ],
)
def test_the_log_releases_only_work_that_it_shows_as_untouched(work, entries, action):
    complete, partial = NewerLog(100.0, True), NewerLog(100.0, False)
    for log in (complete, partial):
        log.fold(entries)
    assert complete.verdict(work, {"m-held"}).action == action
    assert partial.verdict(work, {"m-held"}).action == action.replace("release", "hold")


def test_a_timer_that_repeats_goes_on_after_its_last_logged_firing():
    log = NewerLog(100.0, True)
    log.fold(
        [states(["m-2", "done", "m-1", 110.0], ["m-3", "done", "m-1", 140.0]), effect("done", "m-3", "m-1")]
    )
    verdict = log.verdict("m-1", repeats=True)
    assert (verdict.action, verdict.until_s) == ("resolve", 140.0)
