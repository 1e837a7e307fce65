"""The drawing of a run's graph: what is alike becomes one box, and no boxes cover each other."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given, strategies as st
from run_kit import World, plan, task

from aip.orchestration.views import drawing
from aip.orchestration.views.drawing import BOXES_MAX, FOLDED_FROM, apart, fold, label, layout


@st.composite
def graphs(draw: st.DrawFn) -> dict[str, list[str]]:
    count = draw(st.integers(1, 40))
    needs = [
        draw(st.lists(st.integers(0, n - 1), unique=True, max_size=4)) if n else [] for n in range(count)
    ]
    return {f"t{n}": [f"t{need}" for need in wanted] for n, wanted in enumerate(needs)}


@given(needs=graphs())
def test_layout_separates_boxes_and_connects_edges(needs: dict[str, list[str]]) -> None:
    places, lines = layout(needs)
    rows: dict[int, list[float]] = {}
    for x, y in places.values():
        rows.setdefault(x, []).append(y)
    for column in rows.values():
        assert all(other - one > 0.99 for one, other in pairwise(sorted(column)))
    assert lines.keys() == {(need, name) for name, wanted in needs.items() for need in wanted}
    for (need, name), points in lines.items():
        assert (points[0], points[-1]) == (places[need], places[name])
        assert [x for x, _ in points] == list(range(places[need][0], places[name][0] + 1))


@given(needs=graphs(), kinds=st.integers(1, 3))
def test_folding_keeps_every_task_and_every_dependency(needs: dict[str, list[str]], kinds: int) -> None:
    kind = {name: int(name[1:]) % kinds for name in needs}
    folded, boxes = fold(needs, kind)
    box = {name: one for one, members in boxes.items() for name in members}
    assert box.keys() == needs.keys()
    assert all(len({kind[name] for name in members}) == 1 for members in boxes.values())
    for name, wanted in needs.items():
        assert {box[need] for need in wanted} <= {box[name], *folded[box[name]]}
    layout(folded)  # It has no cycle.


@given(wanted=st.lists(st.floats(-50, 50), max_size=20))
def test_places_keep_their_order_and_distance(wanted: list[float]) -> None:
    found = apart(sorted(wanted))
    assert all(other - one > 0.99 for one, other in pairwise(found))
    assert sum(found) == pytest.approx(sum(wanted))  # Moved as little to one side as to the other.


def test_a_thousand_tasks_that_do_the_same_are_a_few_boxes() -> None:
    shards = 333
    needs: dict[str, list[str]] = {"list": []}
    for n in range(shards):
        needs |= {f"fetch_{n}": ["list"], f"read_{n}": [f"fetch_{n}"], f"check_{n}": [f"read_{n}"]}
    needs["rank"] = [f"check_{n}" for n in range(shards)]
    folded, boxes = fold(needs, {name: name.partition("_")[0] for name in needs})
    assert [(label(members), len(members)) for members in boxes.values()] == [
        ("list", 1),
        ("fetch", shards),
        ("read", shards),
        ("check", shards),
        ("rank", 1),
    ]
    assert folded["rank"] == ["check_0"]


def test_a_chain_of_equal_tasks_is_one_box() -> None:
    needs = {f"step-{n}": [f"step-{n - 1}"] if n else [] for n in range(1_000)}
    assert [len(members) for members in fold(needs, dict.fromkeys(needs, "step"))[1].values()] == [1_000]


def test_drawing_folds_from_sixty_tasks_and_is_omitted_above_the_box_limit() -> None:
    def drawn(count: int, *, alike: bool) -> int:
        tasks = [task(f"t{n}", capability="work" if alike else f"work{n}") for n in range(count)]
        found = drawing.drawing(World(plan(*tasks), start=False).machine.run)
        assert found["tasks"] == count
        return len(found["boxes"])

    assert drawn(FOLDED_FROM - 1, alike=True) == FOLDED_FROM - 1
    assert drawn(FOLDED_FROM, alike=True) == 1
    assert drawn(BOXES_MAX + 1, alike=False) == 0
