"""Timers and schedules follow one rule, and each planned time runs once, is dropped by choice, or is listed (Q27)."""

import random
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, strategies as st

from aip.errors import UsageError
from aip.messaging import Message, Messages, State, timers
from aip.messaging.wait_index import DroppedTimes
from aip.orchestration import schedules
from aip.orchestration.schedules import CatchUp, Overlap, Schedule, ScheduleState
from aip.runtime.journal.records import Record
from aip.runtime.new_message import Timer
from aip.runtime.planned_times import LOOK_BACK_MAX, with_dropped
from aip.runtime.stranded import Stranded
from aip.runtime.terms import timer_of

AGENT, HOUR_S = "lease@000000000000/ada", 3_600.0
START = datetime(2027, 1, 1, 0, 30, tzinfo=ZoneInfo("UTC")).timestamp()


class OfTimer:
    """An hourly timer whose messages end only when the test says so."""

    def __init__(self, **settings):
        self.messages, self.rng, self.started = Messages(), random.Random(1), []
        self.index = DroppedTimes(self.messages)
        self.set(START, **settings)

    def set(self, now, **settings):
        timer = Timer(**({"key": "rent", "cron": "0 * * * *", "timezone": "UTC"} | settings))
        message = Message(f"m-{now}", AGENT, AGENT, "collect", b"\x80", now, timer=timer)
        self.id, written = timers.accept(self.messages, message)
        self.write(written)

    def write(self, written):
        for record in written:
            self.messages.apply(Record(0, 0, *record))
        dropping = map(self.messages.get, self.messages.dropping)
        listed = [timers.stranded(timer, progress.dropped) for timer, progress in dropping]
        assert ([self.index.get(work.id) for work in listed], len(self.index)) == (listed, len(listed))
        firings = [message for message, _ in self.messages.listed() if not message.timer][::-1]
        self.started = [datetime.fromisoformat(message.planned).timestamp() for message in firings]

    def look(self, now):
        self.write(timers.go_off(self.messages, self.id, now, self.rng))

    def finish(self, now):
        for message, _ in list(self.messages.listed("accepted")):
            self.write([self.messages.begin(message.id, now)])
            self.write([self.messages.done(message.id, b"", now)])

    @property
    def progress(self):
        return self.messages.get(self.id)[1]


class OfSchedule:
    def __init__(self, **settings):
        values = {
            "overlap": Overlap(settings.get("overlap", "skip")),
            "catch_up": CatchUp(settings.get("catch_up", "one")),
        }
        self.schedule = Schedule("rent", "0 * * * *", START, chosen=tuple(settings), **values)
        self.progress, self.started = ScheduleState(START), []

    def look(self, now):
        self.progress = schedules.decide(self.schedule, self.progress, now)
        for at in schedules.startable(self.schedule, self.progress):
            self.progress = schedules.begun(self.progress, at, f"r-{at}")
            self.started.append(at)

    def finish(self, now):
        self.progress = schedules.ended(self.progress, self.progress.running)


def hour(number):
    return START + HOUR_S * (number - 0.5)


def hours(times):
    return [round((at - hour(0)) / HOUR_S) for at in times]


def listed(source):
    return hours(source.progress.dropped.times) if source.progress.dropped else []


@pytest.mark.parametrize("kind", [OfTimer, OfSchedule])
@pytest.mark.parametrize(
    ("settings", "started", "later", "dropped"),
    [
        ({}, [1], [1], [2, 3]),
        ({"overlap": "skip"}, [1], [1], []),
        ({"overlap": "queue"}, [1], [1, 2], []),
        ({"overlap": "allow"}, [1, 2, 3], [1, 2, 3], []),
    ],
)
def test_times_behind_unfinished_work(kind, settings, started, later, dropped):
    source = kind(**settings)
    for number in (1, 2, 3):
        source.look(hour(number))
    assert (hours(source.started), listed(source)) == (started, dropped)
    source.finish(hour(3.1))
    source.look(hour(3.1))
    assert hours(source.started) == later


@pytest.mark.parametrize("kind", [OfTimer, OfSchedule])
@pytest.mark.parametrize(
    ("settings", "started", "dropped"),
    [
        ({}, [12], list(range(1, 12))),
        ({"catch_up": "one"}, [12], []),
        ({"catch_up": "none"}, [], []),
        ({"catch_up": "all"}, list(range(3, 13)), [1, 2]),
    ],
)
def test_times_after_downtime(kind, settings, started, dropped):
    source = kind(**settings)
    for _ in range(12):
        source.look(hour(12.5))
        source.finish(hour(12.5))
    assert (hours(source.started), listed(source)) == (started, dropped)


@given(
    st.sampled_from([OfTimer, OfSchedule]),
    st.sampled_from([{}, {"overlap": "queue"}, {"overlap": "allow"}]),
    st.sampled_from([{}, {"catch_up": "all"}]),
    st.lists(st.tuples(st.sampled_from([0.25, 1, 1, 1, 2.5, 14]), st.booleans()), max_size=7),
)
def test_unless_its_author_chose_to_skip_each_time_runs_once_waits_or_is_listed(
    kind, overlap, catch_up, steps
):
    source, now = kind(**overlap, **catch_up), 0
    for pause, finishes in steps:
        now += pause
        if finishes:
            source.finish(hour(now))
        source.look(hour(now))
        accounted = hours(source.started) + hours(source.progress.owed) + listed(source)
        assert sorted(accounted) == list(range(1, int(now) + 1))


def test_a_timer_without_settings_skips_a_missed_time_behind_unfinished_work_as_before():
    timer = OfTimer()
    timer.look(hour(1))
    timer.look(hour(2.5))
    assert (hours(timer.started), timer.progress.owed, listed(timer)) == ([1], (), [2])


def test_a_row_names_each_cause_of_its_times():
    dropped = with_dropped(with_dropped(None, [1.0, 2.0], "downtime", 5.0), [6.0], "overlap", 6.0)
    text = Stranded("t-1", "dropped", "", "a timer", "overlap", 5.0, dropped=dropped).text()
    assert text.startswith("3 planned times")
    assert "the platform was down" in text
    assert "its earlier work had not ended" in text


def test_a_pause_lists_the_times_that_were_already_waiting():
    progress = schedules.paused(ScheduleState(180.0, owed=(120.0, 180.0)), 200.0)
    assert (progress.owed, progress.dropped.times, progress.dropped.cause) == ((), (120.0, 180.0), "paused")


def test_a_long_outage_is_marked_as_not_wholly_counted():
    timer = OfTimer()
    timer.look(hour(5_000))
    assert (hours(timer.started), timer.progress.due_at) == ([5_000], hour(5_001))
    text = timers.stranded(timer.messages.get(timer.id)[0], timer.progress.dropped).text()
    assert text.startswith(f"More than {LOOK_BACK_MAX - 1} planned times")
    assert f"Only the latest {LOOK_BACK_MAX - 1} can be continued" in text


def test_a_crash_between_a_message_and_its_timer_sends_no_second_one():
    timer = OfTimer()
    timer.write(timers.go_off(timer.messages, timer.id, hour(1), timer.rng)[:-1])
    timer.look(hour(2.5))
    assert (hours(timer.started), listed(timer)) == ([1], [2])


def test_a_time_that_a_full_queue_refuses_is_listed(monkeypatch):
    timer = OfTimer(overlap="skip", catch_up="none")
    monkeypatch.setattr("aip.messaging.message_limits.WAITING_MAX", 0)
    timer.look(hour(1))
    assert (listed(timer), timer.progress.dropped.cause) == ([1], "refused.queue_full")


def test_continued_times_run_once_and_a_timer_that_is_set_again_keeps_its_row():
    timer = OfTimer()
    timer.look(hour(3.5))
    row = timers.stranded(timer.messages.get(timer.id)[0], timer.progress.dropped)
    timer.set(hour(3.6), overlap="queue")
    assert list(timer.messages.dropping) == [timer.id]
    assert timers.stranded(timer.messages.get(timer.id)[0], timer.progress.dropped).id == row.id
    timer.write(timers.end_dropped(timer.messages, timer.id, "continue", hour(3.7), timer.rng)[1])
    assert (hours(timer.started), timer.progress.due_at, timer.messages.dropping) == ([3, 1, 2], hour(4), {})


def test_a_cancelled_timer_lists_the_times_that_it_still_owes():
    timer = OfTimer(overlap="queue")
    timer.look(hour(1))
    timer.look(hour(2))
    timer.write(timer.messages.cancel(timer.id, hour(2.1)))
    assert (timer.progress.state, listed(timer), timer.messages.owing) == (State.CANCELLED, [2], {})


@pytest.mark.parametrize(
    "how",
    [
        {"at": None, "cron": "0 0 1 * *", "timezone": "Europe/Zurich"},
        {"at": datetime(2027, 2, 1, tzinfo=ZoneInfo("Europe/Zurich"))},
        {"at": datetime(2027, 2, 1, tzinfo=timezone(timedelta(hours=1)))},
    ],
)
def test_the_planned_time_stays_in_its_month_also_in_a_retry(how):
    timer = OfTimer(**({"cron": "", "timezone": ""} | timer_of(after=None, every=None, key="rent", **how)))
    now = timer.progress.due_at + 30
    timer.write(timers.go_off(timer.messages, timer.id, now, timer.rng))
    ((message, _),) = timer.messages.listed("accepted")
    timer.write([timer.messages.begin(message.id, now)])
    timer.write([timer.messages.move(message.id, State.FAILED, now, error=None)])
    assert timer.messages.again(message.id, now + 9e6, timer.rng).planned == "2027-02-01T00:00:00+01:00"


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"overlap": "wait"}, "overlap: 'wait' is not a valid choice"),
        ({"catch_up": "True"}, "catch_up: 'True' is not a valid choice"),
        ({"cron": "", "timezone": "", "after_s": 5.0, "overlap": "queue"}, "only for a timer that repeats"),
    ],
)
def test_a_setting_that_cannot_be_obeyed_is_refused(settings, problem):
    with pytest.raises(UsageError, match=problem):
        OfTimer(**settings)
