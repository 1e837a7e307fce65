"""Draws a run on a terminal, from a `RunView` and the current time.

`RunScreen` reads the terminal's width, height and character set for each frame, so it adapts when the window is resized. A
frame is one rich renderable of limited height, which is replaced in place without scrolling or flicker.

    market-report  r-01jd…                         running  0:42  3/7 tasks
      ✓ find            4.2 s  researcher
    * ● read             38 s  ███████████░░░░░ 41/60, 2 failed   reading page 3
      · draft
    tokens ███░░░░░░░ 120,000 of 500,000

`*` marks the critical path: the chain of tasks that has taken longest so far. If there are more tasks than lines, the failed,
waiting and running ones are shown, and the others are counted.
"""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from rich.cells import cell_len, set_cell_size
from rich.console import Console, ConsoleOptions, RenderResult
from rich.text import Text

from ..framework import text
from .view import BudgetView, GateView, RunView, TaskView

LINES_MAX = 200  # The height of a frame that is printed once and so may scroll.
BAR_CELLS = 16
NAME_CELLS_MAX = 28
GATES_SHOWN_MAX = 2
BUDGETS_SHOWN_MAX = 3
TASKS_SHOWN_MIN = 3  # At least this many tasks are shown, even in a short terminal window.
# Screen lines reserved for the title, the count of hidden tasks, pending approvals, budgets and the cursor.
MARGIN_LINES = 8
STATES_WITH_REASON = ("paused", "held", "cancelled", "killed")

STATE_STYLES = {
    "pending": "dim",
    "ready": "",
    "accepted": "",
    "running": "cyan",
    "compensating": "magenta",
    "closing": "cyan",
    "waiting": "yellow",
    "paused": "yellow",
    "held": "yellow",
    "serving": "green",
    "succeeded": "green",
    "failed": "red",
    "killed": "red",
    "cancelled": "magenta",
    "skipped": "dim",
}
MARKS = {
    "pending": ("·", "."),
    "ready": ("○", "o"),
    "running": ("●", ">"),
    "waiting": ("?", "?"),
    "succeeded": ("✓", "+"),
    "failed": ("✗", "x"),
    "skipped": ("–", "-"),
    "cancelled": ("⊘", "/"),
}
_URGENCY = ("failed", "waiting", "running", "ready", "cancelled", "succeeded", "skipped", "pending")


@dataclass(frozen=True, slots=True)
class RunScreen:
    """A rich renderable that draws one frame of a run's progress."""

    view: RunView
    now_s: float
    height: int | None = None  # None means the terminal's height.

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        height = self.height or options.height or console.height
        for line in frame(self.view, self.now_s, options.max_width, height, options.ascii_only):
            line.rstrip()
            line.truncate(options.max_width, overflow="crop" if options.ascii_only else "ellipsis")
            yield line


def frame(view: RunView, now_s: float, width: int, height: int, ascii_only: bool) -> Iterator[Text]:
    """Yield the lines of one frame, not yet truncated to the terminal's width."""
    visible = select_tasks(view.tasks, max(height - MARGIN_LINES, TASKS_SHOWN_MIN))
    name_cells = min(
        max((cell_len(task.name) for task in visible), default=1), NAME_CELLS_MAX, max(width // 3, 8)
    )
    yield title(view, now_s)
    for task in visible:
        yield task_line(task, now_s, name_cells, ascii_only)
    if len(visible) < len(view.tasks):
        yield other_tasks(view.tasks, visible)
    for gate in view.gates[:GATES_SHOWN_MAX]:
        yield gate_line(view.run_id, gate, ascii_only)
    for budget in view.budget[:BUDGETS_SHOWN_MAX]:
        yield budget_line(budget, ascii_only)
    for line in view.waiting:
        yield Text(text.line(line))
    yield from map(Text, textwrap.wrap(text.block(view.slots), max(width, 1)))
    cleans_up = any(".clean-up" in task.name and not task.terminal for task in view.tasks)
    if view.reason and (cleans_up or (view.state in STATES_WITH_REASON and not view.gates)):
        yield Text(text.line(view.reason), STATE_STYLES[view.state])


def title(view: RunView, now_s: float) -> Text:
    ended = sum(task.terminal for task in view.tasks)
    line = Text()
    line.append(text.line(view.plan, NAME_CELLS_MAX), "bold").append(f"  {text.line(view.run_id)}  ", "dim")
    line.append(text.line(view.state), STATE_STYLES.get(view.state, ""))
    line.append(f"  {text.duration(view.elapsed_s(now_s))}  {ended}/{len(view.tasks)} tasks")
    return line


def select_tasks(tasks: tuple[TaskView, ...], lines_max: int) -> list[TaskView]:
    """Return the tasks to show, in the plan's order: all of them if they fit, otherwise the most urgent."""
    if len(tasks) <= lines_max:
        return list(tasks)
    urgency = {state: index for index, state in enumerate(_URGENCY)}
    # A task whose items wait for people comes first, or its own gates would push its progress off the screen.
    ranks = [0 if task.asking else urgency.get(task.state, len(_URGENCY)) for task in tasks]
    ranked = sorted(range(len(tasks)), key=lambda i: (ranks[i], -(tasks[i].finished_at_s or 0.0), i))
    return [tasks[index] for index in sorted(ranked[:lines_max])]


def task_line(task: TaskView, now_s: float, name_cells: int, ascii_only: bool) -> Text:
    style = STATE_STYLES.get(task.state, "")
    mark = MARKS.get(task.state, ("?", "?"))[ascii_only]
    took = text.duration(task.took_s(now_s)) if task.state != "skipped" else ""
    name = set_cell_size(text.line(task.name), name_cells)
    line = Text().append(f"{'*' if task.critical else ' '} {mark} ", style)
    line.append(name, "bold" if task.state == "running" else "")
    return line.append(f"{took:>9}  ", "dim").append_text(task_details(task, now_s, ascii_only))


def task_details(task: TaskView, now_s: float, ascii_only: bool) -> Text:
    """Return the text to the right of a task's name: its progress, its error, or its agent."""
    line = Text()
    if task.total is not None:
        line.append_text(bar(task.done, task.failed, task.total, ascii_only)).append(
            f" {task.done}/{task.total}"
        )
        if task.failed:
            line.append(f", {task.failed} failed", "red")
        line.append(f"{task.outlook(now_s)}  ")
    elif task.fraction is not None and not task.terminal:
        percent = round(min(max(task.fraction, 0.0), 1.0) * 100)
        line.append_text(bar(percent, 0, 100, ascii_only)).append(f" {percent}%  ")
    if task.error and task.state != "succeeded":
        line.append(text.line(task.error.get("message", "")), STATE_STYLES.get(task.state, "red"))
    elif task.text:
        line.append(text.line(task.text), "dim" if task.state == "skipped" else "")
    elif task.state in ("running", "succeeded") and task.total is None:
        line.append(text.line(task.agent), "dim")
    if task.state == "running" and task.total is None and task.attempts > 1:
        line.append(f"  attempt {task.attempts}", "yellow")
    return line


def bar(done: int, failed: int, total: int, ascii_only: bool, cells: int = BAR_CELLS) -> Text:
    """Draw a progress bar. Failures take at least one character, so that they are always visible."""
    full, empty = ("#", ".") if ascii_only else ("█", "░")
    whole = max(total, 1)
    bad = min(max(round(cells * failed / whole), 1 if failed else 0), cells)
    good = cells if not total else min(cells * done // whole, cells - bad)
    line = Text().append(full * good, "green")
    line.append(("!" if ascii_only else full) * bad, "red")
    return line.append(empty * (cells - good - bad), "dim")


def other_tasks(tasks: tuple[TaskView, ...], shown: list[TaskView]) -> Text:
    names = {task.name for task in shown}
    counts = Counter(task.state for task in tasks if task.name not in names)
    by_state = ", ".join(f"{counts[state]} {state}" for state in _URGENCY if counts[state])
    return Text(f"    and {sum(counts.values())} more: {by_state}", "dim")


def gate_line(run_id: str, gate: GateView, ascii_only: bool) -> Text:
    line = Text()
    line.append(text.line(gate.question), "yellow")
    return line.append(f"  {'->' if ascii_only else '→'} {text.line(gate.command(run_id))}", "bold")


def budget_line(budget: BudgetView, ascii_only: bool) -> Text:
    name = text.unit_name(budget.unit)
    spent = text.amount(budget.unit, budget.spent)
    if "." in budget.unit:  # A scoped limit, such as per person or day, does not apply to the run's total.
        return Text(f"{name} at most {text.amount(budget.unit, budget.limit or 0)}", "dim")
    if budget.limit is None:
        return Text(f"{name} {spent} spent")
    line = Text(f"{name} ")
    line.append_text(bar(min(budget.spent, budget.limit), 0, budget.limit, ascii_only, cells=10))
    line.append(
        f" {spent} of {text.amount(budget.unit, budget.limit)}",
        "red" if budget.spent >= budget.limit else "",
    )
    if budget.reserved:
        line.append(f", {text.amount(budget.unit, budget.reserved)} reserved", "dim")
    return line
