"""`aip plan diff A B`: compares two plans, and lists the tasks that would run again."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import NotFound
from ..framework import text
from ..framework.arguments import YAML_ENDINGS, find_run
from ..framework.command import Command
from ..framework.exit_code import ExitCode
from ..framework.output import show_value
from ..framework.session import Session
from .check import parse_file

if TYPE_CHECKING:
    from ...client.interface import TaskReader
    from ...orchestration.plan import Plan
    from ...orchestration.planner import Difference

TASKS_SHOWN_MAX = 20  # The maximum number of tasks shown as text. `-o json` lists all tasks.


@dataclass(frozen=True, slots=True)
class Side:
    """One of the two compared plans. If it comes from a run, this also holds the run id and the tasks that succeeded."""

    plan: Plan
    run: str | None = None
    finished: frozenset[str] = frozenset()


@click.command(
    "diff",
    cls=Command,
    examples="""
    aip plan diff plan.yaml plan-new.yaml
    aip plan diff last plan.yaml
    aip plan diff r-01jd plan.yaml -o json
    """,
)
@click.argument("first", metavar="A")
@click.argument("second", metavar="B")
def diff(session: Session, first: str, second: str) -> None:
    """Compare two plans, A and B. Each is a plan file, or a run whose plan is used.

    If A is a run, the command also lists which tasks of B could not reuse A's results. Exit code 0 if the plans are equivalent,
    otherwise 1.
    """
    from ...orchestration.planner import difference, runs_again
    from ...orchestration.planner.difference import as_json

    left, right = read_side(session, first), read_side(session, second)
    changes = difference(left.plan, right.plan)
    again = runs_again(left.plan, right.plan, left.finished) if left.run else None
    result: dict[str, Any] = {"a": first, "b": second, **as_json(changes)}
    if again is not None:
        result |= {"run": left.run, "runs_again": list(again), "kept": len(right.plan.tasks) - len(again)}

    def render() -> None:
        for line in difference_lines(changes):
            session.write(text.line(line))
        if again is not None:
            session.write(text.line(_again_line(left, right, again)))

    show_value(session, result, render)
    click.get_current_context().exit(ExitCode.FAILED if changes else ExitCode.OK)


def read_side(session: Session, typed: str) -> Side:
    """Read a plan from a file if `typed` is or looks like a path, and otherwise from the run that it names."""
    path = Path(typed)
    if path.suffix in YAML_ENDINGS or "/" in typed or path.is_file():
        return Side(parse_file(path))
    runs = session.client.stored_runs(session.home)
    run = find_run(typed, runs)
    tasks = runs.run(run).get("tasks") or {}
    finished = frozenset(name for name, task in tasks.items() if task["state"] == "succeeded")
    return Side(plan_of_run(runs, run), run, finished)


def plan_of_run(known: TaskReader, run: str) -> Plan:
    """Return the plan stored in a run's journal. For a service, return the plan of its latest update."""
    from ...migrations.plans import stored_plan

    plan = None
    for event in known.events(run):
        if event["event"] in ("run_accepted", "service_updated"):
            plan = stored_plan(str(event["plan_source"]).encode(), f"{run}/plan.yaml")
            if not plan.serves:
                break
    if plan is None:
        raise NotFound(f"run {run} has not started yet", hint="wait until it has been accepted")
    return plan


def difference_lines(found: Difference) -> Iterator[str]:
    """Yield one line per change: `+` only in B, `-` only in A, `~` different in A and B."""
    if not found:
        yield "the plans are equivalent"
    for noun in ("task", "agent", "input", "output"):
        changes = getattr(found, f"{noun}s")
        yield from (f"+ {noun} {name}" for name in changes.added)
        yield from (f"- {noun} {name}" for name in changes.removed)
        yield from (f"~ {noun} {name}: {', '.join(keys)}" for name, keys in changes.changed.items())
    yield from (f"+ edge {need} → {name}" for need, name in found.edges_added)
    yield from (f"- edge {need} → {name}" for need, name in found.edges_removed)
    yield from (f"~ {key}" for key in found.settings)


def _again_line(left: Side, right: Side, again: tuple[str, ...]) -> str:
    if not again:
        return f"all {len(right.plan.tasks)} tasks keep their results of run {left.run}"
    names = ", ".join(again[:TASKS_SHOWN_MAX]) + (" …" if len(again) > TASKS_SHOWN_MAX else "")
    return f"{len(again)} of {len(right.plan.tasks)} tasks would run again: {names}"
