"""Lays out a run's task graph as boxes and lines with coordinates. `graph.py` draws a plan as text instead.

    1. Fold.   In a run of `FOLDED_FROM` or more tasks, similar tasks share one box. Similar tasks make the same kind of
               call. They also either form a chain, or have similar neighbours (found by colour refinement).
    2. Layer.  Each box goes one column after the last of its dependencies.
    3. Order.  The boxes of a column are sorted by the mean row of their neighbours (Sugiyama, Tagawa and Toda, 1981).
    4. Place.  Each box goes as near to that mean row as it can without overlapping another (isotonic regression).

A position consists of a column `x` (an integer) and a row `y` (a float). A line has a point in each column that it crosses.
Lines from the same box share these points.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from itertools import pairwise
from typing import Any

from ..graph import Edges, drawn, levels, order
from ..machine.run_state import Run
from ..machine.run_tasks import COMPENSATION_SUFFIX, TaskRun
from ..plan import Role

FOLDED_FROM = 60  # From this many tasks on, similar tasks share a box, so that the graph fits a screen.
BOXES_MAX = 400  # A drawing with more boxes is unreadable.
POINTS_MAX = 20_000  # The maximum total number of points on all lines. Placing this many takes 0.2 s.
# The maximum number of rounds in which `_colours` splits groups of similar tasks. Each round compares neighbours one edge
# further away. Differences beyond this distance are ignored.
SPLITS_MAX = 20
SWEEPS = 8

Point = tuple[int, float]


def drawing(run: Run) -> dict[str, Any]:
    """Return the boxes for a run's tasks and the lines between them. Both are empty if the graph is too large."""
    tasks = [task for task in run.order if not _is_withdrawn(task)]
    needs = _needs(tasks)
    boxes = {name: [name] for name in needs}
    if len(needs) >= FOLDED_FROM:
        needs, boxes = fold(needs, {task.name: _kind(task) for task in tasks})
    if len(boxes) > BOXES_MAX or points_of(needs) > POINTS_MAX:
        return {"boxes": [], "lines": [], "tasks": len(tasks)}
    places, lines = layout(drawn(needs))
    number = {name: index for index, name in enumerate(boxes)}
    return {
        "boxes": [
            {"label": label(members), "tasks": members, "x": places[name][0], "y": places[name][1]}
            for name, members in boxes.items()
        ],
        "lines": [
            {"from": number[need], "to": number[name], "points": points}
            for (need, name), points in lines.items()
        ],
        "tasks": len(tasks),
    }


def _is_withdrawn(task: TaskRun) -> bool:
    return task.adder is not None and task not in task.adder.added


def _kind(task: TaskRun) -> Hashable:
    spec = task.spec
    return spec.agent, spec.capability, spec.role, spec.plan, spec.gate is not None


def _needs(tasks: Sequence[TaskRun]) -> dict[str, list[str]]:
    """Map each task's name to the names of its predecessors in the drawing.

    A task that was added at run time may have no dependencies. It is then drawn after the task that caused it.
    """
    ends = [task.name for task in tasks if task.spec.role is Role.WORK and not task.dependants]
    predecessors = {}
    for task in tasks:
        needs = [need.name for need in task.needs]
        if task.is_clean_up:
            needs = [task.cleans.task] if task.cleans else []
        elif not needs and task.spec.role is Role.UNDO:
            needs = [task.name.removesuffix(COMPENSATION_SUFFIX)]
        elif not needs and task.spec.role is Role.CLOSE:
            needs = ends
        elif not needs and task.adder is not None:
            needs = [task.adder.name]
        predecessors[task.name] = list(dict.fromkeys(needs))
    return predecessors


def label(names: Sequence[str]) -> str:
    """Return a common label for several task names: `fetch` for fetch_0, fetch_1 and so on."""
    if len(names) == 1:
        return names[0]
    first, last = min(names), max(names)  # The common prefix of these two is that of all the names.
    length = next((index for index, char in enumerate(first) if char != last[index : index + 1]), len(first))
    return first[:length].rstrip("_-.0123456789") or names[0]


# Folding -----------------------------------------------------------------------------------------------------------------


def fold(needs: Edges, kinds: Mapping[str, Hashable]) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """Group similar tasks. Each group is named after its first task.

    Return two dicts, both keyed by group name. The first lists each group's dependencies, and the second lists its tasks.
    """
    first, needs = _without_chains(needs, kinds)
    members: dict[str, list[str]] = defaultdict(list)
    for name, of in first.items():
        members[of].append(name)
    colour = _colours(needs, kinds)
    groups: dict[int, str] = {}
    for name in needs:
        groups.setdefault(colour[name], name)
    folded: dict[str, dict[str, None]] = {name: {} for name in groups.values()}
    boxes: dict[str, list[str]] = {name: [] for name in groups.values()}
    for name, wanted in needs.items():
        group = groups[colour[name]]
        folded[group] |= dict.fromkeys(groups[colour[need]] for need in wanted)
        boxes[group] += members[name]
    return {name: list(wanted) for name, wanted in folded.items()}, boxes


def _without_chains(
    needs: Edges, kinds: Mapping[str, Hashable]
) -> tuple[dict[str, str], dict[str, list[str]]]:
    """Collapse each chain of tasks with equal `kinds` into one node.

    Return (the first task of each task's chain, the dependencies between those first tasks).
    """
    dependants: dict[str, int] = defaultdict(int)
    for wanted in needs.values():
        for need in wanted:
            dependants[need] += 1
    first: dict[str, str] = {}
    shorter: dict[str, list[str]] = {}
    for name in order(needs):
        before = needs[name][0] if len(needs[name]) == 1 else ""
        if before and dependants[before] == 1 and kinds[before] == kinds[name]:
            first[name] = first[before]
        else:
            first[name] = name
            shorter[name] = list(dict.fromkeys(first[need] for need in needs[name]))
    return first, shorter


def _colours(needs: Edges, kinds: Mapping[str, Hashable]) -> dict[str, int]:
    """Return a colour (a number) for each task, by colour refinement.

    Tasks share a colour if they have the same kind and depth, and their neighbours have the same colours. Every edge leads to a
    greater depth, so the graph of colours has no cycle.
    """
    depth = levels(needs)
    after: dict[str, list[str]] = defaultdict(list)
    for name, wanted in needs.items():
        for need in wanted:
            after[need].append(name)
    colour = _numbered({name: (depth[name], kinds[name]) for name in needs})
    for _ in range(SPLITS_MAX):
        finer = _numbered(
            {
                name: (
                    colour[name],
                    frozenset(colour[need] for need in needs[name]),
                    frozenset(colour[later] for later in after[name]),
                )
                for name in needs
            }
        )
        if max(finer.values(), default=0) == max(colour.values(), default=0):
            break
        colour = finer
    return colour


def _numbered(colours: Mapping[str, Hashable]) -> dict[str, int]:
    numbers: dict[Hashable, int] = {}
    return {name: numbers.setdefault(colour, len(numbers)) for name, colour in colours.items()}


# Places ------------------------------------------------------------------------------------------------------------------


def points_of(needs: Edges) -> int:
    """Return the number of points needed to draw the graph: each edge has one point in every column that it touches."""
    column = levels(needs)
    return sum(column[name] - column[need] + 1 for name, wanted in needs.items() for need in wanted)


def layout(needs: Edges) -> tuple[dict[str, Point], dict[tuple[str, str], list[Point]]]:
    """Return the position of each node, and the points of each edge from start to end."""
    column: dict[Hashable, int] = dict(levels(needs).items())
    rows: dict[int, list[Hashable]] = defaultdict(list)
    for name in order(needs):
        rows[column[name]].append(name)
    chains: dict[tuple[str, str], list[Hashable]] = {}
    for name, wanted in needs.items():
        for need in wanted:
            crossed: list[Hashable] = [(need, at) for at in range(column[need] + 1, column[name])]
            for point in crossed:
                if point not in column:
                    column[point] = point[1]  # type: ignore[index]
                    rows[column[point]].append(point)
            chains[need, name] = [need, *crossed, name]
    row = _rows(rows, chains.values())
    top = min(row.values(), default=0.0)
    place = {node: (at, round(row[node] - top, 3)) for node, at in column.items()}
    return {name: place[name] for name in needs}, {
        edge: [place[node] for node in chain] for edge, chain in chains.items()
    }


def _rows(columns: Mapping[int, list[Hashable]], chains: Any) -> dict[Hashable, float]:
    """Return the row of each node, placed near its neighbours in `chains`, which lists the nodes along each edge.

    Also sorts each of `columns` by row, in place.
    """
    before: dict[Hashable, dict[Hashable, None]] = defaultdict(dict)
    after: dict[Hashable, dict[Hashable, None]] = defaultdict(dict)
    for chain in chains:
        for node, other in pairwise(chain):
            before[other][node] = after[node][other] = None
    row = {node: float(index) for members in columns.values() for index, node in enumerate(members)}
    forwards = sorted(columns)
    for sweep in range(SWEEPS):
        near, indices = (before, forwards) if sweep % 2 == 0 else (after, forwards[::-1])
        for at in indices:
            members = columns[at]
            wanted = {
                node: sum(row[other] for other in near[node]) / len(near[node]) if near[node] else row[node]
                for node in members
            }
            members.sort(key=wanted.__getitem__)
            row.update(zip(members, apart([wanted[node] for node in members]), strict=True))
    return row


def apart(wanted: Sequence[float]) -> list[float]:
    """Return the positions nearest to `wanted` (least squares) that keep their order and are at least 1 apart."""
    # Each run of adjacent positions that move together, as (sum of positions, count).
    blocks: list[tuple[float, int]] = []
    for index, place in enumerate(wanted):
        total, count = place - index, 1
        while blocks and blocks[-1][0] / blocks[-1][1] > total / count:
            last = blocks.pop()
            total, count = total + last[0], count + last[1]
        blocks.append((total, count))
    places: list[float] = []
    for total, count in blocks:
        places += [total / count + index for index in range(len(places), len(places) + count)]
    return places
