"""The alarms of a run, and the one timer behind them."""

from __future__ import annotations

from hypothesis import given, strategies as st
from run_kit import task

from aip.orchestration.machine.alarms import NO_UNIT, Alarms
from aip.orchestration.machine.run_tasks import TaskRun

TIMES = st.lists(st.tuples(st.integers(0, 20), st.integers(0, 3)), max_size=20)


@given(TIMES, TIMES)
def test_timer_fires_in_time_for_every_alarm_and_is_never_set_needlessly(
    first: list[tuple[int, int]], later: list[tuple[int, int]]
) -> None:
    order = [TaskRun(task(f"t{number}"), number) for number in range(4)]
    alarms, timer, found = Alarms(order), 99.0, []
    wanted = [(float(at_s), number) for at_s, number in first]
    for at_s, number in wanted:
        alarms.set(at_s, order[number])
        if (told := alarms.timer()) is not None:
            assert told < timer, "the shell has an earlier timer already"
            timer = told
    while timer < 99.0:
        now_s = timer
        found += [(now_s, one.number) for one, _ in alarms.due(now_s)]
        while later:  # While the machine handles what was due.
            wait_s, number = later.pop()
            wanted.append((now_s + wait_s, number))
            alarms.set(now_s + wait_s, order[number])
        alarms.rang()
        told = alarms.timer()
        timer = 99.0 if told is None else told
    assert sorted(found) == sorted(wanted)


def test_alarms_of_tasks_that_began_again_or_left_the_run_are_dropped() -> None:
    order = [TaskRun(task(name), number) for number, name in enumerate("abc")]
    alarms = Alarms(order)
    for one in order:
        alarms.set(5.0, one, 7)
    alarms.set(None, order[0])
    order[1].begin_generation()
    order.pop()
    assert list(alarms.due(4.9)) == []
    assert [(one.name, unit) for one, unit in alarms.due(5.0)] == [("a", 7)]
    alarms.set(6.0, order[1])
    assert [(one.name, unit) for one, unit in alarms.due(6.0)] == [("b", NO_UNIT)]
