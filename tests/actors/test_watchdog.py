"""The watchdog tells an agent that holds the loop from a loop that is merely busy."""

from __future__ import annotations

from aip.actors.cell.watchdog import Hold


def test_who_is_found_on_a_silent_loop_has_held_it_since_the_last_beat() -> None:
    hold = Hold()
    assert [hold.seen("x/1", now, 10.0) for now in (10.5, 11.0, 40.0)] == [0.5, 1.0, 30.0]


def test_of_many_short_turns_none_is_blamed() -> None:
    hold = Hold()
    assert max(hold.seen(f"x/{number}", 10.5 + number / 10, 10.0) for number in range(400)) == 0.5


def test_a_loop_that_came_round_begins_anew() -> None:
    hold = Hold()
    hold.seen("x/1", 40.0, 10.0)
    hold.let_go()
    assert hold.seen("x/1", 50.5, 50.0) == 0.5
