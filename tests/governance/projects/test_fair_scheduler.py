"""Scarce slots between projects: shared by weight, without starvation, and counted once."""

from __future__ import annotations

from hypothesis import given, strategies as st

from aip.governance.projects import FairScheduler


def test_project_with_a_thousand_runs_does_not_delay_another_project() -> None:
    sharing = FairScheduler(10)
    for number in range(1_000):
        sharing.enqueue(f"flood-{number}", "flood", 5)
    assert sharing.start_next() == ["flood-0", "flood-1"]
    sharing.enqueue("small", "other", 5)
    sharing.ended("flood-0")
    assert sharing.start_next() == ["small"]


def test_where_there_is_room_for_one_run_projects_take_turns_by_weight() -> None:
    sharing, order = FairScheduler(1), []
    for number in range(8):
        sharing.enqueue(f"a-{number}", "a", 1, weight=2)
    sharing.start_next()
    for number in range(4):
        sharing.enqueue(f"b-{number}", "b", 1)
    running = "a-0"
    for _ in range(9):
        sharing.ended(running)
        (running,) = sharing.start_next()
        order.append(running[0])
    assert "".join(order) == "baabaabaa"


def test_contending_projects_get_slots_by_weight() -> None:
    sharing = FairScheduler(60)
    for number in range(100):
        for project, weight in (("one", 1), ("two", 2), ("three", 3)):
            sharing.enqueue(f"{project}-{number}", project, 1, weight)
    started = sharing.start_next()
    assert [sum(run.startswith(f"{name}-") for run in started) for name in ("one", "two", "three")] == [
        10,
        20,
        30,
    ]


def test_a_large_run_is_not_passed_by_small_ones_for_ever() -> None:
    sharing = FairScheduler(10)
    for number in range(5):
        sharing.enqueue(f"s-{number}", "small", 2)
    assert len(sharing.start_next()) == 5
    sharing.enqueue("large", "other", 9)
    sharing.enqueue("s-5", "small", 2)
    for number in range(5):
        assert sharing.start_next() == []
        sharing.ended(f"s-{number}")
    assert sharing.start_next() == ["large"]


def test_a_run_larger_than_the_platform_starts_alone() -> None:
    sharing = FairScheduler(10)
    sharing.enqueue("huge", "a", 50)
    sharing.enqueue("next", "b", 1)
    assert sharing.start_next() == ["huge"]
    assert sharing.short == {"next": 51}, "with so many slots in all it could start, too"
    sharing.ended("huge")
    assert sharing.start_next() == ["next"]


def test_a_cell_larger_than_every_node_holds_up_no_run_until_a_node_has_room_for_it() -> None:
    sharing = FairScheduler(4_000)
    sharing.node_slots = 2_000
    for run, density in (("earlier", 500), ("large", 5_000), ("later", 500)):
        sharing.enqueue(run, "a", density, pools={run: (1, density)})
    assert sharing.start_next() == ["earlier", "large", "later"]
    assert sharing.held == 1_000
    sharing.node_slots = 5_000
    assert sharing.held == 6_000


def test_cancelled_run_leaves_the_queue_and_a_recovered_run_holds_its_slots() -> None:
    sharing = FairScheduler(4)
    sharing.began("old", "a", 3)
    sharing.enqueue("old", "a", 3)
    sharing.enqueue("gone", "b", 2)
    sharing.enqueue("stays", "c", 1)
    assert sharing.start_next() == []
    sharing.ended("gone")
    assert sharing.start_next() == ["stays"]
    assert sharing.held == 4


acts = st.lists(
    st.one_of(
        st.tuples(st.just("came"), st.sampled_from("abc"), st.integers(0, 12)),
        st.tuples(st.just("ended"), st.just(""), st.integers(0, 40)),
    ),
    max_size=60,
)


@given(acts)
def test_capacity_is_never_exceeded_and_every_run_starts(script: list[tuple[str, str, int]]) -> None:
    sharing, slots, live, waiting = FairScheduler(10), {}, [], set()
    for number, (act, project, size) in enumerate(script):
        if act == "came":
            slots[f"{number}"] = size
            waiting.add(f"{number}")
            sharing.enqueue(f"{number}", project, size)
        elif live:
            sharing.ended(live.pop(size % len(live)))
        for run in sharing.start_next():
            waiting.remove(run)
            live.append(run)
        held = sum(slots[run] for run in live)
        assert held == sharing.held
        assert held <= 10 or held - max(slots[run] for run in live) == 0
    for _ in range(len(waiting) + len(live) + 1):
        if live:
            sharing.ended(live.pop(0))
        for run in sharing.start_next():
            waiting.remove(run)
            live.append(run)
    assert waiting == set()


def test_runs_of_the_same_code_share_cells_and_the_queue_reports_its_demand() -> None:
    sharing = FairScheduler(500)
    for number in range(300):
        sharing.enqueue(f"{number}", "a", 500, pools={"same": (2, 500)})
    sharing.enqueue("other", "b", 500, pools={"other": (1, 500)})
    sharing.enqueue("last", "b", 500, pools={"last": (1, 500)})
    assert len(sharing.start_next()) == 1, (
        "of the other project is the next turn, and it needs a cell of its own"
    )
    assert sharing.short == {"other": 1_000}
    assert sharing.short_within(1_000) == 1_000
    assert sharing.short_within(2_000) == 2_000, (
        "300 runs of two agents fill two cells, beside those of the others"
    )
    sharing.capacity = 1_000
    assert sharing.start_next()[:2] == ["other", "1"]
