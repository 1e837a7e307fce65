"""The graph of a plan's tasks: order, cycles, critical path, ranks, and its drawings.

The nodes are task names, and the edges come from each task's `needs`. Nothing recurses, so even a chain of 20,000 tasks works.
graphlib orders tasks and finds cycles. networkx removes redundant edges from drawings (transitive reduction). Everything except
that reduction takes time linear in the number of tasks and edges.

A task's *weight* is its expected duration. *Slots* is the number of calls that can run at once.

    term            meaning
    upward rank     a task's weight, plus that of the heaviest chain of its dependants; higher ranks start first (HEFT:
                    Topcuoglu, Hariri and Wu, 2002, with no communication costs)
    critical path   the heaviest chain of tasks; no run can be shorter
    lower bound     max(critical path, total weight / slots); no schedule on that many slots can be shorter (Graham, 1969)
"""

from __future__ import annotations

import graphlib
from collections.abc import Iterable, Mapping, Sequence

from .plan import Plan, TaskSpec

# Above this many edges, redundant ones are drawn too, since transitive reduction takes O(tasks * edges) time.
DRAWN_EDGES_MAX = 2_000
INDENT_CHARS_MAX = 120  # Deeper tasks are not indented further.
Edges = Mapping[str, Sequence[str]]


def edges(plan: Plan) -> dict[str, tuple[str, ...]]:
    """Return the dependencies of each task."""
    return {name: task.needs for name, task in plan.tasks.items()}


def cycle(needs: Edges) -> list[str]:
    """Return one dependency cycle, such as [a, b, a] (each task depends on the one before it), or [] if there is none."""
    if _is_ordered(needs):
        return []
    sorter = graphlib.TopologicalSorter(needs)
    try:
        sorter.prepare()
    except graphlib.CycleError as error:
        return list(error.args[1])
    return []


def order(needs: Edges) -> list[str]:
    """Return the tasks in topological order, and otherwise in the order of the file."""
    return list(graphlib.TopologicalSorter(needs).static_order())


def first_ready(plan: Plan) -> list[str]:
    """Return the tasks that have no dependencies."""
    return [name for name, task in plan.tasks.items() if not task.needs]


def upward_ranks(plan: Plan, weights: Mapping[str, float] | None = None) -> dict[str, float]:
    """Return each task's rank: its weight (default 1) plus the weight of the heaviest path of tasks that wait for it."""
    return _ranks(edges(plan), weights or {})


def critical_path(plan: Plan, weights: Mapping[str, float] | None = None) -> tuple[list[str], float]:
    """Return the heaviest path, in execution order, and its weight."""
    needs = edges(plan)
    if not needs:
        return [], 0.0
    ranks = _ranks(needs, weights or {})
    below = _dependants(needs)
    name = max((name for name in needs if not needs[name]), key=ranks.__getitem__)
    path, length = [name], ranks[name]
    while below[name]:
        name = max(below[name], key=ranks.__getitem__)
        path.append(name)
    return path, length


def levels(needs: Edges) -> dict[str, int]:
    """Return each task's depth: the length of the longest chain of tasks that must end before it can start."""
    depths: dict[str, int] = {}
    for name in order(needs):
        depths[name] = 1 + max((depths[need] for need in needs[name]), default=-1)
    return depths


def as_text(plan: Plan) -> str:
    """Draw the plan as a text tree. Each task is below its deepest dependency, and `also after` names the others."""
    needs = drawn(edges(plan))
    level = levels(needs)
    children: dict[str | None, list[str]] = {}
    for name in needs:
        parent = max(needs[name], key=level.__getitem__, default=None)
        children.setdefault(parent, []).append(name)
    on_path = set(critical_path(plan)[0])
    lines = [f"{plan.name}: {len(plan.tasks)} tasks, * is the critical path"]
    stack = [(name, "", last) for name, last in _with_last(children.get(None, []))][::-1]
    while stack:
        name, indent, last = stack.pop()
        parent = max(needs[name], key=level.__getitem__, default=None)
        also = [need for need in needs[name] if need != parent]
        note = f"  (also after {', '.join(also)})" if also else ""
        mark = "*" if name in on_path else " "
        lines.append(f"{mark} {indent}{'└─ ' if last else '├─ '}{_label(plan.tasks[name])}{note}")
        below = indent + ("   " if last else "│  ") if len(indent) < INDENT_CHARS_MAX else indent
        stack.extend([(child, below, end) for child, end in _with_last(children.get(name, []))][::-1])
    return "\n".join(lines) + "\n"


def as_mermaid(plan: Plan) -> str:
    """Draw the plan as a Mermaid flowchart (mermaid.js.org), with the critical path in thick lines."""
    on_path = set(critical_path(plan)[0])
    lines = ["flowchart TD"]
    for name, task in plan.tasks.items():
        left, right = ("{{", "}}") if task.gate else ("[[", "]]") if task.for_each else ("[", "]")
        lines.append(f'  t_{name}{left}"{_label(task)}"{right}')
    for name, needs in drawn(edges(plan)).items():
        lines.extend(f"  t_{need} {'==>' if {need, name} <= on_path else '-->'} t_{name}" for need in needs)
    return "\n".join(lines) + "\n"


def as_dot(plan: Plan) -> str:
    """Draw the plan in the DOT language (graphviz.org), with the critical path in bold."""
    on_path = set(critical_path(plan)[0])
    lines = [f'digraph "{plan.name}" {{', "  rankdir=TB;", '  node [shape=box, fontname="sans-serif"];']
    for name, task in plan.tasks.items():
        shape = ", shape=diamond" if task.gate else ", peripheries=2" if task.for_each else ""
        lines.append(f'  "{name}" [label="{_label(task)}"{shape}];')
    for name, needs in drawn(edges(plan)).items():
        lines.extend(
            f'  "{need}" -> "{name}"{" [style=bold]" if {need, name} <= on_path else ""};' for need in needs
        )
    return "\n".join([*lines, "}"]) + "\n"


def _is_ordered(needs: Edges) -> bool:
    """Return whether each task is listed after all its dependencies. Most plans are, and so need no sorting."""
    seen: set[str] = set()
    for name, wanted in needs.items():
        if not seen.issuperset(wanted):
            return False
        seen.add(name)
    return True


def _ranks(needs: Edges, weights: Mapping[str, float]) -> dict[str, float]:
    ranks = dict.fromkeys(needs, 0.0)
    # Until a task is visited, its entry holds the highest rank among its dependants.
    for name in reversed(list(needs) if _is_ordered(needs) else order(needs)):
        rank = ranks[name] = ranks[name] + weights.get(name, 1.0)
        for need in needs[name]:
            if rank > ranks[need]:
                ranks[need] = rank
    return ranks


def _dependants(needs: Edges) -> dict[str, list[str]]:
    below: dict[str, list[str]] = {name: [] for name in needs}
    for name, wanted in needs.items():
        for need in wanted:
            below[need].append(name)
    return below


def drawn(needs: Edges) -> dict[str, list[str]]:
    """Return the edges to draw: the transitive reduction, or all edges if the graph is too large to reduce."""
    if sum(map(len, needs.values())) > DRAWN_EDGES_MAX:
        return {name: list(wanted) for name, wanted in needs.items()}
    import networkx  # Imported late because the import takes longer than checking a plan.

    graph: networkx.DiGraph[str] = networkx.DiGraph()
    graph.add_nodes_from(needs)
    graph.add_edges_from((need, name) for name, wanted in needs.items() for need in wanted)
    reduced = networkx.transitive_reduction(graph)
    return {name: [need for need in wanted if reduced.has_edge(need, name)] for name, wanted in needs.items()}


def _with_last(names: Iterable[str]) -> list[tuple[str, bool]]:
    listed = list(names)
    return [(name, index == len(listed) - 1) for index, name in enumerate(listed)]


def _label(task: TaskSpec) -> str:
    """Return a task's label. It contains only names, so it needs no escaping in any output format."""
    if task.gate is not None:
        return f"{task.name}: a person decides"
    action = task.capability if task.plan is None else "a run of a plan"
    actor = f" by {len(task.vote.voters)} voters" if task.vote else f" by {task.agent}" if task.agent else ""
    repeat = " for each item" if task.for_each else ""
    return f"{task.name}: {action}{actor}{repeat}"
